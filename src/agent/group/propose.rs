//! The path of a proposal, from any member to the leader's log and back.
//!
//! ```text
//!  Group::propose ──▶ ask ──┬── I lead ───────▶ decide ──▶ Raft (append, quorum, apply) ──▶ answer
//!                           ├── I follow L ───▶ forward ──▶ L.decide ──▶ answer
//!                           └── no leader ────▶ wait a little, then retry, until the deadline
//! ```
//! A failed attempt is repeated with the same request id. The state machine applies each id once.

use std::{
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use openraft::error::{ClientWriteError, RaftError};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Request;
use warren_api::v1::{PeerProposal, peer_proposal_response::Outcome};
use warren_core::{
    id::AgentId,
    state::{Accepted, Answer, Command, Proposal, Refusal, RequestId},
};

use crate::{
    change,
    error::ProposeError,
    mandate,
    member::{Member, Standing},
    raft::Applied,
    warrant::Warrant,
};

/// Pause before the next attempt.
const RETRY: Duration = Duration::from_millis(20);
/// A follower gives the leader this much less time than it has itself, so that the leader's error arrives in
/// time.
const WAY_BACK: Duration = Duration::from_millis(20);

/// A request from a member to the leader. Sent as JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Ask {
    Propose(Proposal),
    /// Removes a member permanently from the records, the voters and the learners.
    Remove {
        request: RequestId,
        author: String,
        member: AgentId,
    },
    /// Asks for the log index that a member must have applied to know everything decided so far.
    Barrier,
}

/// The leader's answer. Sent as JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Told {
    Answer(Answer),
    Barrier { index: u64 },
}

/// Why there is no answer (yet).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Denied {
    /// Not the leader, or no longer.
    NotLeader {
        sent: bool,
    },
    /// The leader did not answer, but may have received the request.
    Unreached(ProposeError),
    Final(ProposeError),
}

impl std::fmt::Display for Denied {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::NotLeader { .. } => f.write_str("this agent is not the leader"),
            Self::Unreached(error) | Self::Final(error) => write!(f, "{error}"),
        }
    }
}

/// Who sent a request to the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Asker {
    pub(crate) agent: AgentId,
    /// Whether the request comes from a gateway, as proved by its signature or by the leader's own tunnel.
    pub(crate) for_gateway: bool,
}

/// Asks the current leader, and retries until the deadline. Without a quorum, gives up earlier. `warrant` is
/// set for a gateway's request.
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
            Standing::Follows(leader) => match forward(member, leader, (&ask, warrant), deadline).await {
                Ok(told) => return Ok(told),
                Err(denied) => denied,
            },
            Standing::Leaderless => Denied::NotLeader { sent: false },
        };
        let waited = Instant::now() >= deadline || started.elapsed() >= member.timing.patience();
        match denied {
            // A leader that was delayed for a moment soon has its quorum back, or another leader follows.
            Denied::Final(ProposeError::NoQuorum { voters, in_touch, sent: reached }) => {
                sent |= reached;
                if waited {
                    return Err(ProposeError::NoQuorum { voters, in_touch, sent });
                }
            }
            // An earlier attempt may have reached a log, whatever this later error says.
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
            // With a majority in touch, a leader will be elected. Without one, waiting longer is useless.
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
            // Always pause: the named leader may be the one that just died.
            () = sleep(RETRY.min(deadline - now)) => {}
            () = member.stop.cancelled() => return Err(ProposeError::Stopped("shutting down".to_owned())),
        }
    }
}

/// Handles a request as the leader.
pub(crate) async fn decide(
    member: &Arc<Member>,
    ask: &Ask,
    asker: Asker,
    deadline: Instant,
) -> Result<Told, Denied> {
    match member.standing() {
        // The next leader will take the request.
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
        Ask::Barrier => barrier(member, deadline).await.map(|index| Told::Barrier { index }),
    }
}

/// Writes a proposal as the leader. When this returns, this member has applied the proposal.
pub(crate) async fn write(
    member: &Arc<Member>,
    mut proposal: Proposal,
    deadline: Instant,
) -> Result<Answer, Denied> {
    proposal.at_ms = now_ms();
    let writing = member.write(member.raft.client_write(proposal));
    let written = while_leading(member, deadline, writing).await?;
    match written {
        Ok(response) => match response.data {
            Applied(Some(answer)) => Ok(answer),
            // Only Raft's internal entries have no answer, and this is not one.
            Applied(None) => Err(Denied::NotLeader { sent: true }),
        },
        Err(error) => Err(denied(error)),
    }
}

/// Writes a command that the leader decided on itself, without a request.
pub(crate) async fn write_own(
    member: &Arc<Member>,
    command: Command,
    deadline: Instant,
) -> Result<Answer, Denied> {
    let author = mandate::sign(member.me());
    let proposal = Proposal { request: RequestId(rand::random()), author, through: None, at_ms: 0, command };
    write(member, proposal, deadline).await
}

/// Waits for a Raft future while this member leads. Such a future may never finish if the leader loses its
/// lead or its quorum.
pub(crate) async fn while_leading<T>(
    member: &Member,
    deadline: Instant,
    work: impl Future<Output = T>,
) -> Result<T, Denied> {
    let lost = async {
        loop {
            sleep(RETRY).await;
            match member.standing() {
                Standing::Leads => {}
                Standing::Cut => return Denied::Final(member.cut(true)),
                Standing::Stopped(cause) => return Denied::Final(ProposeError::Stopped(cause)),
                Standing::NotReady | Standing::Follows(_) | Standing::Leaderless => {
                    return Denied::NotLeader { sent: true };
                }
            }
        }
    };
    tokio::select! {
        biased;
        done = timeout_at(deadline, work) => done.map_err(|_| Denied::Final(ProposeError::Timeout)),
        denied = lost => Err(denied),
    }
}

pub(crate) fn denied<N: openraft::Node>(error: RaftError<u64, ClientWriteError<u64, N>>) -> Denied {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => Denied::NotLeader { sent: true },
        RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => {
            tracing::warn!(%error, "membership change rejected");
            Denied::Final(ProposeError::Busy)
        }
        RaftError::Fatal(fatal) => Denied::Final(ProposeError::Stopped(fatal.to_string())),
    }
}

/// Proves that this member still leads, and returns the last log index at that time.
async fn barrier(member: &Arc<Member>, deadline: Instant) -> Result<u64, Denied> {
    let proof = while_leading(member, deadline, member.raft.ensure_linearizable()).await?;
    match proof {
        Ok(log_id) => Ok(log_id.map_or(0, |id| id.index)),
        Err(RaftError::Fatal(fatal)) => Err(Denied::Final(ProposeError::Stopped(fatal.to_string()))),
        Err(RaftError::APIError(_)) => Err(Denied::NotLeader { sent: false }),
    }
}

/// Asks the leader once.
async fn forward(
    member: &Member,
    leader: AgentId,
    (ask, warrant): (&Ask, Option<&Warrant>),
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
    // If the leader dies with our request, its silence shows that long before the deadline.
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
        Some(Outcome::Failed(word)) => Err(read_denied(&word)),
        None => Err(reason("empty response".to_owned())),
    }
}

/// Encodes a denial as one word, and for a missing quorum also how many of the voters are in touch.
pub(crate) fn write_denied(denied: &Denied) -> String {
    match denied {
        Denied::NotLeader { .. } | Denied::Unreached(_) => "not_leader".to_owned(),
        Denied::Final(error) => match error {
            ProposeError::NoQuorum { voters, in_touch, sent } => {
                format!("no_quorum {in_touch}/{voters}{}", if *sent { " sent" } else { "" })
            }
            ProposeError::WouldLoseQuorum { voters, in_touch } => {
                format!("would_lose_quorum {in_touch}/{voters}")
            }
            other => other.reason().to_owned(),
        },
    }
}

fn read_denied(text: &str) -> Denied {
    let mut words = text.split(' ');
    let reason = words.next().unwrap_or_default();
    let counts = words.next().and_then(|counts| counts.split_once('/'));
    let (in_touch, voters) = counts
        .map_or((0, 0), |(in_touch, voters)| (in_touch.parse().unwrap_or(0), voters.parse().unwrap_or(0)));
    let sent = words.next() == Some("sent");
    match reason {
        "no_quorum" => Denied::Final(ProposeError::NoQuorum { voters, in_touch, sent }),
        "would_lose_quorum" => Denied::Final(ProposeError::WouldLoseQuorum { voters, in_touch }),
        "timeout" => Denied::Final(ProposeError::Timeout),
        "busy" => Denied::Final(ProposeError::Busy),
        // A leader that stops no longer leads. An unknown word comes from a newer program, and is worth a
        // retry.
        _ => Denied::NotLeader { sent: true },
    }
}

/// The result as a metric label.
pub(crate) fn result_word(result: &Result<Answer, ProposeError>) -> &'static str {
    match result {
        Ok(Ok(Accepted { .. })) => "applied",
        Ok(Err(_)) => "refused",
        Err(error) => error.reason(),
    }
}

/// By this member's clock. The leader writes this time into the log.
fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn denials_read_back() {
        let errors = [
            ProposeError::NoQuorum { voters: 5, in_touch: 2, sent: true },
            ProposeError::NoQuorum { voters: 3, in_touch: 1, sent: false },
            ProposeError::WouldLoseQuorum { voters: 2, in_touch: 1 },
            ProposeError::Timeout,
            ProposeError::Busy,
        ];
        for error in errors {
            let denied = Denied::Final(error);
            assert_eq!(read_denied(&write_denied(&denied)), denied);
        }
        let denied = Denied::NotLeader { sent: true };
        assert_eq!(read_denied(&write_denied(&denied)), denied);
        assert_eq!(read_denied("something newer"), Denied::NotLeader { sent: true });
    }

    #[test]
    fn what_is_asked_reads_back() {
        let command = Command::Leave { member: AgentId::from_random(3) };
        let proposal =
            Proposal { request: RequestId(1), author: "ann".into(), through: None, at_ms: 2, command };
        let json = serde_json::to_string(&Ask::Propose(proposal.clone())).unwrap();
        assert!(matches!(serde_json::from_str(&json).unwrap(), Ask::Propose(read) if read == proposal));
        let json = serde_json::to_string(&Ask::Barrier).unwrap();
        assert_eq!(json, "\"barrier\"");
    }
}
