//! Tests for groups whose members run different versions.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use openraft::{EntryPayload, raft::AppendEntriesRequest};
use tonic::Code;
use warren_api::v1::{self, peer_client::PeerClient};
use warren_core::{
    config::feature_level::FeatureLevel,
    group::{
        signed_config::{MemberSettings, Setting},
        state::{GroupCommand, Proposal, ProposalRejection, RequestId},
        view::MembershipRole,
    },
    id::AgentId,
};

use super::{
    harness::{PlaintextDialer, TEST_TIMEOUT, TestCluster, agent},
    rejections::envelope,
};
use crate::{
    JoinError, PeerDialer,
    raft::types::{LogEntry, Types, Vote},
};

/// Returns an `AppendEntries` payload with a command that this version does not know.
fn append_with_unknown_command(leader: AgentId) -> String {
    let command = GroupCommand::Leave { member: leader };
    let proposal = Proposal {
        request: RequestId(1),
        at_ms: 1,
        command,
    };
    let log_id = openraft::testing::log_id::<Types>(9, leader.number(), 99);
    let request = AppendEntriesRequest::<Types> {
        vote: Vote::new_committed(9, leader.number()),
        prev_log_id: None,
        entries: vec![LogEntry {
            log_id,
            payload: EntryPayload::Normal(proposal),
        }],
        leader_commit: None,
    };
    serde_json::to_string(&request)
        .unwrap()
        .replace("\"leave\":{", "\"colour\":{")
}

async fn set_tier(cluster: &TestCluster) -> Result<(), ProposalRejection> {
    let tier = cluster.commit(Setting::Agent(
        agent(1),
        MemberSettings {
            tier: 1,
            ..MemberSettings::default()
        },
    ));
    cluster
        .group(2)
        .propose(RequestId(rand::random()), tier, TEST_TIMEOUT)
        .await
        .unwrap()
        .map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn level_does_not_rise_while_a_leader_or_a_follower_may_roll_back() {
    for on_trial in [1, 2] {
        let mut cluster = TestCluster::new();
        let flags = [true, on_trial == 2].map(|flag| Arc::new(AtomicBool::new(flag)));
        cluster.may_roll_back = flags[0].clone();
        cluster.start(1).await.bootstrap().await.unwrap();
        cluster.may_roll_back = flags[1].clone();
        cluster.join(2).await;
        flags[0].store(on_trial == 1, Relaxed);
        // A promotion waits much longer than a rise of the level would.
        let view = cluster.wait_for_view(2, "a voter", |view| {
            view.roles.get(&agent(2)) == Some(&MembershipRole::Voter)
        });
        assert_eq!(view.await.state.level, FeatureLevel::OLDEST);

        flags.iter().for_each(|flag| flag.store(false, Relaxed));
        let view = cluster.wait_for_view(2, "at the newest level", |view| {
            view.state.level == FeatureLevel::NEWEST
        });
        view.await;
        cluster.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn features_wait_until_all_members_support_them() {
    let mut cluster = TestCluster::new();
    cluster.tuning.level = FeatureLevel::OLDEST;
    cluster.start(1).await.bootstrap().await.unwrap();
    cluster.tuning.level = FeatureLevel::NEWEST;
    cluster.join(2).await;
    assert!(
        cluster.put_resource(2, 1, "db").await.unwrap().is_ok(),
        "changes that both versions support succeed"
    );
    let refused = set_tier(&cluster).await;
    assert!(
        matches!(
            refused,
            Err(ProposalRejection::Level {
                level: FeatureLevel::OLDEST,
                ..
            })
        ),
        "{refused:?}"
    );

    let address = cluster.stop(1).await;
    cluster.start_at(1, address).await;
    cluster
        .wait_for_view(2, "at the newest level", |view| {
            view.state.level == FeatureLevel::NEWEST
        })
        .await;
    assert_eq!(set_tier(&cluster).await, Ok(()));

    // An agent that does not support the new level cannot join.
    cluster.tuning.level = FeatureLevel::OLDEST;
    let group = cluster.start(3).await;
    let refused = group.join(&cluster.peers(), TEST_TIMEOUT).await;
    let names_fix = matches!(&refused, Err(JoinError::Rejected { reason, .. }) if reason.contains("upgrade the agent"));
    assert!(names_fix, "{refused:?}");
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_stops_with_error_on_unknown_entry() {
    let cluster = TestCluster::with_voters(3).await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let address = cluster.running[&follower].address.to_string();
    let channel = PlaintextDialer(agent(leader).to_string()).channel(agent(follower), &address);
    let envelope = envelope(cluster.id, agent(leader), agent(follower));
    let message = v1::RaftMessage {
        envelope,
        payload: append_with_unknown_command(agent(leader)).into(),
    };
    let refused = PeerClient::new(channel).append(message).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
    let view = cluster
        .wait_for_view(follower, "stopped", |view| !view.error.is_empty())
        .await;
    assert!(
        view.error
            .contains("was written by a newer version of Warren; upgrade this agent"),
        "{}",
        view.error
    );
    let asked = cluster
        .group(leader)
        .propose(RequestId(5), cluster.commit_resource("x"), TEST_TIMEOUT)
        .await;
    assert!(asked.unwrap().is_ok(), "the other members keep working");
    cluster.shutdown().await;
}
