//! The `Peer` gRPC service, which handles Raft RPCs, proposals, join requests and pings from other agents.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest};
use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    sync::Semaphore,
    time::{Instant, interval, timeout},
};
use tonic::{Request, Response, Status, Streaming};
use warren_api::v1::{self, peer_server::Peer};
use warren_core::{
    id::AgentId,
    state::{Level, Refusal},
};

use crate::{
    ballot::visible_leader,
    change::{self, Newcomer},
    error::ProposeError,
    fence::{self, Call, Fenced, Mark},
    leader_eligibility,
    member::{Member, Standing},
    metrics::GROUP_PEER_REQUESTS_REJECTED_TOTAL,
    network::{CHUNK, SnapshotHead},
    options::Caller,
    propose,
    raft::{Seat, Snapshot, Types, Vote},
    request::{Ask, Asker, Denied, Told},
    resign,
    store::sha256,
    terms,
    warrant::{self, Warrant},
};

/// Maximum snapshot size, in bytes. A group's state takes a few MiB.
const SNAPSHOT_MAX: u64 = 512 << 20;
/// Timeout for each chunk of a snapshot.
const CHUNK_DEADLINE: Duration = Duration::from_secs(10);
/// Timeout for Raft to process a peer's RPC.
const RAFT_DEADLINE: Duration = Duration::from_secs(10);
/// Upper limit on the timeout that a forwarded proposal may request.
const PROPOSE_MAX: Duration = Duration::from_secs(60);
/// Maximum length of the name, address and version in a join request, in bytes.
const TEXT_MAX: usize = 256;
/// Maximum size of a member's proposal, in bytes. Gateways' requests are limited to half of this.
const PROPOSAL_MAX: usize = 8 << 20;

/// Handles peer RPCs. Each one must carry a [`PeerCaller`] from the same group, and an envelope that names
/// the caller and this member.
#[derive(Debug, Clone)]
pub(crate) struct PeerService {
    member: Arc<Member>,
    /// Snapshots are buffered in memory, so only one is received at a time.
    snapshots: Arc<Semaphore>,
}

impl PeerService {
    pub(crate) fn new(member: Arc<Member>) -> Self {
        Self { member, snapshots: Arc::new(Semaphore::new(1)) }
    }

    /// Returns the caller's ID after checking its certificate, envelope, revocation and epoch.
    fn caller<T>(&self, request: &Request<T>, envelope: Option<&v1::Envelope>) -> Result<AgentId, Status> {
        let caller = request.extensions().get::<Caller>().copied();
        self.heard(caller, envelope, false)
    }

    fn heard(
        &self,
        caller: Option<Caller>,
        envelope: Option<&v1::Envelope>,
        joins: bool,
    ) -> Result<AgentId, Status> {
        let (member, me) = (&self.member, self.member.me());
        let caller = check(caller, envelope, &member.options.group.to_string(), me)
            .inspect_err(|_| count("misaddressed"))?;
        if member.trust.is_revoked(caller) {
            let told =
                format!("agent {caller} was revoked; clear its data directory and enroll it as a new agent");
            return Err(refused("revoked", told));
        }
        let v1::Envelope { epoch, from_log_id: from_log, to_log_id: to_log, .. } =
            envelope.cloned().unwrap_or_default();
        let seat = member.roster().seats.remove(&caller);
        let known = seat.as_ref().map_or(0, |seat| seat.log);
        let call = Call { caller, from: Mark { epoch, log: from_log }, to_log, known, joins };
        let passed = fence::check(me, member.log.mark(), call);
        if let Err(Fenced::Claimed { epoch, group, .. }) = &passed {
            member.trust.claim(caller, *epoch, *group, seat.is_some());
        }
        passed.map(|()| caller).map_err(|fenced| {
            count(fenced.reason());
            fenced.into()
        })
    }

    /// Adopts the leader's epoch, if this member has no log yet.
    async fn adopt(&self, envelope: Option<&v1::Envelope>) -> Result<(), Status> {
        let epoch = envelope.map_or(0, |envelope| envelope.epoch);
        self.member.log.adopt(epoch).await.map_err(|error| Status::unavailable(error.to_string()))
    }

    /// Rejects callers that are not members of the group.
    fn of_the_group(&self, caller: AgentId) -> Result<(), Status> {
        self.takes_part()?;
        if self.member.roster().seats.contains_key(&caller)
            || leader_eligibility::may_lead(&self.member, caller)
        {
            return Ok(());
        }
        Err(refused("not_a_member", format!("agent {caller} is not a member of this group")))
    }

    /// Rejects callers that are not voters. Raft would let anyone with a higher term overwrite the log.
    fn leads(&self, caller: AgentId) -> Result<(), Status> {
        self.takes_part()?;
        if leader_eligibility::may_lead(&self.member, caller) {
            return Ok(());
        }
        Err(refused("not_a_voter", format!("agent {caller} is not a known voter in this group")))
    }

    /// Rejects a vote with an implausible term, or one that names a candidate other than the caller.
    fn believes(&self, caller: AgentId, vote: &Vote) -> Result<(), Status> {
        if vote.leader_id().voted_for() != Some(caller.number()) {
            return Err(refused(
                "term",
                format!("agent {caller} sent a Raft request on behalf of another agent"),
            ));
        }
        let (claimed, own) = (terms::term(vote), self.member.raft.metrics().borrow().current_term);
        if terms::is_plausible(claimed, own) {
            return Ok(());
        }
        Err(refused(
            "term",
            format!("agent {caller} claims an implausible term ({claimed}); the current term is {own}"),
        ))
    }

    /// Awaits `work`, which syncs the disk, and calls `on_tick` at every heartbeat interval. The leader is
    /// known to be alive while its RPC is pending, however slow the disk is.
    async fn writing<T>(&self, work: impl Future<Output = T>, heard: impl Fn()) -> Result<T, Status> {
        let mut ticks = interval(self.member.timing.heartbeat);
        let work = within(work);
        tokio::pin!(work);
        loop {
            tokio::select! {
                biased;
                done = &mut work => return done,
                _ = ticks.tick() => heard(),
            }
        }
    }

    /// Rejects all RPCs once Raft has stopped, so that this member does not look alive and requests do not
    /// pile up.
    fn takes_part(&self) -> Result<(), Status> {
        match self.member.standing() {
            Standing::Stopped(cause) => Err(Status::unavailable(cause)),
            _ => Ok(()),
        }
    }

    /// Decodes an `AppendEntries` payload. If the leader sends data that this version does not understand,
    /// the member stops and reports why, because it cannot safely skip entries.
    async fn understood<T: DeserializeOwned>(&self, caller: AgentId, payload: &[u8]) -> Result<T, Status> {
        let unknown = match serde_json::from_slice(payload) {
            Ok(read) => return Ok(read),
            Err(unknown) => unknown,
        };
        let told = unreadable(&unknown);
        // Only the leader can trigger this. Otherwise, any peer could stop this member with garbage.
        if unknown.is_data() && self.member.log.chosen() == Some(caller) {
            self.member.log.give_up(&format!("data from the leader {caller}"), unknown).await;
        }
        Err(told)
    }

    /// Decodes a proposal and verifies its signature, if any. Also returns whether it originates from a
    /// gateway.
    fn asked(
        &self,
        caller: AgentId,
        message: v1::PeerProposal,
    ) -> Result<Result<(Ask, bool), Refusal>, Status> {
        let v1::PeerProposal { proposal, change_request: ask, signature, .. } = message;
        if ask.is_empty() {
            // Until a gateway has sent its public keys, members are trusted.
            let for_gateway = self.member.trust.is_asked(&[], &[]).is_none();
            return Ok(Ok((read(&proposal)?, for_gateway)));
        }
        let warrant = Warrant::read(ask, signature).map_err(|e| Status::invalid_argument(e.to_string()))?;
        let checked = warrant::check(&self.member, &warrant);
        Ok(checked.map(|()| (warrant.ask(), true)).inspect_err(|refusal| {
            count(refusal.reason());
            tracing::warn!(peer = %caller, reason = refusal.reason(), "rejected a request that a peer forwarded");
        }))
    }

    fn has_left(&self, caller: AgentId) -> bool {
        self.member.state().departed.contains(&caller)
    }

    fn joining(&self, request: v1::JoinRequest, agent: AgentId) -> Result<Newcomer, Status> {
        let v1::JoinRequest { envelope, name, peer_address, version, feature_level: level } = request;
        let fits = |text: &str| text.len() <= TEXT_MAX;
        let port =
            peer_address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse::<u16>().ok()?)));
        if !port.is_some_and(|(host, port)| !host.is_empty() && port != 0) {
            return Err(Status::invalid_argument(format!(
                "invalid peer address `{peer_address}`: expected HOST:PORT"
            )));
        }
        if !(fits(&name) && fits(&peer_address) && fits(&version)) {
            return Err(Status::invalid_argument("the agent's name, address or version is too long"));
        }
        let log = envelope.map_or(0, |envelope| envelope.from_log_id);
        let seat = Seat { address: peer_address, name, log };
        Ok(Newcomer { agent, seat, version, level: Level::known_to(level) })
    }

    fn leader_hint(&self) -> v1::JoinResponse {
        let roster = self.member.roster();
        let leader = visible_leader(&self.member).and_then(|leader| {
            let seat = roster.seats.get(&leader)?;
            Some(v1::PeerAddress { id: leader.to_string(), address: seat.address.clone() })
        });
        v1::JoinResponse { outcome: Some(v1::join_response::Outcome::NotLeader(v1::LeaderHint { leader })) }
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    async fn append(&self, request: Request<v1::RaftMessage>) -> Result<Response<v1::RaftReply>, Status> {
        let caller = self.caller(&request, request.get_ref().envelope.as_ref())?;
        self.leads(caller)?;
        self.adopt(request.get_ref().envelope.as_ref()).await?;
        let rpc: AppendEntriesRequest<Types> = self.understood(caller, &request.get_ref().payload).await?;
        self.believes(caller, &rpc.vote)?;
        let follows = rpc.vote >= self.member.raft.metrics().borrow().vote;
        let heard = || {
            if follows {
                self.member.heard.leader(Instant::now());
            }
        };
        let answer = self.writing(self.member.raft.append_entries(rpc), heard).await?.map_err(stopped)?;
        if !matches!(answer, AppendEntriesResponse::HigherVote(_)) {
            self.member.heard.leader(Instant::now());
        }
        reply(&answer)
    }

    async fn vote(&self, request: Request<v1::RaftMessage>) -> Result<Response<v1::RaftReply>, Status> {
        let caller = self.caller(&request, request.get_ref().envelope.as_ref())?;
        self.leads(caller)?;
        let rpc: VoteRequest<u64> = read(&request.get_ref().payload)?;
        self.believes(caller, &rpc.vote)?;
        let answer = within(self.member.raft.vote(rpc)).await?.map_err(stopped)?;
        if answer.vote_granted {
            self.member.heard.calm(Instant::now());
        }
        reply(&answer)
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<v1::SnapshotChunk>>,
    ) -> Result<Response<v1::RaftReply>, Status> {
        let (_, extensions, mut chunks) = request.into_parts();
        let first = next(&mut chunks).await?.ok_or_else(|| Status::invalid_argument("empty snapshot"))?;
        let caller = extensions.get::<Caller>().copied();
        let caller = self.heard(caller, first.envelope.as_ref(), false)?;
        self.leads(caller)?;
        self.adopt(first.envelope.as_ref()).await?;
        let head: SnapshotHead = read(&first.head)?;
        self.believes(caller, &head.vote)?;
        let Ok(_alone) = self.snapshots.try_acquire() else {
            return Err(Status::resource_exhausted("another snapshot transfer is in progress"));
        };
        tracing::info!(peer = %caller, bytes = first.size, "receiving Raft snapshot");
        let data = gather(first, &mut chunks).await?;
        self.member.heard.leader(Instant::now());
        let snapshot = Snapshot { meta: head.meta, snapshot: Box::new(data) };
        let answer = within(self.member.raft.install_full_snapshot(head.vote, snapshot)).await?;
        reply(&answer.map_err(stopped)?)
    }

    async fn propose(
        &self,
        request: Request<v1::PeerProposal>,
    ) -> Result<Response<v1::PeerProposalResponse>, Status> {
        use v1::peer_proposal_response::Outcome;
        let caller = self.caller(&request, request.get_ref().envelope.as_ref())?;
        self.of_the_group(caller)?;
        if request.get_ref().proposal.len() > PROPOSAL_MAX {
            return Err(Status::resource_exhausted("proposal is too large"));
        }
        let wait = Duration::from_millis(request.get_ref().timeout_ms.into()).min(PROPOSE_MAX);
        let deadline = Instant::now() + wait;
        let told = match (self.asked(caller, request.into_inner())?, self.member.room.try_acquire()) {
            (Err(refusal), _) => Ok(Told::Answer(Err(refusal))),
            (Ok((ask, for_gateway)), Ok(_room)) => {
                let asker = Asker { agent: caller, for_gateway };
                propose::decide(&self.member, &ask, asker, deadline).await
            }
            (Ok(_), Err(_)) => Err(Denied::Final(ProposeError::Busy)),
        };
        let outcome = match told {
            Ok(told) => Outcome::Answer(write(&told)?),
            Err(denied) => Outcome::Failure((&denied).into()),
        };
        Ok(Response::new(v1::PeerProposalResponse { outcome: Some(outcome) }))
    }

    async fn join(&self, request: Request<v1::JoinRequest>) -> Result<Response<v1::JoinResponse>, Status> {
        use v1::join_response::Outcome;
        let caller = request.extensions().get::<Caller>().copied();
        let caller = self.heard(caller, request.get_ref().envelope.as_ref(), true)?;
        let newcomer = self.joining(request.into_inner(), caller)?;
        let refused = |refusal: Refusal| {
            Ok(Response::new(v1::JoinResponse { outcome: Some(Outcome::Refused(refusal.to_string())) }))
        };
        // Followers reject a removed agent too, since the leader would give the same answer.
        if self.has_left(caller) {
            return refused(Refusal::Departed(caller));
        }
        if self.member.roster().seats.contains_key(&caller) {
            self.member.pool.learn(caller, &newcomer.seat.address);
        }
        if !self.member.leads() {
            return Ok(Response::new(self.leader_hint()));
        }
        let deadline = Instant::now() + change::CHANGE_DEADLINE;
        let outcome = match change::admit(&self.member, &newcomer, deadline).await {
            Ok(Err(refusal)) => return refused(refusal),
            Ok(Ok(roster)) => {
                let peers = roster.seats.into_iter();
                let peers =
                    peers.map(|(id, seat)| v1::PeerAddress { id: id.to_string(), address: seat.address });
                Outcome::Joined(v1::Joined { peers: peers.collect() })
            }
            Err(Denied::NotLeader { .. } | Denied::Unreached(_)) => {
                return Ok(Response::new(self.leader_hint()));
            }
            Err(Denied::Final(error)) => return Err(Status::unavailable(error.to_string())),
        };
        Ok(Response::new(v1::JoinResponse { outcome: Some(outcome) }))
    }

    async fn transfer_leadership(
        &self,
        request: Request<v1::TransferLeadershipRequest>,
    ) -> Result<Response<v1::TransferLeadershipResponse>, Status> {
        let caller = self.caller(&request, request.get_ref().envelope.as_ref())?;
        self.of_the_group(caller)?;
        let v1::TransferLeadershipRequest { to, term, .. } = request.into_inner();
        let heir = to.parse().map_err(|_| Status::invalid_argument(format!("invalid agent ID `{to}`")))?;
        resign::take(&self.member, caller, heir, term).await?;
        Ok(Response::new(v1::TransferLeadershipResponse {}))
    }

    async fn ping(&self, request: Request<v1::PingRequest>) -> Result<Response<v1::PingResponse>, Status> {
        let caller = self.caller(&request, request.get_ref().envelope.as_ref())?;
        self.of_the_group(caller)?;
        let now = Instant::now();
        self.member.watched.called(caller, now);
        let term = self.member.raft.metrics().borrow().current_term;
        let last_log = self.member.log.last().map(|last| write(&last)).transpose()?;
        Ok(Response::new(v1::PingResponse {
            term,
            leader: visible_leader(&self.member).map(|leader| leader.to_string()).unwrap_or_default(),
            applied: self.member.current.borrow().applied.map_or(0, |id| id.index),
            reachable_peers: self.member.watched.hears(now).iter().map(ToString::to_string).collect(),
            last_log: last_log.unwrap_or_default(),
            shutting_down: self.member.leaving.load(Relaxed),
            feature_level: self.member.tuning.level.number(),
            leadership_confirmed: match self.member.standing() {
                Standing::Leads => Some(true),
                Standing::Cut => Some(false),
                _ => None,
            },
        }))
    }
}

fn refused(reason: &'static str, told: String) -> Status {
    count(reason);
    Status::permission_denied(told)
}

fn count(reason: &'static str) {
    metrics::counter!(GROUP_PEER_REQUESTS_REJECTED_TOTAL, "reason" => reason).increment(1);
}

fn check(
    caller: Option<Caller>,
    envelope: Option<&v1::Envelope>,
    group: &str,
    me: AgentId,
) -> Result<AgentId, Status> {
    let caller =
        caller.ok_or_else(|| Status::permission_denied("a verified client certificate is required"))?;
    if caller.group.to_string() != group {
        return Err(Status::permission_denied(format!(
            "the certificate is for group {}, not {group}",
            caller.group
        )));
    }
    let envelope = envelope.ok_or_else(|| Status::invalid_argument("missing request envelope"))?;
    if envelope.group != group {
        return Err(Status::failed_precondition(format!(
            "this agent belongs to group {group}, not {}",
            envelope.group
        )));
    }
    if envelope.from != caller.agent.to_string() {
        let told = format!(
            "the certificate is for agent {}, but the request claims to be from agent {}",
            caller.agent, envelope.from
        );
        return Err(Status::permission_denied(told));
    }
    if envelope.to != me.to_string() {
        return Err(Status::failed_precondition(format!(
            "this agent is {me}, but the request is addressed to {}",
            envelope.to
        )));
    }
    Ok(caller.agent)
}

async fn next(chunks: &mut Streaming<v1::SnapshotChunk>) -> Result<Option<v1::SnapshotChunk>, Status> {
    let chunk = timeout(CHUNK_DEADLINE, chunks.message()).await;
    chunk.map_err(|_| Status::deadline_exceeded("timed out waiting for the next snapshot chunk"))?
}

/// Reads a snapshot's chunks, and verifies its declared size and checksum.
async fn gather(
    first: v1::SnapshotChunk,
    chunks: &mut Streaming<v1::SnapshotChunk>,
) -> Result<Bytes, Status> {
    let wrong = |what: &str| Status::invalid_argument(format!("invalid snapshot: {what}"));
    let size = usize::try_from(first.size).ok().filter(|_| first.size <= SNAPSHOT_MAX);
    let size = size.ok_or_else(|| Status::resource_exhausted("snapshot is too large"))?;
    // Grow the buffer as data arrives, instead of trusting the declared size.
    let mut data = BytesMut::with_capacity(size.min(CHUNK));
    data.extend_from_slice(&first.data);
    while let Some(chunk) = next(chunks).await? {
        if data.len() + chunk.data.len() > size {
            return Err(wrong("larger than its declared size"));
        }
        data.extend_from_slice(&chunk.data);
    }
    if data.len() != size {
        return Err(wrong("smaller than its declared size"));
    }
    if sha256(&data) != first.sha256 {
        return Err(wrong("checksum mismatch"));
    }
    Ok(data.freeze())
}

async fn within<T>(work: impl Future<Output = T>) -> Result<T, Status> {
    timeout(RAFT_DEADLINE, work).await.map_err(|_| Status::deadline_exceeded("timed out waiting for Raft"))
}

fn stopped(error: impl std::error::Error) -> Status {
    Status::unavailable(error.to_string())
}

fn read<T: DeserializeOwned>(payload: &[u8]) -> Result<T, Status> {
    serde_json::from_slice(payload).map_err(|error| unreadable(&error))
}

fn unreadable(error: &serde_json::Error) -> Status {
    Status::invalid_argument(format!("failed to decode message: {error}"))
}

fn write<T: Serialize>(value: &T) -> Result<Bytes, Status> {
    serde_json::to_vec(value).map(Bytes::from).map_err(|e| Status::internal(e.to_string()))
}

fn reply<T: Serialize>(value: &T) -> Result<Response<v1::RaftReply>, Status> {
    Ok(Response::new(v1::RaftReply { payload: write(value)? }))
}

#[cfg(test)]
mod tests {
    use tonic::Code;
    use warren_core::id::GroupId;

    use super::*;

    #[test]
    fn only_a_call_of_the_same_group_to_this_member_passes() {
        let (ours, theirs) = (GroupId::from_random(1), GroupId::from_random(2));
        let (me, peer, other) = (AgentId::from_random(1), AgentId::from_random(2), AgentId::from_random(3));
        let judge = |caller: Option<(GroupId, AgentId)>, group: GroupId, from: AgentId, to: AgentId| {
            let (group, from, to) = (group.to_string(), from.to_string(), to.to_string());
            let envelope = v1::Envelope { group, from, to, ..Default::default() };
            let caller = caller.map(|(group, agent)| Caller { group, agent });
            check(caller, Some(&envelope), &ours.to_string(), me).map_err(|status| status.code())
        };
        assert_eq!(judge(Some((ours, peer)), ours, peer, me), Ok(peer));
        assert_eq!(judge(None, ours, peer, me), Err(Code::PermissionDenied));
        assert_eq!(judge(Some((theirs, peer)), ours, peer, me), Err(Code::PermissionDenied));
        assert_eq!(judge(Some((ours, other)), ours, peer, me), Err(Code::PermissionDenied));
        assert_eq!(judge(Some((ours, peer)), theirs, peer, me), Err(Code::FailedPrecondition));
        assert_eq!(judge(Some((ours, peer)), ours, peer, other), Err(Code::FailedPrecondition));
        let caller = Caller { group: ours, agent: peer };
        assert_eq!(
            check(Some(caller), None, &ours.to_string(), me).unwrap_err().code(),
            Code::InvalidArgument
        );
    }
}
