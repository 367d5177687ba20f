//! Tracks claims by peers that the group was recovered without this member and is now at a later epoch.
//!
//! One stolen agent key is enough to make such a claim, so a claim alone does not stop a member. The member
//! stops only when a voter claims an epoch and a gateway reports the same one. A second voter cannot confirm
//! the claim, because recovery bans all other voters.

use std::collections::BTreeMap;

use warren_core::id::AgentId;

use crate::fence::follows;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Claims {
    /// The latest epoch that each member has claimed.
    by: BTreeMap<AgentId, u64>,
    /// The group's epoch according to the gateway, or 0 if unknown.
    gateway: u64,
}

impl Claims {
    /// Records a member's claim. Returns whether it differs from that member's previous claim.
    pub(crate) fn claim(&mut self, by: AgentId, epoch: u64) -> bool {
        self.by.insert(by, epoch) != Some(epoch)
    }

    /// Records the epoch that the gateway reports. Zero means unknown, and is ignored.
    pub(crate) fn confirm(&mut self, epoch: u64) {
        if epoch != 0 {
            self.gateway = epoch;
        }
    }

    /// Returns the epoch that supersedes `own`, if both the gateway and a member that satisfies `is_voter`
    /// report it.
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
        // Local epoch, claims, the gateway's epoch, expected result.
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
