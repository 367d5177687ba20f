//! Tests for malicious agents with a valid certificate: revoked agents, non-members and lying
//! members.

use std::{collections::BTreeSet, fs, time::Duration};

use openraft::{
    EntryPayload,
    raft::{AppendEntriesRequest, VoteRequest},
};
use tokio::time::{sleep, timeout};
use tonic::{Code, Status, transport::Channel};
use warren_api::v1::{self, peer_client::PeerClient, peer_proposal_response::Outcome};
use warren_core::{
    config::Resource,
    group::{
        signed_config::{ConfigUpdate, RevisionInput, SignedConfig, testing},
        state::{
            GroupCommand, HealthState, Proposal, ProposalRejection, ProposalResult, RequestId,
        },
    },
    id::{AgentId, GroupId},
};
use warren_identity::KeyRing;

use super::{
    harness::{PlaintextDialer, TEST_TIMEOUT, TestCluster, agent, has_resource, voter_count},
    rejections::envelope,
};
use crate::{
    PeerDialer, TrustUpdate,
    proposals::leader_message_types::LeaderRequest,
    raft::types::{LogEntry, Types, Vote},
    store::{DATABASE_FILE, config_file::CONFIG_FILE},
};

fn client(cluster: &TestCluster, caller: u64, to: u64) -> PeerClient<Channel> {
    let address = cluster.running[&to].address.to_string();
    PeerClient::new(PlaintextDialer(agent(caller).to_string()).channel(agent(to), &address))
}

/// Requests a vote with a higher term and a longer log than any real member has.
async fn request_forged_vote(cluster: &TestCluster, caller: u64, to: u64) -> Result<(), Status> {
    let term = cluster.group(to).watch_view().borrow().term + 50;
    let candidate = agent(caller).number();
    let last_log_id = Some(openraft::testing::log_id::<Types>(
        term, candidate, 1_000_000,
    ));
    let request = VoteRequest::<Types>::new(Vote::new(term, candidate), last_log_id);
    let payload = serde_json::to_vec(&request).unwrap().into();
    let message = v1::RaftMessage {
        envelope: envelope(cluster.id, agent(caller), agent(to)),
        payload,
    };
    client(cluster, caller, to).vote(message).await.map(drop)
}

async fn ping(cluster: &TestCluster, caller: u64, to: u64, epoch: u64) -> Result<(), Status> {
    let envelope =
        envelope(cluster.id, agent(caller), agent(to)).map(|call| v1::Envelope { epoch, ..call });
    client(cluster, caller, to)
        .ping(v1::PingRequest {
            envelope,
            leader: None,
        })
        .await
        .map(drop)
}

async fn propose(
    cluster: &TestCluster,
    caller: u64,
    to: u64,
    command: GroupCommand,
) -> Result<ProposalResult, Status> {
    let ask = LeaderRequest::Propose(Proposal {
        request: RequestId(rand::random()),
        at_ms: 0,
        command,
    });
    let asked = v1::PeerProposal {
        envelope: envelope(cluster.id, agent(caller), agent(to)),
        proposal: serde_json::to_vec(&ask).unwrap().into(),
        timeout_ms: 5_000,
    };
    match client(cluster, caller, to)
        .propose(asked)
        .await?
        .into_inner()
        .outcome
    {
        Some(Outcome::Answer(answer)) => Ok(serde_json::from_slice(&answer).unwrap()),
        other => panic!("{other:?}"),
    }
}

fn assert_denied<T: std::fmt::Debug>(answer: Result<T, Status>, why: &str) {
    let status = answer.unwrap_err();
    assert!(
        status.code() == Code::PermissionDenied && status.message().contains(why),
        "{status}"
    );
}

fn forge_config(group: GroupId, key: &KeyRing) -> ConfigUpdate {
    let backdoor = testing::resource(
        "backdoor".parse().unwrap(),
        Resource::new("db:1".parse().unwrap()),
    );
    let input = RevisionInput {
        group,
        key,
        ..testing::input_at(1)
    };
    SignedConfig::default()
        .edit(vec![backdoor], input)
        .unwrap()
        .update_since(0)
        .unwrap()
}

fn revocation_of(number: u64) -> TrustUpdate {
    TrustUpdate {
        revoked: vec![agent(number)],
        ..TrustUpdate::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoked_voter_of_two_is_rejected_across_restart() {
    let mut cluster = TestCluster::with_voters(2).await;
    assert!(cluster.put_resource(1, 1, "db").await.unwrap().is_ok());
    cluster
        .group(1)
        .update_trust(&revocation_of(2))
        .await
        .unwrap();
    // The revoked agent's unmodified process still acts as a member.
    let edit = cluster
        .put_resource_once(2, 2, "backdoor")
        .await
        .unwrap_err();
    assert!(["no_quorum", "timeout"].contains(&edit.reason()), "{edit}");
    // Forged RPCs are rejected too, even after the honest member restarts.
    for round in 0..2 {
        assert_denied(request_forged_vote(&cluster, 2, 1).await, "was revoked");
        assert_denied(ping(&cluster, 2, 1, 1).await, "was revoked");
        let command = GroupCommand::Leave { member: agent(1) };
        assert_denied(propose(&cluster, 2, 1, command).await, "was revoked");
        let join = v1::JoinRequest {
            envelope: envelope(cluster.id, agent(2), agent(1)),
            name: "x".into(),
            peer_address: "h:1".into(),
            ..Default::default()
        };
        assert_denied(client(&cluster, 2, 1).join(join).await, "was revoked");
        if round == 0 {
            let address = cluster.stop(1).await;
            cluster.start_at(1, address).await;
        }
    }
    let view = cluster
        .wait_for_view(1, "alone", |view| {
            !view.quorum && view.reachable_peers.is_empty()
        })
        .await;
    assert!(
        view.leader != Some(agent(2))
            && has_resource(&view, "db")
            && !has_resource(&view, "backdoor"),
        "{view:?}"
    );
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn voter_cannot_add_a_member_that_has_no_certificate() {
    let cluster = TestCluster::with_voters(2).await;
    for (from, to) in [(1, 2), (2, 1)] {
        let join = v1::JoinRequest {
            envelope: envelope(cluster.id, agent(from), agent(to)),
            forwarded_for: envelope(cluster.id, agent(9), agent(from)),
            name: "x".into(),
            peer_address: "h:1".into(),
            ..Default::default()
        };
        assert_denied(
            client(&cluster, from, to).join(join).await,
            "needs the certificate",
        );
    }
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoked_member_is_down_and_gets_no_entries() {
    let cluster = TestCluster::with_voters(3).await;
    for number in [1, 2] {
        cluster
            .group(number)
            .update_trust(&revocation_of(3))
            .await
            .unwrap();
    }
    assert!(
        cluster.put_resource(1, 1, "db").await.unwrap().is_ok(),
        "two of three decide"
    );
    let down = |view: &warren_core::group::view::GroupView| {
        view.state.members[&agent(3)].health.status == HealthState::Down
            && !view.reachable_peers.contains(&agent(3))
    };
    cluster.wait_for_view(1, "without it", down).await;
    assert!(!has_resource(&cluster.group(3).watch_view().borrow(), "db"));
    assert!(
        cluster.remove(1, agent(3)).await.unwrap().is_ok(),
        "it leaves without its own vote"
    );
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unconfirmed_epoch_claim_fences_no_member() {
    let mut cluster = TestCluster::with_voters(3).await;
    // Claims come from voters and from an agent that has only enrolled.
    for (caller, to) in [(2, 1), (2, 3), (3, 2), (9, 1), (9, 2)] {
        for epoch in [1_000_001, u64::MAX] {
            assert_denied(
                ping(&cluster, caller, to, epoch).await,
                "cannot verify the claim",
            );
        }
    }
    assert!(cluster.put_resource(1, 1, "db").await.unwrap().is_ok());
    // The claims have no effect after a restart either.
    let address = cluster.stop(1).await;
    cluster.start_at(1, address).await;
    cluster
        .wait_for_view(1, "back", |view| view.quorum && view.error.is_empty())
        .await;
    assert!(cluster.put_resource(1, 2, "web").await.unwrap().is_ok());
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agents_cannot_act_for_other_agents() {
    let mut cluster = TestCluster::with_voters(2).await;
    let removal = || GroupCommand::Leave { member: agent(1) };
    let leader = cluster.leader().await;
    let other = 3 - leader;
    // A member may forward a gateway's change, but make none of its own.
    assert!(cluster.put_resource(other, 1, "db").await.unwrap().is_ok());
    let own = propose(&cluster, other, leader, removal()).await.unwrap();
    assert_eq!(own, Err(ProposalRejection::NotPermitted(agent(other))));

    // A non-member is rejected even by a member that is alone and may be stale.
    assert_denied(ping(&cluster, 9, leader, 0).await, "not a member");
    cluster.stop(other).await;
    cluster
        .wait_for_view(leader, "alone", |view| !view.quorum)
        .await;
    assert_denied(
        request_forged_vote(&cluster, 9, leader).await,
        "is not a known voter",
    );
    assert_denied(ping(&cluster, 9, leader, 0).await, "not a member");
    assert_denied(
        propose(&cluster, 9, leader, removal()).await,
        "not a member",
    );
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_follower_nor_leader_can_forge_a_config() {
    let cluster = TestCluster::with_voters(2).await;
    let leader = cluster.leader().await;
    let follower = 3 - leader;
    for (group, key) in [
        (cluster.id, &KeyRing::generate().unwrap()),
        (GroupId::from_random(77), &cluster.key),
    ] {
        let command = GroupCommand::Install {
            update: forge_config(group, key),
        };
        let proposed = propose(&cluster, follower, leader, command.clone())
            .await
            .unwrap();
        assert_eq!(proposed, Err(ProposalRejection::BadGatewaySignature));

        let view = cluster.group(follower).watch_view().borrow().clone();
        let log_id =
            |index| openraft::testing::log_id::<Types>(view.term, agent(leader).number(), index);
        let payload = EntryPayload::Normal(Proposal {
            request: RequestId(1),
            at_ms: 0,
            command,
        });
        let append = AppendEntriesRequest::<Types> {
            vote: Vote::new_committed(view.term, agent(leader).number()),
            prev_log_id: Some(log_id(view.last_log)),
            entries: vec![LogEntry {
                log_id: log_id(view.last_log + 1),
                payload,
            }],
            leader_commit: Some(log_id(view.last_log + 1)),
        };
        let envelope = envelope(cluster.id, agent(leader), agent(follower));
        let message = v1::RaftMessage {
            envelope,
            payload: serde_json::to_vec(&append).unwrap().into(),
        };
        assert_denied(
            client(&cluster, leader, follower).append(message).await,
            "gateway signature",
        );
    }
    assert_eq!(cluster.put_resource(follower, 2, "db").await, Ok(Ok(1)));
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_without_a_log_or_a_gateway_accepts_only_genuine_configs() {
    let mut cluster = TestCluster::with_voters(3).await;
    let forged = forge_config(cluster.id, &KeyRing::generate().unwrap());
    let rejected = Err(ProposalRejection::BadGatewaySignature);
    cluster.has_gateway = false;
    assert_eq!(
        cluster.start(4).await.catch_up(&forged),
        rejected,
        "it has never had the key"
    );

    let saved = async {
        while !cluster.dir(3).join(CONFIG_FILE).exists() {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TEST_TIMEOUT, saved).await.unwrap();
    let address = cluster.stop(3).await;
    fs::remove_file(cluster.dir(3).join(DATABASE_FILE)).unwrap();
    let member = cluster.start_at(3, address).await;
    assert_eq!(member.catch_up(&forged), rejected);
    member.join(&cluster.peers(), TEST_TIMEOUT).await.unwrap();
    assert_eq!(cluster.put_resource(1, 1, "db").await, Ok(Ok(1)));
    cluster
        .wait_for_view(3, "up to date", |view| has_resource(view, "db"))
        .await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn implausible_term_does_not_block_elections() {
    let cluster = TestCluster::with_voters(3).await;
    let leader = cluster.leader().await;
    let liar = if leader == 1 { 2 } else { 1 };
    let candidate = agent(liar).number();
    let request = VoteRequest::<Types>::new(Vote::new(u64::MAX, candidate), None);
    let payload: bytes::Bytes = serde_json::to_vec(&request).unwrap().into();
    for to in [1, 2, 3].into_iter().filter(|to| *to != liar) {
        let message = v1::RaftMessage {
            envelope: envelope(cluster.id, agent(liar), agent(to)),
            payload: payload.clone(),
        };
        assert_denied(
            client(&cluster, liar, to).vote(message).await,
            "claims an implausible term",
        );
    }
    cluster.group(leader).transfer_leadership().await;
    assert!(
        cluster.put_resource(3, 1, "db").await.unwrap().is_ok(),
        "another leads"
    );
    cluster.shutdown().await;
}

/// The requests are of a past term, so Raft would only ignore them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn append_needs_an_elected_leader_of_its_entries_term() {
    let cluster = TestCluster::with_voters(2).await;
    let sender = agent(2).number();
    let later_entry = openraft::testing::log_id::<Types>(1, sender, 9);
    for (vote, prev_log_id) in [
        (Vote::new(0, sender), None),
        (Vote::new_committed(0, sender), Some(later_entry)),
    ] {
        let append = AppendEntriesRequest::<Types> {
            vote,
            prev_log_id,
            entries: Vec::new(),
            leader_commit: None,
        };
        let message = v1::RaftMessage {
            envelope: envelope(cluster.id, agent(2), agent(1)),
            payload: serde_json::to_vec(&append).unwrap().into(),
        };
        assert_denied(
            client(&cluster, 2, 1).append(message).await,
            "only an elected leader",
        );
    }
    cluster.shutdown().await;
}

/// The peers that the returning member knows are followers, and vouch for the new leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn returning_member_follows_leader_confirmed_by_voter() {
    let mut cluster = TestCluster::with_voters(3).await;
    let address = cluster.stop(3).await;
    cluster.join(4).await;
    cluster
        .wait_for_view(1, "four voters", |view| voter_count(view) == 4)
        .await;
    // A member that has resigned is never chosen again, so member 4 must not be asked to.
    let elected = async {
        while let leader @ (1 | 2) = cluster.leader().await {
            cluster.group(leader).transfer_leadership().await;
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TEST_TIMEOUT, elected).await.unwrap();
    assert!(cluster.put_resource(4, 1, "db").await.unwrap().is_ok());
    cluster.start_at(3, address).await;
    cluster
        .wait_for_view(3, "up to date", |view| has_resource(view, "db"))
        .await;
    cluster.shutdown().await;
}

/// None of the peers that the returning member knows is left, so the gateway supplies the voters.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn returning_member_follows_leader_confirmed_by_gateway() {
    let mut cluster = TestCluster::with_voters(3).await;
    let address = cluster.stop(3).await;
    for number in [4, 5] {
        cluster.join(number).await;
    }
    cluster
        .wait_for_view(4, "five voters", |view| voter_count(view) == 5)
        .await;
    for number in [1, 2] {
        assert!(cluster.remove(5, agent(number)).await.unwrap().is_ok());
        cluster
            .wait_for_view(5, "one less", |view| {
                !view.roles.contains_key(&agent(number))
            })
            .await;
        cluster.stop(number).await;
    }
    assert!(cluster.put_resource(5, 1, "db").await.unwrap().is_ok());
    let away = cluster.start_at(3, address).await;
    assert_denied(
        request_forged_vote(&cluster, 4, 3).await,
        "is not a known voter",
    );
    let voters: BTreeSet<AgentId> = [3, 4, 5].map(agent).into();
    away.update_trust(&TrustUpdate {
        voters,
        ..TrustUpdate::default()
    })
    .await
    .unwrap();
    cluster
        .wait_for_view(3, "up to date", |view| has_resource(view, "db"))
        .await;
    timeout(TEST_TIMEOUT, cluster.leader()).await.unwrap();
    cluster.shutdown().await;
}
