//! Tests for logs that are lost or go back in time, and for epoch grants.

use std::{fs, net::SocketAddr, time::Duration};

use warren_core::{
    condition::ConditionKind,
    group::{
        epoch_grant::{EpochGrant, GrantReason, SignedGrant},
        signed::Signed,
        view::GroupView,
    },
};
use warren_identity::KeyRing;

use super::harness::{TEST_TIMEOUT, TestCluster, agent, has_resource, voter_count};
use crate::{TrustUpdate, store::DATABASE_FILE};

const LATER_EPOCH: u64 = 1_000_007;

fn sign_grant(cluster: &TestCluster, key: &KeyRing, seed: u64, reason: GrantReason) -> SignedGrant {
    Signed::new(
        EpochGrant {
            group: cluster.id,
            epoch: LATER_EPOCH,
            seed: agent(seed),
            reason,
            issued_at_ms: 1,
        },
        key,
    )
}

/// Restarts a member, and returns a copy of its database from in between.
async fn back_up(cluster: &mut TestCluster, number: u64) -> Vec<u8> {
    let address = cluster.stop(number).await;
    let backup = fs::read(cluster.dir(number).join(DATABASE_FILE)).unwrap();
    cluster.start_at(number, address).await;
    backup
}

async fn start_from(cluster: &mut TestCluster, number: u64, address: SocketAddr, database: &[u8]) {
    fs::write(cluster.dir(number).join(DATABASE_FILE), database).unwrap();
    cluster.start_at(number, address).await;
}

/// Creates a resource through `number`, and waits until every running member has it.
async fn replicate(cluster: &TestCluster, number: u64, name: &str) {
    let request = rand::random();
    let created = async {
        while !matches!(cluster.put_resource(number, request, name).await, Ok(Ok(_))) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, created).await.unwrap();
    for number in cluster.running.keys() {
        cluster
            .wait_for_view(*number, name, |view| has_resource(view, name))
            .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_with_lost_or_corrupt_log_rejoins_as_learner() {
    let mut cluster = TestCluster::with_voters(3).await;
    replicate(&cluster, 1, "db").await;
    // An empty file is a new log.
    for (number, database) in [(1, &b""[..]), (2, &[7; 8_192][..])] {
        let old_log = cluster.group(number).watch_view().borrow().raft.log_id;
        let address = cluster.stop(number).await;
        start_from(&mut cluster, number, address, database).await;
        assert!(!cluster.group(number).has_log());
        cluster
            .group(number)
            .join(&cluster.peers(), TEST_TIMEOUT)
            .await
            .unwrap();
        let demoted = cluster.group(3).watch_view().borrow().applied;
        let votes = |view: &GroupView| voter_count(view) == 3 && has_resource(view, "db");
        let view = cluster.wait_for_view(number, "a voter again", votes).await;
        assert_ne!(view.raft.log_id, old_log);
        assert!(view.applied >= demoted, "this is the vote of its old log");
        cluster.wait_for_voters(3).await;
    }
    replicate(&cluster, 2, "web").await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn either_of_two_voters_catches_up_after_rollback() {
    let mut cluster = TestCluster::with_voters(2).await;
    for (restores_leader, name) in [(false, "db"), (true, "web")] {
        let restored = if restores_leader {
            cluster.leader().await
        } else {
            cluster.follower().await
        };
        let backup = back_up(&mut cluster, restored).await;
        replicate(&cluster, restored, name).await;
        let address = cluster.stop(restored).await;
        start_from(&mut cluster, restored, address, &backup).await;
        cluster
            .wait_for_view(restored, "caught up", |view| {
                has_resource(view, name) && view.quorum
            })
            .await;
    }
    replicate(&cluster, 1, "app").await;
    cluster.shutdown().await;
}

/// Two of three members go back in time and continue without the third, which has other committed
/// entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn diverged_member_adopts_leaders_log() {
    let mut cluster = TestCluster::with_voters(3).await;
    let backups = [
        back_up(&mut cluster, 1).await,
        back_up(&mut cluster, 2).await,
    ];
    replicate(&cluster, 3, "forgotten").await;
    let old_term = cluster.group(3).watch_view().borrow().term;
    let addresses = [
        cluster.stop(1).await,
        cluster.stop(2).await,
        cluster.stop(3).await,
    ];
    start_from(&mut cluster, 1, addresses[0], &backups[0]).await;
    start_from(&mut cluster, 2, addresses[1], &backups[1]).await;
    // In a later term, the two win against the third.
    while cluster
        .group(cluster.leader().await)
        .watch_view()
        .borrow()
        .term
        <= old_term + 1
    {
        back_up(&mut cluster, 1).await;
        back_up(&mut cluster, 2).await;
    }
    replicate(&cluster, 1, "db").await;
    cluster.start_at(3, addresses[2]).await;
    let view = cluster
        .wait_for_view(3, "caught up", |view| {
            has_resource(view, "db") && view.quorum
        })
        .await;
    assert!(
        has_resource(&view, "forgotten"),
        "the gateway has installed it again: {view:?}"
    );
    let leader = cluster.group(cluster.leader().await).watch_view();
    let has_same_log =
        |view: &GroupView| view.state.request_digest() == leader.borrow().state.request_digest();
    cluster
        .wait_for_view(3, "on the leader's log", has_same_log)
        .await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survivor_of_two_continues_and_other_rejoins() {
    let mut cluster = TestCluster::with_voters(2).await;
    replicate(&cluster, 1, "db").await;
    let address = cluster.stop(1).await;
    cluster
        .wait_for_view(2, "without quorum", |view| {
            !view.quorum && view.raft.voters.len() == 2
        })
        .await;
    let grant = Some(sign_grant(
        &cluster,
        &cluster.key,
        2,
        GrantReason::QuorumLost,
    ));
    // Saving the update may race with the restart that it causes.
    let _ = cluster
        .group(2)
        .update_trust(&TrustUpdate {
            grant: grant.clone(),
            ..TrustUpdate::default()
        })
        .await;
    let view = cluster
        .wait_for_view(2, "alone", |view| view.quorum && view.epoch == LATER_EPOCH)
        .await;
    assert_eq!(
        (&view.raft.grant, voter_count(&view), view.roles.len()),
        (&grant, 1, 2)
    );
    replicate(&cluster, 2, "web").await;

    // The other member discards its log, and keeps its config until it has a new one, even across a
    // restart.
    cluster.block_link(2, 1);
    let returned = cluster.start_at(1, address).await;
    let _ = returned
        .update_trust(&TrustUpdate {
            epoch: LATER_EPOCH,
            voters: [agent(2)].into(),
            ..TrustUpdate::default()
        })
        .await;
    let resyncing = |view: &GroupView| view.conditions.contains(ConditionKind::Resynchronizing);
    assert!(has_resource(
        &*cluster.wait_for_view(1, "resynchronizing", resyncing).await,
        "db"
    ));
    cluster.stop(1).await;
    let view = cluster
        .start_at(1, address)
        .await
        .watch_view()
        .borrow()
        .clone();
    assert!(
        resyncing(&view) && has_resource(&view, "db") && view.raft.voters.is_empty(),
        "{view:?}"
    );
    cluster.unblock_links();
    let votes = |view: &GroupView| voter_count(view) == 2 && view.epoch == LATER_EPOCH;
    let view = cluster.wait_for_view(1, "a voter again", votes).await;
    assert!(has_resource(&view, "web") && !resyncing(&view), "{view:?}");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forged_grant_and_grant_for_another_seed_are_ignored() {
    let cluster = TestCluster::with_voters(3).await;
    cluster.isolate(3);
    cluster
        .wait_for_view(3, "without quorum", |view| !view.quorum)
        .await;
    let forged = Some(sign_grant(
        &cluster,
        &KeyRing::generate().unwrap(),
        3,
        GrantReason::Admin,
    ));
    for grant in [
        forged,
        Some(sign_grant(&cluster, &cluster.key, 2, GrantReason::Admin)),
    ] {
        cluster
            .group(3)
            .update_trust(&TrustUpdate {
                grant,
                ..TrustUpdate::default()
            })
            .await
            .unwrap();
    }
    cluster.reconnect(3);
    replicate(&cluster, 3, "db").await;
    assert_eq!(cluster.group(3).watch_view().borrow().epoch, 1);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_find_each_other_after_all_addresses_change() {
    let mut cluster = TestCluster::with_voters(2).await;
    for number in [1, 2] {
        cluster.stop(number).await;
    }
    for number in [1, 2] {
        cluster.start(number).await;
    }
    cluster.group(1).set_peer_hints(&cluster.peers());
    replicate(&cluster, 1, "db").await;
    let address = cluster.running[&2].address.to_string();
    cluster
        .wait_for_view(1, "up to date", |view| {
            view.state.members[&agent(2)].peer_address == address
        })
        .await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_keeps_state_and_fences_former_members() {
    let mut cluster = TestCluster::with_voters(3).await;
    assert!(cluster.put_resource(1, 1, "db").await.unwrap().is_ok());
    for number in 1..=3 {
        cluster
            .wait_for_view(number, "up to date", |view| {
                has_resource(view, "db") && voter_count(view) == 3
            })
            .await;
    }
    let addresses = [cluster.stop(2).await, cluster.stop(3).await];
    let epoch = LATER_EPOCH;
    let grant = Some(sign_grant(&cluster, &cluster.key, 1, GrantReason::Admin));
    // Saving the update may race with the restart that it causes.
    let _ = cluster
        .group(1)
        .update_trust(&TrustUpdate {
            grant,
            ..TrustUpdate::default()
        })
        .await;
    let alone = |view: &GroupView| {
        view.is_leader() && view.quorum && view.epoch == epoch && voter_count(view) == 1
    };
    let view = cluster.wait_for_view(1, "alone", alone).await;
    assert_eq!(
        (
            view.state.members.len(),
            view.roles.len(),
            view.state.departed.len()
        ),
        (3, 3, 0)
    );
    assert_eq!(
        cluster.put_resource(1, 1, "db").await,
        Ok(Ok(1)),
        "request IDs survive the recovery"
    );
    assert_eq!(cluster.put_resource(1, 2, "web").await, Ok(Ok(2)));

    // The two other members form a majority of the old group. They give it up once they have
    // contacted the new group and the gateway confirms its epoch.
    cluster.start_at(2, addresses[0]).await;
    cluster.start_at(3, addresses[1]).await;
    for number in [2, 3] {
        // Saving the update may race with the restart that it causes.
        let _ = cluster
            .group(number)
            .update_trust(&TrustUpdate {
                epoch,
                ..TrustUpdate::default()
            })
            .await;
        cluster
            .wait_for_view(number, "back", |view| {
                view.epoch == epoch && has_resource(view, "web")
            })
            .await;
    }

    // New members receive the epoch with the log, and persist it.
    cluster.join(4).await;
    cluster
        .wait_for_view(4, "a voter", |view| {
            voter_count(view) == 4 && view.epoch == epoch
        })
        .await;
    let address = cluster.stop(4).await;
    cluster.start_at(4, address).await;
    cluster
        .wait_for_view(4, "back", |view| view.quorum && view.epoch == epoch)
        .await;
    assert!(cluster.put_resource(4, 4, "app").await.unwrap().is_ok());
    cluster.shutdown().await;
}
