//! The requests that members send to the leader, and the leader's responses.

use serde::{Deserialize, Serialize};
use warren_api::v1::{ProposalFailure, proposal_failure::Reason};
use warren_core::group::{membership::MemberRemoval, signed::Signed, state::Proposal};

use crate::error::ProposeError;

/// A request from a member to the leader. Sent as JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum LeaderRequest {
    Propose(Proposal),
    /// Permanently removes the member that a gateway names.
    Remove(Signed<MemberRemoval>),
    /// Permanently removes the sender.
    Leave,
}

/// Why one attempt to get a decision from the leader failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LeaderError {
    /// The recipient is not the leader. If `sent` is true, the request may still have been appended
    /// to the Raft log.
    #[error("this agent is not the leader")]
    NotLeader { sent: bool },
    /// The leader did not respond, but may have received the request.
    #[error(transparent)]
    Unreachable(ProposeError),
    #[error(transparent)]
    Failed(ProposeError),
}

impl From<&LeaderError> for ProposalFailure {
    fn from(error: &LeaderError) -> Self {
        let (reason, voters, reachable, maybe_applied) = match *error {
            LeaderError::Failed(ProposeError::NoQuorum {
                voters,
                reachable,
                sent,
            }) => (Reason::NoQuorum, voters, reachable, sent),
            LeaderError::Failed(ProposeError::WouldLoseQuorum { voters, reachable }) => {
                (Reason::WouldLoseQuorum, voters, reachable, false)
            }
            LeaderError::Failed(ProposeError::Timeout) => (Reason::Timeout, 0, 0, false),
            LeaderError::Failed(ProposeError::Busy) => (Reason::Busy, 0, 0, false),
            // A leader that is stopping is about to be replaced.
            _ => (Reason::NotLeader, 0, 0, false),
        };

        Self {
            reason: reason.into(),
            voters: u32::try_from(voters).unwrap_or(u32::MAX),
            reachable_voters: u32::try_from(reachable).unwrap_or(u32::MAX),
            maybe_applied,
        }
    }
}

impl From<ProposalFailure> for LeaderError {
    fn from(failure: ProposalFailure) -> Self {
        let voters = failure.voters as usize;
        let reachable = failure.reachable_voters as usize;
        Self::Failed(match failure.reason() {
            Reason::NoQuorum => ProposeError::NoQuorum {
                voters,
                reachable,
                sent: failure.maybe_applied,
            },
            Reason::WouldLoseQuorum => ProposeError::WouldLoseQuorum { voters, reachable },
            Reason::Timeout => ProposeError::Timeout,
            Reason::Busy => ProposeError::Busy,
            // An unknown reason comes from a newer version, and is worth a retry.
            Reason::NotLeader | Reason::Unspecified => return Self::NotLeader { sent: true },
        })
    }
}

#[cfg(test)]
mod tests {
    use warren_core::{group::state::RequestId, id::AgentId};

    use warren_core::group::state::GroupCommand;

    use super::*;

    #[test]
    fn leader_errors_round_trip_through_protobuf() {
        let errors = [
            ProposeError::NoQuorum {
                voters: 5,
                reachable: 2,
                sent: true,
            },
            ProposeError::NoQuorum {
                voters: 3,
                reachable: 1,
                sent: false,
            },
            ProposeError::WouldLoseQuorum {
                voters: 2,
                reachable: 1,
            },
            ProposeError::Timeout,
            ProposeError::Busy,
        ];
        for error in errors {
            let failure = LeaderError::Failed(error);
            assert_eq!(LeaderError::from(ProposalFailure::from(&failure)), failure);
        }
        let failure = LeaderError::NotLeader { sent: true };
        assert_eq!(LeaderError::from(ProposalFailure::from(&failure)), failure);
        let unknown = ProposalFailure {
            reason: 99,
            ..Default::default()
        };
        assert_eq!(
            LeaderError::from(unknown),
            LeaderError::NotLeader { sent: true }
        );
    }

    #[test]
    fn requests_round_trip_through_json() {
        let command = GroupCommand::Leave {
            member: AgentId::from_random(3),
        };
        let proposal = Proposal {
            request: RequestId(1),
            at_ms: 2,
            command,
        };
        let json = serde_json::to_string(&LeaderRequest::Propose(proposal.clone())).unwrap();
        assert!(
            matches!(serde_json::from_str(&json).unwrap(), LeaderRequest::Propose(read) if read == proposal)
        );
        let json = serde_json::to_string(&LeaderRequest::Leave).unwrap();
        assert_eq!(json, "\"leave\"");
    }
}
