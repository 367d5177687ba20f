//! Tests for machines that disappear without leaving the group.

use std::time::Duration;

use super::harness::{Site, has, voters};
use crate::options::Tuning;

/// Replaces machines like a cloud instance group, which waits for each new machine but knows nothing about
/// Raft.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn machines_replaced_one_by_one_keep_a_majority() {
    let mut site = Site::new();
    site.tuning = Tuning { replace_after: Duration::from_millis(500), ..Tuning::default() };
    site.start(1).await.found().await.unwrap();
    for number in 2..=3 {
        site.join(number).await;
    }
    site.until(1, "all vote", |view| voters(view) == 3).await;
    for old in 1..=3 {
        site.join(old + 10).await;
        let new = old + 10;
        site.until(new, "with a vote", |view| {
            view.roles.get(&view.me) == Some(&warren_core::view::Role::Voter)
        })
        .await;
        site.stop(old).await;
        site.until(new, "past demoting the dead voter", |view| voters(view) == 3).await;
    }
    assert!(site.put(12, 1, "db").await.unwrap().is_ok());
    site.until(13, "up to date", |view| has(view, "db")).await;
    site.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_follows_a_leader_without_a_majority_says_that_there_is_none() {
    let mut site = Site::of(5).await;
    let leader = site.leader().await;
    let followers: Vec<u64> = (1..=5).filter(|number| *number != leader).collect();
    for dead in &followers[1..] {
        site.stop(*dead).await;
    }
    site.until(followers[0], "without a quorum", |view| !view.quorum).await;
    site.end().await;
}
