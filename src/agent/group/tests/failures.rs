//! Tests for member failures and network partitions.

use std::time::Duration;

use openraft::ChangeMembers;
use tokio::time::{Instant, sleep, timeout};
use warren_core::{
    condition::ConditionKind,
    config::Resource,
    group::{
        signed_config::testing,
        state::{HealthState, RequestId},
        view::GroupView,
    },
};

use super::harness::{TEST_TIMEOUT, TestCluster, agent, has_resource};
use crate::ProposeError;

/// Proposes a change that member `number` must reject without waiting for the request's deadline.
async fn expect_early_rejection(cluster: &TestCluster, number: u64, request: u128) -> ProposeError {
    let command = cluster.commit_resource("web");
    let proposal = cluster
        .group(number)
        .propose(RequestId(request), command, 100 * TEST_TIMEOUT);
    timeout(TEST_TIMEOUT, proposal)
        .await
        .expect("it waits for the deadline")
        .unwrap_err()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quorum_loss_rejects_changes_and_keeps_config() {
    let mut cluster = TestCluster::with_voters(3).await;
    assert!(cluster.put_resource(1, 1, "db").await.unwrap().is_ok());
    let leader = cluster.leader().await;
    for number in 1..=3 {
        cluster
            .wait_for_view(number, "up to date", |view| has_resource(view, "db"))
            .await;
    }
    let others: Vec<_> = cluster
        .running
        .keys()
        .copied()
        .filter(|number| *number != leader)
        .collect();
    let mut addresses = Vec::new();
    for number in &others {
        addresses.push((*number, cluster.stop(*number).await));
    }
    for request in [10, 11] {
        let refused = expect_early_rejection(&cluster, leader, request).await;
        assert!(
            matches!(
                refused,
                ProposeError::NoQuorum {
                    voters: 3,
                    reachable: 1,
                    ..
                }
            ),
            "{refused}"
        );
        assert!(
            refused
                .to_string()
                .starts_with("no quorum: 1 of 3 voters are reachable and config changes need 2"),
            "{refused}"
        );
    }
    let view = cluster
        .wait_for_view(leader, "aware", |view| !view.quorum)
        .await;
    assert!(has_resource(&view, "db"));

    // The same holds for a follower that is started alone.
    let address = cluster.stop(leader).await;
    let (number, other) = addresses.remove(0);
    let group = cluster.start_at(number, other).await;
    assert!(
        has_resource(&group.watch_view().borrow(), "db"),
        "committed config is available without a leader"
    );
    let refused = expect_early_rejection(&cluster, number, 12).await;
    assert!(
        refused.reason() == "no_quorum" || refused.reason() == "no_leader",
        "{refused}"
    );

    // With a second member back, the group accepts changes again.
    cluster.start_at(leader, address).await;
    cluster.leader().await;
    assert!(
        cluster
            .put_resource(number, 13, "app")
            .await
            .unwrap()
            .is_ok()
    );
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_follower_does_not_depose_leader() {
    let cluster = TestCluster::with_voters(3).await;
    let leader = cluster.leader().await;
    let isolated = cluster.follower().await;
    let term = cluster.group(leader).watch_view().borrow().term;
    let elections = cluster.group(isolated).elections_started();
    cluster.isolate(isolated);
    cluster
        .wait_for_view(isolated, "alone", |view| !view.quorum)
        .await;
    // Long enough for many election timeouts.
    sleep(Duration::from_secs(3)).await;
    assert_eq!(
        cluster.group(isolated).elections_started(),
        elections,
        "it campaigned without winning a pre-vote"
    );
    assert!(cluster.put_resource(leader, 1, "db").await.unwrap().is_ok());
    cluster.reconnect(isolated);
    let view = cluster
        .wait_for_view(isolated, "up to date", |view| {
            has_resource(view, "db") && view.quorum
        })
        .await;
    // On an overloaded machine, the others may have held an election of their own.
    let undisturbed = (view.term, view.leader) == (term, Some(agent(leader)));
    assert!(
        undisturbed || cluster.group(isolated).elections_started() == elections,
        "it deposed the leader: {view:?}"
    );
    cluster.shutdown().await;
}

/// The follower still acknowledges heartbeats.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_that_commits_nothing_loses_quorum() {
    let cluster = TestCluster::with_voters(2).await;
    let leader = cluster.leader().await;
    let follower = cluster.group(3 - leader);
    follower.set_gateway_keys(&[[7; 32]]);
    let refused = expect_early_rejection(&cluster, leader, 1).await;
    assert_eq!(refused.reason(), "no_quorum", "{refused}");
    cluster
        .wait_for_view(leader, "aware", |view| !view.quorum)
        .await;
    follower.set_gateway_keys(&[*cluster.key.public_key()]);
    assert!(cluster.put_resource(leader, 2, "db").await.unwrap().is_ok());
    cluster.shutdown().await;
}

/// A relayed follower hears no heartbeat for longer than openraft's own lease lasts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_refuses_pre_votes_while_heartbeats_pause() {
    let cluster = TestCluster::with_voters(3).await;
    let leader = cluster.leader().await;
    let relayed = leader % 3 + 1;
    let candidate = relayed % 3 + 1;
    let member = cluster.group(relayed).member().unwrap();
    member
        .election_timer
        .record_heartbeat(Instant::now() + TEST_TIMEOUT);
    cluster.isolate(leader);
    cluster
        .wait_for_view(candidate, "leaderless", |view| !view.quorum)
        .await;
    let elections = cluster.group(candidate).elections_started();
    // Long enough for several pre-votes.
    sleep(Duration::from_secs(1)).await;
    let view = cluster.group(candidate).watch_view().borrow().clone();
    assert!(!view.quorum, "{view:?}");
    assert_eq!(cluster.group(candidate).elections_started(), elections);
    cluster.shutdown().await;
}

/// Only the former leader's log can win, although it no longer lists that member as a voter.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_that_crashed_while_demoting_itself_campaigns() {
    let mut cluster = TestCluster::with_voters(2).await;
    let leader = timeout(TEST_TIMEOUT, async {
        loop {
            let leader = cluster.leader().await;
            let member = cluster.group(leader).member().unwrap();
            cluster.isolate(leader);
            let change = ChangeMembers::RemoveVoters([agent(leader).number()].into());
            let changing = member.raft.change_membership(change, true);
            // Raft rejects the change at once if the test has stalled for a whole lease.
            if timeout(Duration::from_millis(300), changing).await.is_err() {
                return leader;
            }
            cluster.reconnect(leader);
        }
    })
    .await
    .unwrap();
    let address = cluster.stop(leader).await;
    cluster.start_at(leader, address).await;
    assert!(
        cluster
            .put_resource(3 - leader, 1, "db")
            .await
            .unwrap()
            .is_ok()
    );
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_leader_rejects_changes_and_rejoins_as_follower() {
    let cluster = TestCluster::with_voters(3).await;
    // The old leader appends a write before it notices the partition, so the outcome is unknown. If
    // the test stalls for a whole lease between the partition and the write, the leader rejects the
    // write and the test retries.
    let (old, other) = timeout(TEST_TIMEOUT, async {
        loop {
            let old = cluster.leader().await;
            let other = *cluster
                .running
                .keys()
                .find(|number| **number != old)
                .unwrap();
            cluster.isolate(old);
            let refused = cluster.put_resource_once(old, 5, "lost").await.unwrap_err();
            match refused {
                ProposeError::NoQuorum { sent: true, .. } => return (old, other),
                ProposeError::NoQuorum { sent: false, .. } => cluster.reconnect(old),
                other => panic!("{other:?}"),
            }
        }
    })
    .await
    .unwrap();
    assert_eq!(cluster.put_resource(other, 1, "db").await, Ok(Ok(2)));
    let refused = cluster.put_resource_once(old, 6, "web").await.unwrap_err();
    assert!(
        matches!(refused, ProposeError::NoQuorum { sent: false, .. }),
        "{refused:?}"
    );
    cluster.reconnect(old);
    cluster
        .wait_for_view(old, "following", |view| {
            has_resource(view, "db") && view.quorum && !view.is_leader()
        })
        .await;
    // The uncertain request never entered the log, so its ID is still unused.
    assert_eq!(cluster.put_resource(old, 5, "lost").await, Ok(Ok(3)));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_member_can_be_removed_but_quorum_is_protected() {
    let mut cluster = TestCluster::with_voters(3).await;
    let leader = cluster.leader().await;
    let dead = cluster.follower().await;
    cluster.stop(dead).await;
    cluster
        .wait_for_view(leader, "marking the member down", |view| {
            view.state.members[&agent(dead)].health.status == HealthState::Down
        })
        .await;
    let other = *cluster
        .running
        .keys()
        .find(|number| **number != leader)
        .unwrap();
    let refused = cluster.remove(leader, agent(other)).await;
    assert_eq!(
        refused,
        Err(ProposeError::WouldLoseQuorum {
            voters: 2,
            reachable: 1
        })
    );
    // Through a follower.
    assert!(cluster.remove(other, agent(dead)).await.unwrap().is_ok());
    cluster
        .wait_for_view(other, "two of two", |view| {
            view.roles.len() == 2 && view.state.members.len() == 2
        })
        .await;
    assert!(cluster.put_resource(other, 3, "db").await.unwrap().is_ok());
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disk_failure_stops_only_that_member() {
    let cluster = TestCluster::with_voters(3).await;
    let broken = cluster.leader().await;
    assert!(cluster.put_resource(broken, 1, "db").await.unwrap().is_ok());
    cluster
        .wait_for_view(broken, "up to date", |view| has_resource(view, "db"))
        .await;
    // A directory in place of the lock file keeps the log from being opened again.
    let lock = cluster.dir(broken).join("group.lock");
    std::fs::rename(&lock, lock.with_extension("old")).unwrap();
    std::fs::create_dir(&lock).unwrap();
    cluster
        .group(broken)
        .member()
        .unwrap()
        .log
        .fail_disk()
        .await;
    let stopped = |view: &GroupView| view.conditions.contains(ConditionKind::RaftStopped);
    let last = cluster.wait_for_view(broken, "stopped", stopped).await;
    assert_eq!(
        (last.leader, last.quorum, last.raft.failed),
        (None, false, true),
        "a stopped member must not report itself as the leader"
    );
    assert!(has_resource(&last, "db"));
    let failed = cluster.put_resource(broken, 2, "web").await.unwrap_err();
    assert_eq!(failed.reason(), "stopped", "{failed}");
    let other = *cluster
        .running
        .keys()
        .find(|number| **number != broken)
        .unwrap();
    assert!(cluster.put_resource(other, 2, "web").await.unwrap().is_ok());
    // The broken member still listens, but must not look alive.
    cluster
        .wait_for_view(other, "marking the member down", |view| {
            view.state.members[&agent(broken)].health.status == HealthState::Down
        })
        .await;
    std::fs::remove_dir(&lock).unwrap();
    cluster
        .wait_for_view(broken, "back", |view| {
            has_resource(view, "web") && !stopped(view)
        })
        .await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_restarts_after_raft_task_panics() {
    let cluster = TestCluster::with_voters(1).await;
    let member = cluster.group(1).member().unwrap();
    member
        .raft
        .external_request(|_| panic!("injected by the test"))
        .await
        .unwrap();
    cluster
        .wait_for_view(1, "stopped", |view| {
            view.conditions.contains(ConditionKind::RaftStopped)
        })
        .await;
    cluster
        .wait_for_view(1, "back", |view| view.quorum && view.conditions.is_empty())
        .await;
    assert!(cluster.put_resource(1, 1, "db").await.unwrap().is_ok());
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_starts_with_last_config_on_unwritable_disk() {
    let mut cluster = TestCluster::with_voters(1).await;
    assert!(cluster.put_resource(1, 1, "db").await.unwrap().is_ok());
    let address = cluster.stop(1).await;
    let lock = cluster.dir(1).join("group.lock");
    std::fs::remove_file(&lock).unwrap();
    std::fs::create_dir(&lock).unwrap();
    let group = cluster.start_at(1, address).await;
    let view = group.watch_view().borrow().clone();
    assert!(
        has_resource(&view, "db") && view.conditions.contains(ConditionKind::RaftStopped),
        "{view:?}"
    );
    assert!(group.has_log(), "it must not bootstrap the group again");
    std::fs::remove_dir(&lock).unwrap();
    cluster
        .wait_for_view(1, "back", |view| view.quorum && view.conditions.is_empty())
        .await;
    assert!(cluster.put_resource(1, 2, "web").await.unwrap().is_ok());
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_that_cannot_send_is_replaced() {
    let cluster = TestCluster::with_voters(3).await;
    let muted = cluster.leader().await;
    let others: Vec<_> = cluster
        .running
        .keys()
        .copied()
        .filter(|number| *number != muted)
        .collect();
    let term = cluster.group(muted).watch_view().borrow().term;
    for other in &others {
        cluster.block_link(muted, *other);
    }
    // The old leader still receives RPCs, so it learns of its successor.
    let view = cluster
        .wait_for_view(muted, "following", |view| {
            view.leader.is_some() && !view.is_leader()
        })
        .await;
    assert!(view.term > term);
    assert!(
        cluster
            .put_resource(others[0], 1, "db")
            .await
            .unwrap()
            .is_ok()
    );
    cluster
        .wait_for_view(muted, "up to date", |view| has_resource(view, "db"))
        .await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_catches_up_after_each_restart() {
    let mut cluster = TestCluster::with_voters(3).await;
    let leader = cluster.leader().await;
    let restarted = cluster.follower().await;
    for round in 1..=3 {
        let address = cluster.stop(restarted).await;
        let name = format!("r{round}");
        assert!(
            cluster
                .put_resource(leader, round, &name)
                .await
                .unwrap()
                .is_ok()
        );
        cluster.start_at(restarted, address).await;
        cluster
            .wait_for_view(restarted, "up to date", |view| {
                has_resource(view, &name) && view.quorum
            })
            .await;
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_config_replicates_over_a_thin_link() {
    let mut cluster = TestCluster::new();
    cluster.has_thin_links = true;
    cluster.start(1).await.bootstrap().await.unwrap();
    cluster.join(2).await;
    cluster.wait_for_voters(2).await;
    // This takes twice as long to send as a small append may.
    for number in 0..100 {
        let resource = Resource {
            description: "x".repeat(4_000),
            ..Resource::new("db:5432".parse().unwrap())
        };
        let name = format!("db-{number}").parse().unwrap();
        cluster.commit(testing::resource(name, resource));
    }
    let leader = cluster.leader().await;
    cluster
        .put_resource(leader, 1, "web")
        .await
        .unwrap()
        .unwrap();
    for number in [1, 2] {
        cluster
            .wait_for_view(number, "has the config", |view| has_resource(view, "web"))
            .await;
    }
}
