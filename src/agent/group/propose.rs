//! Routes a request from any member to the leader (Raft thesis, section 6.2), and handles it there.
//!
//! ```text
//! Group::propose ─▶ submit ─┬─ leader ────▶ execute ─▶ Raft (append, replicate, apply) ─▶ result
//!                           ├─ follower ──▶ forward ─▶ execute on the leader ─▶ result
//!                           └─ no leader ─▶ wait briefly and retry, until the deadline
//! ```
//! Failed attempts are retried with the same request ID, and the state machine applies each ID once (section
//! 6.3).

use std::{sync::Arc, time::Duration};

use openraft::error::RaftError;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Request;
use warren_api::v1::{PeerProposal, peer_proposal_response::Outcome};
use warren_core::{
    id::AgentId,
    state::{Accepted, Answer, Refusal},
};

use crate::{
    change,
    commit::{while_leading, write},
    error::ProposeError,
    mandate,
    member::{Member, Standing},
    request::{Ask, Asker, Denied, Told},
    warrant::Warrant,
};

/// Delay before the next attempt.
const RETRY: Duration = Duration::from_millis(20);
/// A follower gives the leader this much less time than it has itself, so that the leader's error arrives
/// before the follower times out.
const WAY_BACK: Duration = Duration::from_millis(20);

/// Submits a request to the current leader, retrying until the deadline. Gives up earlier if there is no
/// quorum. `signed` is set if the request comes from a gateway.
pub(crate) async fn ask(
    member: &Arc<Member>,
    ask: Ask,
    warrant: Option<&Warrant>,
    deadline: Instant,
) -> Result<Told, ProposeError> {
    let Ok(_room) = member.room.try_acquire() else { return Err(ProposeError::Busy) };
    let myself = Asker { agent: member.me(), for_gateway: true };
    let started = Instant::now();
    let (mut sent, mut unreached) = (false, None);
    loop {
        let denied = match member.standing() {
            Standing::NotReady => Denied::Final(ProposeError::NotReady),
            Standing::Stopped(cause) => Denied::Final(ProposeError::Stopped(cause)),
            Standing::Leads | Standing::Cut => match decide(member, &ask, myself, deadline).await {
                Ok(told) => return Ok(told),
                Err(denied) => denied,
            },
            Standing::Follows(leader) => match forward(member, leader, &ask, warrant, deadline).await {
                Ok(told) => return Ok(told),
                Err(denied) => denied,
            },
            Standing::Leaderless => Denied::NotLeader { sent: false },
        };
        let waited = Instant::now() >= deadline || started.elapsed() >= member.timing.patience();
        match denied {
            // After a brief stall, the leader regains its quorum or another leader is elected.
            Denied::Final(ProposeError::NoQuorum { voters, in_touch, sent: reached }) => {
                sent |= reached;
                if waited {
                    return Err(ProposeError::NoQuorum { voters, in_touch, sent });
                }
            }
            // An earlier attempt may have reached a log, so the outcome is unknown despite this error.
            Denied::Final(error) if sent && !error.may_still_be_applied() => {
                return Err(ProposeError::Timeout);
            }
            Denied::Final(error) => return Err(error),
            Denied::NotLeader { sent: reached } => sent |= reached,
            Denied::Unreached(error) => {
                sent = true;
                unreached = Some(error);
            }
        }
        let now = Instant::now();
        if member.standing() == Standing::Leaderless {
            // If a majority is reachable, a leader will be elected. Otherwise, waiting longer does not help.
            let undecided = member.undecided(sent);
            let hopeless = matches!(undecided, ProposeError::NoQuorum { .. });
            if now >= deadline || (hopeless && now.duration_since(started) >= member.timing.patience()) {
                return Err(undecided);
            }
        }
        if now >= deadline {
            return Err(match unreached {
                Some(error) => error,
                None if sent => ProposeError::Timeout,
                None => ProposeError::NoLeader,
            });
        }
        tokio::select! {
            // Always pause, because the known leader may be the one that just died.
            () = sleep(RETRY.min(deadline - now)) => {}
            () = member.stop.cancelled() => return Err(ProposeError::Stopped("shutting down".to_owned())),
        }
    }
}

/// Authorizes and executes a request on the leader.
pub(crate) async fn decide(
    member: &Arc<Member>,
    ask: &Ask,
    asker: Asker,
    deadline: Instant,
) -> Result<Told, Denied> {
    match member.standing() {
        // The sender will retry with the next leader.
        Standing::Leads if member.resigns() => return Err(Denied::NotLeader { sent: false }),
        Standing::Leads => {}
        Standing::Cut => return Err(Denied::Final(member.cut(false))),
        Standing::Stopped(cause) => return Err(Denied::Final(ProposeError::Stopped(cause))),
        Standing::NotReady | Standing::Follows(_) | Standing::Leaderless => {
            return Err(Denied::NotLeader { sent: false });
        }
    }
    let ask = match mandate::admit(ask.clone(), asker, &member.state()) {
        Ok(ask) => ask,
        Err(refusal) => {
            tracing::debug!(peer = %asker.agent, reason = refusal.reason(), "rejected a change proposed by a peer");
            return Ok(Told::Answer(Err(refusal)));
        }
    };
    match ask {
        Ask::Propose(proposal) => {
            let (needs, level) = (proposal.command.level(), member.state().level);
            if needs > level {
                return Ok(Told::Answer(Err(Refusal::Level { needs, level })));
            }
            write(member, proposal, deadline).await.map(Told::Answer)
        }
        Ask::Remove { request, author, member: leaver } => {
            change::remove(member, request, &author, leaver, deadline).await.map(Told::Answer)
        }
        Ask::ReadIndex => barrier(member, deadline).await.map(|index| Told::ReadIndex { index }),
    }
}

/// Confirms this member's leadership with a quorum, and returns the read index (Raft thesis, section 6.4).
async fn barrier(member: &Arc<Member>, deadline: Instant) -> Result<u64, Denied> {
    let proof = while_leading(member, deadline, member.raft.ensure_linearizable()).await?;
    match proof {
        Ok(log_id) => Ok(log_id.map_or(0, |id| id.index)),
        Err(RaftError::Fatal(fatal)) => Err(Denied::Final(ProposeError::Stopped(fatal.to_string()))),
        Err(RaftError::APIError(_)) => Err(Denied::NotLeader { sent: false }),
    }
}

/// Sends a request to the leader, without retrying.
async fn forward(
    member: &Member,
    leader: AgentId,
    ask: &Ask,
    warrant: Option<&Warrant>,
    deadline: Instant,
) -> Result<Told, Denied> {
    let reason = |reason: String| Denied::Unreached(ProposeError::Transport { leader, reason });
    let Some(seat) = member.roster().seats.remove(&leader) else {
        return Err(Denied::NotLeader { sent: false });
    };
    let message = match warrant {
        Some(Warrant { ask, signature, .. }) => {
            PeerProposal { change_request: ask.clone(), signature: signature.clone(), ..Default::default() }
        }
        None => {
            let proposal = serde_json::to_vec(ask).map_err(|e| reason(e.to_string()))?.into();
            PeerProposal { proposal, ..Default::default() }
        }
    };
    let left = deadline.saturating_duration_since(Instant::now()).saturating_sub(WAY_BACK);
    let timeout_ms = u32::try_from(left.as_millis()).unwrap_or(u32::MAX);
    let envelope = member.pool.envelope(leader, member.log.mark(), seat.log);
    let mut request = Request::new(PeerProposal { envelope, timeout_ms, ..message });
    request.set_timeout(left + WAY_BACK);
    let mut client = member.pool.client(leader, &seat.address);
    // Missing heartbeats reveal a dead leader long before the deadline.
    let lost = async {
        while member.standing() == Standing::Follows(leader) {
            sleep(RETRY).await;
        }
    };
    let answer = tokio::select! {
        biased;
        answer = timeout_at(deadline, client.propose(request)) => answer,
        () = lost => {
            member.pool.outcome(leader, false);
            return Err(reason("connection lost".to_owned()));
        }
    };
    let Ok(answer) = answer else { return Err(Denied::Final(ProposeError::Timeout)) };
    member.pool.outcome(leader, answer.is_ok());
    let outcome = answer
        .inspect_err(|refused| member.trust.heed(leader, refused, member.log.mark().epoch))
        .map_err(|status| reason(status.message().to_owned()))?
        .into_inner()
        .outcome;
    match outcome {
        Some(Outcome::Answer(answer)) => serde_json::from_slice(&answer).map_err(|e| reason(e.to_string())),
        Some(Outcome::Failure(failure)) => Err(failure.into()),
        None => Err(reason("empty response".to_owned())),
    }
}

/// Returns the metric label for a proposal's result.
pub(crate) fn result_word(result: &Result<Answer, ProposeError>) -> &'static str {
    match result {
        Ok(Ok(Accepted { .. })) => "applied",
        Ok(Err(_)) => "refused",
        Err(error) => error.reason(),
    }
}
