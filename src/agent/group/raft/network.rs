//! The client side of Raft's RPCs: implements openraft's network traits over pooled gRPC
//! connections.
//!
//! Heartbeats through the gateway's relay use the site's uplink, and openraft has one interval for
//! all peers. A heartbeat to a relayed peer therefore announces a pause, for which the peer extends
//! the leader's lease. Until the pause ends, repeats of that heartbeat are answered locally.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use openraft::{
    RaftNetwork, RaftNetworkFactory,
    error::{
        PayloadTooLarge, RPCError, RaftError, ReplicationClosed, StreamingError, Timeout,
        Unreachable,
    },
    network::{Backoff, RPCOption, RPCTypes},
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
    },
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::time::{Instant, timeout};
use tonic::{Request, Status, metadata::MetadataValue};
use warren_api::v1;
use warren_core::id::AgentId;

use crate::{
    metrics::count_repair,
    peer::pool::{MAX_MESSAGE_BYTES, PeerPool},
    raft::types::{Fatal, RaftNode, RaftSnapshot, SnapshotMeta, Types, Vote, agent_id},
    store::{LogStore, sha256},
    trust::{
        peer_trust::PeerTrust,
        term_check::{self, RaftResponse},
    },
};

/// Size of a snapshot chunk, in bytes.
pub(crate) const SNAPSHOT_CHUNK_BYTES: usize = 1 << 20;
/// Delay before an unreachable peer is retried. Shorter than every election timeout, so that a
/// returning member hears from the leader before it campaigns.
const RETRY_INTERVAL: Duration = Duration::from_millis(150);

/// The gRPC metadata key with which a leader announces a pause.
pub(crate) const PAUSE_METADATA_KEY: &str = "warren-heartbeat-pause";
/// Time between two heartbeats to a relayed peer.
const HEARTBEAT_PAUSE: Duration = Duration::from_secs(2);
/// How much an announced pause extends the leader's lease. It allows for a late heartbeat.
pub(crate) const PAUSE_LEASE: Duration = HEARTBEAT_PAUSE.saturating_add(Duration::from_millis(500));

/// Timeout for a `RequestVote` RPC, which includes a disk sync. It can be generous, because votes
/// are requested in parallel and a majority is enough.
const VOTE_TIMEOUT: Duration = Duration::from_secs(5);

type RaftRpcError<E> = RPCError<u64, RaftNode, RaftError<u64, E>>;
type NoApiError = openraft::error::Infallible;

/// Creates a [`RaftConnection`] for each peer.
#[derive(Debug, Clone)]
pub(crate) struct PeerNetwork {
    pub(crate) pool: Arc<PeerPool>,
    pub(crate) log: LogStore,
    pub(crate) trust: Arc<PeerTrust>,
    pub(crate) me: AgentId,
}

/// Sends Raft RPCs to one peer.
#[derive(Debug)]
pub(crate) struct RaftConnection {
    pool: Arc<PeerPool>,
    log: LogStore,
    trust: Arc<PeerTrust>,
    me: AgentId,
    id: u64,
    node: RaftNode,
    /// Index of the last entry that the peer has acknowledged on this connection.
    acknowledged: Option<u64>,
    pause: Option<HeartbeatPause>,
}

/// A pause that the peer has acknowledged.
#[derive(Debug)]
struct HeartbeatPause {
    /// The payload that announced it. Any other, such as one with a new commit index, is sent.
    heartbeat: Bytes,
    until: Instant,
}

/// The header that precedes a snapshot's data.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct InstallSnapshotHeader {
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
}

impl RaftNetworkFactory<Types> for PeerNetwork {
    type Network = RaftConnection;

    async fn new_client(&mut self, target: u64, node: &RaftNode) -> RaftConnection {
        let Self {
            pool,
            log,
            trust,
            me,
        } = self.clone();
        RaftConnection {
            pool,
            log,
            trust,
            me,
            id: target,
            node: node.clone(),
            acknowledged: None,
            pause: None,
        }
    }
}

impl RaftNetwork<Types> for RaftConnection {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, RaftRpcError<NoApiError>> {
        let payload = Bytes::from(encode(&rpc)?);
        if self.is_paused(&payload) {
            return Ok(AppendEntriesResponse::Success);
        }
        self.pause = None;
        if payload.len() > MAX_MESSAGE_BYTES * 9 / 10 && rpc.entries.len() > 1 {
            return Err(PayloadTooLarge::new_entries_hint(rpc.entries.len() as u64 / 2).into());
        }
        // openraft allows one heartbeat interval, which is enough only for a fast disk.
        let peer = agent_id(self.id);
        let has_entries = !rpc.entries.is_empty();
        let rpc_timeout = peer
            .map_or(Duration::ZERO, |peer| self.pool.append_timeout(peer))
            .max(option.hard_ttl());
        let may_pause =
            !has_entries && peer.is_some_and(|peer| self.pool.dialer().is_relayed(peer));
        let started = Instant::now();
        let response = self
            .send_rpc(
                RPCTypes::AppendEntries,
                payload.clone(),
                rpc_timeout,
                may_pause,
            )
            .await;
        let elapsed = started.elapsed();
        // The request carries the timeout, so the peer may report it slightly before it expires
        // here.
        let timed_out = elapsed >= rpc_timeout * 9 / 10;
        if let Some(peer) = peer.filter(|_| has_entries && (response.is_ok() || timed_out)) {
            self.pool.record_append(peer, elapsed, response.is_ok());
        }
        let previous = rpc.prev_log_id.map(|id| id.index);
        match response {
            Ok(AppendEntriesResponse::Success) => {
                self.acknowledged = rpc
                    .entries
                    .last()
                    .map(|entry| entry.log_id.index)
                    .or(previous);
                self.pause = may_pause.then(|| HeartbeatPause {
                    heartbeat: payload,
                    until: started + HEARTBEAT_PAUSE,
                });
            }
            // openraft then searches for the last common entry, and replicates from there.
            Ok(AppendEntriesResponse::Conflict) if previous <= self.acknowledged => {
                count_repair("follower_rollback");
                let acknowledged_index = self.acknowledged.take();
                tracing::warn!(
                    peer = peer.map(tracing::field::display),
                    acknowledged_index,
                    "peer has lost entries that it acknowledged, replicating them again"
                );
            }
            _ => {}
        }
        response
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<u64>,
        _: RPCOption,
    ) -> Result<VoteResponse<u64>, RaftRpcError<NoApiError>> {
        let payload = encode(&rpc)?;
        self.send_rpc(RPCTypes::Vote, payload.into(), VOTE_TIMEOUT, false)
            .await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: RaftSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<u64>, StreamingError<Types, Fatal>> {
        let unreachable = |status: Status| StreamingError::Unreachable(Unreachable::new(&status));
        let peer = self.peer_if_allowed().map_err(unreachable)?;
        let head = encode(&InstallSnapshotHeader {
            vote,
            meta: snapshot.meta,
        })?;
        let chunks = snapshot_chunks(self.envelope(peer), head, *snapshot.snapshot);
        let mut client = self.pool.client(peer, &self.node.address);
        let send = timeout(
            option.hard_ttl(),
            client.snapshot(tokio_stream::iter(chunks)),
        );
        let sent = tokio::select! {
            closed = cancel => return Err(closed.into()),
            sent = send => sent.unwrap_or_else(|_| Err(Status::deadline_exceeded("snapshot transfer timed out"))),
        };
        self.pool.record_rpc_result(peer, sent.is_ok());
        let reply = sent
            .inspect_err(|status| self.record_rejection(peer, status))
            .map_err(unreachable)?
            .into_inner();
        let reply = serde_json::from_slice(&reply.payload).map_err(|e| Unreachable::new(&e))?;
        self.check_response_term(peer, reply).map_err(unreachable)
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(RETRY_INTERVAL))
    }
}

impl RaftConnection {
    fn is_paused(&self, payload: &[u8]) -> bool {
        let covers =
            |pause: &HeartbeatPause| pause.heartbeat == payload && Instant::now() < pause.until;
        self.pause.as_ref().is_some_and(covers) && self.peer_if_allowed().is_ok()
    }

    fn peer_if_allowed(&self) -> Result<AgentId, Status> {
        // Raft does not notice that it is blocked on the disk. A leader that cannot write must stop
        // sending heartbeats, so that the others elect one that can.
        if let Some(failure) = self.log.write_failure() {
            return Err(Status::unavailable(failure.to_string()));
        }
        let peer = agent_id(self.id)
            .ok_or_else(|| Status::internal("the Raft membership contains an invalid agent ID"))?;
        if self.trust.is_revoked(peer) {
            return Err(Status::permission_denied(format!(
                "agent {peer} was revoked"
            )));
        }
        // An RPC to itself would deadlock.
        if peer == self.me {
            return Err(Status::internal(
                "this agent cannot send a Raft request to itself",
            ));
        }
        Ok(peer)
    }

    fn record_rejection(&self, peer: AgentId, status: &Status) {
        self.trust
            .record_epoch_from_rejection(peer, status, self.log.identity().epoch);
    }

    fn envelope(&self, peer: AgentId) -> Option<v1::Envelope> {
        self.pool
            .envelope(peer, self.log.identity(), self.node.log_id)
    }

    /// Rejects a response with a higher term unless the term is plausible and comes from a voter,
    /// because Raft steps down when it sees one.
    fn check_response_term<T: RaftResponse>(
        &self,
        peer: AgentId,
        mut reply: T,
    ) -> Result<T, Status> {
        let own = self.log.term();
        if let Some(vote) = reply
            .vote_mut()
            .filter(|vote| term_check::vote_term(vote) > own)
        {
            let claimed = term_check::vote_term(vote);
            if !term_check::is_plausible_term(claimed, own) || !self.trust.is_local_voter(peer) {
                tracing::warn!(%peer, peer_term = claimed, local_term = own, "peer reported an implausible Raft term");
                return Err(Status::permission_denied(format!(
                    "agent {peer} claims an implausible term ({claimed})"
                )));
            }
            // A clone of this member won that term. openraft would adopt the vote and lead without
            // an election.
            if vote.leader_id().voted_for() == Some(self.me.number()) {
                vote.committed = false;
            }
        }
        Ok(reply)
    }

    async fn send_rpc<T: DeserializeOwned + RaftResponse>(
        &self,
        action: RPCTypes,
        payload: Bytes,
        rpc_timeout: Duration,
        announces_pause: bool,
    ) -> Result<T, RaftRpcError<NoApiError>> {
        // Reporting every failure as `Unreachable` makes openraft back off instead of retrying
        // immediately.
        let unreachable = |status: Status| RPCError::Unreachable(Unreachable::new(&status));
        let peer = self.peer_if_allowed().map_err(unreachable)?;
        let mut client = self.pool.client(peer, &self.node.address);
        let message = v1::RaftMessage {
            envelope: self.envelope(peer),
            payload,
        };
        let mut request = Request::new(message);
        request.set_timeout(rpc_timeout);
        if announces_pause {
            let value = MetadataValue::from_static("1");
            request.metadata_mut().insert(PAUSE_METADATA_KEY, value);
        }
        let result = timeout(rpc_timeout, async {
            match action {
                RPCTypes::Vote => client.vote(request).await,
                RPCTypes::AppendEntries | RPCTypes::InstallSnapshot => client.append(request).await,
            }
        });
        let Ok(result) = result.await else {
            self.pool.record_rpc_result(peer, false);
            let id = self.me.number();
            let target = self.id;
            return Err(Timeout {
                action,
                id,
                target,
                timeout: rpc_timeout,
            }
            .into());
        };
        self.pool.record_rpc_result(peer, result.is_ok());
        let reply = result
            .inspect_err(|status| self.record_rejection(peer, status))
            .map_err(unreachable)?;
        let reply =
            serde_json::from_slice(&reply.get_ref().payload).map_err(|e| Unreachable::new(&e))?;
        self.check_response_term(peer, reply).map_err(unreachable)
    }
}

fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, Unreachable> {
    serde_json::to_vec(value).map_err(|e| Unreachable::new(&e))
}

fn snapshot_chunks(
    envelope: Option<v1::Envelope>,
    head: Vec<u8>,
    data: Bytes,
) -> impl Iterator<Item = v1::SnapshotChunk> + Send + 'static {
    let first = v1::SnapshotChunk {
        envelope,
        head: head.into(),
        size: data.len() as u64,
        sha256: sha256(&data).into(),
        data: Bytes::new(),
    };
    let starts = (0..data.len()).step_by(SNAPSHOT_CHUNK_BYTES);
    let rest = starts.map(move |start| {
        let data = data.slice(start..data.len().min(start + SNAPSHOT_CHUNK_BYTES));
        v1::SnapshotChunk {
            data,
            ..Default::default()
        }
    });
    std::iter::once(first).chain(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_chunks_reassemble() {
        for length in [
            0,
            1,
            SNAPSHOT_CHUNK_BYTES,
            SNAPSHOT_CHUNK_BYTES + 1,
            3 * SNAPSHOT_CHUNK_BYTES,
        ] {
            let data: Bytes = (0..length).map(|i| i as u8).collect::<Vec<_>>().into();
            let all: Vec<_> = snapshot_chunks(None, b"{}".to_vec(), data.clone()).collect();
            assert_eq!((all[0].size, all[0].data.len()), (length as u64, 0));
            assert_eq!(all[0].sha256, sha256(&data));
            let joined: Vec<u8> = all
                .iter()
                .flat_map(|chunk| chunk.data.iter().copied())
                .collect();
            assert_eq!(joined, data);
            assert!(
                all.iter()
                    .all(|chunk| chunk.data.len() <= SNAPSHOT_CHUNK_BYTES)
            );
        }
    }
}
