//! Rejects peer RPCs from another epoch, and RPCs that are meant for a log that this member has
//! lost.
//!
//! The epoch is 1 after bootstrap. An epoch grant makes one member the only voter and starts a
//! later epoch. Members of earlier epochs discard their logs and rejoin as learners, once the
//! gateway confirms the epoch: see [`epoch_claims`](crate::trust::epoch_claims).
//!
//! Each log gets a random ID when it is created. A member that loses its log has forgotten its
//! votes (Raft thesis, section 3.8). It rejects the RPCs that are meant for the old log, until the
//! leader has demoted it and recorded the new ID.

use std::cmp::Ordering;

use thiserror::Error;
use tonic::{Code, Status, metadata::MetadataValue};
use warren_core::{group::epoch_grant::EPOCHS_PER_RECOVERY, id::AgentId};

use crate::raft::types::RaftNode;

/// The epoch of a member that has no log.
pub(crate) const NO_EPOCH: u64 = 0;
/// The epoch of a group that has only been bootstrapped.
pub(crate) const FIRST_EPOCH: u64 = 1;

/// gRPC metadata key that tells a rejected caller the group's epoch.
const EPOCH_METADATA_KEY: &str = "warren-epoch";

/// The epoch and the random ID of a member's Raft log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct LogIdentity {
    pub(crate) epoch: u64,
    pub(crate) log_id: u64,
}

/// Maximum number of recoveries. Keeps epochs far from overflowing.
const MAX_RECOVERIES: u64 = 1_000_000_000;

/// The fields of an incoming RPC that fencing checks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IncomingRpc {
    pub(crate) caller: AgentId,
    pub(crate) from: LogIdentity,
    /// The log ID that the caller expects this member to have, or [`RaftNode::UNKNOWN_LOG`].
    pub(crate) to_log: u64,
    /// The RPC is a join request.
    pub(crate) is_join: bool,
}

impl IncomingRpc {
    /// Returns the caller's epoch, or `None` if it has no log, which only a join request can claim.
    const fn caller_epoch(&self) -> Option<u64> {
        match self.from.epoch {
            NO_EPOCH if self.is_join => None,
            NO_EPOCH => Some(FIRST_EPOCH),
            epoch => Some(epoch),
        }
    }
}

/// Why an RPC was rejected for a mismatched epoch or log ID.
#[derive(Debug, Clone, PartialEq, Eq, Error, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum FenceError {
    #[error(
        "agent {agent} is at epoch {epoch} and must rejoin the group, which is now at epoch {own_epoch}"
    )]
    StaleEpoch {
        agent: AgentId,
        epoch: u64,
        own_epoch: u64,
    },
    #[error(
        "agent {agent} claims that the group is at epoch {epoch}, but this agent is at epoch {own_epoch} and \
         cannot verify the claim"
    )]
    NewerEpoch {
        agent: AgentId,
        epoch: u64,
        own_epoch: u64,
    },
    #[error("agent {0} has a new Raft log and has not rejoined the group yet")]
    LogLost(AgentId),
}

impl FenceError {
    /// Returns the metric label.
    pub(crate) fn reason(&self) -> &'static str {
        self.into()
    }
}

/// Checks that an incoming RPC has the expected epoch and log IDs. `own` identifies the Raft log of
/// this member, `me`.
pub(crate) fn check_epoch_and_log_ids(
    me: AgentId,
    own: LogIdentity,
    rpc: IncomingRpc,
) -> Result<(), FenceError> {
    let agent = rpc.caller;
    let own_epoch = own.epoch;

    if rpc.from.epoch / EPOCHS_PER_RECOVERY > MAX_RECOVERIES {
        return Err(FenceError::NewerEpoch {
            agent,
            epoch: rpc.from.epoch,
            own_epoch,
        });
    }

    // A member without a log has nothing to protect. It adopts the epoch that comes with its first
    // entries.
    if own_epoch != NO_EPOCH
        && let Some(epoch) = rpc.caller_epoch()
    {
        match epoch.cmp(&own_epoch) {
            Ordering::Greater => {
                return Err(FenceError::NewerEpoch {
                    agent,
                    epoch,
                    own_epoch,
                });
            }
            Ordering::Less => {
                return Err(FenceError::StaleEpoch {
                    agent,
                    epoch,
                    own_epoch,
                });
            }
            Ordering::Equal => {}
        }
    }

    if rpc.to_log != RaftNode::UNKNOWN_LOG && rpc.to_log != own.log_id {
        return Err(FenceError::LogLost(me));
    }

    Ok(())
}

impl From<FenceError> for Status {
    fn from(error: FenceError) -> Self {
        let mut status = Self::new(Code::PermissionDenied, error.to_string());
        if let FenceError::StaleEpoch { own_epoch, .. } = error {
            status
                .metadata_mut()
                .insert(EPOCH_METADATA_KEY, MetadataValue::from(own_epoch));
        }
        status
    }
}

/// Returns the epoch in a peer's rejection, if it is later than `own`.
pub(crate) fn newer_epoch_in_status(status: &Status, own: u64) -> Option<u64> {
    let reported: u64 = status
        .metadata()
        .get(EPOCH_METADATA_KEY)?
        .to_str()
        .ok()?
        .parse()
        .ok()?;
    (own != NO_EPOCH && reported > own).then_some(reported)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: AgentId = AgentId::from_random(1);
    const CALLER: AgentId = AgentId::from_random(2);

    fn check_fields(
        own: (u64, u64),
        from: (u64, u64),
        to_log: u64,
        is_join: bool,
    ) -> Result<(), FenceError> {
        let identity = |(epoch, log_id)| LogIdentity { epoch, log_id };
        check_epoch_and_log_ids(
            ME,
            identity(own),
            IncomingRpc {
                caller: CALLER,
                from: identity(from),
                to_log,
                is_join,
            },
        )
    }

    #[test]
    fn only_current_epoch_is_accepted() {
        let past = |agent, epoch, own_epoch| {
            Err(FenceError::StaleEpoch {
                agent,
                epoch,
                own_epoch,
            })
        };
        assert_eq!(check_fields((2, 5), (2, 6), 5, false), Ok(()));
        assert_eq!(check_fields((2, 5), (1, 6), 5, false), past(CALLER, 1, 2));
        // One caller's claim is rejected, but does not stop this member.
        let claimed = |epoch, own_epoch| {
            Err(FenceError::NewerEpoch {
                agent: CALLER,
                epoch,
                own_epoch,
            })
        };
        assert_eq!(check_fields((1, 5), (2, 6), 5, false), claimed(2, 1));
        assert_eq!(check_fields((1, 5), (2, 0), 0, true), claimed(2, 1));
        assert_eq!(
            check_fields((0, 5), (u64::MAX, 6), 5, false),
            claimed(u64::MAX, 0)
        );
        // An agent can join without a log, but not with a log from an earlier epoch.
        assert_eq!(check_fields((2, 5), (1, 6), 0, true), past(CALLER, 1, 2));
        assert_eq!(check_fields((2, 5), (0, 6), 0, true), Ok(()));
        // A new member accepts any epoch from its leader.
        assert_eq!(check_fields((0, 5), (7, 6), 5, false), Ok(()));
        // Outside join requests, epoch 0 counts as the first epoch.
        assert_eq!(check_fields((1, 5), (0, 0), 0, false), Ok(()));
        assert_eq!(check_fields((2, 5), (0, 0), 0, false), past(CALLER, 1, 2));
    }

    #[test]
    fn rpcs_for_lost_log_are_rejected() {
        assert_eq!(
            check_fields((0, 8), (1, 6), 5, false),
            Err(FenceError::LogLost(ME))
        );
        assert_eq!(
            check_fields((0, 8), (1, 6), 0, false),
            Ok(()),
            "an unknown log ID is not checked"
        );
    }

    #[test]
    fn stale_epoch_rejection_carries_current_epoch() {
        let error = FenceError::StaleEpoch {
            agent: CALLER,
            epoch: 1,
            own_epoch: 2,
        };
        let status = Status::from(error);
        assert_eq!(newer_epoch_in_status(&status, 1), Some(2));
        assert_eq!(newer_epoch_in_status(&status, 2), None);
        assert_eq!(
            newer_epoch_in_status(&status, 0),
            None,
            "a member without a log cannot be superseded"
        );
        assert_eq!(
            newer_epoch_in_status(&Status::from(FenceError::LogLost(CALLER)), 1),
            None
        );
    }
}
