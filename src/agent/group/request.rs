//! The requests that members send to the leader, and the leader's responses.

use serde::{Deserialize, Serialize};
use warren_core::{
    id::AgentId,
    state::{Answer, Proposal, RequestId},
};

use crate::error::ProposeError;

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

pub(crate) fn read_denied(text: &str) -> Denied {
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

#[cfg(test)]
mod tests {
    use warren_core::state::Command;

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
