//! Decides when a member's log is superseded, because its group has moved on to a later epoch.
//!
//! A peer's claim is not enough: it may be a lie, or stem from a grant that was withdrawn. The
//! gateway's word is not enough either: while no member of the later epoch can be reached, this log
//! may be the best one that is left. The log is superseded once a peer claims an epoch that the
//! gateway confirms.

use std::collections::BTreeMap;

use warren_core::id::AgentId;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct EpochClaims {
    /// The epoch that each peer last claimed the group is at.
    by_peer: BTreeMap<AgentId, u64>,
    /// The group's epoch according to the gateway, or 0 if unknown.
    gateway_epoch: u64,
}

impl EpochClaims {
    /// Records a peer's claim. Returns whether it differs from that peer's previous claim.
    pub(crate) fn record_claim(&mut self, by: AgentId, epoch: u64) -> bool {
        self.by_peer.insert(by, epoch) != Some(epoch)
    }

    /// Records the epoch that the gateway reports. Zero means unknown, and is ignored.
    pub(crate) fn set_gateway_epoch(&mut self, epoch: u64) {
        if epoch != 0 {
            self.gateway_epoch = epoch;
        }
    }

    pub(crate) const fn gateway_epoch(&self) -> u64 {
        self.gateway_epoch
    }

    /// Returns the gateway's epoch, if a peer that `is_trusted` claims it too.
    pub(crate) fn confirmed_epoch(&self, is_trusted: impl Fn(AgentId) -> bool) -> Option<u64> {
        let claimed = self
            .by_peer
            .iter()
            .any(|(by, epoch)| *epoch == self.gateway_epoch && is_trusted(*by));
        claimed.then_some(self.gateway_epoch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn epoch_is_confirmed_only_by_peer_and_gateway() {
        const LATER: u64 = 1_000_007;
        let peer = AgentId::from_random(1);
        let revoked = AgentId::from_random(2);
        type Claimed<'a> = &'a [(AgentId, u64)];
        // Claims, the gateway's epoch, expected result.
        let table: &[(Claimed<'_>, u64, Option<u64>)] = &[
            (&[(peer, LATER)], LATER, Some(LATER)),
            (&[(peer, LATER)], 0, None),
            (&[(peer, LATER)], 1, None),
            (&[(peer, LATER + 1)], LATER, None),
            (&[(revoked, LATER)], LATER, None),
            (&[(revoked, LATER), (peer, LATER)], LATER, Some(LATER)),
            (&[], LATER, None),
        ];
        for (peer_claims, gateway, expected) in table {
            let mut claims = EpochClaims::default();
            claims.set_gateway_epoch(*gateway);
            for (by, epoch) in *peer_claims {
                assert!(claims.record_claim(*by, *epoch) && !claims.record_claim(*by, *epoch));
            }
            claims.set_gateway_epoch(0);
            assert_eq!(
                claims.confirmed_epoch(|by| by == peer),
                *expected,
                "{peer_claims:?} {gateway}"
            );
        }
    }
}
