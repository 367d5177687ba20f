//! Terms that other members claim.
//!
//! Raft adopts every higher term that it hears of, and stores it. After the highest number there is no term
//! for another election, so a single false claim could stop the group's edits permanently.

use openraft::raft::{AppendEntriesResponse, SnapshotResponse, VoteResponse};

use crate::raft::Vote;

/// Most elections that a member may have missed: more than a group ever holds.
const MISSED_MAX: u64 = 1_000_000;

/// The term of a vote.
pub(crate) fn term(vote: &Vote) -> u64 {
    vote.leader_id().get_term()
}

/// Whether a member at term `own` may believe the term `claimed`.
pub(crate) const fn is_plausible(claimed: u64, own: u64) -> bool {
    claimed <= own.saturating_add(MISSED_MAX)
}

/// An answer that may name a higher vote than the request did.
pub(crate) trait Answers {
    fn vote(&self) -> Option<&Vote>;
}

impl Answers for AppendEntriesResponse<u64> {
    fn vote(&self) -> Option<&Vote> {
        match self {
            Self::HigherVote(vote) => Some(vote),
            Self::Success | Self::PartialSuccess(_) | Self::Conflict => None,
        }
    }
}

impl Answers for VoteResponse<u64> {
    fn vote(&self) -> Option<&Vote> {
        Some(&self.vote)
    }
}

impl Answers for SnapshotResponse<u64> {
    fn vote(&self) -> Option<&Vote> {
        Some(&self.vote)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_term_leaves_room_for_elections() {
        assert!(is_plausible(7, 900) && is_plausible(1_000_900, 900) && !is_plausible(1_000_901, 900));
        assert!(!is_plausible(u64::MAX, u64::MAX / 2));
    }
}
