//! Tests for leadership transfer before a planned shutdown.

use std::time::Duration;

use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};
use warren_core::{
    config::AgentAttributes,
    group::state::{GroupCommand, RequestId},
};

use super::harness::{TEST_TIMEOUT, TestCluster, agent};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfer_elects_successor_without_failing_changes() {
    for size in [3, 2] {
        let mut cluster = TestCluster::with_voters(size).await;
        assert!(cluster.put_resource(1, 1, "db").await.unwrap().is_ok());
        let old = cluster.leader().await;
        let term = cluster.group(old).watch_view().borrow().term;
        let elections = cluster.group(old).elections_started();
        let started = Instant::now();
        let resigning = cluster.group(old).clone();
        // Changes made during the transfer succeed.
        let (asked, ()) = tokio::join!(
            cluster.put_resource_once(old, 2, "web"),
            resigning.transfer_leadership()
        );
        assert!(asked.unwrap().is_ok());
        let follower = *cluster
            .running
            .keys()
            .find(|number| **number != old)
            .unwrap();
        assert!(
            cluster
                .put_resource_once(follower, 3, "app")
                .await
                .unwrap()
                .is_ok()
        );
        println!(
            "{size} members: writable again after {:?}",
            started.elapsed()
        );
        let view = cluster
            .wait_for_view(old, "following", |view| view.quorum && !view.is_leader())
            .await;
        assert!(view.term > term);
        assert_ne!(view.leader, Some(agent(old)));
        assert_eq!(
            cluster.group(old).elections_started(),
            elections,
            "the old leader campaigned again"
        );
        cluster.stop(old).await;
        cluster.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfer_without_successor_keeps_group_working() {
    let mut cluster = TestCluster::new();
    cluster.start(1).await.bootstrap().await.unwrap();
    cluster.group(1).transfer_leadership().await;
    assert_eq!(
        cluster.put_resource(1, 1, "db").await,
        Ok(Ok(1)),
        "it stays the leader until it stops"
    );
    let address = cluster.stop(1).await;
    cluster.start_at(1, address).await;
    assert_eq!(cluster.put_resource(1, 2, "web").await, Ok(Ok(2)));
    cluster.shutdown().await;

    let cluster = TestCluster::with_voters(3).await;
    let leader = cluster.leader().await;
    for number in 1..=3 {
        if number != leader {
            cluster.isolate(number);
        }
    }
    cluster.group(leader).transfer_leadership().await;
    for number in 1..=3 {
        cluster.reconnect(number);
    }
    let other = *cluster
        .running
        .keys()
        .find(|number| **number != leader)
        .unwrap();
    let asked = cluster
        .group(other)
        .propose(RequestId(5), cluster.commit_resource("x"), TEST_TIMEOUT)
        .await;
    assert!(asked.is_ok(), "{asked:?}");
    cluster.shutdown().await;
}

/// A leader that has begun a transfer sends no heartbeats, so it must win another election.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_is_elected_again_if_its_successor_cannot_be() {
    let cluster = TestCluster::with_voters(2).await;
    let leader = cluster.leader().await;
    let term = cluster.group(leader).watch_view().borrow().term;
    cluster.block_link(3 - leader, leader);
    cluster.group(leader).transfer_leadership().await;
    cluster
        .wait_for_view(leader, "leading again", |view| {
            view.term > term && view.is_leader() && view.quorum
        })
        .await;
    assert!(cluster.put_resource(leader, 1, "db").await.unwrap().is_ok());
    cluster.shutdown().await;
}

/// A drain can take minutes, and the leader may die during it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_member_leads_if_no_other_can() {
    let mut cluster = TestCluster::with_voters(3).await;
    let leader = cluster.leader().await;
    for number in (1..=3).filter(|number| *number != leader) {
        cluster.group(number).transfer_leadership().await;
    }
    cluster.stop(leader).await;
    let other = *cluster.running.keys().next().unwrap();
    assert!(cluster.put_resource(other, 1, "db").await.unwrap().is_ok());
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfer_skips_stopping_members() {
    let cluster = TestCluster::with_voters(3).await;
    let mut left = Vec::new();
    for request in 0..2 {
        let leader = cluster.leader().await;
        cluster.group(leader).transfer_leadership().await;
        left.push(leader);
        // The previous leader still accepts changes, and forwards them to its successor.
        assert!(
            cluster
                .put_resource(leader, request, &format!("r{request}"))
                .await
                .unwrap()
                .is_ok()
        );
        let view = cluster
            .wait_for_view(leader, "led again", |view| {
                view.quorum && view.leader.is_some()
            })
            .await;
        assert!(
            !left[..left.len() - 1]
                .iter()
                .any(|gone| view.leader == Some(agent(*gone))),
            "{left:?}"
        );
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfer_on_follower_changes_nothing() {
    let cluster = TestCluster::with_voters(3).await;
    let leader = cluster.leader().await;
    let view = cluster.group(leader).watch_view().borrow().clone();
    let follower = cluster.follower().await;
    cluster.group(follower).transfer_leadership().await;
    assert!(
        cluster
            .put_resource(follower, 1, "db")
            .await
            .unwrap()
            .is_ok()
    );
    let after = cluster.group(leader).watch_view().borrow().clone();
    assert_eq!(
        (after.term, after.leader),
        (view.term, view.leader),
        "leadership is unchanged"
    );
    cluster.shutdown().await;
}

/// The old leader's last entries are still on their way when it names its successor.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_changes_do_not_block_transfer() {
    for _ in 0..4 {
        let cluster = TestCluster::with_voters(2).await;
        let old = cluster.leader().await;
        let started = Instant::now();
        let edits: JoinSet<_> = (0..60_u32)
            .map(|request| {
                let group = cluster.group(old).clone();
                // Each of these is a log entry, in whichever order they arrive.
                let command = GroupCommand::Declare {
                    member: agent(old),
                    attributes: AgentAttributes::default(),
                };
                async move {
                    sleep(Duration::from_micros(50) * request).await;
                    group
                        .propose(RequestId(request.into()), command, TEST_TIMEOUT)
                        .await
                }
            })
            .collect();
        let resigning = cluster.group(old).clone();
        let (edited, ()) = tokio::join!(edits.join_all(), async {
            sleep(Duration::from_millis(2)).await;
            resigning.transfer_leadership().await;
        });
        println!("{:?}", started.elapsed());
        assert!(
            edited.iter().all(|answer| matches!(answer, Ok(Ok(_)))),
            "{edited:?}"
        );
        cluster.shutdown().await;
    }
}
