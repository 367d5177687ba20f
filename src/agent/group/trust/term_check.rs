//! Plausibility checks for the Raft terms that peers send.
//!
//! Raft adopts and persists any higher term that it sees (Raft thesis, section 3.3). No election is
//! possible after `u64::MAX`, so one forged term could block config changes forever.

use openraft::raft::{AppendEntriesResponse, SnapshotResponse, VoteResponse};

use crate::raft::types::Vote;

/// Maximum number of terms that a member may have missed. No real group holds this many elections.
const MAX_MISSED_TERMS: u64 = 1_000_000;

pub(crate) fn vote_term(vote: &Vote) -> u64 {
    vote.leader_id().get_term()
}

/// Returns whether a member at term `own` may accept the term `claimed`.
pub(crate) const fn is_plausible_term(claimed: u64, own: u64) -> bool {
    claimed <= own.saturating_add(MAX_MISSED_TERMS)
}

/// A Raft RPC response, which may report a higher term than the request had.
pub(crate) trait RaftResponse {
    fn vote_mut(&mut self) -> Option<&mut Vote>;
}

impl RaftResponse for AppendEntriesResponse<u64> {
    fn vote_mut(&mut self) -> Option<&mut Vote> {
        match self {
            Self::HigherVote(vote) => Some(vote),
            Self::Success | Self::PartialSuccess(_) | Self::Conflict => None,
        }
    }
}

impl RaftResponse for VoteResponse<u64> {
    fn vote_mut(&mut self) -> Option<&mut Vote> {
        Some(&mut self.vote)
    }
}

impl RaftResponse for SnapshotResponse<u64> {
    fn vote_mut(&mut self) -> Option<&mut Vote> {
        Some(&mut self.vote)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn huge_term_jumps_are_implausible() {
        assert!(
            is_plausible_term(7, 900)
                && is_plausible_term(1_000_900, 900)
                && !is_plausible_term(1_000_901, 900)
        );
        assert!(!is_plausible_term(u64::MAX, u64::MAX / 2));
    }
}
