//! The client side of Raft's RPCs: implements openraft's network traits over pooled gRPC
//! connections.
//!
//! Heartbeats through the gateway's relay use the site's uplink, and openraft has one interval for
//! all peers. A heartbeat to a relayed peer therefore announces a pause, for which the peer extends
//! the leader's lease. Until the pause ends, repeats of that heartbeat are answered locally.
//!
//! A leader that commits nothing stops its heartbeats. It then loses its quorum like one that is
//! cut off, whatever keeps its entries from being stored.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use openraft::{
    RaftNetworkFactory, RaftNetworkV2,
    errors::{RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{Backoff, RPCOption},
    raft::{
        AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
        TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::time::{Instant, timeout};
use tonic::{Request, Response, Status, metadata::MetadataValue};
use warren_api::v1;
use warren_core::id::AgentId;

use crate::{
    metrics::count_repair,
    options::RaftTiming,
    peer::pool::PeerPool,
    raft::types::{
        AppendResponse, LogId, RaftNode, RaftSnapshot, SnapshotMeta, Types, Vote, agent_id,
    },
    store::{LogStore, sha256},
    timeouts::ReplicationTimeouts,
    trust::{
        peer_trust::PeerTrust,
        term_check::{self, RaftResponse},
    },
};

/// Size of a snapshot chunk, in bytes.
pub(crate) const SNAPSHOT_CHUNK_BYTES: usize = 1 << 20;

/// The gRPC metadata key with which a leader announces a pause.
pub(crate) const PAUSE_METADATA_KEY: &str = "warren-heartbeat-pause";
/// Time between two heartbeats to a relayed peer.
const HEARTBEAT_PAUSE: Duration = Duration::from_secs(2);
/// How much an announced pause extends the leader's lease. It allows for a late heartbeat.
pub(crate) const PAUSE_LEASE: Duration = HEARTBEAT_PAUSE.saturating_add(Duration::from_millis(500));

/// The RPCs that carry one [`v1::RaftMessage`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RaftRpc {
    Append,
    /// An `Append` without entries that announces a pause.
    AppendAndPause,
    PreVote,
    Vote,
    TransferLeadership,
}

/// Creates a [`RaftConnection`] for each peer.
#[derive(Debug, Clone)]
pub(crate) struct PeerNetwork {
    pub(crate) pool: Arc<PeerPool>,
    pub(crate) log: LogStore,
    pub(crate) trust: Arc<PeerTrust>,
    pub(crate) me: AgentId,
    pub(crate) timing: RaftTiming,
}

/// Sends Raft RPCs to one peer. A leader has one for entries and another for heartbeats.
#[derive(Debug)]
pub(crate) struct RaftConnection {
    pool: Arc<PeerPool>,
    log: LogStore,
    trust: Arc<PeerTrust>,
    me: AgentId,
    timing: RaftTiming,
    id: u64,
    node: RaftNode,
    is_for_heartbeats: bool,
    /// The last entry that the peer has acknowledged on this connection.
    acknowledged: Option<LogId>,
    pause: Option<HeartbeatPause>,
    timeouts: ReplicationTimeouts,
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
            timing,
        } = self.clone();
        RaftConnection {
            pool,
            log,
            trust,
            me,
            timing,
            id: target,
            node: node.clone(),
            is_for_heartbeats: false,
            acknowledged: None,
            pause: None,
            timeouts: ReplicationTimeouts::DEFAULT,
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &RaftNode) -> RaftConnection {
        RaftConnection {
            is_for_heartbeats: true,
            ..self.new_client(target, node).await
        }
    }
}

impl RaftNetworkV2<Types> for RaftConnection {
    type SnapshotData = Bytes;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let payload = encode(&rpc)?;
        let response = if self.is_for_heartbeats {
            self.send_heartbeat(payload).await?
        } else {
            self.send_entries(payload, !rpc.entries.is_empty()).await?
        };

        match self.check_response_term(response)? {
            AppendResponse::Success => {
                self.acknowledged = rpc.last_log_id();
                Ok(Ok(self.acknowledged))
            }
            AppendResponse::Conflict => {
                // Every log matches at its start.
                let Some(log_id) = rpc.prev_log_id else {
                    return Err(Unreachable::from_string("conflict before the first entry").into());
                };
                self.report_lost_entries(log_id);
                Ok(Err(AppendError::Conflict { log_id, hint: None }))
            }
            AppendResponse::HigherVote(vote) if vote > rpc.vote => {
                Ok(Err(AppendError::HigherVote(vote)))
            }
            AppendResponse::HigherVote(_) => {
                Err(Unreachable::from_string("the peer's vote is not higher").into())
            }
        }
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let response = self
            .send_rpc(RaftRpc::PreVote, encode(&rpc)?, self.timeouts.vote)
            .await?;
        Ok(self.check_response_term(response)?)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let response = self
            .send_rpc(RaftRpc::Vote, encode(&rpc)?, self.timeouts.vote)
            .await?;
        Ok(self.check_response_term(response)?)
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<Types>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        Ok(self
            .send_rpc(
                RaftRpc::TransferLeadership,
                encode(&rpc)?,
                self.timeouts.vote,
            )
            .await?)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: RaftSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let peer = self.peer_if_allowed()?;
        let head = encode(&InstallSnapshotHeader {
            vote,
            meta: snapshot.meta,
        })?;
        let allowance = transfer_allowance(snapshot.snapshot.len());
        let chunks = snapshot_chunks(self.envelope(peer), head, snapshot.snapshot);

        let mut client = self.pool.client(peer, &self.node.address);
        let send = timeout(
            option.hard_ttl() + allowance,
            client.snapshot(tokio_stream::iter(chunks)),
        );
        let sent = tokio::select! {
            closed = cancel => return Err(closed.into()),
            sent = send => sent.unwrap_or_else(|_| Err(Status::deadline_exceeded("snapshot transfer timed out"))),
        };

        let response = self.decode_reply(peer, sent)?;
        Ok(self.check_response_term(response)?)
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(
            self.timeouts.retry_interval,
        )))
    }
}

/// Returns the time that `bytes` take on a link of 256 kbit/s, such as a thin uplink to the gateway's
/// relay. It is zero for the usual entries of less than 16 KiB.
fn transfer_allowance(bytes: usize) -> Duration {
    Duration::from_millis(500 * (bytes as u64 / (16 << 10)))
}

// Every failure is `Unreachable`, which makes openraft back off instead of retrying immediately.
impl RaftConnection {
    async fn send_heartbeat(
        &mut self,
        payload: Bytes,
    ) -> Result<AppendResponse, Unreachable<Types>> {
        let peer = self.peer_if_allowed()?;
        // Followers that cannot store entries still acknowledge heartbeats. Without heartbeats, a
        // leader that commits nothing loses its quorum, and can be replaced.
        if let Some(stall) = self.log.commit_stall()
            && stall.duration
                > self.timing.quorum_wait_timeout() + transfer_allowance(stall.waiting_bytes)
        {
            return Err(Unreachable::from_string("no entries are being committed"));
        }

        let started = Instant::now();
        if let Some(pause) = &self.pause
            && pause.heartbeat == payload
            && started < pause.until
            && self.pool.is_relayed_and_responding(peer)
        {
            return Ok(AppendResponse::Success);
        }

        self.pause = None;
        let rpc_timeout = self.append_timeout(peer);
        if !self.pool.dialer().is_relayed(peer) {
            return self.send_rpc(RaftRpc::Append, payload, rpc_timeout).await;
        }

        let response = self
            .send_rpc(RaftRpc::AppendAndPause, payload.clone(), rpc_timeout)
            .await?;
        if response == AppendResponse::Success {
            // openraft accepts writes only after a prompt response, so even the slowest relay needs
            // one that is answered locally.
            let next_heartbeat = Instant::now() + self.timing.heartbeat;
            self.pause = Some(HeartbeatPause {
                heartbeat: payload,
                until: (started + HEARTBEAT_PAUSE).max(next_heartbeat),
            });
        }

        Ok(response)
    }

    /// Sends entries or a new commit index, and records how long the peer takes to write entries.
    async fn send_entries(
        &self,
        payload: Bytes,
        has_entries: bool,
    ) -> Result<AppendResponse, Unreachable<Types>> {
        let peer = self.peer_if_allowed()?;
        let rpc_timeout = self.append_timeout(peer);
        let allowance = transfer_allowance(payload.len());
        let started = Instant::now();
        let response = self
            .send_rpc(RaftRpc::Append, payload, rpc_timeout + allowance)
            .await;

        // The time on the wire says nothing about the peer's disk.
        let elapsed = started.elapsed().saturating_sub(allowance);
        // The request carries the timeout, so the peer may report it slightly before it expires
        // here.
        let timed_out = elapsed >= rpc_timeout * 9 / 10;
        if has_entries && (response.is_ok() || timed_out) {
            self.pool.record_append(peer, elapsed, response.is_ok());
        }
        response
    }

    /// One heartbeat interval is enough only for a fast disk and a direct path.
    fn append_timeout(&self, peer: AgentId) -> Duration {
        self.pool.append_timeout(peer).max(self.timing.heartbeat)
    }

    /// Counts a conflict at an entry that the peer has acknowledged. openraft then searches for the
    /// last common entry, and replicates from there.
    fn report_lost_entries(&mut self, missing: LogId) {
        // A heartbeat always refers to the last entry that the peer has acknowledged.
        if self.is_for_heartbeats || self.acknowledged.take() == Some(missing) {
            count_repair("follower_rollback");
            tracing::warn!(
                peer = agent_id(self.id).map(tracing::field::display),
                acknowledged_index = missing.index,
                "peer has lost entries that it acknowledged, replicating them again"
            );
        }
    }

    fn peer_if_allowed(&self) -> Result<AgentId, Unreachable<Types>> {
        // Raft does not notice that it is blocked on the disk. A leader that cannot write must stop
        // sending heartbeats, so that the others elect one that can.
        if let Some(failure) = self.log.write_failure() {
            return Err(Unreachable::from_string(failure));
        }

        let Some(peer) = agent_id(self.id) else {
            return Err(Unreachable::from_string(
                "invalid agent ID in the Raft membership",
            ));
        };
        if self.trust.is_revoked(peer) {
            return Err(Unreachable::from_string("the agent was revoked"));
        }
        // An RPC to itself would deadlock.
        if peer == self.me {
            return Err(Unreachable::from_string("the recipient is this agent"));
        }
        Ok(peer)
    }

    fn envelope(&self, peer: AgentId) -> Option<v1::Envelope> {
        self.pool
            .envelope(peer, self.log.identity(), self.node.log_id)
    }

    /// Rejects a response with a higher term unless the term is plausible and comes from a voter,
    /// because Raft steps down when it sees one.
    fn check_response_term<T: RaftResponse>(&self, mut reply: T) -> Result<T, Unreachable<Types>> {
        let own = self.log.term();
        if let Some(vote) = reply
            .vote_mut()
            .filter(|vote| term_check::vote_term(vote) > own)
        {
            let peer = self.peer_if_allowed()?;
            let claimed = term_check::vote_term(vote);
            if !term_check::is_plausible_term(claimed, own) || !self.trust.is_local_voter(peer) {
                tracing::warn!(%peer, peer_term = claimed, local_term = own, "peer reported an implausible Raft term");
                return Err(Unreachable::from_string("implausible term"));
            }
            *vote = term_check::vote_to_adopt(*vote, self.me, peer);
        }
        Ok(reply)
    }

    async fn send_rpc<T: DeserializeOwned>(
        &self,
        rpc: RaftRpc,
        payload: Bytes,
        rpc_timeout: Duration,
    ) -> Result<T, Unreachable<Types>> {
        let peer = self.peer_if_allowed()?;
        let mut client = self.pool.client(peer, &self.node.address);
        let message = v1::RaftMessage {
            envelope: self.envelope(peer),
            payload,
        };

        let mut request = Request::new(message);
        request.set_timeout(rpc_timeout);
        if rpc == RaftRpc::AppendAndPause {
            let value = MetadataValue::from_static("1");
            request.metadata_mut().insert(PAUSE_METADATA_KEY, value);
        }

        let call = async {
            match rpc {
                RaftRpc::Append | RaftRpc::AppendAndPause => client.append(request).await,
                RaftRpc::PreVote => client.pre_vote(request).await,
                RaftRpc::Vote => client.vote(request).await,
                RaftRpc::TransferLeadership => client.transfer_leadership(request).await,
            }
        };
        let result = timeout(rpc_timeout, call)
            .await
            .unwrap_or_else(|_| Err(Status::deadline_exceeded("Raft request timed out")));
        self.decode_reply(peer, result)
    }

    /// Records the result of an RPC, and decodes its payload.
    fn decode_reply<T: DeserializeOwned>(
        &self,
        peer: AgentId,
        result: Result<Response<v1::RaftReply>, Status>,
    ) -> Result<T, Unreachable<Types>> {
        self.pool.record_rpc_result(peer, result.is_ok());
        let reply = result.map_err(|status| {
            let epoch = self.log.identity().epoch;
            self.trust.record_epoch_from_rejection(peer, &status, epoch);
            Unreachable::new(&status)
        })?;
        serde_json::from_slice(&reply.get_ref().payload).map_err(|e| Unreachable::new(&e))
    }
}

fn encode<T: Serialize>(value: &T) -> Result<Bytes, Unreachable<Types>> {
    let encoded = serde_json::to_vec(value).map_err(|e| Unreachable::new(&e))?;
    Ok(encoded.into())
}

fn snapshot_chunks(
    envelope: Option<v1::Envelope>,
    head: Bytes,
    data: Bytes,
) -> impl Iterator<Item = v1::SnapshotChunk> + Send + 'static {
    let first = v1::SnapshotChunk {
        envelope,
        head,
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
            let all: Vec<_> = snapshot_chunks(None, "{}".into(), data.clone()).collect();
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
