//! Tests for bootstrapping, joining, restarting, moving and removing members.

use std::time::Duration;

use openraft::RaftLogReader;
use tokio::time::{Instant, sleep, timeout};
use warren_core::group::{
    state::RequestId,
    view::{GroupView, MembershipRole},
};

use super::harness::{TEST_TIMEOUT, TestCluster, agent, has_resource, voter_count};
use crate::{JoinError, ProposeError, options::Tuning};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_member_group_keeps_state_across_restart() {
    let mut cluster = TestCluster::new();
    let group = cluster.start(1).await;
    assert!(!group.has_log());
    let asked = group
        .propose(RequestId(1), cluster.commit_resource("db"), TEST_TIMEOUT)
        .await;
    assert_eq!(asked, Err(ProposeError::NotReady));
    assert_eq!(group.join(&[], TEST_TIMEOUT).await, Err(JoinError::NoPeers));
    group.bootstrap().await.unwrap();
    group.bootstrap().await.unwrap();
    assert!(group.has_log());
    assert!(
        group
            .watch_view()
            .borrow()
            .state
            .members
            .contains_key(&agent(1))
    );
    assert_eq!(cluster.put_resource(1, 2, "db").await, Ok(Ok(1)));
    let view = cluster
        .wait_for_view(1, "leading", |view| view.is_leader() && view.quorum)
        .await;
    assert_eq!(view.state.members[&agent(1)].name, "member-1");

    let address = cluster.stop(1).await;
    assert!(matches!(
        group
            .propose(RequestId(3), cluster.commit_resource("db"), TEST_TIMEOUT)
            .await,
        Err(ProposeError::Stopped(_))
    ));

    let group = cluster.start_at(1, address).await;
    assert!(group.has_log());
    assert!(
        has_resource(&group.watch_view().borrow(), "db"),
        "the last committed config is there before there is a leader"
    );
    cluster
        .wait_for_view(1, "leading", |view| view.is_leader() && view.quorum)
        .await;
    // A request ID from before the restart returns its original result.
    assert_eq!(cluster.put_resource(1, 2, "db").await, Ok(Ok(1)));
    assert_eq!(cluster.put_resource(1, 4, "web").await, Ok(Ok(2)));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_of_three_survives_leader_failure() {
    let mut cluster = TestCluster::with_voters(3).await;
    let follower = cluster.follower().await;
    assert_eq!(cluster.put_resource(follower, 1, "db").await, Ok(Ok(1)));
    for number in 1..=3 {
        let view = cluster
            .wait_for_view(number, "up to date", |view| has_resource(view, "db"))
            .await;
        assert_eq!(view.state.members.len(), 3);
    }

    let dead = cluster.leader().await;
    let before = Instant::now();
    let address = cluster.stop(dead).await;
    let survivor = *cluster.running.keys().next().unwrap();
    assert_eq!(cluster.put_resource(survivor, 2, "web").await, Ok(Ok(2)));
    println!("writable again after {:?}", before.elapsed());
    // Installing the same config again changes nothing.
    assert_eq!(cluster.put_resource(survivor, 1, "db").await, Ok(Ok(2)));
    let other = *cluster.running.keys().last().unwrap();
    cluster
        .wait_for_view(other, "marking the dead member down", |view| {
            view.state.members[&agent(dead)].health.status
                == warren_core::group::state::HealthState::Down
        })
        .await;

    cluster.start_at(dead, address).await;
    cluster
        .wait_for_view(dead, "caught up", |view| has_resource(view, "web"))
        .await;
    cluster
        .wait_for_view(dead, "marked up again", |view| {
            view.state.members[&agent(dead)].health.status
                == warren_core::group::state::HealthState::Up
        })
        .await;
    assert_eq!(cluster.put_resource(dead, 3, "app").await, Ok(Ok(3)));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn log_is_compacted_by_size_while_a_voter_is_cut_off() {
    const EDITS: u64 = 30;
    let mut cluster = TestCluster::new();
    cluster.tuning = Tuning {
        max_log_bytes: 2_000,
        ..Tuning::default()
    };
    cluster.start(1).await.bootstrap().await.unwrap();
    cluster.join(2).await;
    cluster.join(3).await;
    cluster.wait_for_voters(3).await;
    cluster.isolate(3);
    for edit in 1..=EDITS {
        cluster
            .put_resource(1, edit.into(), &format!("r{edit}"))
            .await
            .unwrap()
            .unwrap();
    }
    for number in [1, 2] {
        let mut log = cluster.group(number).member().unwrap().log.clone();
        let compacted = async {
            // Each entry has more than 100 bytes.
            while log.try_get_log_entries(..).await.unwrap().len() > 20 {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(TEST_TIMEOUT, compacted)
            .await
            .expect("the log is compacted");
    }
    cluster.reconnect(3);
    cluster
        .wait_for_view(3, "up to date", |view| view.state.revision == EDITS)
        .await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_member_gets_snapshot_after_compaction() {
    let mut cluster = TestCluster::new();
    cluster.tuning = Tuning {
        snapshot_interval: 20,
        retained_entries: 2,
        ..Tuning::default()
    };
    cluster.start(1).await.bootstrap().await.unwrap();
    for index in 0..70 {
        let name = format!("r{index}");
        assert_eq!(
            cluster.put_resource(1, index + 1, &name).await,
            Ok(Ok(u64::try_from(index).unwrap() + 1))
        );
    }
    let group = cluster.join(2).await;
    let view = cluster
        .wait_for_view(2, "up to date", |view| view.state.revision == 70)
        .await;
    let original = cluster
        .wait_for_view(1, "up to date", |view| view.state.revision == 70)
        .await;
    assert_eq!(view.state.config, original.state.config);
    drop(group);
    // Both start from their snapshots.
    cluster.wait_for_voters(2).await;
    let addresses = [cluster.stop(2).await, cluster.stop(1).await];
    cluster.start_at(2, addresses[0]).await;
    cluster.start_at(1, addresses[1]).await;
    assert_eq!(cluster.put_resource(2, 100, "after").await, Ok(Ok(71)));
    cluster
        .wait_for_view(1, "up to date", |view| {
            has_resource(view, "after") && has_resource(view, "r0")
        })
        .await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moved_member_announces_new_address() {
    let mut cluster = TestCluster::with_voters(3).await;
    let follower = cluster.follower().await;
    let old = cluster.stop(follower).await;
    let group = cluster.start(follower).await;
    let new = cluster.running[&follower].address;
    assert_ne!(old, new);
    group.join(&cluster.peers(), TEST_TIMEOUT).await.unwrap();
    let leader = cluster.leader().await;
    cluster
        .wait_for_view(leader, "aware of the new address", |view| {
            view.state.members[&agent(follower)].peer_address == new.to_string()
        })
        .await;
    assert!(cluster.put_resource(leader, 5, "db").await.unwrap().is_ok());
    cluster
        .wait_for_view(follower, "up to date", |view| has_resource(view, "db"))
        .await;
    assert_eq!(voter_count(&group.watch_view().borrow()), 3);
    cluster.shutdown().await;
}

/// An agent that starts may find its record current, and only then apply what an earlier process
/// reported. It does not call `join` for that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_corrects_its_recorded_version() {
    let mut cluster = TestCluster::with_voters(3).await;
    let follower = cluster.follower().await;
    let address = cluster.stop(follower).await;
    cluster.version = "0.9";
    cluster.start_at(follower, address).await;
    cluster
        .wait_for_view(follower, "aware of the version", |view| {
            view.state.members[&agent(follower)].version == "0.9"
        })
        .await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn group_reforms_after_all_addresses_change() {
    let mut cluster = TestCluster::with_voters(3).await;
    assert!(cluster.put_resource(1, 1, "db").await.unwrap().is_ok());
    for number in 1..=3 {
        cluster.stop(number).await;
    }
    for number in 1..=3 {
        cluster.start(number).await;
    }
    let peers = cluster.peers();
    let one = cluster.group(1);
    let two = cluster.group(2);
    let three = cluster.group(3);
    let joined = tokio::join!(
        one.join(&peers, TEST_TIMEOUT),
        two.join(&peers, TEST_TIMEOUT),
        three.join(&peers, TEST_TIMEOUT)
    );
    assert_eq!(joined, (Ok(()), Ok(()), Ok(())));
    assert_eq!(cluster.put_resource(2, 2, "web").await, Ok(Ok(2)));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_and_leader_can_be_removed() {
    let mut cluster = TestCluster::with_voters(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let answer = cluster.remove(leader, agent(follower)).await;
    assert!(answer.unwrap().is_ok());
    let without =
        |view: &GroupView| view.roles.len() == 2 && view.state.members.keys().eq(view.roles.keys());
    let view = cluster
        .wait_for_view(leader, "without the leaver", without)
        .await;
    assert!(!view.roles.contains_key(&agent(follower)));
    cluster.stop(follower).await;
    assert!(
        cluster
            .remove(leader, agent(follower))
            .await
            .unwrap()
            .is_ok(),
        "removal is idempotent"
    );
    assert_eq!(
        cluster.group(leader).watch_view().borrow().state.departed,
        [agent(follower)]
    );

    // The leader leaves. The remaining member leads, and completes the removal.
    assert!(
        cluster
            .group(leader)
            .leave(TEST_TIMEOUT)
            .await
            .unwrap()
            .is_ok()
    );
    let last = *cluster
        .running
        .keys()
        .find(|number| **number != leader)
        .unwrap();
    let alone = [(agent(last), MembershipRole::Voter)].into();
    let view = cluster
        .wait_for_view(last, "alone", |view| {
            view.is_leader() && view.quorum && view.roles == alone
        })
        .await;
    assert_eq!(
        view.state.members.keys().collect::<Vec<_>>(),
        [&agent(last)]
    );
    assert_eq!(view.state.departed, [agent(follower), agent(leader)]);
    let refused = cluster.group(last).leave(TEST_TIMEOUT).await;
    assert!(
        matches!(refused, Err(ProposeError::WouldLoseQuorum { .. })),
        "{refused:?}"
    );
    assert!(cluster.put_resource(last, 9, "db").await.unwrap().is_ok());
    cluster.shutdown().await;
}
