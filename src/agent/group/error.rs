//! Errors from opening the log, proposing changes and joining a group. Each message tells the
//! operator what to do.

use std::{io, path::PathBuf};

use thiserror::Error;
use warren_core::id::{AgentId, GroupId};

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Why a member could not open its Raft log.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum OpenLogError {
    #[error("failed to access directory {}", path.display())]
    Directory { path: PathBuf, source: io::Error },
    #[error("{} is in use by another process; stop that process or give this agent its own data directory", path.display())]
    InUse { path: PathBuf },
    #[error("failed to read {}", path.display())]
    Disk { path: PathBuf, source: BoxError },
    #[error("{} is corrupt", path.display())]
    Corrupt { path: PathBuf, source: BoxError },
    #[error(
        "{} was written by a newer version of Warren; upgrade this agent",
        path.display()
    )]
    NewerVersion { path: PathBuf, source: BoxError },
    #[error(
        "{} belongs to agent {agent} in group {group}, not to agent {me} in group {my_group}; give this agent \
         its own data directory",
        path.display()
    )]
    WrongOwner {
        path: PathBuf,
        agent: AgentId,
        group: GroupId,
        me: AgentId,
        my_group: GroupId,
    },
    #[error("{} has format version {found}, but this agent only supports version {supported}; upgrade the agent", path.display())]
    UnsupportedFormat {
        path: PathBuf,
        found: u32,
        supported: u32,
    },
    #[error("failed to start Raft")]
    Start { source: BoxError },
}

impl OpenLogError {
    /// Returns whether only an operator can resolve the error, as opposed to the disk recovering.
    pub(crate) const fn is_permanent(&self) -> bool {
        matches!(
            self,
            Self::InUse { .. }
                | Self::NewerVersion { .. }
                | Self::WrongOwner { .. }
                | Self::UnsupportedFormat { .. }
        )
    }
}

/// Why the group did not decide on a proposal.
#[derive(Debug, Clone, PartialEq, Eq, Error, strum::IntoStaticStr)]
#[non_exhaustive]
#[strum(serialize_all = "snake_case")]
pub enum ProposeError {
    /// A majority of the voters is unreachable. If `sent` is true, the proposal reached the
    /// leader's log and may still be applied when quorum returns. Retrying with the same request ID
    /// is safe.
    #[error(
        "no quorum: {reachable} of {voters} voters are reachable and config changes need {}; sessions are not \
         affected; {}{}",
        voters / 2 + 1,
        if *voters == 2 { "a group of two recovers by itself within 20 seconds of losing an agent" }
        else { "start the missing agents, or recover the group if they are gone for good" },
        if *sent { " (this change may still be applied later; it is safe to retry with the same request ID)" }
        else { "" }
    )]
    NoQuorum {
        voters: usize,
        reachable: usize,
        sent: bool,
    },
    #[error("the group currently has no leader; try again shortly")]
    NoLeader,
    #[error(
        "request timed out; the change may still be applied, and it is safe to retry with the same request ID"
    )]
    Timeout,
    #[error("this agent has not joined its group yet")]
    NotReady,
    #[error("too many changes in progress; try again shortly")]
    Busy,
    #[error(
        "the group would lose quorum without this agent (only {reachable} of {voters} voters would be reachable); \
         bring another agent online first"
    )]
    WouldLoseQuorum { voters: usize, reachable: usize },
    #[error("Raft has stopped on this agent: {0}")]
    Stopped(String),
    #[error(
        "the leader {leader} did not respond ({reason}); the change may still be applied, and it is safe to \
         retry with the same request ID"
    )]
    Transport { leader: AgentId, reason: String },
}

impl ProposeError {
    /// Returns a stable code for metrics and API clients.
    pub fn reason(&self) -> &'static str {
        self.into()
    }

    /// Returns whether the group may still apply the proposal.
    pub const fn may_still_be_applied(&self) -> bool {
        match self {
            Self::NoQuorum { sent, .. } => *sent,
            // The member may have replicated the entry before it stopped.
            Self::Timeout | Self::Transport { .. } | Self::Stopped(_) => true,
            Self::NoLeader | Self::NotReady | Self::Busy | Self::WouldLoseQuorum { .. } => false,
        }
    }
}

/// Why an agent could not bootstrap or join its group.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum JoinError {
    #[error("at least one peer is required to join a group")]
    NoPeers,
    #[error("{peer} rejected the join request: {reason}")]
    Rejected { peer: AgentId, reason: String },
    #[error("timed out joining the group (last error: {last})")]
    Timeout { last: String },
    #[error("this agent already belongs to a group and cannot bootstrap another")]
    AlreadyMember,
    #[error("Raft has stopped on this agent: {0}")]
    Stopped(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_quorum_error_names_the_fix() {
        let error = ProposeError::NoQuorum {
            voters: 3,
            reachable: 1,
            sent: false,
        };
        assert_eq!(
            error.to_string(),
            "no quorum: 1 of 3 voters are reachable and config changes need 2; sessions are not affected; start \
             the missing agents, or recover the group if they are gone for good"
        );
        let pair = ProposeError::NoQuorum {
            voters: 2,
            reachable: 1,
            sent: false,
        };
        assert!(pair.to_string().contains("recovers by itself"), "{pair}");
        assert_eq!(error.reason(), "no_quorum");
        assert!(!error.may_still_be_applied());
    }

    #[test]
    fn uncertain_errors_say_change_may_be_applied() {
        let agent = AgentId::from_random(1);
        let uncertain = [
            ProposeError::NoQuorum {
                voters: 3,
                reachable: 1,
                sent: true,
            },
            ProposeError::Timeout,
            ProposeError::Transport {
                leader: agent,
                reason: "connection lost".to_owned(),
            },
        ];
        for error in uncertain {
            assert!(
                error.may_still_be_applied() && error.to_string().contains("may still be applied"),
                "{error}"
            );
        }
    }
}
