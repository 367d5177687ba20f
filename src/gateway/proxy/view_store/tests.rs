//! Tests for saving and loading group views.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use warren_tunnel::CloseReason;

use super::*;
use crate::testing::*;

#[tokio::test]
async fn restarted_gateway_trusts_stored_voters() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_test_store(&dir).await;
    let registry = Registry::default();
    let one = connect_agent(&registry, 1, echo_handler).await;
    registry.apply_snapshot(&one.tunnel, snapshot(1, &[1, 2, 3], &["db"]));
    let saver = tokio::spawn(save_on_change(registry.clone(), store.clone()));
    let saved = async {
        while store.snapshots().get(test_group_id()).await.unwrap().is_none() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(Duration::from_secs(30), saved).await.unwrap();
    saver.abort();

    let registry = Registry::default();
    registry.disconnect_agent(test_group_id(), test_agent_id(3), CloseReason::Revoked);
    load_into_registry(&registry, &store).await.unwrap();
    assert_eq!(
        registry.electorate(test_group_id()).voters,
        BTreeSet::from([test_agent_id(1), test_agent_id(2)]),
        "a revoked agent is not a voter"
    );
    let liar = connect_agent(&registry, 9, echo_handler).await;
    registry.apply_snapshot(&liar.tunnel, snapshot(9, &[9], &["other"]));
    let view = registry.group(test_group_id()).unwrap().view.clone().unwrap();
    assert_eq!(view.resources.keys().collect::<Vec<_>>(), [&name("db")]);
}

#[test]
fn view_writes_are_deferred_by_size_unless_voters_change() {
    let view = Arc::new(snapshot(1, &[1, 2], &["a", "b", "c"]));
    let (known, now) = (VoterSet { epoch: 1, applied: 1, voters: view.voters() }, Instant::now());
    let saved = SavedView::new(AgreedView { electorate: known.clone(), content_hash: 0, view }, now);
    let edited = VoterSet { applied: 2, ..known };
    assert_eq!(
        [2, 3].map(|times| saved.can_defer_save(&edited, now + WRITE_INTERVAL_PER_RESOURCE * times)),
        [true, false]
    );
    assert!(!saved.can_defer_save(&VoterSet { epoch: 2, ..edited.clone() }, now));
    assert!(!saved.can_defer_save(&VoterSet { voters: [test_agent_id(1)].into(), ..edited }, now));
}
