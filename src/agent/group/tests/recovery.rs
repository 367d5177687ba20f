//! Tests for the loss of one member's log, and for quorum recovery.

use std::{fs, sync::Arc, time::Duration};

use tokio::time::Instant;
use warren_core::{group_view::GroupView, state::AppliedProposal};

use super::harness::{PlaintextDialer, TEST_TIMEOUT, TestCluster, agent, has_resource, voter_count};
use crate::{Group, JoinError, OpenLogError, ProposeError, Survivor, TrustUpdate, store::DATABASE_FILE};

fn open_survivor(cluster: &TestCluster, number: u64) -> Result<Survivor, OpenLogError> {
    Survivor::open(&cluster.dir(number), cluster.id, agent(number))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_with_lost_log_cannot_rejoin() {
    let mut cluster = TestCluster::with_voters(3).await;
    assert!(cluster.put_resource(1, 1, "db").await.unwrap().is_ok());
    let wiped = cluster.follower().await;
    let address = cluster.stop(wiped).await;
    fs::remove_file(cluster.dir(wiped).join(DATABASE_FILE)).unwrap();
    let group = cluster.start_at(wiped, address).await;
    let refused = group.join(&cluster.peers(), TEST_TIMEOUT).await;
    let names_cause = matches!(&refused, Err(JoinError::Rejected { reason, .. }) if reason.contains("has lost its Raft log"));
    assert!(names_cause, "{refused:?}");
    // The leader keeps sending to the wiped member, which accepts nothing.
    let leader = cluster.leader().await;
    assert!(cluster.put_resource(leader, 2, "web").await.unwrap().is_ok());
    assert!(!group.has_log());
    assert!(cluster.remove(leader, agent(wiped)).await.unwrap().is_ok());
    cluster.stop(wiped).await;
    cluster.join(4).await;
    cluster
        .wait_for_view(4, "one of three voters", |view| voter_count(view) == 3 && has_resource(view, "web"))
        .await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_keeps_state_and_fences_former_members() {
    let mut cluster = TestCluster::with_voters(3).await;
    assert!(cluster.put_resource(1, 1, "db").await.unwrap().is_ok());
    for number in 1..=3 {
        cluster
            .wait_for_view(number, "up to date", |view| has_resource(view, "db") && voter_count(view) == 3)
            .await;
    }
    assert!(matches!(open_survivor(&cluster, 1), Err(OpenLogError::InUse { .. })), "its agent runs");
    let mut addresses = Vec::new();
    for number in 1..=3 {
        addresses.push(cluster.stop(number).await);
    }
    assert!(matches!(open_survivor(&cluster, 9), Err(OpenLogError::NoLog { .. })));
    let before = open_survivor(&cluster, 1).unwrap();
    let recovery = before.plan().clone();
    let epoch = recovery.next_epoch;
    assert_eq!((recovery.epoch, epoch / 1_000_000, recovery.revision), (1, 1, 1));
    assert_eq!((recovery.alone, recovery.voter, recovery.majority()), (false, true, 2));
    assert_eq!(recovery.members.iter().filter(|member| member.voter).count(), 3);
    // Opening the log changes nothing.
    drop(before);
    assert_eq!(open_survivor(&cluster, 1).unwrap().plan(), &recovery);
    open_survivor(&cluster, 1).unwrap().recover(7, rand::random).unwrap();
    let again = open_survivor(&cluster, 1).unwrap();
    assert!(again.plan().alone, "{:?}", again.plan());
    again.recover(8, rand::random).unwrap();

    cluster.start_at(1, addresses[0]).await;
    let alone =
        |view: &GroupView| view.is_leader() && view.quorum && view.epoch == epoch && view.roles.len() == 1;
    let view = cluster.wait_for_view(1, "alone", alone).await;
    assert_eq!(view.state.members.keys().collect::<Vec<_>>(), [&agent(1)]);
    assert_eq!(view.state.departed, [agent(2), agent(3)]);
    assert_eq!(
        cluster.put_resource(1, 1, "db").await,
        Ok(Ok(AppliedProposal { revision: 1 })),
        "request IDs survive the recovery"
    );
    assert_eq!(cluster.put_resource(1, 2, "web").await, Ok(Ok(AppliedProposal { revision: 2 })));

    // The two other members form a majority of the old group. They stop once they have contacted the new
    // group and the gateway confirms its epoch.
    let returned = Instant::now();
    for number in [2, 3] {
        let group = cluster.start_at(number, addresses[usize::try_from(number).unwrap() - 1]).await;
        group.update_trust(&TrustUpdate { epoch, ..TrustUpdate::default() }).await.unwrap();
        let cause = tokio::time::timeout(TEST_TIMEOUT, group.stopped()).await.unwrap().unwrap();
        assert!(cause.contains("the group was recovered without it"), "{cause}");
        let refused = cluster.put_resource(number, 3, "old").await;
        assert!(matches!(refused, Err(ProposeError::Stopped(_))), "{refused:?}");
        assert!(!cluster.group(number).watch_view().borrow().error.is_empty());
    }
    println!("both shut out after {:?}", returned.elapsed());
    let address = cluster.stop(2).await;
    let (options, dialer) = (cluster.options(2, address), Arc::new(PlaintextDialer(agent(2).to_string())));
    let refused = Group::open(options, dialer).await.map(drop);
    assert!(
        matches!(refused, Err(OpenLogError::Superseded { epoch: 1, newer, .. }) if newer == epoch),
        "{refused:?}"
    );
    let out = open_survivor(&cluster, 2).unwrap();
    assert_eq!((out.plan().superseded_by, out.plan().next_epoch / 1_000_000), (Some(epoch), 2));
    drop(out);
    cluster.stop(3).await;

    // New members receive the epoch with the log, and persist it.
    cluster.join(4).await;
    cluster
        .wait_for_view(4, "a voter", |view| {
            voter_count(view) == 2 && view.epoch == epoch && !has_resource(view, "old")
        })
        .await;
    let address = cluster.stop(4).await;
    cluster.start_at(4, address).await;
    cluster.wait_for_view(4, "back", |view| view.quorum && view.epoch == epoch).await;
    assert!(cluster.put_resource(4, 4, "app").await.unwrap().is_ok());
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_recovered_survivors_get_different_epochs() {
    let mut cluster = TestCluster::with_voters(3).await;
    for number in 1..=3 {
        cluster.stop(number).await;
    }
    let [one, two] =
        [1, 2].map(|number| open_survivor(&cluster, number).unwrap().recover(7, rand::random).unwrap());
    assert_ne!(one.next_epoch, two.next_epoch);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survivor_detects_live_voters_before_recovery() {
    let mut cluster = TestCluster::with_voters(3).await;
    let stopped = cluster.follower().await;
    cluster.stop(stopped).await;
    let survivor = open_survivor(&cluster, stopped).unwrap();
    let dialer = PlaintextDialer(agent(stopped).to_string());
    cluster.reconnect(stopped);
    let answering = survivor.responding_voters(&dialer, Duration::from_secs(5)).await;
    assert_eq!(answering.len() + 1, 3, "{answering:?}");
    drop(survivor);
    cluster.shutdown().await;
}
