//! Decides which of the registered gateways are offline, and which are cut off from this one.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use warren_core::{condition::ConditionKind, id::GatewayId};
use warren_store::GatewayRecord;

/// How long a peer must be out of reach. By then, the heartbeat of one that has crashed is too old.
const REPORT_DELAY: Duration = Duration::from_secs(GatewayRecord::MAX_HEARTBEAT_AGE_S + 2);

/// Since when this gateway has had no tunnel to each of these peers.
#[derive(Debug, Default)]
pub(super) struct LostPeers(BTreeMap<GatewayId, Instant>);

impl LostPeers {
    /// Takes the peers that have no tunnel now. Returns each condition, with its detail if it applies.
    pub(super) fn update(
        &mut self,
        lost: &[&GatewayRecord],
        now: Instant,
    ) -> [(ConditionKind, Option<String>); 2] {
        self.0
            .retain(|id, _| lost.iter().any(|peer| peer.id == *id));

        let mut offline = Vec::new();
        let mut unreachable = Vec::new();
        for peer in lost {
            let lost_since = *self.0.entry(peer.id).or_insert(now);
            if now < lost_since + REPORT_DELAY {
                continue;
            }

            // A peer that still records heartbeats is running, so the fault is in the network.
            let name = format!("{} at {}", peer.id, peer.address);
            if peer.is_alive() {
                unreachable.push(name);
            } else {
                offline.push(name);
            }
        }

        [
            (ConditionKind::PeerGatewayOffline, Self::describe(&offline)),
            (
                ConditionKind::PeerGatewayUnreachable,
                Self::describe(&unreachable),
            ),
        ]
    }

    /// Returns the detail of a condition about these peers, or `None` if there are none.
    fn describe(names: &[String]) -> Option<String> {
        if names.is_empty() {
            return None;
        }
        Some(names.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeat_tells_a_crash_from_a_partition_once_the_loss_has_lasted() {
        let start = Instant::now();
        let mut lost = LostPeers::default();
        let mut update = |second, heartbeat_age_s: Option<u64>| {
            let peer = heartbeat_age_s.map(|heartbeat_age_s| GatewayRecord {
                id: GatewayId::from_random(1),
                url: String::new(),
                address: String::new(),
                version: String::new(),
                heartbeat_age_s,
            });
            let now = start + Duration::from_secs(second);
            lost.update(&Vec::from_iter(&peer), now)
                .map(|(_, detail)| detail.is_some())
        };
        assert_eq!(update(0, Some(0)), [false, false]);
        assert_eq!(update(12, Some(12)), [true, false]);
        assert_eq!(update(13, None), [false, false]);
        assert_eq!(update(14, Some(0)), [false, false]);
        assert_eq!(update(26, Some(0)), [false, true]);
    }
}
