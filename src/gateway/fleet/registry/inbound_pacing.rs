//! Paces what this gateway sends to a group that has a bandwidth limit.
//!
//! The agents enforce the limit by withholding flow control credit. That does not keep a new or
//! idle session from sending its whole window in one burst, which would fill the link's queue.
//! Pacing here does.

use std::collections::BTreeMap;

use warren_core::{bandwidth::TrafficDirection, id::Name};
use warren_tunnel::shaper::ShaperPair;

use super::{InboundShapers, RoutingTable};

/// The shapers of a group's inbound limits, by resource. `None` stands for the whole group.
#[derive(Debug, Default)]
pub(super) struct InboundPacing(BTreeMap<Option<Name>, ShaperPair>);

impl InboundPacing {
    /// Applies the limits in `view`, also to the open sessions that are already paced.
    pub(super) fn apply_config(&mut self, view: &RoutingTable) {
        let of_group = view.config.group_settings().bandwidth;
        let resources = view
            .resources
            .iter()
            .map(|(name, entry)| (Some(name), entry.resource.bandwidth));

        let mut previous = std::mem::take(&mut self.0);
        for (resource, limit) in resources.chain([(None, of_group)]) {
            let Some(rate) = limit.bytes_per_second(TrafficDirection::Inbound) else {
                continue;
            };
            let key = resource.cloned();
            let shapers = previous.remove(&key).unwrap_or_default();
            shapers.send.set_rate(Some(rate));
            self.0.insert(key, shapers);
        }

        // Open sessions still hold the shapers of limits that were removed.
        for shapers in previous.values() {
            shapers.send.set_rate(None);
        }
    }

    /// Returns the resource's and the group's shapers, unless neither has a limit.
    pub(super) fn shapers_for(&self, resource: &Name) -> Option<InboundShapers> {
        let [own, group] = [Some(resource.clone()), None].map(|key| self.0.get(&key).cloned());
        (own.is_some() || group.is_some()).then(|| InboundShapers {
            resource: own.unwrap_or_default(),
            group: group.unwrap_or_default(),
        })
    }
}
