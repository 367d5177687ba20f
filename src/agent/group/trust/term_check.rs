//! Plausibility checks for the Raft terms that peers send.
//!
//! Raft adopts and persists any higher term that it sees (Raft thesis, section 3.3). No election is
//! possible after `u64::MAX`, so one forged term could block config changes forever.

use openraft::raft::{SnapshotResponse, VoteResponse};
use warren_core::id::AgentId;

use crate::raft::types::{AppendResponse, Types, Vote};

/// Maximum number of terms that a member may have missed. No real group holds this many elections.
const MAX_MISSED_TERMS: u64 = 1_000_000;

pub(crate) fn vote_term(vote: &Vote) -> u64 {
    vote.leader_id.term
}

/// Returns whether a member at term `own` may accept the term `claimed`.
pub(crate) const fn is_plausible_term(claimed: u64, own: u64) -> bool {
    claimed <= own.saturating_add(MAX_MISSED_TERMS)
}

/// Returns the vote to adopt when `peer` reports one of a later term. If a clone of this member won
/// that term, this member must become a follower all the same, so the vote goes to the peer.
pub(crate) fn vote_to_adopt(reported: Vote, me: AgentId, peer: AgentId) -> Vote {
    if reported.leader_id.node_id == me.number() {
        Vote::new(vote_term(&reported), peer.number())
    } else {
        reported
    }
}

/// A Raft RPC response, which may report a higher term than the request had.
pub(crate) trait RaftResponse {
    fn vote_mut(&mut self) -> Option<&mut Vote>;
}

impl RaftResponse for AppendResponse {
    fn vote_mut(&mut self) -> Option<&mut Vote> {
        match self {
            Self::HigherVote(vote) => Some(vote),
            Self::Success | Self::Conflict => None,
        }
    }
}

impl RaftResponse for VoteResponse<Types> {
    fn vote_mut(&mut self) -> Option<&mut Vote> {
        Some(&mut self.vote)
    }
}

impl RaftResponse for SnapshotResponse<Types> {
    fn vote_mut(&mut self) -> Option<&mut Vote> {
        Some(&mut self.vote)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn term_that_a_clone_won_is_not_adopted_as_own() {
        let [me, peer, other] = [1, 2, 3].map(AgentId::from_random);
        let won_by = |agent: AgentId| Vote::new_committed(7, agent.number());
        assert_eq!(vote_to_adopt(won_by(other), me, peer), won_by(other));
        assert_eq!(
            vote_to_adopt(won_by(me), me, peer),
            Vote::new(7, peer.number())
        );
    }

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
