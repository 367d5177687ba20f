//! Detects that this member's committed entries are not the leader's.
//!
//! Raft rules this out as long as no member forgets what it has written. It happens once a majority
//! was restored from a backup, or a leader was cloned. openraft would then panic or leave the state
//! machines different for good, so the member checks first, and copies the leader's log instead.

use crate::raft::types::LogId;

/// Returns whether the entry `theirs` of a current leader cannot be in the same log as `committed`,
/// this member's last committed entry. `own` is this member's entry at the same index, if it still
/// has one.
pub(crate) fn contradicts_committed(theirs: LogId, committed: LogId, own: Option<LogId>) -> bool {
    // Within one log, terms never decrease.
    if theirs.index > committed.index {
        return theirs < committed;
    }
    let own = own.or_else(|| (theirs.index == committed.index).then_some(committed));
    theirs > committed || own.is_some_and(|own| own != theirs)
}

/// How far a member has applied its log, and a digest of what it applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AppliedDigest {
    pub(crate) index: u64,
    pub(crate) digest: u64,
}

/// What a follower concludes from its leader's ping.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaderLog {
    Consistent,
    /// The leader lacks committed entries, for example because its VM was reverted while it ran.
    Behind,
    /// The leader wrote other entries under the same terms and indexes, which log matching cannot
    /// see.
    Diverged,
}

/// Compares a follower with its leader. `leader_last` is the index of the leader's last entry, and
/// `committed` is an index that the follower had committed before the leader read `leader_last`.
pub(crate) fn compare_with_leader(
    own: AppliedDigest,
    committed: u64,
    leader: AppliedDigest,
    leader_last: u64,
) -> LeaderLog {
    if leader_last < committed {
        LeaderLog::Behind
    } else if own.index == leader.index && own.digest != leader.digest {
        LeaderLog::Diverged
    } else {
        LeaderLog::Consistent
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::LeaderId;

    #[test]
    fn only_entries_of_another_history_contradict() {
        let id = |(term, index)| LogId::new(LeaderId { term, node_id: 1 }, index);
        // The leader's entry, the local entry at its index, and the result. Entry (3, 10) is
        // committed.
        for (theirs, own, expected) in [
            ((3, 10), Some((3, 10)), false),
            ((3, 10), None, false),
            ((2, 5), Some((2, 5)), false),
            ((2, 5), None, false),
            ((4, 11), Some((3, 11)), false),
            ((4, 10), None, true),
            ((2, 10), None, true),
            ((4, 5), None, true),
            ((3, 5), Some((2, 5)), true),
            ((2, 11), None, true),
        ] {
            assert_eq!(
                contradicts_committed(id(theirs), id((3, 10)), own.map(id)),
                expected,
                "{theirs:?}"
            );
        }
    }

    #[test]
    fn digests_are_compared_at_the_same_index() {
        let at = |index, digest| AppliedDigest { index, digest };
        assert_eq!(
            compare_with_leader(at(9, 1), 9, at(9, 1), 9),
            LeaderLog::Consistent
        );
        assert_eq!(
            compare_with_leader(at(8, 2), 8, at(9, 1), 9),
            LeaderLog::Consistent
        );
        assert_eq!(
            compare_with_leader(at(9, 2), 9, at(8, 1), 9),
            LeaderLog::Consistent
        );
        assert_eq!(
            compare_with_leader(at(9, 2), 9, at(9, 1), 9),
            LeaderLog::Diverged
        );
        assert_eq!(
            compare_with_leader(at(9, 2), 9, at(7, 1), 7),
            LeaderLog::Behind
        );
    }
}
