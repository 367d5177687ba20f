//! Routes a request from any member to the leader (Raft thesis, section 6.2), and handles it there.
//!
//! ```text
//! Group::propose ─▶ submit ─┬─ leader ────▶ execute ─▶ Raft (append, replicate, apply) ─▶ result
//!                           ├─ follower ──▶ forward ─▶ execute on the leader ─▶ result
//!                           └─ no leader ─▶ wait briefly and retry, until the deadline
//! ```
//! Failed attempts are retried with the same request ID, and the state machine applies each ID once
//! (section 6.3).

use std::sync::Arc;

use tokio::time::{Instant, sleep, timeout_at};
use tonic::Request;
use warren_api::v1::{PeerProposal, peer_proposal_response::Outcome};
use warren_core::{
    group::state::{AppliedProposal, GroupCommand, ProposalRejection, ProposalResult},
    id::AgentId,
};

use crate::{
    error::ProposeError,
    local_member_state::{LocalMember, RaftStatus},
    membership,
    metrics::count_rejection,
    proposals::{
        authorize_proposal,
        commit::commit_proposal,
        leader_message_types::{LeaderError, LeaderRequest},
    },
};

/// Submits a request to the current leader, retrying until the deadline. Gives up earlier if there
/// is no quorum.
pub(crate) async fn submit(
    member: &Arc<LocalMember>,
    request: LeaderRequest,
    deadline: Instant,
) -> Result<ProposalResult, ProposeError> {
    let Ok(_permit) = member.proposal_permits.try_acquire() else {
        return Err(ProposeError::Busy);
    };

    let mut retries = RetryState {
        started: Instant::now(),
        deadline,
        sent: false,
        transport_error: None,
    };
    loop {
        match submit_once(member, &request, deadline).await {
            Ok(response) => return Ok(response),
            Err(failure) => retries.record_failure(member, failure)?,
        }

        let now = Instant::now();
        retries.check_time_left(member, now)?;

        tokio::select! {
            // Always pause, because the known leader may be the one that just died.
            () = sleep(member.timeouts.leader_poll_interval.min(deadline - now)) => {}
            () = member.stop.cancelled() => return Err(ProposeError::Stopped("shutting down".to_owned())),
        }
    }
}

async fn submit_once(
    member: &Arc<LocalMember>,
    request: &LeaderRequest,
    deadline: Instant,
) -> Result<ProposalResult, LeaderError> {
    match member.status() {
        RaftStatus::Uninitialized => Err(LeaderError::Failed(ProposeError::NotReady)),
        RaftStatus::Stopped(cause) => Err(LeaderError::Failed(ProposeError::Stopped(cause))),
        RaftStatus::Leader | RaftStatus::LeaderWithoutQuorum => {
            execute_as_leader(member, request, member.me(), deadline).await
        }
        RaftStatus::Follower(leader) => forward_to_leader(member, leader, request, deadline).await,
        RaftStatus::Leaderless => Err(LeaderError::NotLeader { sent: false }),
    }
}

/// What the failed attempts of one request have shown.
struct RetryState {
    started: Instant,
    deadline: Instant,
    /// Whether any attempt may have reached a log.
    sent: bool,
    transport_error: Option<ProposeError>,
}

impl RetryState {
    /// Records a failed attempt. Fails if the request must not be retried.
    fn record_failure(
        &mut self,
        member: &LocalMember,
        failure: LeaderError,
    ) -> Result<(), ProposeError> {
        match failure {
            // After a brief stall, the leader regains its quorum or another leader is elected.
            LeaderError::Failed(ProposeError::NoQuorum {
                voters,
                reachable,
                sent,
            }) => {
                self.sent |= sent;
                let now = Instant::now();
                if now >= self.deadline || self.has_waited_for_quorum(member, now) {
                    return Err(ProposeError::NoQuorum {
                        voters,
                        reachable,
                        sent: self.sent,
                    });
                }
            }
            // An earlier attempt may have reached a log, so the outcome is unknown despite this error.
            LeaderError::Failed(error) if self.sent && !error.may_still_be_applied() => {
                return Err(ProposeError::Timeout);
            }
            LeaderError::Failed(error) => return Err(error),
            LeaderError::NotLeader { sent } => self.sent |= sent,
            LeaderError::Unreachable(error) => {
                self.sent = true;
                self.transport_error = Some(error);
            }
        }

        Ok(())
    }

    /// Fails with the request's final error if waiting any longer cannot help.
    fn check_time_left(&mut self, member: &LocalMember, now: Instant) -> Result<(), ProposeError> {
        // If a majority is reachable, a leader will be elected. Otherwise, waiting longer does not help.
        if member.status() == RaftStatus::Leaderless {
            let error = member.no_leader_error(self.sent);
            let no_quorum = matches!(error, ProposeError::NoQuorum { .. });
            if now >= self.deadline || (no_quorum && self.has_waited_for_quorum(member, now)) {
                return Err(error);
            }
        }

        if now < self.deadline {
            return Ok(());
        }

        Err(match self.transport_error.take() {
            Some(error) => error,
            None if self.sent => ProposeError::Timeout,
            None => ProposeError::NoLeader,
        })
    }

    fn has_waited_for_quorum(&self, member: &LocalMember, now: Instant) -> bool {
        now.duration_since(self.started) >= member.timing.quorum_wait_timeout()
    }
}

/// Authorizes and executes a request on the leader.
pub(crate) async fn execute_as_leader(
    member: &Arc<LocalMember>,
    request: &LeaderRequest,
    from: AgentId,
    deadline: Instant,
) -> Result<ProposalResult, LeaderError> {
    match member.status() {
        RaftStatus::Leader => {}
        RaftStatus::LeaderWithoutQuorum => {
            return Err(LeaderError::Failed(member.no_quorum_error(false)));
        }
        RaftStatus::Stopped(cause) => {
            return Err(LeaderError::Failed(ProposeError::Stopped(cause)));
        }
        RaftStatus::Uninitialized | RaftStatus::Follower(_) | RaftStatus::Leaderless => {
            return Err(LeaderError::NotLeader { sent: false });
        }
    }

    if let Err(rejection) =
        authorize_proposal::authorize_request(request, from, member.options.group, &*member.trust)
    {
        count_rejection(rejection.reason());
        tracing::warn!(peer = %from, reason = rejection.reason(), "rejected a change proposed by a peer");
        return Ok(Err(rejection));
    }

    match request {
        LeaderRequest::Propose(proposal) => {
            match answer_without_log_entry(member, &proposal.command) {
                Some(result) => Ok(result),
                None => commit_proposal(member, proposal.clone(), deadline).await,
            }
        }
        LeaderRequest::Remove(removal) => {
            membership::remove_member(member, removal.member, deadline).await
        }
        LeaderRequest::Leave => membership::remove_member(member, from, deadline).await,
    }
}

/// Returns the result of a command that must stay out of the log, or would change nothing. Every
/// gateway installs every config, and one that cannot be installed is sent again and again.
fn answer_without_log_entry(
    member: &LocalMember,
    command: &GroupCommand,
) -> Option<ProposalResult> {
    let state = member.state();
    let needs = command.required_level();
    if needs > state.level {
        return Some(Err(ProposalRejection::Level {
            needs,
            level: state.level,
        }));
    }

    let GroupCommand::Install { update } = command else {
        return None;
    };
    let config = &state.signed_config;
    if config.follows(update.head.version) {
        return Some(Ok(AppliedProposal {
            config: config.version(),
            previous_revision: state.revision,
        }));
    }

    match config.with_update(update) {
        Ok(_) => None,
        Err(_) => Some(Err(ProposalRejection::ConfigMismatch)),
    }
}

/// Sends a request to the leader, without retrying.
async fn forward_to_leader(
    member: &LocalMember,
    leader: AgentId,
    request: &LeaderRequest,
    deadline: Instant,
) -> Result<ProposalResult, LeaderError> {
    let Some(node) = member.membership().nodes.remove(&leader) else {
        return Err(LeaderError::NotLeader { sent: false });
    };
    let proposal = serde_json::to_vec(request)
        .map_err(|error| transport_error(leader, error.to_string()))?
        .into();

    let left = deadline
        .saturating_duration_since(Instant::now())
        .saturating_sub(member.timeouts.response_margin);
    let timeout_ms = u32::try_from(left.as_millis()).unwrap_or(u32::MAX);

    let envelope = member
        .pool
        .envelope(leader, member.log.identity(), node.log_id);
    let mut request = Request::new(PeerProposal {
        envelope,
        proposal,
        timeout_ms,
    });
    request.set_timeout(left + member.timeouts.response_margin);

    let mut client = member.pool.client(leader, &node.address);
    // Missing heartbeats reveal a dead leader long before the deadline.
    let lost = async {
        while member.status() == RaftStatus::Follower(leader) {
            sleep(member.timeouts.leader_poll_interval).await;
        }
    };
    let answer = tokio::select! {
        biased;
        answer = timeout_at(deadline, client.propose(request)) => answer,
        () = lost => {
            member.pool.record_rpc_result(leader, false);
            return Err(transport_error(leader, "connection lost".to_owned()));
        }
    };

    let Ok(answer) = answer else {
        return Err(LeaderError::Failed(ProposeError::Timeout));
    };
    member.pool.record_rpc_result(leader, answer.is_ok());

    let response = match answer {
        Ok(response) => response.into_inner(),
        Err(status) => {
            let epoch = member.log.identity().epoch;
            member
                .trust
                .record_epoch_from_rejection(leader, &status, epoch);
            return Err(transport_error(leader, status.message().to_owned()));
        }
    };
    match response.outcome {
        Some(Outcome::Answer(answer)) => serde_json::from_slice(&answer)
            .map_err(|error| transport_error(leader, error.to_string())),
        Some(Outcome::Failure(failure)) => Err(failure.into()),
        None => Err(transport_error(leader, "empty response".to_owned())),
    }
}

fn transport_error(leader: AgentId, reason: String) -> LeaderError {
    LeaderError::Unreachable(ProposeError::Transport { leader, reason })
}

/// Returns the metric label for a proposal's result.
pub(crate) fn result_label(result: &Result<ProposalResult, ProposeError>) -> &'static str {
    match result {
        Ok(Ok(AppliedProposal { .. })) => "applied",
        Ok(Err(_)) => "refused",
        Err(error) => error.reason(),
    }
}
