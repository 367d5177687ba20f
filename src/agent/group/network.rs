//! The client side of Raft's RPCs: implements openraft's network traits over pooled gRPC connections.

use std::{future::Future, sync::Arc, time::Duration};

use bytes::Bytes;
use openraft::{
    RaftNetwork, RaftNetworkFactory,
    error::{PayloadTooLarge, RPCError, RaftError, ReplicationClosed, StreamingError, Timeout, Unreachable},
    network::{Backoff, RPCOption, RPCTypes},
    raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::time::{Instant, timeout};
use tonic::{Request, Status};
use warren_api::v1;
use warren_core::id::AgentId;

use crate::{
    pool::{MESSAGE_MAX, Pool},
    raft::{Fatal, Seat, Snapshot, SnapshotMeta, Types, Vote, agent},
    store::{LogStore, sha256},
    terms::{self, Answers},
    trust::Trust,
};

/// Size of a snapshot chunk, in bytes.
pub(crate) const CHUNK: usize = 1 << 20;
/// Delay before an unreachable peer is retried. Shorter than every election timeout, so that a returning
/// member hears from the leader before it campaigns.
const RETRY: Duration = Duration::from_millis(150);

/// Timeout for a `RequestVote` RPC, which includes a disk sync. It can be generous, because votes are
/// requested in parallel and a majority is enough.
const VOTE_DEADLINE: Duration = Duration::from_secs(5);

type CallError<E> = RPCError<u64, Seat, RaftError<u64, E>>;
type Plain = openraft::error::Infallible;

/// Creates a [`RaftConnection`] for each peer.
#[derive(Debug, Clone)]
pub(crate) struct Network {
    pub(crate) pool: Arc<Pool>,
    pub(crate) log: LogStore,
    pub(crate) trust: Arc<Trust>,
    pub(crate) me: AgentId,
}

/// Sends Raft RPCs to one peer.
#[derive(Debug)]
pub(crate) struct Connection {
    pool: Arc<Pool>,
    log: LogStore,
    trust: Arc<Trust>,
    me: AgentId,
    id: u64,
    seat: Seat,
}

/// The header that precedes a snapshot's data.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotHead {
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, seat: &Seat) -> Connection {
        let Self { pool, log, trust, me } = self.clone();
        Connection { pool, log, trust, me, id: target, seat: seat.clone() }
    }
}

impl RaftNetwork<Types> for Connection {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, CallError<Plain>> {
        let payload = encode(&rpc)?;
        if payload.len() > MESSAGE_MAX * 9 / 10 && rpc.entries.len() > 1 {
            return Err(PayloadTooLarge::new_entries_hint(rpc.entries.len() as u64 / 2).into());
        }
        // openraft allows one heartbeat interval, which is enough only for a fast disk.
        let (peer, writes) = (agent(self.id), !rpc.entries.is_empty());
        let deadline = peer.map_or(Duration::ZERO, |peer| self.pool.patience(peer)).max(option.hard_ttl());
        let begun = Instant::now();
        let answer = self.call(RPCTypes::AppendEntries, payload, deadline).await;
        let took = begun.elapsed();
        // The request carries the timeout, so the peer may report it slightly before it expires here.
        let late = took >= deadline * 9 / 10;
        if let Some(peer) = peer.filter(|_| writes && (answer.is_ok() || late)) {
            self.pool.wrote(peer, took, answer.is_ok());
        }
        answer
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<u64>,
        _: RPCOption,
    ) -> Result<VoteResponse<u64>, CallError<Plain>> {
        let payload = encode(&rpc)?;
        self.call(RPCTypes::Vote, payload, VOTE_DEADLINE).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<u64>, StreamingError<Types, Fatal>> {
        let unreachable = |status: Status| StreamingError::Unreachable(Unreachable::new(&status));
        let peer = self.peer().map_err(unreachable)?;
        let head = encode(&SnapshotHead { vote, meta: snapshot.meta })?;
        let chunks = chunks(self.envelope(peer), head, *snapshot.snapshot);
        let mut client = self.pool.client(peer, &self.seat.address);
        let send = timeout(option.hard_ttl(), client.snapshot(tokio_stream::iter(chunks)));
        let sent = tokio::select! {
            closed = cancel => return Err(closed.into()),
            sent = send => sent.unwrap_or_else(|_| Err(Status::deadline_exceeded("snapshot transfer timed out"))),
        };
        self.pool.outcome(peer, sent.is_ok());
        let reply = sent.inspect_err(|refused| self.heed(peer, refused)).map_err(unreachable)?.into_inner();
        let reply = decode(&reply.payload).map_err(|e| Unreachable::new(&e))?;
        self.believed(peer, reply).map_err(unreachable)
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(RETRY))
    }
}

impl Connection {
    fn peer(&self) -> Result<AgentId, Status> {
        // Raft does not notice that it is blocked on the disk. A leader that cannot write must stop sending
        // heartbeats, so that the others elect one that can.
        if let Some(trouble) = self.log.trouble() {
            return Err(Status::unavailable(trouble.to_string()));
        }
        let peer = agent(self.id)
            .ok_or_else(|| Status::internal("the Raft membership contains an invalid agent ID"))?;
        if self.trust.is_revoked(peer) {
            return Err(Status::permission_denied(format!("agent {peer} was revoked")));
        }
        // An RPC to itself would deadlock.
        if peer == self.me {
            Err(Status::internal("this agent cannot send a Raft request to itself"))
        } else {
            Ok(peer)
        }
    }

    fn heed(&self, peer: AgentId, refused: &Status) {
        self.trust.heed(peer, refused, self.log.mark().epoch);
    }

    fn envelope(&self, peer: AgentId) -> Option<v1::Envelope> {
        self.pool.envelope(peer, self.log.mark(), self.seat.log)
    }

    /// Rejects a response with a higher term unless the term is plausible and comes from a voter, because
    /// Raft steps down when it sees one.
    fn believed<T: Answers>(&self, peer: AgentId, reply: T) -> Result<T, Status> {
        let own = self.log.term();
        let higher = reply.vote().map(terms::term).filter(|claimed| *claimed > own);
        match higher {
            Some(claimed) if !terms::is_plausible(claimed, own) || !self.trust.has_vote(peer) => {
                tracing::warn!(%peer, peer_term = claimed, local_term = own, "peer reported an implausible Raft term");
                Err(Status::permission_denied(format!("agent {peer} claims an implausible term ({claimed})")))
            }
            _ => Ok(reply),
        }
    }

    async fn call<T: DeserializeOwned + Answers>(
        &self,
        action: RPCTypes,
        payload: Vec<u8>,
        deadline: Duration,
    ) -> Result<T, CallError<Plain>> {
        // Reporting every failure as `Unreachable` makes openraft back off instead of retrying immediately.
        let unreachable = |status: Status| RPCError::Unreachable(Unreachable::new(&status));
        let peer = self.peer().map_err(unreachable)?;
        let mut client = self.pool.client(peer, &self.seat.address);
        let message = v1::RaftMessage { envelope: self.envelope(peer), payload: payload.into() };
        let mut request = Request::new(message);
        request.set_timeout(deadline);
        let called = timeout(deadline, async {
            match action {
                RPCTypes::Vote => client.vote(request).await,
                RPCTypes::AppendEntries | RPCTypes::InstallSnapshot => client.append(request).await,
            }
        });
        let Ok(called) = called.await else {
            self.pool.outcome(peer, false);
            let (id, target) = (self.me.number(), self.id);
            return Err(Timeout { action, id, target, timeout: deadline }.into());
        };
        self.pool.outcome(peer, called.is_ok());
        let reply = called.inspect_err(|refused| self.heed(peer, refused)).map_err(unreachable)?.into_inner();
        let reply = decode(&reply.payload).map_err(|e| RPCError::Unreachable(Unreachable::new(&e)))?;
        self.believed(peer, reply).map_err(unreachable)
    }
}

fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, Unreachable> {
    serde_json::to_vec(value).map_err(|e| Unreachable::new(&e))
}

fn decode<T: DeserializeOwned>(payload: &[u8]) -> Result<T, serde_json::Error> {
    serde_json::from_slice(payload)
}

fn chunks(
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
    let starts = (0..data.len()).step_by(CHUNK);
    let rest = starts.map(move |start| {
        let data = data.slice(start..data.len().min(start + CHUNK));
        v1::SnapshotChunk { data, ..Default::default() }
    });
    std::iter::once(first).chain(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_join_to_the_whole() {
        for length in [0, 1, CHUNK, CHUNK + 1, 3 * CHUNK] {
            let data: Bytes = (0..length).map(|i| i as u8).collect::<Vec<_>>().into();
            let all: Vec<_> = chunks(None, b"{}".to_vec(), data.clone()).collect();
            assert_eq!((all[0].size, all[0].data.len()), (length as u64, 0));
            assert_eq!(all[0].sha256, sha256(&data));
            let joined: Vec<u8> = all.iter().flat_map(|chunk| chunk.data.iter().copied()).collect();
            assert_eq!(joined, data);
            assert!(all.iter().all(|chunk| chunk.data.len() <= CHUNK));
        }
    }
}
