//! Claims of later epochs: other agents say that the group was recovered without this member.
//!
//! The key of one agent is enough to make such a claim, so a claim alone does not stop a member. A member
//! stops when a voter claims an epoch and a gateway follows the group in that same epoch. The gateway is
//! needed because a recovery bars the ids of all other voters: no second voter can confirm the claim.

use std::collections::BTreeMap;

use warren_core::id::AgentId;

use crate::fence::follows;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Claims {
    /// The last epoch that each member claimed.
    by: BTreeMap<AgentId, u64>,
    /// The group's epoch in the gateway's view, 0 if unknown.
    gateway: u64,
}

impl Claims {
    /// Notes a member's claim. Returns whether it is new.
    pub(crate) fn claim(&mut self, by: AgentId, epoch: u64) -> bool {
        self.by.insert(by, epoch) != Some(epoch)
    }

    /// Notes the gateway's epoch. Zero means unknown, and does not replace a known epoch.
    pub(crate) fn confirm(&mut self, epoch: u64) {
        if epoch != 0 {
            self.gateway = epoch;
        }
    }

    /// The later epoch that stops a member at epoch `own`. `counts` tells who has a vote in the member's log.
    pub(crate) fn proven(&self, own: u64, counts: impl Fn(AgentId) -> bool) -> Option<u64> {
        let claimed = self.by.iter().any(|(by, epoch)| *epoch == self.gateway && counts(*by));
        (claimed && follows(own, self.gateway)).then_some(self.gateway)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_epoch_counts_when_a_voter_claims_it_and_the_gateway_follows_it() {
        const RECOVERED: u64 = 1_000_007;
        let (voter, learner) = (AgentId::from_random(1), AgentId::from_random(2));
        type Claimed<'a> = &'a [(AgentId, u64)];
        // Own epoch, claims, the gateway's epoch, and what is proven.
        let table: &[(u64, Claimed<'_>, u64, Option<u64>)] = &[
            (1, &[(voter, RECOVERED)], RECOVERED, Some(RECOVERED)),
            (1, &[(voter, RECOVERED)], 0, None),
            (1, &[(voter, RECOVERED)], 1, None),
            (1, &[(voter, RECOVERED + 1)], RECOVERED, None),
            (1, &[(learner, RECOVERED)], RECOVERED, None),
            (1, &[(learner, RECOVERED), (voter, RECOVERED)], RECOVERED, Some(RECOVERED)),
            (1, &[], RECOVERED, None),
            (RECOVERED, &[(voter, RECOVERED)], RECOVERED, None),
            (1, &[(voter, u64::MAX)], u64::MAX, None),
            (0, &[(voter, RECOVERED)], RECOVERED, None),
        ];
        for (own, said, gateway, expected) in table {
            let mut claims = Claims::default();
            claims.confirm(*gateway);
            for (by, epoch) in *said {
                assert!(claims.claim(*by, *epoch) && !claims.claim(*by, *epoch));
            }
            claims.confirm(0);
            assert_eq!(claims.proven(*own, |by| by == voter), *expected, "{own} {said:?} {gateway}");
        }
    }
}
