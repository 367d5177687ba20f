//! Tests for machines that disappear without leaving the group.

use std::time::Duration;

use super::harness::{TestCluster, has_resource};
use crate::options::Tuning;

/// Replaces machines like a cloud instance group, which waits for each new machine but knows
/// nothing about Raft.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_machine_replacement_keeps_quorum() {
    let mut cluster = TestCluster::new();
    cluster.tuning = Tuning {
        dead_voter_timeout: Duration::from_millis(500),
        ..Tuning::default()
    };
    cluster.start(1).await.bootstrap().await.unwrap();
    for number in 2..=3 {
        cluster.join(number).await;
    }
    cluster.wait_for_voters(3).await;
    for old in 1..=3 {
        cluster.join(old + 10).await;
        cluster.wait_for_voters(4).await;
        cluster.stop(old).await;
        cluster.wait_for_voters(3).await;
    }
    assert!(cluster.put_resource(12, 1, "db").await.unwrap().is_ok());
    cluster
        .wait_for_view(13, "up to date", |view| has_resource(view, "db"))
        .await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_reports_leaders_quorum_loss() {
    let mut cluster = TestCluster::with_voters(5).await;
    let leader = cluster.leader().await;
    let followers: Vec<u64> = (1..=5).filter(|number| *number != leader).collect();
    for dead in &followers[1..] {
        cluster.stop(*dead).await;
    }
    cluster
        .wait_for_view(followers[0], "without a quorum", |view| !view.quorum)
        .await;
    cluster.shutdown().await;
}
