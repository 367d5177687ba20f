//! Tests for groups with more members than the maximum number of voters.

use std::time::Duration;

use warren_core::group::view::{GroupView, MembershipRole};

use super::harness::{TestCluster, agent, has_resource, voter_count};
use crate::options::Tuning;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn seven_members_keep_five_voters_after_failure() {
    let mut cluster = TestCluster::new();
    cluster.tuning = Tuning {
        dead_voter_timeout: Duration::from_millis(500),
        ..Tuning::default()
    };
    cluster.start(1).await.bootstrap().await.unwrap();
    for number in 2..=7 {
        cluster.join(number).await;
    }
    let settled = |view: &GroupView| view.roles.len() == 7 && voter_count(view) == 5;
    let view = cluster
        .wait_for_view(1, "five of seven with a vote", settled)
        .await;
    assert!(
        cluster.put_resource(7, 1, "db").await.unwrap().is_ok(),
        "a learner forwards changes"
    );
    for number in 1..=7 {
        cluster
            .wait_for_view(number, "up to date", |view| has_resource(view, "db"))
            .await;
    }
    let leader = cluster.leader().await;
    let votes = |view: &GroupView, number: u64| view.roles[&agent(number)] == MembershipRole::Voter;
    let dead = (1..=7)
        .find(|number| *number != leader && votes(&view, *number))
        .unwrap();
    let address = cluster.stop(dead).await;
    cluster
        .wait_for_view(leader, "with another in its place", |view| {
            voter_count(view) == 5 && !votes(view, dead)
        })
        .await;
    assert!(
        cluster
            .put_resource(leader, 2, "web")
            .await
            .unwrap()
            .is_ok()
    );
    // The dead voter is still a member, and follows when it returns.
    cluster.start_at(dead, address).await;
    let back = |view: &GroupView| has_resource(view, "web") && settled(view) && !votes(view, dead);
    cluster
        .wait_for_view(dead, "back without a vote", back)
        .await;
    cluster.shutdown().await;
}
