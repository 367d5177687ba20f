//! Remembers what the targets' host names resolve to, so that gateways can match a request for such
//! an address.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use parking_lot::Mutex;
use warren_core::{config::MAX_RESOURCES, net::destination::Target};

/// The addresses of each target that has a host name.
pub(crate) type TargetAddresses = BTreeMap<Target, BTreeSet<IpAddr>>;

/// The results of the latest successful lookups, for at most [`MAX_RESOURCES`] targets. Cheap to
/// clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct ResolvedTargets(Arc<Mutex<LatestLookups>>);

#[derive(Debug, Default)]
struct LatestLookups {
    addresses: TargetAddresses,
    has_changed: bool,
}

impl ResolvedTargets {
    pub(super) fn record(&self, target: &Target, addresses: &[IpAddr]) {
        if target.host().parse::<IpAddr>().is_ok() {
            return;
        }
        let addresses: BTreeSet<_> = addresses.iter().copied().collect();
        let mut latest = self.0.lock();
        let has_room = latest.addresses.len() < MAX_RESOURCES;
        if latest
            .addresses
            .get(target)
            .map_or(has_room, |known| *known != addresses)
        {
            latest.addresses.insert(target.clone(), addresses);
            latest.has_changed = true;
        }
    }

    /// Returns whether `target` has a host name whose addresses are unknown.
    pub(crate) fn is_unresolved(&self, target: &Target) -> bool {
        target.host().parse::<IpAddr>().is_err() && !self.0.lock().addresses.contains_key(target)
    }

    /// If anything was recorded since the last call, returns the addresses of the `configured`
    /// targets and forgets all others.
    pub(crate) fn take_update(
        &self,
        configured: impl FnOnce() -> BTreeSet<Target>,
    ) -> Option<TargetAddresses> {
        if !std::mem::take(&mut self.0.lock().has_changed) {
            return None;
        }
        let configured = configured();
        let mut latest = self.0.lock();
        latest
            .addresses
            .retain(|target, _| configured.contains(target));
        Some(latest.addresses.clone())
    }

    /// Makes the next [`Self::take_update`] forget the targets that a config change has removed.
    pub(crate) fn mark_changed(&self) {
        self.0.lock().has_changed = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_addresses_of_configured_host_names_are_reported() {
        let [named, literal, other] =
            ["db:1", "10.0.0.1:1", "other:1"].map(|text| text.parse::<Target>().unwrap());
        let [a, b] = ["10.0.0.1", "10.0.0.2"].map(|text| text.parse::<IpAddr>().unwrap());
        let resolved = ResolvedTargets::default();
        let configured = || [named.clone(), literal.clone()].into();
        for target in [&named, &literal, &other] {
            resolved.record(target, &[a, b]);
        }
        assert_eq!(
            resolved.take_update(configured),
            Some([(named.clone(), [a, b].into())].into())
        );
        resolved.record(&named, &[b, a]);
        assert_eq!(
            resolved.take_update(configured),
            None,
            "the order does not matter"
        );
        resolved.record(&named, &[b]);
        assert_eq!(
            resolved.take_update(configured),
            Some([(named.clone(), [b].into())].into())
        );
    }
}
