//! A gateway's copy of the table of dedicated ports, from which it chooses ports. Performs no I/O.
//!
//! A released port is quarantined, because a client that still has its address would reach the next caller's
//! resource. The resource that had the port can get it back sooner, so the rate of leases is not limited to
//! the size of the range per quarantine period. It does so only when ports are scarce.

use std::collections::{BTreeMap, BTreeSet};

use warren_gateway_config::config::PortRange;
use warren_store::repository::dedicated_ports::MIN_REUSE_DELAY_S;

use crate::sessions::ResourceKey;

/// A customer may hold this many ports for each one that is still free, which leaves a fifth for others.
const HELD_PER_FREE_PORT: usize = 4;
/// A reused port is chosen at random among this many of the oldest, so that gateways rarely choose the same.
const REUSE_CHOICES: usize = 16;

#[derive(Debug)]
pub(super) struct PortPool {
    range: PortRange,
    quarantine_s: u64,
    /// The store's clock at the last read.
    now_s: u64,
    latest_version: u64,
    /// Every port that has ever been used, including those outside the current range.
    slots: BTreeMap<u16, PortSlot>,
    free: BTreeSet<u16>,
    /// The release time and number of each quarantined port.
    quarantined: BTreeSet<(u64, u16)>,
    quarantined_by_resource: BTreeMap<ResourceKey, BTreeSet<(u64, u16)>>,
    /// The number of leased and quarantined ports of each tenant.
    held: BTreeMap<String, usize>,
    /// The ports that requests on this gateway are about to claim.
    reserved: BTreeSet<u16>,
}

#[derive(Debug)]
struct PortSlot {
    key: ResourceKey,
    tenant: String,
    /// `None` while the port is leased.
    released_s: Option<u64>,
    version: u64,
}

/// A request for one port.
#[derive(Debug)]
pub(super) struct PortRequest<'a> {
    pub(super) key: &'a ResourceKey,
    /// Whose quota applies. `None` if the gateway has no other customer.
    pub(super) tenant: Option<&'a str>,
    /// Ports that are known to be unavailable.
    pub(super) skipped: &'a BTreeSet<u16>,
    pub(super) random: u16,
}

/// Why a request gets no port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PortShortage {
    Exhausted,
    /// The remaining ports are left for other customers.
    QuotaExceeded {
        held: usize,
    },
}

impl PortPool {
    pub(super) fn new(range: PortRange, quarantine_s: u64) -> Self {
        Self {
            range,
            quarantine_s,
            now_s: 0,
            latest_version: 0,
            slots: BTreeMap::new(),
            free: (range.low..=range.high).collect(),
            quarantined: BTreeSet::new(),
            quarantined_by_resource: BTreeMap::new(),
            held: BTreeMap::new(),
            reserved: BTreeSet::new(),
        }
    }

    /// Chooses a port, which is not chosen again before [`Self::unreserve`].
    pub(super) fn reserve(&mut self, request: &PortRequest<'_>) -> Result<u16, PortShortage> {
        let is_scarce = self.free.len() * 2 <= self.size();
        let port = match is_scarce {
            true => self.choose_reused(request).map_or_else(|| self.choose_free(request), Ok),
            false => {
                self.choose_free(request).or_else(|shortage| self.choose_reused(request).ok_or(shortage))
            }
        }?;
        self.reserved.insert(port);
        Ok(port)
    }

    pub(super) fn unreserve(&mut self, port: u16) {
        self.reserved.remove(&port);
    }

    pub(super) fn is_reserved(&self, port: u16) -> bool {
        self.reserved.contains(&port)
    }

    /// Records that the port leads to `key`, or that it did so until `released_s`.
    pub(super) fn set(
        &mut self,
        port: u16,
        key: ResourceKey,
        tenant: &str,
        released_s: Option<u64>,
        version: u64,
    ) {
        self.mark_free(port);
        if self.free.remove(&port) {
            *self.held.entry(tenant.to_owned()).or_default() += 1;
            if let Some(released_s) = released_s {
                self.quarantined.insert((released_s, port));
                self.quarantined_by_resource.entry(key.clone()).or_default().insert((released_s, port));
            }
        }
        self.latest_version = self.latest_version.max(version);
        self.slots.insert(port, PortSlot { key, tenant: tenant.to_owned(), released_s, version });
    }

    /// Quarantines a port from now on, although the store does not say so.
    pub(super) fn quarantine(&mut self, port: u16) {
        if let Some(slot) = self.slots.get(&port) {
            let (key, tenant, version) = (slot.key.clone(), slot.tenant.clone(), slot.version);
            self.set(port, key, &tenant, Some(self.now_s), version);
        }
    }

    /// Sets the store's clock, and frees the ports whose quarantine is over.
    pub(super) fn advance_to(&mut self, now_s: u64) {
        self.now_s = now_s;
        while let Some(&(released_s, port)) = self.quarantined.first()
            && released_s + self.quarantine_s <= now_s
        {
            self.mark_free(port);
        }
    }

    pub(super) fn version(&self, port: u16) -> Option<u64> {
        self.slots.get(&port).map(|slot| slot.version)
    }

    pub(super) const fn latest_version(&self) -> u64 {
        self.latest_version
    }

    /// Returns the number of ports in each state, with the state's metric label.
    pub(super) fn counts(&self) -> [(&'static str, usize); 3] {
        let (free, quarantined) = (self.free.len(), self.quarantined.len());
        [("leased", self.size() - free - quarantined), ("quarantined", quarantined), ("free", free)]
    }

    fn size(&self) -> usize {
        usize::from(self.range.high - self.range.low) + 1
    }

    fn is_available(&self, port: u16, request: &PortRequest<'_>) -> bool {
        !self.is_reserved(port) && !request.skipped.contains(&port)
    }

    fn choose_free(&self, request: &PortRequest<'_>) -> Result<u16, PortShortage> {
        let start = self.range.low + request.random % (self.range.high - self.range.low + 1);
        let mut free = self.free.range(start..).chain(self.free.range(..start)).copied();
        let port = free.find(|port| self.is_available(*port, request)).ok_or(PortShortage::Exhausted)?;
        let Some(tenant) = request.tenant else { return Ok(port) };
        // Reserved ports count as held, so that one large request cannot take the rest of the range.
        let reserved = self.reserved.intersection(&self.free).count();
        let held = self.held.get(tenant).copied().unwrap_or_default();
        if held + reserved < (self.free.len() - reserved) * HELD_PER_FREE_PORT {
            Ok(port)
        } else {
            Err(PortShortage::QuotaExceeded { held })
        }
    }

    fn choose_reused(&self, request: &PortRequest<'_>) -> Option<u16> {
        let own = self.quarantined_by_resource.get(request.key)?.iter();
        let rested = own.take_while(|(released_s, _)| released_s + MIN_REUSE_DELAY_S <= self.now_s);
        let available = rested.map(|(_, port)| *port).filter(|port| self.is_available(*port, request));
        let choices: Vec<_> = available.take(REUSE_CHOICES).collect();
        choices.get(usize::from(request.random).checked_rem(choices.len())?).copied()
    }

    fn mark_free(&mut self, port: u16) {
        let Some(PortSlot { key, tenant, released_s, .. }) = self.slots.get(&port) else { return };
        if !self.range.contains(port) || !self.free.insert(port) {
            return;
        }
        if let Some(held) = self.held.remove(tenant).filter(|held| *held > 1) {
            self.held.insert(tenant.clone(), held - 1);
        }
        let Some(released_s) = *released_s else { return };
        self.quarantined.remove(&(released_s, port));
        if let Some(own) = self.quarantined_by_resource.get_mut(key) {
            own.remove(&(released_s, port));
            if own.is_empty() {
                self.quarantined_by_resource.remove(key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::{Rng, SeedableRng, rngs::StdRng};
    use warren_core::id::GroupId;

    use super::*;

    const QUARANTINE_S: u64 = 60;

    fn key(group: u64) -> ResourceKey {
        ResourceKey { group: GroupId::from_random(group), resource: "db".parse().unwrap() }
    }

    fn pool(size: u16) -> PortPool {
        PortPool::new(PortRange { low: 1, high: size }, QUARANTINE_S)
    }

    fn lease(pool: &mut PortPool, group: u64, random: u16) -> Result<u16, PortShortage> {
        let (key, skipped) = (key(group), BTreeSet::new());
        let tenant = group.to_string();
        let port =
            pool.reserve(&PortRequest { key: &key, tenant: Some(&tenant), skipped: &skipped, random })?;
        pool.unreserve(port);
        pool.set(port, key, &tenant, None, 1);
        Ok(port)
    }

    #[test]
    fn resource_reuses_its_own_port_only_when_ports_are_scarce() {
        let mut pool = pool(4);
        pool.set(1, key(1), "1", Some(0), 1);
        pool.advance_to(MIN_REUSE_DELAY_S);
        assert_eq!([1, 2, 1].map(|group| lease(&mut pool, group, 0)), [Ok(2), Ok(3), Ok(1)]);
    }

    #[test]
    fn one_customer_leaves_ports_for_others() {
        let mut pool = pool(100);
        let mut take_all = |group| std::iter::from_fn(|| lease(&mut pool, group, 7).ok()).count();
        assert_eq!([1, 2, 3].map(&mut take_all), [80, 16, 4]);
        assert_eq!(lease(&mut pool, 4, 0), Err(PortShortage::Exhausted));
    }

    #[test]
    fn churn_never_moves_a_port_to_another_customer_during_its_quarantine() {
        let (mut pool, mut rng) = (pool(40), StdRng::seed_from_u64(1));
        let (mut leased, mut released) = (BTreeMap::<u16, u64>::new(), BTreeMap::new());
        let (mut now_s, mut moved, mut reused) = (0, 0, 0);
        for _ in 0..20_000 {
            now_s += rng.random_range(0..2);
            pool.advance_to(now_s);
            // The set of busy customers changes over time.
            let group = 1 + now_s / 200 + rng.random_range(0..3);
            if let Ok(port) = lease(&mut pool, group, rng.random()) {
                assert_eq!(leased.insert(port, group), None);
                match released.remove(&port) {
                    Some((previous, at_s)) if previous == group => {
                        assert!(at_s + MIN_REUSE_DELAY_S <= now_s);
                        reused += 1;
                    }
                    Some((_, at_s)) => {
                        assert!(at_s + QUARANTINE_S <= now_s);
                        moved += 1;
                    }
                    None => {}
                }
            }
            let port = rng.random_range(1..=40);
            if let Some(group) = leased.remove(&port) {
                pool.set(port, key(group), &group.to_string(), Some(now_s), 1);
                released.insert(port, (group, now_s));
            }
        }
        assert!(moved > 100 && reused > 100, "moved {moved}, reused {reused}");
        leased
            .into_iter()
            .for_each(|(port, group)| pool.set(port, key(group), &group.to_string(), Some(now_s), 1));
        pool.advance_to(now_s + QUARANTINE_S);
        assert!(pool.free.len() == 40 && pool.held.is_empty() && pool.quarantined_by_resource.is_empty());
    }
}
