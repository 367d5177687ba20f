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
const EPOCH: &str = "warren-epoch";

/// The epoch and the random ID of a member's Raft log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Mark {
    pub(crate) epoch: u64,
    pub(crate) log: u64,
}

/// An epoch divided by this gives the number of recoveries. The remainder comes from the survivor's log ID.
const RECOVERY: u64 = 1_000_000;
/// Maximum number of recoveries. Keeps epochs far from overflowing.
const RECOVERIES_MAX: u64 = 1_000_000_000;
/// Maximum number of recoveries that a member may have missed while it was offline.
const MISSED_MAX: u64 = 16;

/// Returns whether a group at epoch `own` could plausibly have reached `later` through recoveries.
pub(crate) fn follows(own: u64, later: u64) -> bool {
    let (before, after) = (own / RECOVERY, later / RECOVERY);
    own > 0 && later > own && (1..=RECOVERIES_MAX).contains(&after) && after - before <= MISSED_MAX
}

impl Mark {
    /// Returns the epoch that recovering this log starts, which is later than both its own epoch and
    /// `superseded_by`. Returns `None` if the log's epoch is implausibly high.
    pub(crate) fn after(self, heard: Option<u64>) -> Option<u64> {
        let heard = heard.filter(|heard| follows(self.epoch, *heard));
        let next = self.epoch.max(heard.unwrap_or(0)) / RECOVERY + 1;
        (next <= RECOVERIES_MAX).then(|| next * RECOVERY + self.log % RECOVERY)
    }
}

/// The fields of an incoming RPC that fencing checks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Call {
    pub(crate) caller: AgentId,
    pub(crate) from: Mark,
    /// The log ID that the caller expects this member to have.
    pub(crate) to_log: u64,
    /// The caller's log ID according to this member's Raft membership, or 0 if it is not listed.
    pub(crate) known: u64,
    /// The RPC is a join request.
    pub(crate) joins: bool,
}

/// Why fencing rejected an RPC. The message is meant for the operator of the agent that it names.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub(crate) enum Fenced {
    #[error(
        "agent {agent} is at epoch {epoch}, but the group was recovered without it and is now at epoch \
         {group}; stop that agent, move its data directory aside and enroll it again with a new token"
    )]
    Past { agent: AgentId, epoch: u64, group: u64 },
    #[error(
        "agent {agent} claims that the group is at epoch {epoch}, but this agent is at epoch {group} and \
         cannot verify the claim"
    )]
    Claimed { agent: AgentId, epoch: u64, group: u64 },
    #[error(
        "agent {0} has lost its Raft log and cannot safely rejoin; stop that agent, move its data directory \
         aside, enroll it again with a new token, then revoke {0}"
    )]
    LogLost(AgentId),
}

impl Fenced {
    /// Returns the metric label.
    pub(crate) const fn reason(&self) -> &'static str {
        match self {
            Self::Past { .. } => "stale_epoch",
            Self::Claimed { .. } => "newer_epoch",
            Self::LogLost(_) => "log_lost",
        }
    }
}

/// Checks that member `me`, whose log is `own`, may accept an RPC.
pub(crate) fn check(me: AgentId, own: Mark, call: Call) -> Result<(), Fenced> {
    let Call { caller, from, to_log, known, joins } = call;
    if from.epoch / RECOVERY > RECOVERIES_MAX {
        return Err(Fenced::Claimed { agent: caller, epoch: from.epoch, group: own.epoch });
    }
    // A member without a log has nothing to protect. It adopts the epoch that comes with its first entries.
    if own.epoch > 0 {
        let theirs = if from.epoch == 0 && !joins { 1 } else { from.epoch };
        if theirs > own.epoch {
            return Err(Fenced::Claimed { agent: caller, epoch: theirs, group: own.epoch });
        }
        if theirs < own.epoch && theirs > 0 {
            return Err(Fenced::Past { agent: caller, epoch: theirs, group: own.epoch });
        }
    }
    if to_log != 0 && to_log != own.log {
        return Err(Fenced::LogLost(me));
    }
    if known != 0 && from.log != 0 && known != from.log {
        return Err(Fenced::LogLost(caller));
    }
    Ok(())
}

impl From<Fenced> for Status {
    fn from(fenced: Fenced) -> Self {
        let mut status = Self::new(Code::PermissionDenied, fenced.to_string());
        if let Fenced::Past { group, .. } = fenced {
            status.metadata_mut().insert(EPOCH, MetadataValue::from(group));
        }
        status
    }
}

/// Returns the epoch in a peer's rejection, if it is later than `own`.
pub(crate) fn later_epoch(status: &Status, own: u64) -> Option<u64> {
    let told: u64 = status.metadata().get(EPOCH)?.to_str().ok()?.parse().ok()?;
    (told > own && own > 0).then_some(told)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: AgentId = AgentId::from_random(1);
    const CALLER: AgentId = AgentId::from_random(2);

    fn judge(own: (u64, u64), from: (u64, u64), to_log: u64, known: u64, joins: bool) -> Result<(), Fenced> {
        let mark = |(epoch, log)| Mark { epoch, log };
        check(ME, mark(own), Call { caller: CALLER, from: mark(from), to_log, known, joins })
    }

    #[test]
    fn only_the_present_epoch_is_heard() {
        let past = |agent, epoch, group| Err(Fenced::Past { agent, epoch, group });
        assert_eq!(judge((2, 5), (2, 6), 5, 6, false), Ok(()));
        assert_eq!(judge((2, 5), (1, 6), 5, 6, false), past(CALLER, 1, 2));
        // One caller's claim is rejected, but does not stop this member.
        let claimed = |epoch, group| Err(Fenced::Claimed { agent: CALLER, epoch, group });
        assert_eq!(judge((1, 5), (2, 6), 5, 6, false), claimed(2, 1));
        assert_eq!(judge((1, 5), (2, 0), 0, 0, true), claimed(2, 1));
        assert_eq!(judge((0, 5), (u64::MAX, 6), 5, 0, false), claimed(u64::MAX, 0));
        // An agent can join without a log, but not with a log from an earlier epoch.
        assert_eq!(judge((2, 5), (1, 6), 0, 0, true), past(CALLER, 1, 2));
        assert_eq!(judge((2, 5), (0, 6), 0, 0, true), Ok(()));
        // A new member accepts any epoch from its leader.
        assert_eq!(judge((0, 5), (7, 6), 5, 0, false), Ok(()));
        // Outside join requests, epoch 0 counts as the first epoch.
        assert_eq!(judge((1, 5), (0, 0), 0, 6, false), Ok(()));
        assert_eq!(judge((2, 5), (0, 0), 0, 6, false), past(CALLER, 1, 2));
    }

    #[test]
    fn two_survivors_begin_different_epochs() {
        let mark = |epoch, log| Mark { epoch, log };
        assert_eq!(mark(1, 7_000_042).after(None), Some(1_000_042));
        assert_ne!(mark(1, 41).after(None), mark(1, 42).after(None));
        // The new epoch is later than every known one.
        assert_eq!(mark(1_999_999, 3).after(None), Some(2_000_003));
        assert_eq!(mark(1, 3).after(Some(2_000_007)), Some(3_000_003));
        assert_eq!(mark(5, 3).after(Some(6)), Some(1_000_003));
        // Implausible epochs are ignored and cannot cause an overflow.
        assert_eq!(mark(1, 3).after(Some(u64::MAX)), Some(1_000_003));
        assert_eq!(mark(u64::MAX, 3).after(None), None);
    }

    #[test]
    fn an_epoch_comes_from_a_few_recoveries() {
        let recovered = |times: u64| times * RECOVERY + 7;
        for (own, later, expected) in [
            (1, recovered(1), true),
            (1, recovered(MISSED_MAX), true),
            (1, recovered(MISSED_MAX + 1), false),
            (1, 2, false),
            (1, u64::MAX, false),
            (recovered(1), recovered(1), false),
            (recovered(2), recovered(1), false),
            // Two survivors were recovered separately, and the later epoch wins.
            (recovered(1), recovered(1) + 1, true),
            (recovered(RECOVERIES_MAX), recovered(RECOVERIES_MAX + 1), false),
            (0, recovered(1), false),
        ] {
            assert_eq!(follows(own, later), expected, "{own} {later}");
        }
    }

    #[test]
    fn a_member_that_lost_its_log_is_neither_heard_nor_called() {
        assert_eq!(judge((1, 5), (0, 7), 0, 6, true), Err(Fenced::LogLost(CALLER)));
        assert_eq!(judge((0, 8), (1, 6), 5, 0, false), Err(Fenced::LogLost(ME)));
        assert_eq!(judge((1, 5), (1, 7), 5, 0, false), Ok(()), "an unknown log ID is not checked");
    }

    #[test]
    fn a_refusal_tells_of_the_later_epoch() {
        let fenced = Fenced::Past { agent: CALLER, epoch: 1, group: 2 };
        let told = fenced.to_string();
        assert!(told.contains("move its data directory aside and enroll it again"), "{told}");
        let status = Status::from(fenced);
        assert_eq!(later_epoch(&status, 1), Some(2));
        assert_eq!(later_epoch(&status, 2), None);
        assert_eq!(later_epoch(&status, 0), None, "a member without a log cannot be superseded");
        assert_eq!(later_epoch(&Status::from(Fenced::LogLost(CALLER)), 1), None);
    }
}
