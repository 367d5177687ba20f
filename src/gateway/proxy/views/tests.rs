//! Tests for saving and loading group views.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use warren_tunnel::CloseReason;

use super::*;
use crate::testing::*;

#[tokio::test]
async fn a_restarted_gateway_believes_whom_it_believed_before() {
    let folder = tempfile::tempdir().unwrap();
    let store = store(&folder).await;
    let registry = Registry::default();
    let one = connect(&registry, 1, echoing).await;
    registry.observe(&one.tunnel, snapshot(1, &[1, 2, 3], &["db"]));
    let keeping = tokio::spawn(keep(registry.clone(), store.clone()));
    let kept = async {
        while store.snapshots().get(group()).await.unwrap().is_none() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(Duration::from_secs(5), kept).await.unwrap();
    keeping.abort();

    let registry = Registry::default();
    registry.cut_agent(group(), agent(3), CloseReason::Revoked);
    read(&registry, &store).await.unwrap();
    assert_eq!(
        registry.electorate(group()).voters,
        BTreeSet::from([agent(1), agent(2)]),
        "a revoked agent is not a voter"
    );
    let liar = connect(&registry, 9, echoing).await;
    registry.observe(&liar.tunnel, snapshot(9, &[9], &["other"]));
    let view = registry.group(group()).unwrap().view.clone().unwrap();
    assert_eq!(view.resources.keys().collect::<Vec<_>>(), [&name("db")]);
}

#[test]
fn a_view_rests_by_its_size_unless_its_voters_change() {
    let view = Arc::new(snapshot(1, &[1, 2], &["a", "b", "c"]));
    let (known, now) = (Electorate { epoch: 1, applied: 1, voters: view.voters() }, Instant::now());
    let kept = Kept::new(Settled { electorate: known.clone(), content: 0, view }, now);
    let edited = Electorate { applied: 2, ..known };
    assert_eq!([2, 3].map(|times| kept.delays(&edited, now + REST_EACH * times)), [true, false]);
    assert!(!kept.delays(&Electorate { epoch: 2, ..edited.clone() }, now));
    assert!(!kept.delays(&Electorate { voters: [agent(1)].into(), ..edited }, now));
}
