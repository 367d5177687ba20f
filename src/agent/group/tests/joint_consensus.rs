//! Tests for voter changes that are interrupted in joint consensus.

use std::pin::pin;

use futures_util::poll;
use openraft::ChangeMembers;
use warren_core::group::view::MembershipRole;

use super::harness::{TestCluster, agent, voter_count};

/// Starts demoting a voter, and abandons the change in joint consensus.
async fn begin_demotion(cluster: &TestCluster, leader: u64, voter: u64) {
    let change = ChangeMembers::RemoveVoters([agent(voter).number()].into());
    let member = cluster.group(leader).member().unwrap();
    let mut changing = pin!(member.raft.change_membership(change, true));
    assert!(poll!(&mut changing).is_pending());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_demotion_keeps_member() {
    let cluster = TestCluster::with_voters(3).await;
    let leader = cluster.leader().await;
    let voter = cluster.follower().await;
    begin_demotion(&cluster, leader, voter).await;
    let view = cluster
        .wait_for_view(leader, "past the demotion", |view| voter_count(view) == 2)
        .await;
    assert_eq!(
        view.roles.get(&agent(voter)),
        Some(&MembershipRole::Learner)
    );
    // The learner is caught up, so it is promoted again.
    cluster
        .wait_for_view(voter, "a voter again", |view| voter_count(view) == 3)
        .await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_demotion_keeps_member_when_another_is_removed() {
    let cluster = TestCluster::with_voters(4).await;
    let leader = cluster.leader().await;
    let mut others = cluster.running.keys().filter(|number| **number != leader);
    let voter = *others.next().unwrap();
    let leaver = *others.next().unwrap();
    begin_demotion(&cluster, leader, voter).await;
    assert!(cluster.remove(leader, agent(leaver)).await.unwrap().is_ok());
    let gone = |roles: &std::collections::BTreeMap<_, _>| !roles.contains_key(&agent(leaver));
    let view = cluster
        .wait_for_view(leader, "without the leaver", |view| gone(&view.roles))
        .await;
    assert!(view.roles.contains_key(&agent(voter)), "{:?}", view.roles);
    cluster.shutdown().await;
}
