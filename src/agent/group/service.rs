//! The `Peer` gRPC service, which handles Raft RPCs, proposals, join requests and pings from other
//! agents.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use openraft::{
    EntryPayload,
    async_runtime::WatchReceiver,
    raft::{
        AppendEntriesRequest, AppendError, FlushPoint, TransferLeaderRequest, VoteRequest,
        VoteResponse,
    },
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::{Instant, interval, timeout};
use tonic::{Request, Response, Status, Streaming};
use warren_api::v1::{self, peer_server::Peer};
use warren_core::{
    config::feature_level::FeatureLevel,
    group::{
        signed::Signed,
        signed_config::{ConfigHead, MAX_CONFIG_BYTES},
        state::{GroupCommand, Proposal, ProposalRejection},
    },
    id::AgentId,
};

use crate::{
    error::ProposeError,
    local_member_state::{LocalMember, RaftStatus},
    membership::{self, JoiningMember},
    metrics::count_rejection,
    network::{InstallSnapshotHeader, PAUSE_LEASE, PAUSE_METADATA_KEY},
    options::PeerCaller,
    proposals::leader_message_types::{LeaderError, LeaderRequest},
    raft::types::{AppendResponse, LogId, RaftNode, RaftSnapshot, Types, Vote},
    route_to_leader,
    store::decode_state,
    tasks::{
        bandwidth_exchange,
        login_exchange::MAX_REPORT_BYTES,
        ping::{check_leader_log, ping_peer},
    },
    timeouts::PeerServiceTimeouts,
    trust::{
        rpc_epoch_fence::{self, FenceError, IncomingRpc, LogIdentity},
        term_check,
    },
};
use snapshot::{next_chunk, receive_snapshot};

pub(crate) mod authorize_raft_rpc;
pub(crate) mod message_limits;
mod snapshot;

/// Maximum length of the name, address and version in a join request, in bytes.
const MAX_JOIN_FIELD_BYTES: usize = 256;
/// Maximum size of a member's proposal, in bytes.
const MAX_PROPOSAL_BYTES: usize = MAX_CONFIG_BYTES + (1 << 20);

/// Handles RPCs from other members. Each RPC must carry a [`PeerCaller`] from the same group, and
/// an envelope (header) that names the caller as the sender and this member as the recipient.
#[derive(Debug, Clone)]
pub(crate) struct PeerService {
    member: Arc<LocalMember>,
    timeouts: PeerServiceTimeouts,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RpcKind {
    Join,
    Other,
}

/// Why an RPC is denied. The name is the label of the rejection metric.
#[derive(Debug, Clone, Copy, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
enum Denial {
    Misaddressed,
    Revoked,
    #[strum(serialize = "not_a_member")]
    NotMember,
    #[strum(serialize = "not_a_voter")]
    NotVoter,
    Term,
    LogBehind,
}

impl PeerService {
    pub(crate) fn new(member: Arc<LocalMember>) -> Self {
        Self {
            member,
            timeouts: PeerServiceTimeouts::DEFAULT,
        }
    }

    /// Returns the caller's ID after checking its certificate, envelope, revocation and epoch.
    fn authenticate<T>(
        &self,
        request: &Request<T>,
        envelope: Option<&v1::Envelope>,
    ) -> Result<AgentId, Status> {
        let caller = request.extensions().get::<PeerCaller>().copied();
        self.check_caller(caller, envelope, RpcKind::Other)
    }

    fn check_caller(
        &self,
        caller: Option<PeerCaller>,
        envelope: Option<&v1::Envelope>,
        kind: RpcKind,
    ) -> Result<AgentId, Status> {
        let member = &self.member;
        let me = self.member.me();
        let (caller, envelope) =
            check_envelope(caller, envelope, &member.options.group.to_string(), me)
                .inspect_err(|_| count_rejection(Denial::Misaddressed.into()))?;
        if member.trust.is_revoked(caller) {
            let message = format!(
                "agent {caller} was revoked; clear its data directory and enroll it as a new agent"
            );
            return Err(reject_and_count(Denial::Revoked, message));
        }

        let rpc = IncomingRpc {
            caller,
            from: LogIdentity {
                epoch: envelope.epoch,
                log_id: envelope.from_log_id,
            },
            to_log: envelope.to_log_id,
            is_join: kind == RpcKind::Join,
        };

        let checked = rpc_epoch_fence::check_epoch_and_log_ids(me, member.log.identity(), rpc);
        if let Err(FenceError::NewerEpoch {
            epoch, own_epoch, ..
        }) = checked
        {
            // Claims by agents that neither this member nor the gateway knows are only logged.
            let trust = &member.trust;
            if member.membership().nodes.contains_key(&caller)
                || trust.is_voter_per_gateway(caller) == Some(true)
            {
                trust.record_epoch_claim(caller, epoch);
            }
            trust.log_epoch_claim(caller, epoch, own_epoch);
        }

        match checked {
            Ok(()) => Ok(caller),
            Err(fenced) => {
                count_rejection(fenced.reason());
                Err(fenced.into())
            }
        }
    }

    /// Stores the epoch from the leader's RPC as this member's own epoch, if this member has no
    /// Raft log yet.
    async fn adopt_epoch(&self, envelope: Option<&v1::Envelope>) -> Result<(), Status> {
        let epoch = envelope.map_or(rpc_epoch_fence::NO_EPOCH, |envelope| envelope.epoch);
        self.member
            .log
            .adopt_epoch(epoch)
            .await
            .map_err(|error| Status::unavailable(error.to_string()))
    }

    /// Rejects callers that are not members of the group.
    fn require_member(&self, caller: AgentId) -> Result<(), Status> {
        self.require_running()?;
        if self.member.membership().nodes.contains_key(&caller)
            || authorize_raft_rpc::may_act_as_leader(&self.member, caller)
        {
            return Ok(());
        }
        Err(reject_and_count(
            Denial::NotMember,
            format!("agent {caller} is not a member of this group"),
        ))
    }

    /// Like [`Self::require_member`], but accepts a listed member even after Raft has stopped.
    fn require_member_even_if_stopped(&self, caller: AgentId) -> Result<(), Status> {
        if self.member.membership().nodes.contains_key(&caller) {
            return Ok(());
        }
        self.require_member(caller)
    }

    /// Rejects callers that are not voters. Raft would let anyone with a higher term overwrite the
    /// log.
    fn require_voter(&self, caller: AgentId) -> Result<(), Status> {
        self.require_running()?;
        if authorize_raft_rpc::may_act_as_leader(&self.member, caller) {
            return Ok(());
        }
        Err(reject_and_count(
            Denial::NotVoter,
            format!("agent {caller} is not a known voter in this group"),
        ))
    }

    /// Rejects a vote with an implausible term, or one that names a candidate other than the
    /// caller.
    fn check_vote_term_and_sender(&self, caller: AgentId, vote: &Vote) -> Result<(), Status> {
        if vote.leader_id.node_id != caller.number() {
            let message = format!("agent {caller} sent a Raft request on behalf of another agent");
            return Err(reject_and_count(Denial::Term, message));
        }

        let claimed = term_check::vote_term(vote);
        let own = self.member.raft.metrics().borrow_watched().current_term;
        if term_check::is_plausible_term(claimed, own) {
            return Ok(());
        }

        let message = format!(
            "agent {caller} claims an implausible term ({claimed}); the current term is {own}"
        );
        Err(reject_and_count(Denial::Term, message))
    }

    /// Rejects `entries` that no elected leader with `vote` can have. If they contradict committed
    /// entries, also has the supervisor empty the log.
    fn check_same_history(
        &self,
        vote: &Vote,
        entries: impl Iterator<Item = LogId> + Clone,
    ) -> Result<(), Status> {
        if !vote.committed || entries.clone().any(|id| id.leader_id > vote.leader_id) {
            let message = "only an elected leader may send entries, and none from a later term";
            return Err(reject_and_count(Denial::Term, message.to_owned()));
        }

        if self.member.log.has_diverged_from(vote, entries) {
            self.member
                .diverged_in_term
                .get_or_init(|| term_check::vote_term(vote));
        }

        match self.member.diverged_in_term.get() {
            Some(_) => Err(Status::unavailable(
                "this agent's Raft log has diverged and is being replaced",
            )),
            None => Ok(()),
        }
    }

    /// Rejects a vote request if granting it could elect a leader that lacks committed entries,
    /// which Raft's own check misses once this member has forgotten them.
    fn check_candidate_log(&self, caller: AgentId, last: Option<LogId>) -> Result<(), Status> {
        let LocalMember { log, trust, .. } = &*self.member;
        let own_term = log.last_log_id().map_or(0, |last| last.leader_id.term);
        let candidate_term = last.map_or(0, |last| last.leader_id.term);
        let candidate_index = last.map_or(0, |last| last.index);

        if own_term.max(candidate_term) < log.resync_term()
            || trust.lacks_committed_entries(log.identity().epoch, candidate_index)
        {
            return Err(reject_and_count(
                Denial::LogBehind,
                format!("agent {caller} may lack committed entries"),
            ));
        }
        Ok(())
    }

    /// Decodes a vote or pre-vote request, if its sender may be elected.
    fn authorize_vote_request(
        &self,
        request: &Request<v1::RaftMessage>,
    ) -> Result<VoteRequest<Types>, Status> {
        let caller = self.authenticate(request, request.get_ref().envelope.as_ref())?;
        self.require_voter(caller)?;
        let rpc: VoteRequest<Types> = decode_json(&request.get_ref().payload)?;
        self.check_vote_term_and_sender(caller, &rpc.vote)?;
        self.check_candidate_log(caller, rpc.last_log_id)?;
        Ok(rpc)
    }

    /// Rejects a member's join request while another process with its identity responds at the
    /// current address. Otherwise, a clone and its original would keep taking the address from each
    /// other.
    async fn check_only_process(
        &self,
        caller: AgentId,
        node: RaftNode,
        process_id: u64,
    ) -> Result<(), Status> {
        let any_log = RaftNode {
            log_id: RaftNode::UNKNOWN_LOG,
            ..node
        };
        let incumbent = ping_peer(&self.member, caller, &any_log, self.timeouts.incumbent).await;
        if incumbent.is_some_and(|incumbent| incumbent.process_id != process_id) {
            count_rejection("duplicate_process");
            return Err(Status::unavailable(format!(
                "another process is running as agent {caller}"
            )));
        }
        Ok(())
    }

    /// Awaits `work`, which syncs the disk, and calls `on_tick` at every heartbeat interval. The
    /// leader is known to be alive while its RPC is pending, however slow the disk is.
    async fn await_with_heartbeat_ticks<T>(
        &self,
        work: impl Future<Output = T>,
        on_tick: impl Fn(),
    ) -> Result<T, Status> {
        let mut ticks = interval(self.member.timing.heartbeat);
        let work = with_raft_timeout(work, self.timeouts.raft);
        tokio::pin!(work);
        loop {
            tokio::select! {
                biased;
                done = &mut work => return done,
                _ = ticks.tick() => on_tick(),
            }
        }
    }

    /// Rejects all RPCs once Raft has stopped, so that this member does not look alive and requests
    /// do not pile up.
    fn require_running(&self) -> Result<(), Status> {
        match self.member.status() {
            RaftStatus::Stopped(cause) => Err(Status::unavailable(cause)),
            _ => Ok(()),
        }
    }

    /// Decodes an `AppendEntries` payload. If the leader sends data that this version does not
    /// understand, the member stops and reports why, because it cannot safely skip entries.
    async fn decode_or_stop_raft<T: DeserializeOwned>(
        &self,
        caller: AgentId,
        payload: &[u8],
    ) -> Result<T, Status> {
        let error = match serde_json::from_slice(payload) {
            Ok(value) => return Ok(value),
            Err(error) => error,
        };
        let message = decode_error_status(&error);
        // Only the leader can trigger this. Otherwise, any peer could stop this member with
        // garbage.
        if error.is_data() && self.member.log.voted_for() == Some(caller) {
            self.member
                .log
                .stop_on_newer_data(&format!("data from the leader {caller}"), error)
                .await;
        }
        Err(message)
    }

    /// Rejects a config that no gateway has signed, so that a modified leader cannot put one in
    /// this member's log.
    fn check_signature(&self, caller: AgentId, head: &Signed<ConfigHead>) -> Result<(), Status> {
        // The log keeps entries from before a key rotation, but no member starts to serve from one.
        let group = self.member.options.group;
        let trust = &*self.member.trust;
        if head.is_valid(group, trust) || head.is_retired(group, trust) {
            return Ok(());
        }
        let rejection = ProposalRejection::BadGatewaySignature;
        count_rejection(rejection.reason());
        if self.member.trust.signers().is_empty() {
            tracing::warn!(peer = %caller, "cannot verify the leader's config until a gateway has sent its key");
        } else {
            tracing::warn!(peer = %caller, "leader sent a config that no gateway has signed");
        }
        Err(Status::permission_denied(rejection.to_string()))
    }

    fn parse_join_request(
        &self,
        request: v1::JoinRequest,
        agent: AgentId,
    ) -> Result<JoiningMember, Status> {
        let v1::JoinRequest {
            envelope,
            name,
            peer_address,
            version,
            feature_level: level,
            ..
        } = request;

        if !is_host_and_port(&peer_address) {
            let message = format!("invalid peer address `{peer_address}`: expected HOST:PORT");
            return Err(Status::invalid_argument(message));
        }
        if [&name, &peer_address, &version]
            .iter()
            .any(|field| field.len() > MAX_JOIN_FIELD_BYTES)
        {
            return Err(Status::invalid_argument(
                "the agent's name, address or version is too long",
            ));
        }

        let log_id = envelope.map_or(RaftNode::UNKNOWN_LOG, |envelope| envelope.from_log_id);
        let node = RaftNode {
            address: peer_address,
            name,
            log_id,
        };
        Ok(JoiningMember {
            agent,
            node,
            version,
            level: FeatureLevel::capped_to_newest(level),
        })
    }

    /// Passes a new agent's join request on to the leader. Reaching any member is enough to join,
    /// and the gateway's relay then connects the new member with the others.
    async fn forward_join(
        &self,
        request: v1::JoinRequest,
    ) -> Result<Response<v1::JoinResponse>, Status> {
        let member = &self.member;
        let leader = member
            .leaseholder()
            .and_then(|id| Some((id, member.membership().nodes.remove(&id)?)));
        let Some((leader, node)) = leader else {
            return Ok(Response::new(self.leader_hint()));
        };

        let envelope = member
            .pool
            .envelope(leader, member.log.identity(), node.log_id);
        let forwarded = v1::JoinRequest {
            envelope,
            forwarded_for: request.envelope,
            ..request
        };
        let mut client = member.pool.client(leader, &node.address);
        let response = timeout(
            self.member.timeouts.membership_change,
            client.join(forwarded),
        )
        .await;

        let cause = match response {
            Ok(Ok(response)) => return Ok(Response::new(response.into_inner())),
            Ok(Err(status)) => status.message().to_owned(),
            Err(_) => "timed out".to_owned(),
        };
        // The leader's errors are about this member, so they must not look like a rejection of the
        // caller.
        Err(Status::unavailable(format!(
            "failed to forward the request to {leader}: {cause}"
        )))
    }

    /// Returns the agent for which `forwarder` sent a join request. Its `certificate` shows that it
    /// exists. It must not be a member yet, so that no member can change another's address or log
    /// ID.
    fn check_forwarded_join(
        &self,
        forwarder: AgentId,
        certificate: &[u8],
    ) -> Result<AgentId, Status> {
        self.require_voter(forwarder)?;

        let member = &self.member;
        if let Some(joiner) = member.pool.dialer().verify_certificate(certificate)
            && joiner.group == member.options.group
            && !member.trust.is_revoked(joiner.agent)
            && !member.membership().nodes.contains_key(&joiner.agent)
        {
            return Ok(joiner.agent);
        }

        let message = "a forwarded join request needs the certificate of a new agent of this group";
        Err(reject_and_count(Denial::Misaddressed, message.to_owned()))
    }

    fn ping_response(&self, now: Instant) -> v1::PingResponse {
        let member = &self.member;
        let term = member.raft.metrics().borrow_watched().current_term;
        let applied = member.applied_state.borrow().applied;
        let leader = member.leaseholder();
        let reachable_peers = member.peers.reachable_peers(now);

        v1::PingResponse {
            term,
            leader: leader.map(|id| id.to_string()).unwrap_or_default(),
            applied: applied.map_or(0, |id| id.index),
            process_id: member.context.process_id,
            reachable_peers: reachable_peers.iter().map(ToString::to_string).collect(),
            shutting_down: member.context.shutting_down.load(Relaxed),
            disconnected: !member.context.has_tunnel.load(Relaxed),
            feature_level: member.offered_level().number(),
            leadership_confirmed: match member.status() {
                RaftStatus::Leader => Some(true),
                RaftStatus::LeaderWithoutQuorum => Some(false),
                _ => None,
            },
        }
    }

    fn leader_hint(&self) -> v1::JoinResponse {
        let membership = self.member.membership();
        let leader = self.member.leaseholder().and_then(|leader| {
            let node = membership.nodes.get(&leader)?;
            Some(v1::PeerAddress {
                id: leader.to_string(),
                address: node.address.clone(),
            })
        });
        v1::JoinResponse {
            outcome: Some(v1::join_response::Outcome::NotLeader(v1::LeaderHint {
                leader,
            })),
        }
    }
}

impl Peer for PeerService {
    async fn append(
        &self,
        request: Request<v1::RaftMessage>,
    ) -> Result<Response<v1::RaftReply>, Status> {
        let caller = self.authenticate(&request, request.get_ref().envelope.as_ref())?;
        self.require_voter(caller)?;
        self.adopt_epoch(request.get_ref().envelope.as_ref())
            .await?;

        let rpc: AppendEntriesRequest<Types> = self
            .decode_or_stop_raft(caller, &request.get_ref().payload)
            .await?;
        self.check_vote_term_and_sender(caller, &rpc.vote)?;
        for entry in &rpc.entries {
            if let EntryPayload::Normal(Proposal {
                command: GroupCommand::Install { update },
                ..
            }) = &entry.payload
            {
                self.check_signature(caller, &update.head)?;
            }
        }

        let entries = rpc.entries.iter().map(|entry| entry.log_id);
        self.check_same_history(&rpc.vote, rpc.prev_log_id.into_iter().chain(entries))?;

        let from_current_leader = rpc.vote >= self.member.raft.metrics().borrow_watched().vote;
        let response = self
            .await_with_heartbeat_ticks(self.member.raft.append_entries(rpc), || {
                if from_current_leader {
                    self.member.election_timer.record_heartbeat(Instant::now());
                }
            })
            .await?;
        let response = match response.map_err(raft_stopped_status)? {
            Ok(_) => AppendResponse::Success,
            Err(AppendError::Conflict { .. }) => AppendResponse::Conflict,
            Err(AppendError::HigherVote(vote)) => AppendResponse::HigherVote(vote),
        };

        if !matches!(response, AppendResponse::HigherVote(_)) {
            let pause = if request.metadata().contains_key(PAUSE_METADATA_KEY) {
                PAUSE_LEASE
            } else {
                Duration::ZERO
            };
            self.member
                .election_timer
                .record_heartbeat(Instant::now() + pause);
        }
        raft_reply(&response)
    }

    async fn pre_vote(
        &self,
        request: Request<v1::RaftMessage>,
    ) -> Result<Response<v1::RaftReply>, Status> {
        let rpc = self.authorize_vote_request(&request)?;
        // openraft's own lease ends too early on slow disks and through the relay.
        if self.member.leaseholder().is_some() {
            let vote = self.member.metrics().vote;
            let is_granted = false;
            return raft_reply(&VoteResponse::<Types>::new(vote, None, is_granted));
        }
        let response =
            with_raft_timeout(self.member.raft.pre_vote(rpc), self.timeouts.raft).await?;
        raft_reply(&response.map_err(raft_stopped_status)?)
    }

    async fn vote(
        &self,
        request: Request<v1::RaftMessage>,
    ) -> Result<Response<v1::RaftReply>, Status> {
        let rpc = self.authorize_vote_request(&request)?;
        let response = with_raft_timeout(self.member.raft.vote(rpc), self.timeouts.raft)
            .await?
            .map_err(raft_stopped_status)?;
        if response.vote_granted {
            self.member.election_timer.reset(Instant::now());
        }
        raft_reply(&response)
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<v1::SnapshotChunk>>,
    ) -> Result<Response<v1::RaftReply>, Status> {
        let (_, extensions, mut chunks) = request.into_parts();
        let first = next_chunk(&mut chunks, self.timeouts.snapshot_chunk)
            .await?
            .ok_or_else(|| Status::invalid_argument("empty snapshot"))?;

        let caller = extensions.get::<PeerCaller>().copied();
        let caller = self.check_caller(caller, first.envelope.as_ref(), RpcKind::Other)?;
        self.require_voter(caller)?;
        self.adopt_epoch(first.envelope.as_ref()).await?;

        let head: InstallSnapshotHeader = decode_json(&first.head)?;
        self.check_vote_term_and_sender(caller, &head.vote)?;
        self.check_same_history(&head.vote, head.meta.last_log_id.into_iter())?;

        let Ok(_permit) = self.member.snapshot_permits.try_acquire() else {
            return Err(Status::resource_exhausted(
                "another snapshot transfer is in progress",
            ));
        };
        tracing::info!(peer = %caller, bytes = first.size, "receiving Raft snapshot");
        let data = receive_snapshot(first, &mut chunks, self.timeouts.snapshot_chunk).await?;

        // The state machine rejects a snapshot that cannot be decoded.
        if let Some(head) = decode_state(&data)
            .ok()
            .and_then(|state| state.signed_config.head().cloned())
        {
            self.check_signature(caller, &head)?;
        }

        self.member.election_timer.record_heartbeat(Instant::now());
        let snapshot = RaftSnapshot {
            meta: head.meta,
            snapshot: data,
        };
        let response = with_raft_timeout(
            self.member.raft.install_full_snapshot(head.vote, snapshot),
            self.timeouts.raft,
        )
        .await?;
        raft_reply(&response.map_err(raft_stopped_status)?)
    }

    async fn propose(
        &self,
        request: Request<v1::PeerProposal>,
    ) -> Result<Response<v1::PeerProposalResponse>, Status> {
        use v1::peer_proposal_response::Outcome;

        let caller = self.authenticate(&request, request.get_ref().envelope.as_ref())?;
        self.require_member(caller)?;
        if request.get_ref().proposal.len() > MAX_PROPOSAL_BYTES {
            return Err(Status::resource_exhausted("proposal is too large"));
        }

        let wait = Duration::from_millis(request.get_ref().timeout_ms.into())
            .min(self.timeouts.max_proposal);
        let deadline = Instant::now() + wait;
        let request: LeaderRequest = decode_json(&request.get_ref().proposal)?;
        let response = match self.member.proposal_permits.try_acquire() {
            Ok(_permit) => {
                route_to_leader::execute_as_leader(&self.member, &request, caller, deadline).await
            }
            Err(_) => Err(LeaderError::Failed(ProposeError::Busy)),
        };

        let outcome = match response {
            Ok(response) => Outcome::Answer(encode_json(&response)?),
            Err(error) => Outcome::Failure((&error).into()),
        };
        Ok(Response::new(v1::PeerProposalResponse {
            outcome: Some(outcome),
        }))
    }

    async fn join(
        &self,
        request: Request<v1::JoinRequest>,
    ) -> Result<Response<v1::JoinResponse>, Status> {
        use v1::join_response::Outcome;

        let caller = request.extensions().get::<PeerCaller>().copied();
        let caller =
            self.check_caller(caller, request.get_ref().envelope.as_ref(), RpcKind::Join)?;

        let mut request = request.into_inner();
        let caller = match request.forwarded_for.take() {
            Some(original) => {
                let joiner = self.check_forwarded_join(caller, &request.certificate)?;
                request.envelope = Some(original);
                request.forward = false;
                joiner
            }
            None => caller,
        };
        let process_id = request.process_id;
        let joining = self.parse_join_request(request.clone(), caller)?;

        // Followers reject a removed agent too, since the leader would give the same answer.
        if self.member.state().departed.contains(&caller) {
            return Ok(refusal_response(&ProposalRejection::Departed(caller)));
        }

        // This needs no quorum, because the caller may be the voter that the quorum is missing.
        if let Some(node) = self.member.membership().nodes.remove(&caller) {
            self.check_only_process(caller, node, process_id).await?;
            self.member
                .pool
                .update_address(caller, &joining.node.address);
        }

        if !self.member.is_leader() {
            return if request.forward {
                self.forward_join(request).await
            } else {
                Ok(Response::new(self.leader_hint()))
            };
        }

        let deadline = Instant::now() + self.member.timeouts.membership_change;
        let outcome = match membership::add_member(&self.member, &joining, deadline).await {
            Ok(Err(rejection)) => return Ok(refusal_response(&rejection)),
            Ok(Ok(membership)) => {
                let peers = membership
                    .nodes
                    .into_iter()
                    .map(|(id, node)| v1::PeerAddress {
                        id: id.to_string(),
                        address: node.address,
                    });
                Outcome::Joined(v1::Joined {
                    peers: peers.collect(),
                })
            }
            Err(LeaderError::NotLeader { .. } | LeaderError::Unreachable(_)) => {
                return Ok(Response::new(self.leader_hint()));
            }
            Err(LeaderError::Failed(error)) => return Err(Status::unavailable(error.to_string())),
        };

        Ok(Response::new(v1::JoinResponse {
            outcome: Some(outcome),
        }))
    }

    async fn transfer_leadership(
        &self,
        request: Request<v1::RaftMessage>,
    ) -> Result<Response<v1::RaftReply>, Status> {
        let caller = self.authenticate(&request, request.get_ref().envelope.as_ref())?;
        self.require_voter(caller)?;

        let rpc: TransferLeaderRequest<Types> = decode_json(&request.get_ref().payload)?;
        // openraft ignores the request unless this vote is that of the current leader.
        self.check_vote_term_and_sender(caller, rpc.from_leader())?;

        if *rpc.to_node_id() == self.member.me().number() {
            if self.member.context.shutting_down.load(Relaxed) {
                return Err(Status::failed_precondition(
                    "this agent is also shutting down",
                ));
            }
            // openraft waits only one election timeout for the leader's last entries, which is too
            // short for a slow disk or the relay.
            let whole_log = Some(FlushPoint::new(
                *rpc.from_leader(),
                rpc.last_log_id().copied(),
            ));
            let mut flushed = self.member.raft.watch_log_progress();
            with_raft_timeout(flushed.wait_until_ge(&whole_log), self.timeouts.raft)
                .await?
                .map_err(raft_stopped_status)?;
        }

        let response = with_raft_timeout(
            self.member.raft.handle_transfer_leader(rpc),
            self.timeouts.raft,
        )
        .await?;
        raft_reply(&response.map_err(raft_stopped_status)?)
    }

    async fn report_bandwidth(
        &self,
        request: Request<v1::ReportBandwidthRequest>,
    ) -> Result<Response<v1::ReportBandwidthResponse>, Status> {
        // A member whose Raft has stopped still serves sessions, so it needs the report too.
        let caller = self.authenticate(&request, request.get_ref().envelope.as_ref())?;
        self.require_member_even_if_stopped(caller)?;

        bandwidth_exchange::record(&self.member, caller, &request.get_ref().demands);
        Ok(Response::new(v1::ReportBandwidthResponse {}))
    }

    async fn exchange_logins(
        &self,
        request: Request<v1::ExchangeLoginsRequest>,
    ) -> Result<Response<v1::ExchangeLoginsResponse>, Status> {
        // A member whose Raft has stopped still logs in to targets.
        let caller = self.authenticate(&request, request.get_ref().envelope.as_ref())?;
        self.require_member_even_if_stopped(caller)?;

        let Some(respond) = self.member.context.login_responder.get() else {
            return Err(Status::unavailable("the agent is starting"));
        };
        let report = &request.get_ref().report;
        if report.len() > MAX_REPORT_BYTES {
            return Err(Status::invalid_argument("the login report is too large"));
        }

        let Some(report) = respond(caller, report) else {
            return Err(Status::invalid_argument("the login report is malformed"));
        };
        Ok(Response::new(v1::ExchangeLoginsResponse {
            report: report.into(),
        }))
    }

    async fn ping(
        &self,
        request: Request<v1::PingRequest>,
    ) -> Result<Response<v1::PingResponse>, Status> {
        let caller = self.authenticate(&request, request.get_ref().envelope.as_ref())?;
        self.require_member(caller)?;

        let now = Instant::now();
        self.member.peers.record_incoming_ping(caller, now);
        if let Some(progress) = request.get_ref().leader {
            check_leader_log(&self.member, caller, progress).await;
        }

        Ok(Response::new(self.ping_response(now)))
    }
}

fn reject_and_count(denial: Denial, message: String) -> Status {
    count_rejection(denial.into());
    Status::permission_denied(message)
}

/// Returns the caller's ID and the envelope, if they agree with each other and address this member.
fn check_envelope<'a>(
    caller: Option<PeerCaller>,
    envelope: Option<&'a v1::Envelope>,
    group: &str,
    me: AgentId,
) -> Result<(AgentId, &'a v1::Envelope), Status> {
    let caller = caller
        .ok_or_else(|| Status::permission_denied("a verified client certificate is required"))?;
    if caller.group.to_string() != group {
        let message = format!("the certificate is for group {}, not {group}", caller.group);
        return Err(Status::permission_denied(message));
    }

    let envelope = envelope.ok_or_else(|| Status::invalid_argument("missing request envelope"))?;
    if envelope.group != group {
        let message = format!(
            "this agent belongs to group {group}, not {}",
            envelope.group
        );
        return Err(Status::failed_precondition(message));
    }
    if envelope.from != caller.agent.to_string() {
        let message = format!(
            "the certificate is for agent {}, but the request claims to be from agent {}",
            caller.agent, envelope.from
        );
        return Err(Status::permission_denied(message));
    }
    if envelope.to != me.to_string() {
        let message = format!(
            "this agent is {me}, but the request is addressed to {}",
            envelope.to
        );
        return Err(Status::failed_precondition(message));
    }

    Ok((caller.agent, envelope))
}

/// Returns whether `address` has a nonempty host and a nonzero port.
fn is_host_and_port(address: &str) -> bool {
    let Some((host, port)) = address.rsplit_once(':') else {
        return false;
    };
    !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port != 0)
}

/// Returns the response to a join request that the group rejects.
fn refusal_response(rejection: &ProposalRejection) -> Response<v1::JoinResponse> {
    Response::new(v1::JoinResponse {
        outcome: Some(v1::join_response::Outcome::Refused(rejection.to_string())),
    })
}

async fn with_raft_timeout<T>(work: impl Future<Output = T>, limit: Duration) -> Result<T, Status> {
    timeout(limit, work)
        .await
        .map_err(|_| Status::deadline_exceeded("timed out waiting for Raft"))
}

fn raft_stopped_status(error: impl std::error::Error) -> Status {
    Status::unavailable(error.to_string())
}

fn decode_json<T: DeserializeOwned>(payload: &[u8]) -> Result<T, Status> {
    serde_json::from_slice(payload).map_err(|error| decode_error_status(&error))
}

fn decode_error_status(error: &serde_json::Error) -> Status {
    Status::invalid_argument(format!("failed to decode message: {error}"))
}

fn encode_json<T: Serialize>(value: &T) -> Result<Bytes, Status> {
    serde_json::to_vec(value)
        .map(Bytes::from)
        .map_err(|e| Status::internal(e.to_string()))
}

fn raft_reply<T: Serialize>(value: &T) -> Result<Response<v1::RaftReply>, Status> {
    Ok(Response::new(v1::RaftReply {
        payload: encode_json(value)?,
    }))
}

#[cfg(test)]
mod tests {
    use tonic::Code;
    use warren_core::id::GroupId;

    use super::*;

    #[test]
    fn envelope_must_match_certificate_group_and_recipient() {
        let ours = GroupId::from_random(1);
        let theirs = GroupId::from_random(2);
        let me = AgentId::from_random(1);
        let peer = AgentId::from_random(2);
        let other = AgentId::from_random(3);
        let check_call =
            |caller: Option<(GroupId, AgentId)>, group: GroupId, from: AgentId, to: AgentId| {
                let group = group.to_string();
                let from = from.to_string();
                let to = to.to_string();
                let envelope = v1::Envelope {
                    group,
                    from,
                    to,
                    ..Default::default()
                };
                let caller = caller.map(|(group, agent)| PeerCaller { group, agent });
                check_envelope(caller, Some(&envelope), &ours.to_string(), me)
                    .map(|(caller, _)| caller)
                    .map_err(|status| status.code())
            };
        assert_eq!(check_call(Some((ours, peer)), ours, peer, me), Ok(peer));
        assert_eq!(
            check_call(None, ours, peer, me),
            Err(Code::PermissionDenied)
        );
        assert_eq!(
            check_call(Some((theirs, peer)), ours, peer, me),
            Err(Code::PermissionDenied)
        );
        assert_eq!(
            check_call(Some((ours, other)), ours, peer, me),
            Err(Code::PermissionDenied)
        );
        assert_eq!(
            check_call(Some((ours, peer)), theirs, peer, me),
            Err(Code::FailedPrecondition)
        );
        assert_eq!(
            check_call(Some((ours, peer)), ours, peer, other),
            Err(Code::FailedPrecondition)
        );
        let caller = PeerCaller {
            group: ours,
            agent: peer,
        };
        assert_eq!(
            check_envelope(Some(caller), None, &ours.to_string(), me)
                .unwrap_err()
                .code(),
            Code::InvalidArgument
        );
    }
}
