//! Tests for peer RPCs that a member must reject.

use openraft::{Vote, raft::VoteRequest};
use tonic::{Code, transport::Channel};
use warren_api::v1::{self, peer_client::PeerClient};
use warren_core::id::{AgentId, GroupId};

use super::harness::{PlaintextDialer, TEST_TIMEOUT, TestCluster, agent};
use crate::{JoinError, PeerDialer, raft::types::Types};

pub(super) fn envelope(group: GroupId, from: AgentId, to: AgentId) -> Option<v1::Envelope> {
    let group = group.to_string();
    let from = from.to_string();
    let to = to.to_string();
    Some(v1::Envelope {
        group,
        from,
        to,
        ..Default::default()
    })
}

fn client_as(cluster: &TestCluster, caller: AgentId) -> PeerClient<Channel> {
    let address = cluster.running[&1].address.to_string();
    PeerClient::new(PlaintextDialer(caller.to_string()).channel(agent(1), &address))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn misaddressed_rpcs_are_rejected() {
    let cluster = TestCluster::with_voters(1).await;
    // Call as the only member, so that a correctly addressed RPC succeeds.
    let member = agent(1);
    let mut client = client_as(&cluster, member);
    let mut code = async |group, from, to| {
        let ping = client
            .ping(v1::PingRequest {
                envelope: envelope(group, from, to),
                leader: None,
            })
            .await;
        ping.map_err(|status| status.code()).map(drop)
    };
    assert_eq!(code(cluster.id, member, agent(1)).await, Ok(()));
    assert_eq!(
        code(GroupId::from_random(5), member, agent(1)).await,
        Err(Code::FailedPrecondition)
    );
    assert_eq!(
        code(cluster.id, member, agent(2)).await,
        Err(Code::FailedPrecondition)
    );
    assert_eq!(
        code(cluster.id, agent(2), agent(1)).await,
        Err(Code::PermissionDenied)
    );
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_rpcs_from_non_members_are_rejected() {
    let cluster = TestCluster::with_voters(1).await;
    let non_member = agent(9);
    let term = cluster.group(1).watch_view().borrow().term;
    let mut client = client_as(&cluster, non_member);
    let request = VoteRequest::<Types>::new(Vote::new(term + 50, non_member.number()), None);
    let payload: bytes::Bytes = serde_json::to_vec(&request).unwrap().into();
    let message = v1::RaftMessage {
        envelope: envelope(cluster.id, non_member, agent(1)),
        payload,
    };
    let refused = client.vote(message.clone()).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
    for refused in [
        client.pre_vote(message.clone()).await,
        client.transfer_leadership(message.clone()).await,
        client.append(message).await,
    ] {
        assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);
    }
    let proposal = v1::PeerProposal {
        envelope: envelope(cluster.id, non_member, agent(1)),
        proposal: bytes::Bytes::from_static(b"\"leave\""),
        timeout_ms: 1_000,
    };
    assert_eq!(
        client.propose(proposal).await.unwrap_err().code(),
        Code::PermissionDenied
    );
    assert_eq!(cluster.group(1).watch_view().borrow().term, term);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_removed_before_joining_cannot_join() {
    let mut cluster = TestCluster::with_voters(2).await;
    assert!(cluster.remove(1, agent(9)).await.unwrap().is_ok());
    cluster
        .wait_for_view(2, "told", |view| view.state.departed.contains(&agent(9)))
        .await;
    let late = cluster.start(9).await;
    for through in [1, 2] {
        let peer = vec![(
            agent(through),
            cluster.running[&through].address.to_string(),
        )];
        let refused = late.join(&peer, TEST_TIMEOUT).await;
        let names_cause = matches!(&refused, Err(JoinError::Rejected { reason, .. }) if reason.contains("permanently removed from the group"));
        assert!(names_cause, "{refused:?}");
    }
    assert_eq!(cluster.group(1).watch_view().borrow().roles.len(), 2);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_join_and_snapshot_requests_are_rejected() {
    let cluster = TestCluster::with_voters(1).await;
    let non_member = agent(9);
    let mut client = client_as(&cluster, non_member);
    let join = |peer_address: &str| v1::JoinRequest {
        envelope: envelope(cluster.id, non_member, agent(1)),
        name: "x".into(),
        peer_address: peer_address.into(),
        version: String::new(),
        ..Default::default()
    };
    for address in ["", "host", ":1", "host:0", "host:x"] {
        let refused = client.join(join(address)).await.unwrap_err();
        assert_eq!(
            refused.code(),
            Code::InvalidArgument,
            "{address}: {refused}"
        );
    }
    let chunk = |data: &'static [u8], size| v1::SnapshotChunk {
        envelope: envelope(cluster.id, non_member, agent(1)),
        head: bytes::Bytes::from_static(b"{}"),
        size,
        sha256: bytes::Bytes::new(),
        data: bytes::Bytes::from_static(data),
    };
    let refused = client
        .snapshot(tokio_stream::iter([chunk(b"x", 1)]))
        .await
        .unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);
    assert_eq!(cluster.group(1).watch_view().borrow().roles.len(), 1);
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_on_existing_member_creates_no_second_group() {
    let mut cluster = TestCluster::with_voters(2).await;
    cluster.group(2).bootstrap().await.unwrap();
    // Bootstrapping an existing member only announces it again.
    assert_eq!(cluster.group(1).watch_view().borrow().roles.len(), 2);
    let newcomer = cluster.start(3).await;
    let nowhere = vec![(agent(1), "127.0.0.1:1".to_owned())];
    let failed = newcomer
        .join(&nowhere, std::time::Duration::from_secs(1))
        .await;
    assert!(
        matches!(failed, Err(JoinError::Timeout { .. })),
        "{failed:?}"
    );
    newcomer.join(&cluster.peers(), TEST_TIMEOUT).await.unwrap();
    cluster.shutdown().await;
}
