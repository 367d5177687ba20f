//! Weighted round robin by stride scheduling (Waldspurger and Weihl, MIT/LCS/TM-528).
//!
//! Each member has a counter, its pass value, which advances by the inverse of its weight with each
//! turn. The member with the lowest one is next.

use std::collections::BTreeMap;

use warren_core::id::AgentId;

/// Whose turn it is, for one resource.
#[derive(Debug, Default)]
pub(super) struct Turns {
    members: BTreeMap<AgentId, MemberPass>,
    /// The pass value of a member that has had exactly its share of the turns. New members start
    /// from it.
    global_pass: f64,
    /// The inverse of the total weight of the members that compete for the next turn.
    global_stride: f64,
}

#[derive(Debug)]
struct MemberPass {
    pass: f64,
    stride: f64,
}

impl Turns {
    /// Sets the members that compete for the next turn, with their effective weights. None stays
    /// more than `max_lag` of its own turns behind or ahead.
    pub(super) fn set_shares(
        &mut self,
        shares: impl Iterator<Item = (AgentId, f64)>,
        max_lag: f64,
    ) {
        let mut total = 0.0;
        for (agent, share) in shares {
            let stride = 1.0 / share;
            let member = self.members.entry(agent).or_insert(MemberPass {
                pass: self.global_pass,
                stride,
            });
            member.stride = stride;
            member.pass = member.pass.clamp(
                self.global_pass - max_lag * stride,
                self.global_pass + max_lag * stride,
            );
            total += share;
        }
        self.global_stride = if total > 0.0 { 1.0 / total } else { 0.0 };
    }

    pub(super) fn pass(&self, agent: AgentId) -> f64 {
        self.members
            .get(&agent)
            .map_or(self.global_pass, |member| member.pass)
    }

    pub(super) fn take_turn(&mut self, agent: AgentId) {
        if let Some(member) = self.members.get_mut(&agent) {
            self.global_pass += self.global_stride;
            member.pass += member.stride;
        }
    }

    pub(super) fn remove_member(&mut self, agent: AgentId) {
        self.members.remove(&agent);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: AgentId = AgentId::from_random(1);
    const B: AgentId = AgentId::from_random(2);

    /// Returns turns of two members of weight 4, after `A` has taken 100 in a row.
    fn lopsided() -> Turns {
        let mut turns = Turns::default();
        turns.set_shares([(A, 4.0), (B, 4.0)].into_iter(), 2.0);
        for _ in 0..100 {
            turns.take_turn(A);
        }
        turns
    }

    #[test]
    fn member_is_at_most_a_few_turns_ahead_or_behind() {
        let mut turns = lopsided();
        turns.set_shares([(A, 4.0), (B, 4.0)].into_iter(), 2.0);

        // The fair pass is 100 / 8, and a turn is worth 1 / 4.
        assert_eq!([turns.pass(A), turns.pass(B)], [13.0, 12.0]);
    }

    #[test]
    fn member_that_returns_has_no_saved_turns() {
        let mut turns = lopsided();
        turns.remove_member(B);
        assert_eq!([turns.pass(A), turns.pass(B)], [25.0, 12.5]);
    }
}
