//! Allocates ports from the configured range.
//!
//! A freed port is quarantined for a day, because callers that still use the old address would reach a
//! different target. The resource that had the port can get it back immediately.
//!
//! Under [`PortQuota::Shared`], a customer must leave ports for others, and cannot take a port that is
//! quarantined for another group.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use warren_core::id::GroupId;
use warren_gateway_config::config::PortRange;

use super::ResourceKey;

const QUARANTINE_DURATION: Duration = Duration::from_secs(24 * 3_600);
/// A customer must leave `1 / RESERVE_DIVISOR` of the ports that are available to it for other customers.
const RESERVE_DIVISOR: usize = 5;

#[derive(Debug)]
pub(super) struct PortAllocator {
    range: PortRange,
    /// Addresses freed less than a day ago, including manually chosen ones outside the range.
    quarantined: BTreeMap<SocketAddr, (ResourceKey, Instant)>,
}

/// The addresses that listeners use, and the group of each.
pub(super) type UsedAddresses = BTreeMap<SocketAddr, GroupId>;

/// The limits that apply to a request for a port.
#[derive(Debug, Clone)]
pub(super) enum PortQuota {
    /// No quota applies, so any port may be taken.
    Unlimited,
    /// These groups share one quota, which leaves ports free for other customers.
    Shared(BTreeSet<GroupId>),
}

/// Why a free port is denied under [`PortQuota::Shared`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PortDenial {
    /// The port is quarantined for another group for this much longer.
    Quarantined(Duration),
    /// The groups already hold `held` ports, which uses up their quota.
    QuotaExceeded { held: usize },
}

impl PortAllocator {
    pub(super) const fn new(range: PortRange) -> Self {
        Self { range, quarantined: BTreeMap::new() }
    }

    /// Returns the unused ports on `host` in order of preference.
    pub(super) fn candidate_ports(
        &mut self,
        key: &ResourceKey,
        host: IpAddr,
        used: &UsedAddresses,
        quota: &PortQuota,
        random: u16,
        now: Instant,
    ) -> Result<Vec<u16>, PortDenial> {
        self.expire_quarantine(now);
        if let PortQuota::Shared(groups) = quota
            && !self.quarantined.values().any(|(owner, _)| owner.group == key.group)
        {
            // Exit early, because automatic allocation retries on every pass.
            self.check_quota(groups, used)?;
        }
        let PortRange { low, high } = self.range;
        // Start at a random port, so that gateways on one host do not all take the lowest port while its
        // owner restarts.
        let start = low + random % (high - low).saturating_add(1);
        let free = (start..=high).chain(low..start).filter(|port| !used.contains_key(&(host, *port).into()));
        let mut ports: Vec<_> =
            free.map(|port| (self.port_preference_rank(key, (host, port).into()), port)).collect();
        if let PortQuota::Shared(groups) = quota {
            let (others, within_quota) =
                (self.quarantined_for_others(key.group, host), self.check_quota(groups, used));
            ports.retain(|(_, port)| {
                !others.contains_key(port)
                    && (within_quota.is_ok() || self.is_quarantined_for(key.group, (host, *port).into()))
            });
            if ports.is_empty() {
                within_quota?;
            }
        }
        // The sort is stable: ports of equal rank keep their order.
        ports.sort_by_key(|(rank, _)| *rank);
        Ok(ports.into_iter().map(|(_, port)| port).collect())
    }

    /// Checks that the quota and the quarantine allow the resource to use this address.
    pub(super) fn check_quota_and_quarantine(
        &mut self,
        key: &ResourceKey,
        address: SocketAddr,
        used: &UsedAddresses,
        quota: &PortQuota,
        now: Instant,
    ) -> Result<(), PortDenial> {
        let PortQuota::Shared(groups) = quota else { return Ok(()) };
        self.expire_quarantine(now);
        if let Some(since) = self.quarantined_for_others(key.group, address.ip()).get(&address.port()) {
            return Err(PortDenial::Quarantined(
                QUARANTINE_DURATION.saturating_sub(now.saturating_duration_since(*since)),
            ));
        }
        if self.is_quarantined_for(key.group, address) { Ok(()) } else { self.check_quota(groups, used) }
    }

    /// Returns a sort key that orders ports by preference: the resource's own previous port, then ports that
    /// are not quarantined, then those that have been quarantined longest.
    fn port_preference_rank(&self, key: &ResourceKey, address: SocketAddr) -> (u8, Option<Instant>) {
        match self.quarantined.get(&address) {
            Some((owner, _)) if owner == key => (0, None),
            None => (1, None),
            Some((_, since)) => (2, Some(*since)),
        }
    }

    pub(super) fn quarantine(&mut self, key: ResourceKey, address: SocketAddr, now: Instant) {
        self.expire_quarantine(now);
        self.quarantined.insert(address, (key, now));
    }

    fn expire_quarantine(&mut self, now: Instant) {
        self.quarantined.retain(|_, (_, since)| now.saturating_duration_since(*since) < QUARANTINE_DURATION);
    }

    fn is_quarantined_for(&self, group: GroupId, address: SocketAddr) -> bool {
        self.quarantined.get(&address).is_some_and(|(owner, _)| owner.group == group)
    }

    /// Returns the ports that are quarantined for other groups on an address that overlaps `host`, and since
    /// when.
    fn quarantined_for_others(&self, group: GroupId, host: IpAddr) -> BTreeMap<u16, Instant> {
        let all = |ip: IpAddr| ip.is_unspecified();
        let overlaps = |ip: IpAddr| ip == host || all(ip) || all(host);
        let others =
            self.quarantined.iter().filter(|(at, (owner, _))| owner.group != group && overlaps(at.ip()));
        others.map(|(at, (_, since))| (at.port(), *since)).collect()
    }

    /// Returns the port on `host` that the resource had last, if it is in the range and still quarantined.
    pub(super) fn previous_port(&self, key: &ResourceKey, host: IpAddr) -> Option<u16> {
        let own = self.quarantined.iter().filter(|(at, (owner, _))| owner == key && at.ip() == host);
        own.max_by_key(|(_, (_, since))| *since)
            .map(|(at, _)| at.port())
            .filter(|port| self.range.contains(*port))
    }

    /// Checks that `groups` may have one more port. Ports quarantined for them count, since no other group
    /// can use those.
    pub(super) fn check_quota(
        &self,
        groups: &BTreeSet<GroupId>,
        used: &UsedAddresses,
    ) -> Result<(), PortDenial> {
        let quarantined = self.quarantined.iter().filter(|(address, _)| !used.contains_key(address));
        let all: Vec<&GroupId> =
            used.values().chain(quarantined.map(|(_, (owner, _))| &owner.group)).collect();
        let held = all.iter().filter(|group| groups.contains(group)).count();
        if self.is_within_quota(held, all.len()) { Ok(()) } else { Err(PortDenial::QuotaExceeded { held }) }
    }

    /// Returns whether a customer with `held` ports may have another when `all` ports are held in total.
    fn is_within_quota(&self, held: usize, all: usize) -> bool {
        let size = usize::from(self.range.high - self.range.low) + 1;
        held < size.saturating_sub(all) * (RESERVE_DIVISOR - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn key(name: &str) -> ResourceKey {
        group_key(1, name)
    }

    fn group_key(group: u64, name: &str) -> ResourceKey {
        ResourceKey { group: GroupId::from_random(group), resource: name.parse().unwrap() }
    }

    fn shared_quota(groups: &[u64]) -> PortQuota {
        PortQuota::Shared(groups.iter().copied().map(GroupId::from_random).collect())
    }

    #[test]
    fn freed_port_is_quarantined_but_preferred_by_its_resource() {
        let (mut ports, now) = (PortAllocator::new(PortRange { low: 10, high: 13 }), Instant::now());
        let used = UsedAddresses::from([((HOST, 11).into(), key("c").group)]);
        let candidates = |ports: &mut PortAllocator, name, now| {
            ports.candidate_ports(&key(name), HOST, &used, &PortQuota::Unlimited, 2, now).unwrap()
        };
        assert_eq!(candidates(&mut ports, "a", now), [12, 13, 10]);
        ports.quarantine(key("a"), (HOST, 13).into(), now);
        ports.quarantine(key("b"), (HOST, 12).into(), now + Duration::from_secs(1));
        let later = now + Duration::from_secs(60);
        assert_eq!(candidates(&mut ports, "b", later), [12, 10, 13]);
        assert_eq!(
            candidates(&mut ports, "c", later),
            [10, 13, 12],
            "the longest quarantined port comes first"
        );
        assert_eq!(candidates(&mut ports, "c", now + QUARANTINE_DURATION * 2), [12, 13, 10]);
    }

    #[test]
    fn quarantined_port_is_denied_to_other_groups_under_quota() {
        let (mut ports, now) = (PortAllocator::new(PortRange { low: 10, high: 13 }), Instant::now());
        // An admin chose the second port, which is outside the range.
        for port in [11, 5_432] {
            ports.quarantine(group_key(1, "db"), (HOST, port).into(), now);
        }
        let (used, quota, later) =
            (UsedAddresses::new(), shared_quota(&[2]), now + Duration::from_secs(3_600));
        let mut check = |key: ResourceKey, host: IpAddr, port, quota: &PortQuota, now| {
            ports.check_quota_and_quarantine(&key, (host, port).into(), &used, quota, now)
        };
        let quarantined = Err(PortDenial::Quarantined(QUARANTINE_DURATION - Duration::from_secs(3_600)));
        let everywhere = IpAddr::from([0, 0, 0, 0]);
        assert_eq!(check(group_key(2, "db"), HOST, 5_432, &quota, later), quarantined);
        assert_eq!(
            check(group_key(2, "db"), everywhere, 5_432, &quota, later),
            quarantined,
            "the wildcard address overlaps that host"
        );
        assert_eq!(check(group_key(2, "db"), [127, 0, 0, 2].into(), 5_432, &quota, later), Ok(()));
        assert_eq!(check(group_key(2, "db"), HOST, 5_432, &PortQuota::Unlimited, later), Ok(()));
        assert_eq!(check(group_key(1, "other"), HOST, 5_432, &shared_quota(&[1]), later), Ok(()));
        assert_eq!(check(group_key(2, "db"), HOST, 5_432, &quota, now + QUARANTINE_DURATION), Ok(()));
        ports.quarantine(group_key(1, "db"), (HOST, 11).into(), now);
        let candidates = ports.candidate_ports(&group_key(2, "db"), HOST, &used, &quota, 0, later);
        assert_eq!(candidates, Ok(vec![10, 12, 13]));
    }

    /// Otherwise, repeatedly creating and deleting resources could quarantine every port.
    #[test]
    fn quarantined_ports_count_toward_quota() {
        let (mut ports, now) = (PortAllocator::new(PortRange { low: 1, high: 10 }), Instant::now());
        let used = UsedAddresses::from([((HOST, 1).into(), GroupId::from_random(1))]);
        for port in 2..=8 {
            ports.quarantine(group_key(2, &format!("r{port}")), (HOST, port).into(), now);
        }
        let mut candidates = |key: &ResourceKey, groups: &[u64]| {
            ports.candidate_ports(key, HOST, &used, &shared_quota(groups), 0, now).map(|ports| ports.len())
        };
        assert_eq!(candidates(&group_key(1, "db"), &[1]), Ok(2));
        assert_eq!(candidates(&group_key(2, "db"), &[1, 2]), Ok(7), "only its own quarantined ports");
        assert_eq!(candidates(&group_key(3, "db"), &[1, 2, 3]), Err(PortDenial::QuotaExceeded { held: 8 }));
        assert_eq!(candidates(&group_key(3, "db"), &[3]), Ok(2));
    }

    #[test]
    fn one_group_cannot_take_all_ports() {
        let ports = PortAllocator::new(PortRange { low: 1, high: 100 });
        let greedy = |others: usize| (0..).find(|held| !ports.is_within_quota(*held, others + held)).unwrap();
        assert_eq!((greedy(0), greedy(80), greedy(96)), (80, 16, 4));
    }
}
