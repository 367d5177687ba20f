//! The requests that members send to the leader, and the leader's responses.

use serde::{Deserialize, Serialize};
use warren_api::v1::{ProposalFailure, proposal_failure::Reason};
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
    /// Permanently removes a member.
    Remove {
        request: RequestId,
        author: String,
        member: AgentId,
    },
    /// Asks for the log index that a member must apply before it serves a linearizable read.
    ReadIndex,
}

/// The leader's response. Sent as JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Told {
    Answer(Answer),
    ReadIndex { index: u64 },
}

/// Why one attempt to get a decision from the leader failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Denied {
    /// The recipient is not the leader. If `sent` is true, the request may have reached its log.
    NotLeader {
        sent: bool,
    },
    /// The leader did not respond, but may have received the request.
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

/// The member that sent a request to the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Asker {
    pub(crate) agent: AgentId,
    /// The request originates from a gateway, as proved by its signature or by arriving on the leader's own
    /// tunnel.
    pub(crate) for_gateway: bool,
}

impl From<&Denied> for ProposalFailure {
    fn from(error: &Denied) -> Self {
        let (reason, voters, reachable, maybe_applied) = match *error {
            Denied::Final(ProposeError::NoQuorum { voters, in_touch, sent }) => {
                (Reason::NoQuorum, voters, in_touch, sent)
            }
            Denied::Final(ProposeError::WouldLoseQuorum { voters, in_touch }) => {
                (Reason::WouldLoseQuorum, voters, in_touch, false)
            }
            Denied::Final(ProposeError::Timeout) => (Reason::Timeout, 0, 0, false),
            Denied::Final(ProposeError::Busy) => (Reason::Busy, 0, 0, false),
            // A leader that is stopping is about to be replaced.
            _ => (Reason::NotLeader, 0, 0, false),
        };
        let count = |count| u32::try_from(count).unwrap_or(u32::MAX);
        Self {
            reason: reason.into(),
            voters: count(voters),
            reachable_voters: count(reachable),
            maybe_applied,
        }
    }
}

impl From<ProposalFailure> for Denied {
    fn from(failure: ProposalFailure) -> Self {
        let (voters, in_touch) = (failure.voters as usize, failure.reachable_voters as usize);
        Self::Final(match failure.reason() {
            Reason::NoQuorum => ProposeError::NoQuorum { voters, in_touch, sent: failure.maybe_applied },
            Reason::WouldLoseQuorum => ProposeError::WouldLoseQuorum { voters, in_touch },
            Reason::Timeout => ProposeError::Timeout,
            Reason::Busy => ProposeError::Busy,
            // An unknown reason comes from a newer version, and is worth a retry.
            Reason::NotLeader | Reason::Unspecified => return Self::NotLeader { sent: true },
        })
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
            assert_eq!(Denied::from(ProposalFailure::from(&denied)), denied);
        }
        let denied = Denied::NotLeader { sent: true };
        assert_eq!(Denied::from(ProposalFailure::from(&denied)), denied);
        let unknown = ProposalFailure { reason: 99, ..Default::default() };
        assert_eq!(Denied::from(unknown), Denied::NotLeader { sent: true });
    }

    #[test]
    fn what_is_asked_reads_back() {
        let command = Command::Leave { member: AgentId::from_random(3) };
        let proposal =
            Proposal { request: RequestId(1), author: "ann".into(), through: None, at_ms: 2, command };
        let json = serde_json::to_string(&Ask::Propose(proposal.clone())).unwrap();
        assert!(matches!(serde_json::from_str(&json).unwrap(), Ask::Propose(read) if read == proposal));
        let json = serde_json::to_string(&Ask::ReadIndex).unwrap();
        assert_eq!(json, "\"read_index\"");
    }
}
