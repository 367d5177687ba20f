//! Bootstraps a new group, joins an existing one through its members, and finds the way back into
//! it.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use openraft::errors::{InitializeError, RaftError};
use rand::seq::SliceRandom;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Code, Request};
use warren_api::v1::{JoinRequest, join_response::Outcome};
use warren_core::{group::state::GroupState, id::AgentId};
use warren_net::tick::sleep_until_tick;

use crate::{
    error::JoinError,
    local_member_state::{LocalMember, RaftStatus},
    membership::{self, JoiningMember},
    proposals::leader_message_types::LeaderError,
    raft::types::RaftNode,
    trust::rpc_epoch_fence::{LogIdentity, NO_EPOCH},
};

/// Maximum number of join requests per round, including redirects.
const MAX_REQUESTS_PER_ROUND: usize = 32;

/// Initializes the Raft log with this agent as the only voter.
pub(crate) async fn bootstrap(member: &Arc<LocalMember>) -> Result<(), JoinError> {
    let started = Instant::now();
    let deadline = started + member.timeouts.bootstrap;
    let nodes = BTreeMap::from([(member.me().number(), member.raft_node())]);

    let Ok(initialized) = timeout_at(deadline, member.raft.initialize(nodes)).await else {
        return Err(JoinError::Timeout {
            last: "the local disk is too slow".to_owned(),
        });
    };
    match initialized {
        Ok(()) => {
            tracing::info!(group = %member.options.group, agent = %member.me(), "group bootstrapped")
        }
        // An earlier attempt has initialized the log, and may have failed before the join below.
        Err(RaftError::APIError(InitializeError::NotAllowed(_)))
            if member.membership().nodes.contains_key(&member.me()) => {}
        Err(RaftError::APIError(_)) => return Err(JoinError::AlreadyMember),
        Err(RaftError::Fatal(fatal)) => return Err(JoinError::Stopped(fatal.to_string())),
    }

    // Electing itself takes one disk write.
    while !member.is_leader() && Instant::now() < started + member.timeouts.first_election {
        sleep(member.timeouts.first_election / 50).await;
    }

    // Initializing creates only the Raft node. Joining adds the member's record.
    join(member, &[], deadline).await
}

/// Joins the group, or announces a returning member. Retries until `deadline`.
pub(crate) async fn join(
    member: &Arc<LocalMember>,
    peers: &[(AgentId, String)],
    deadline: Instant,
) -> Result<(), JoinError> {
    loop {
        let last = match try_all_peers(member, peers, deadline).await {
            JoinRoundOutcome::Joined => break,
            JoinRoundOutcome::Retry(reason) => reason,
            JoinRoundOutcome::Failed(error) => return Err(error),
        };

        let pause = member
            .timeouts
            .join_retry_interval
            .mul_f64(rand::random_range(0.5..1.5));
        if Instant::now() + pause >= deadline {
            return Err(JoinError::Timeout { last });
        }

        if member
            .stop
            .run_until_cancelled(sleep(pause))
            .await
            .is_none()
        {
            return Err(JoinError::Stopped("shutting down".to_owned()));
        }
    }

    wait_until_replicated(member, deadline).await
}

/// Waits until the local log has caught up with a join that the leader has accepted.
async fn wait_until_replicated(member: &LocalMember, deadline: Instant) -> Result<(), JoinError> {
    let me = member.me();
    let log = member.local_log();
    let mut current = member.applied_state.clone();

    // The leader's acceptance says nothing about the local log. The record alone is not enough
    // either, because a member that copies the log replays the record of its earlier join.
    let joined = current
        .wait_for(|current| current.has_caught_up(log) && current.state.members.contains_key(&me));
    let is_ready = async {
        // Proposals go by Raft's metrics, which can lag behind its state machine.
        let waiter = member.raft.wait(None);
        let listed = waiter.metrics(
            |metrics| {
                metrics
                    .membership_config
                    .nodes()
                    .any(|(id, _)| *id == me.number())
            },
            "joined",
        );
        joined.await.is_ok() && listed.await.is_ok()
    };

    match timeout_at(deadline, is_ready).await {
        Ok(true) => Ok(()),
        Ok(false) => Err(JoinError::Stopped("the Raft task exited".to_owned())),
        Err(_) => Err(JoinError::Timeout {
            last: "the join was accepted, but the Raft log was not replicated to this agent"
                .to_owned(),
        }),
    }
}

/// Sends join requests whenever this member hears no leader, or the group has the wrong address,
/// name, log ID or version for it, until the member stops. The local log cannot tell: a clone or an
/// earlier process may have changed them in entries that this member has not received or applied.
pub(crate) async fn announce_while_cut_off(member: Arc<LocalMember>) {
    // A member that has just discarded its log has no leader to wait for.
    let mut due = Instant::now()
        + if member.log.has_entries() {
            member.timeouts.announce_interval
        } else {
            Duration::ZERO
        };

    loop {
        let fallback = member.context.fallback.lock().clone();
        if !needs_announcement(&member, fallback.as_deref()) {
            due = Instant::now() + member.timeouts.announce_interval;
        } else if Instant::now() >= due {
            let peers = known_peers(&member, fallback.as_deref());
            match try_all_peers(&member, &peers, Instant::now() + member.timeouts.announce).await {
                JoinRoundOutcome::Joined => tracing::debug!("announced this agent to its group"),
                JoinRoundOutcome::Retry(error) => {
                    tracing::debug!(error, "failed to announce this agent")
                }
                JoinRoundOutcome::Failed(error) => {
                    tracing::debug!(%error, "failed to announce this agent")
                }
            }
            due = Instant::now() + member.timeouts.announce_interval;
        }

        if member
            .stop
            .run_until_cancelled(sleep_until_tick(member.timeouts.cut_off_check_interval))
            .await
            .is_none()
        {
            return;
        }
    }
}

/// `fallback` is the state that the member served before it discarded its log.
fn needs_announcement(member: &LocalMember, fallback: Option<&GroupState>) -> bool {
    let is_listed = member.membership().nodes.get(&member.me()) == Some(&member.raft_node());
    let state = member.state();
    let record = state.members.get(&member.me());
    let has_own_version = record.is_none_or(|record| record.version == member.options.version);
    let has_joined = member.log.has_entries() || fallback.is_some();

    // The first join is up to the caller of `join`, and a removed agent would only be rejected.
    if !has_joined || state.departed.contains(&member.me()) {
        return false;
    }

    let is_up_to_date = is_listed && has_own_version;
    !is_up_to_date || !member.has_live_leader()
}

/// Returns the hinted peers and the members in `fallback`. The order is random, so that unreachable
/// peers do not use up every round.
fn known_peers(member: &LocalMember, fallback: Option<&GroupState>) -> Vec<(AgentId, String)> {
    let mut peers = member.context.peer_hints.lock().clone();
    let former = fallback.iter().flat_map(|state| &state.members);
    peers.extend(former.map(|(agent, record)| (*agent, record.peer_address.clone())));

    peers.sort();
    peers.dedup();
    peers.shuffle(&mut rand::rng());
    peers
}

enum JoinRoundOutcome {
    Joined,
    Retry(String),
    Failed(JoinError),
}

/// Sends a join request to each known peer until one accepts it, following redirects to the leader.
async fn try_all_peers(
    member: &Arc<LocalMember>,
    peers: &[(AgentId, String)],
    deadline: Instant,
) -> JoinRoundOutcome {
    match member.status() {
        // A leader admits itself.
        RaftStatus::Leader => return add_self_as_leader(member, deadline).await,
        RaftStatus::Stopped(cause) => return JoinRoundOutcome::Failed(JoinError::Stopped(cause)),
        RaftStatus::Uninitialized
        | RaftStatus::LeaderWithoutQuorum
        | RaftStatus::Follower(_)
        | RaftStatus::Leaderless => {}
    }

    let queue = peers_to_contact(member, peers);
    if queue.is_empty() {
        // With a log but no peers, this is the only member, and it has yet to elect itself. Without
        // a log, retrying cannot help.
        return if member.log.has_entries() {
            JoinRoundOutcome::Retry("no leader yet".to_owned())
        } else {
            JoinRoundOutcome::Failed(JoinError::NoPeers)
        };
    }

    let mut round = JoinRound::new(member.me(), queue);
    for _ in 0..MAX_REQUESTS_PER_ROUND {
        if Instant::now() >= deadline {
            break;
        }
        let Some((peer, address)) = round.queue.pop_front() else {
            break;
        };

        // A new agent may be able to reach a follower, but not the leader.
        let forward = !member.log.has_entries() && round.is_leader_unreachable;
        match send_join_request(member, peer, &address, forward, deadline).await {
            Ok(()) => return JoinRoundOutcome::Joined,
            Err(failure) => round.record_failure(peer, address, failure),
        }
    }

    match round.rejection {
        Some(error) => JoinRoundOutcome::Failed(error),
        None => JoinRoundOutcome::Retry(round.last_failure),
    }
}

/// The progress of one pass over the known peers.
struct JoinRound {
    me: AgentId,
    queue: VecDeque<(AgentId, String)>,
    last_failure: String,
    /// The first rejection. That peer may be lying or stale, so it counts only if no other accepts.
    rejection: Option<JoinError>,
    /// The follower that named the peer at the front of the queue as its leader.
    redirected_by: Option<(AgentId, String)>,
    is_leader_unreachable: bool,
}

impl JoinRound {
    fn new(me: AgentId, queue: VecDeque<(AgentId, String)>) -> Self {
        Self {
            me,
            queue,
            last_failure: "nothing".to_owned(),
            rejection: None,
            redirected_by: None,
            is_leader_unreachable: false,
        }
    }

    fn record_failure(&mut self, peer: AgentId, address: String, failure: JoinFailure) {
        let redirected_by = self.redirected_by.take();

        match failure {
            JoinFailure::Redirect {
                id,
                address: leader_address,
            } => {
                self.last_failure = format!("{peer} redirected to leader {id}");

                // Each response adds at most one peer, and the number of requests is limited, so the
                // round ends.
                if id != self.me {
                    self.queue.retain(|(other, _)| *other != id);
                    self.queue.push_front((id, leader_address));
                    self.redirected_by = Some((peer, address));
                }
            }
            JoinFailure::Unavailable(reason) => {
                self.last_failure = format!("{peer}: {reason}");

                // If the leader that a follower named is unavailable, ask that follower again, so that
                // it can forward a new agent's request. Doing so only once keeps the round from looping.
                if let Some(follower) = redirected_by
                    && !self.is_leader_unreachable
                {
                    self.queue.push_back(follower);
                    self.is_leader_unreachable = true;
                }
            }
            JoinFailure::Rejected(reason) => {
                self.rejection
                    .get_or_insert(JoinError::Rejected { peer, reason });
            }
        }
    }
}

async fn add_self_as_leader(member: &Arc<LocalMember>, deadline: Instant) -> JoinRoundOutcome {
    let version = member.options.version.clone();
    let level = member.tuning.level;
    let joining = JoiningMember {
        agent: member.me(),
        node: member.raft_node(),
        version,
        level,
    };

    match membership::add_member(member, &joining, deadline).await {
        Ok(Ok(_)) => JoinRoundOutcome::Joined,
        Ok(Err(rejection)) => JoinRoundOutcome::Failed(JoinError::Rejected {
            peer: member.me(),
            reason: rejection.to_string(),
        }),
        Err(LeaderError::NotLeader { .. }) => {
            JoinRoundOutcome::Retry("the leader changed".to_owned())
        }
        Err(LeaderError::Unreachable(error) | LeaderError::Failed(error)) => {
            JoinRoundOutcome::Retry(error.to_string())
        }
    }
}

/// Returns the peers to contact: the known leader, then `peers`, then the other members in the log.
fn peers_to_contact(
    member: &LocalMember,
    peers: &[(AgentId, String)],
) -> VecDeque<(AgentId, String)> {
    let leader = match member.status() {
        RaftStatus::Follower(leader) => Some(leader),
        _ => None,
    };
    let mut all: VecDeque<(AgentId, String)> = peers
        .iter()
        .filter(|(peer, _)| *peer != member.me())
        .cloned()
        .collect();

    for (peer, node) in member.membership().nodes {
        let candidate = (peer, node.address);
        if peer != member.me() && !all.contains(&candidate) {
            all.push_back(candidate);
        }
    }

    all.make_contiguous()
        .sort_by_key(|(peer, _)| Some(*peer) != leader);
    all
}

/// Why one peer has not accepted a join request.
enum JoinFailure {
    Redirect { id: AgentId, address: String },
    Unavailable(String),
    Rejected(String),
}

async fn send_join_request(
    member: &LocalMember,
    peer: AgentId,
    address: &str,
    forward: bool,
    deadline: Instant,
) -> Result<(), JoinFailure> {
    if member.trust.is_revoked(peer) {
        return Err(JoinFailure::Unavailable("peer has been revoked".to_owned()));
    }

    // A member that was superseded must not join the old epoch again through a peer that is still
    // in it.
    let own = member.log.identity();
    let epoch = if own.epoch == NO_EPOCH {
        member.trust.confirmed_epoch().unwrap_or(NO_EPOCH)
    } else {
        own.epoch
    };

    let mut request = Request::new(JoinRequest {
        envelope: member
            .pool
            .envelope(peer, LogIdentity { epoch, ..own }, RaftNode::UNKNOWN_LOG),
        process_id: member.context.process_id,
        name: member.options.name.clone(),
        peer_address: member.address(),
        version: member.options.version.clone(),
        feature_level: member.tuning.level.number(),
        forward,
        forwarded_for: None,
        certificate: if forward {
            member.pool.dialer().certificate()
        } else {
            Default::default()
        },
    });
    request.set_timeout(member.timeouts.join_request);

    // The address may be only a hint or a redirect, so it stays out of the pool until the peer has
    // responded there.
    let mut client = member.pool.unpooled_client(peer, address);
    let response = timeout_at(
        deadline.min(Instant::now() + member.timeouts.join_request),
        client.join(request),
    )
    .await;
    let response = match response {
        Ok(Ok(response)) => response.into_inner(),
        Ok(Err(status))
            if matches!(
                status.code(),
                Code::PermissionDenied | Code::InvalidArgument
            ) =>
        {
            member
                .trust
                .record_epoch_from_rejection(peer, &status, epoch);
            return Err(JoinFailure::Rejected(status.message().to_owned()));
        }
        Ok(Err(status)) => return Err(JoinFailure::Unavailable(status.message().to_owned())),
        Err(_) => return Err(JoinFailure::Unavailable("request timed out".to_owned())),
    };

    // The certificate and the envelope have verified who listens at this address.
    if member.membership().nodes.contains_key(&peer) {
        member.pool.update_address(peer, address);
    }

    parse_outcome(response.outcome)
}

fn parse_outcome(outcome: Option<Outcome>) -> Result<(), JoinFailure> {
    let hint = match outcome {
        Some(Outcome::Joined(_)) => return Ok(()),
        Some(Outcome::NotLeader(hint)) => hint,
        Some(Outcome::Refused(reason)) => return Err(JoinFailure::Rejected(reason)),
        None => return Err(JoinFailure::Unavailable("empty response".to_owned())),
    };

    let Some(leader) = hint.leader else {
        return Err(JoinFailure::Unavailable("no known leader".to_owned()));
    };
    Err(match leader.id.parse() {
        Ok(id) => JoinFailure::Redirect {
            id,
            address: leader.address,
        },
        Err(_) => JoinFailure::Unavailable(format!("invalid leader ID `{}`", leader.id)),
    })
}
