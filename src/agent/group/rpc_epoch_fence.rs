//! Rejects peer RPCs from another epoch, and RPCs from or to a member that has lost its log.
//!
//! The epoch is 1 after bootstrap. Each recovery (`warren recover`) makes one member the whole group and
//! starts a later epoch, which excludes all members of earlier ones. An epoch's last digits come from the log
//! ID, so survivors that are recovered separately get different epochs. The highest one wins.
//!
//! Each log gets a random ID when its file is created. A member that loses the file has forgotten its votes
//! and must not rejoin under the same agent ID (Raft thesis, section 3.8). Its new log ID gives it away.
//!
//! RPCs from a later epoch are rejected too. Either the group was recovered without this member, or someone
//! with an agent's key is lying. The gateway settles which: see [`epoch_claims`](crate::epoch_claims).
//!
//! Log ID 0 means unknown and is not checked. Epoch 0 in a join request means that the sender has no log. In
//! other RPCs it counts as epoch 1.

use thiserror::Error;
use tonic::{Code, Status, metadata::MetadataValue};
use warren_core::id::AgentId;

/// gRPC metadata key that tells a rejected caller the group's epoch.
const EPOCH_METADATA_KEY: &str = "warren-epoch";

/// The epoch and the random ID of a member's Raft log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct LogIdentity {
    pub(crate) epoch: u64,
    pub(crate) log_id: u64,
}

/// Number of epoch values reserved for each disaster recovery. An epoch is the number of recoveries times
/// this constant, plus an offset derived from the surviving member's log ID.
const EPOCHS_PER_RECOVERY: u64 = 1_000_000;
/// Maximum number of recoveries. Keeps epochs far from overflowing.
const MAX_RECOVERIES: u64 = 1_000_000_000;
/// Maximum number of recoveries that a member may have missed while it was offline.
const MAX_MISSED_RECOVERIES: u64 = 16;

/// Returns whether a group at epoch `own` could plausibly have reached `later` through recoveries.
pub(crate) fn is_plausible_later_epoch(own: u64, later: u64) -> bool {
    let (before, after) = (own / EPOCHS_PER_RECOVERY, later / EPOCHS_PER_RECOVERY);
    own > 0 && later > own && (1..=MAX_RECOVERIES).contains(&after) && after - before <= MAX_MISSED_RECOVERIES
}

impl LogIdentity {
    /// Returns the group's new epoch for a recovery from this log. It is later than both the log's current
    /// epoch and `superseded_by`. Returns `None` if the current epoch is implausibly high.
    pub(crate) fn recovery_epoch(self, superseded_by: Option<u64>) -> Option<u64> {
        let superseded_by = superseded_by.filter(|later| is_plausible_later_epoch(self.epoch, *later));
        let next = self.epoch.max(superseded_by.unwrap_or(0)) / EPOCHS_PER_RECOVERY + 1;
        (next <= MAX_RECOVERIES).then(|| next * EPOCHS_PER_RECOVERY + self.log_id % EPOCHS_PER_RECOVERY)
    }
}

/// The fields of an incoming RPC that fencing checks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IncomingRpc {
    pub(crate) caller: AgentId,
    pub(crate) from: LogIdentity,
    /// The log ID that the caller expects this member to have.
    pub(crate) to_log: u64,
    /// The caller's log ID according to this member's Raft membership, or 0 if it is not listed.
    pub(crate) recorded_log: u64,
    /// The RPC is a join request.
    pub(crate) is_join: bool,
}

/// Why an RPC was rejected for a mismatched epoch or log ID. The message tells the affected agent's operator
/// what to do.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub(crate) enum FenceError {
    #[error(
        "agent {agent} is at epoch {epoch}, but the group was recovered without it and is now at epoch \
         {group}; stop that agent, move its data directory aside and enroll it again with a new token"
    )]
    StaleEpoch { agent: AgentId, epoch: u64, group: u64 },
    #[error(
        "agent {agent} claims that the group is at epoch {epoch}, but this agent is at epoch {group} and \
         cannot verify the claim"
    )]
    NewerEpoch { agent: AgentId, epoch: u64, group: u64 },
    #[error(
        "agent {0} has lost its Raft log and cannot safely rejoin; stop that agent, move its data directory \
         aside, enroll it again with a new token, then revoke {0}"
    )]
    LogLost(AgentId),
}

impl FenceError {
    /// Returns the metric label.
    pub(crate) const fn reason(&self) -> &'static str {
        match self {
            Self::StaleEpoch { .. } => "stale_epoch",
            Self::NewerEpoch { .. } => "newer_epoch",
            Self::LogLost(_) => "log_lost",
        }
    }
}

/// Checks that an incoming RPC has the expected epoch and log IDs. `own` identifies the Raft log of this
/// member, `me`.
pub(crate) fn check_epoch_and_log_ids(
    me: AgentId,
    own: LogIdentity,
    rpc: IncomingRpc,
) -> Result<(), FenceError> {
    let IncomingRpc { caller, from, to_log, recorded_log, is_join } = rpc;
    if from.epoch / EPOCHS_PER_RECOVERY > MAX_RECOVERIES {
        return Err(FenceError::NewerEpoch { agent: caller, epoch: from.epoch, group: own.epoch });
    }
    // A member without a log has nothing to protect. It adopts the epoch that comes with its first entries.
    if own.epoch > 0 {
        let theirs = if from.epoch == 0 && !is_join { 1 } else { from.epoch };
        if theirs > own.epoch {
            return Err(FenceError::NewerEpoch { agent: caller, epoch: theirs, group: own.epoch });
        }
        if theirs < own.epoch && theirs > 0 {
            return Err(FenceError::StaleEpoch { agent: caller, epoch: theirs, group: own.epoch });
        }
    }
    if to_log != 0 && to_log != own.log_id {
        return Err(FenceError::LogLost(me));
    }
    if recorded_log != 0 && from.log_id != 0 && recorded_log != from.log_id {
        return Err(FenceError::LogLost(caller));
    }
    Ok(())
}

impl From<FenceError> for Status {
    fn from(error: FenceError) -> Self {
        let mut status = Self::new(Code::PermissionDenied, error.to_string());
        if let FenceError::StaleEpoch { group, .. } = error {
            status.metadata_mut().insert(EPOCH_METADATA_KEY, MetadataValue::from(group));
        }
        status
    }
}

/// Returns the epoch in a peer's rejection, if it is later than `own`.
pub(crate) fn newer_epoch_in_status(status: &Status, own: u64) -> Option<u64> {
    let reported: u64 = status.metadata().get(EPOCH_METADATA_KEY)?.to_str().ok()?.parse().ok()?;
    (reported > own && own > 0).then_some(reported)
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
        recorded_log: u64,
        is_join: bool,
    ) -> Result<(), FenceError> {
        let identity = |(epoch, log_id)| LogIdentity { epoch, log_id };
        check_epoch_and_log_ids(
            ME,
            identity(own),
            IncomingRpc { caller: CALLER, from: identity(from), to_log, recorded_log, is_join },
        )
    }

    #[test]
    fn only_current_epoch_is_accepted() {
        let past = |agent, epoch, group| Err(FenceError::StaleEpoch { agent, epoch, group });
        assert_eq!(check_fields((2, 5), (2, 6), 5, 6, false), Ok(()));
        assert_eq!(check_fields((2, 5), (1, 6), 5, 6, false), past(CALLER, 1, 2));
        // One caller's claim is rejected, but does not stop this member.
        let claimed = |epoch, group| Err(FenceError::NewerEpoch { agent: CALLER, epoch, group });
        assert_eq!(check_fields((1, 5), (2, 6), 5, 6, false), claimed(2, 1));
        assert_eq!(check_fields((1, 5), (2, 0), 0, 0, true), claimed(2, 1));
        assert_eq!(check_fields((0, 5), (u64::MAX, 6), 5, 0, false), claimed(u64::MAX, 0));
        // An agent can join without a log, but not with a log from an earlier epoch.
        assert_eq!(check_fields((2, 5), (1, 6), 0, 0, true), past(CALLER, 1, 2));
        assert_eq!(check_fields((2, 5), (0, 6), 0, 0, true), Ok(()));
        // A new member accepts any epoch from its leader.
        assert_eq!(check_fields((0, 5), (7, 6), 5, 0, false), Ok(()));
        // Outside join requests, epoch 0 counts as the first epoch.
        assert_eq!(check_fields((1, 5), (0, 0), 0, 6, false), Ok(()));
        assert_eq!(check_fields((2, 5), (0, 0), 0, 6, false), past(CALLER, 1, 2));
    }

    #[test]
    fn separate_recoveries_get_different_epochs() {
        let identity = |epoch, log_id| LogIdentity { epoch, log_id };
        assert_eq!(identity(1, 7_000_042).recovery_epoch(None), Some(1_000_042));
        assert_ne!(identity(1, 41).recovery_epoch(None), identity(1, 42).recovery_epoch(None));
        // The new epoch is later than every known one.
        assert_eq!(identity(1_999_999, 3).recovery_epoch(None), Some(2_000_003));
        assert_eq!(identity(1, 3).recovery_epoch(Some(2_000_007)), Some(3_000_003));
        assert_eq!(identity(5, 3).recovery_epoch(Some(6)), Some(1_000_003));
        // Implausible epochs are ignored and cannot cause an overflow.
        assert_eq!(identity(1, 3).recovery_epoch(Some(u64::MAX)), Some(1_000_003));
        assert_eq!(identity(u64::MAX, 3).recovery_epoch(None), None);
    }

    #[test]
    fn implausible_epoch_jumps_are_rejected() {
        let recovered = |times: u64| times * EPOCHS_PER_RECOVERY + 7;
        for (own, later, expected) in [
            (1, recovered(1), true),
            (1, recovered(MAX_MISSED_RECOVERIES), true),
            (1, recovered(MAX_MISSED_RECOVERIES + 1), false),
            (1, 2, false),
            (1, u64::MAX, false),
            (recovered(1), recovered(1), false),
            (recovered(2), recovered(1), false),
            // Two survivors were recovered separately, and the later epoch wins.
            (recovered(1), recovered(1) + 1, true),
            (recovered(MAX_RECOVERIES), recovered(MAX_RECOVERIES + 1), false),
            (0, recovered(1), false),
        ] {
            assert_eq!(is_plausible_later_epoch(own, later), expected, "{own} {later}");
        }
    }

    #[test]
    fn rpcs_from_and_to_lost_log_are_rejected() {
        assert_eq!(check_fields((1, 5), (0, 7), 0, 6, true), Err(FenceError::LogLost(CALLER)));
        assert_eq!(check_fields((0, 8), (1, 6), 5, 0, false), Err(FenceError::LogLost(ME)));
        assert_eq!(check_fields((1, 5), (1, 7), 5, 0, false), Ok(()), "an unknown log ID is not checked");
    }

    #[test]
    fn stale_epoch_rejection_carries_current_epoch() {
        let error = FenceError::StaleEpoch { agent: CALLER, epoch: 1, group: 2 };
        let message = error.to_string();
        assert!(message.contains("move its data directory aside and enroll it again"), "{message}");
        let status = Status::from(error);
        assert_eq!(newer_epoch_in_status(&status, 1), Some(2));
        assert_eq!(newer_epoch_in_status(&status, 2), None);
        assert_eq!(newer_epoch_in_status(&status, 0), None, "a member without a log cannot be superseded");
        assert_eq!(newer_epoch_in_status(&Status::from(FenceError::LogLost(CALLER)), 1), None);
    }
}
