//! Tracks claims by peers that the group was recovered without this member and is now at a later epoch.
//!
//! One stolen agent key is enough to make such a claim, so a claim alone does not stop a member. The member
//! stops only when a voter claims an epoch and a gateway reports the same one. A second voter cannot confirm
//! the claim, because recovery bans all other voters.

use std::collections::BTreeMap;

use warren_core::id::AgentId;

use crate::rpc_epoch_fence::is_plausible_later_epoch;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct EpochClaims {
    /// The epoch that each member last claimed the group is at. The epoch increases with each disaster
    /// recovery.
    by_peer: BTreeMap<AgentId, u64>,
    /// The group's epoch according to the gateway, or 0 if unknown.
    gateway_epoch: u64,
}

impl EpochClaims {
    /// Records a member's claim. Returns whether it differs from that member's previous claim.
    pub(crate) fn record_claim(&mut self, by: AgentId, epoch: u64) -> bool {
        self.by_peer.insert(by, epoch) != Some(epoch)
    }

    /// Records the epoch that the gateway reports. Zero means unknown, and is ignored.
    pub(crate) fn set_gateway_epoch(&mut self, epoch: u64) {
        if epoch != 0 {
            self.gateway_epoch = epoch;
        }
    }

    /// Returns the group's new epoch, if it is later than this member's epoch `own` and both the gateway and
    /// a voter report it.
    pub(crate) fn confirmed_epoch(&self, own: u64, is_voter: impl Fn(AgentId) -> bool) -> Option<u64> {
        let claimed = self.by_peer.iter().any(|(by, epoch)| *epoch == self.gateway_epoch && is_voter(*by));
        (claimed && is_plausible_later_epoch(own, self.gateway_epoch)).then_some(self.gateway_epoch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn epoch_is_confirmed_only_by_voter_and_gateway() {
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
        for (own, peer_claims, gateway, expected) in table {
            let mut claims = EpochClaims::default();
            claims.set_gateway_epoch(*gateway);
            for (by, epoch) in *peer_claims {
                assert!(claims.record_claim(*by, *epoch) && !claims.record_claim(*by, *epoch));
            }
            claims.set_gateway_epoch(0);
            assert_eq!(
                claims.confirmed_epoch(*own, |by| by == voter),
                *expected,
                "{own} {peer_claims:?} {gateway}"
            );
        }
    }
}
