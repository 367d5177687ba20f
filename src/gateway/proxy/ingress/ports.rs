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

use super::Wanted;

const RESTS_FOR: Duration = Duration::from_secs(24 * 3_600);
/// After a search finds no free port, automatic searches pause for this long. Each port tried costs a system
/// call.
const FULL_FOR: Duration = Duration::from_secs(1);
/// A customer must leave one part in this many of the ports that it could otherwise use.
const PARTS: usize = 5;

#[derive(Debug)]
pub(super) struct Ports {
    range: PortRange,
    /// Addresses freed less than a day ago, including manually chosen ones outside the range.
    resting: BTreeMap<SocketAddr, (Wanted, Instant)>,
    full_until: BTreeMap<IpAddr, Instant>,
}

/// The addresses that listeners use, and the group of each.
pub(super) type Taken = BTreeMap<SocketAddr, GroupId>;

/// The limits that apply to a request for a port.
#[derive(Debug, Clone)]
pub(super) enum Claim {
    /// May take any port.
    Any,
    /// Must leave ports for others. These groups share one quota.
    Share(BTreeSet<GroupId>),
}

/// Why a free port is denied under [`PortQuota::Shared`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Denied {
    /// The port is quarantined for another group for this much longer.
    Rests(Duration),
    /// The groups have used up their quota with this many ports.
    Share { held: usize },
}

impl Ports {
    pub(super) const fn new(range: PortRange) -> Self {
        Self { range, resting: BTreeMap::new(), full_until: BTreeMap::new() }
    }

    /// Returns the unused ports on `host` in order of preference.
    pub(super) fn tries(
        &mut self,
        key: &Wanted,
        host: IpAddr,
        taken: &Taken,
        claim: &Claim,
        random: u16,
        now: Instant,
    ) -> Result<Vec<u16>, Denied> {
        self.wake(now);
        if let Claim::Share(groups) = claim
            && !self.resting.values().any(|(of, _)| of.group == key.group)
        {
            // Exit early, because automatic allocation retries on every pass.
            self.share(groups, taken)?;
        }
        let PortRange { low, high } = self.range;
        // Start at a random port, so that gateways on one host do not all take the lowest port while its
        // owner restarts.
        let start = low + random % (high - low).saturating_add(1);
        let free = (start..=high).chain(low..start).filter(|port| !taken.contains_key(&(host, *port).into()));
        let mut ports: Vec<_> = free.map(|port| (self.rank(key, (host, port).into()), port)).collect();
        if let Claim::Share(groups) = claim {
            let (others, share) = (self.rest_for_others(key.group, host), self.share(groups, taken));
            ports.retain(|(_, port)| {
                !others.contains_key(port)
                    && (share.is_ok() || self.rests_for(key.group, (host, *port).into()))
            });
            if ports.is_empty() {
                share?;
            }
        }
        // The sort is stable: ports of equal rank keep their order.
        ports.sort_by_key(|(rank, _)| *rank);
        Ok(ports.into_iter().map(|(_, port)| port).collect())
    }

    /// Checks that the quota and the quarantine allow the resource to use this address.
    pub(super) fn permits(
        &mut self,
        key: &Wanted,
        address: SocketAddr,
        taken: &Taken,
        claim: &Claim,
        now: Instant,
    ) -> Result<(), Denied> {
        let Claim::Share(groups) = claim else { return Ok(()) };
        self.wake(now);
        if let Some(since) = self.rest_for_others(key.group, address.ip()).get(&address.port()) {
            return Err(Denied::Rests(RESTS_FOR.saturating_sub(now.saturating_duration_since(*since))));
        }
        if self.rests_for(key.group, address) { Ok(()) } else { self.share(groups, taken) }
    }

    /// Returns a sort key: first the resource's own previous port, then unused ports, then the longest
    /// quarantined.
    fn rank(&self, key: &Wanted, address: SocketAddr) -> (u8, Option<Instant>) {
        match self.resting.get(&address) {
            Some((of, _)) if of == key => (0, None),
            None => (1, None),
            Some((_, since)) => (2, Some(*since)),
        }
    }

    pub(super) fn freed(&mut self, key: Wanted, address: SocketAddr, now: Instant) {
        self.wake(now);
        self.full_until.remove(&address.ip());
        self.resting.insert(address, (key, now));
    }

    fn wake(&mut self, now: Instant) {
        self.resting.retain(|_, (_, since)| now.saturating_duration_since(*since) < RESTS_FOR);
    }

    fn rests_for(&self, group: GroupId, address: SocketAddr) -> bool {
        self.resting.get(&address).is_some_and(|(of, _)| of.group == group)
    }

    /// Returns the ports that are quarantined for other groups on an address that overlaps `host`, and since
    /// when.
    fn rest_for_others(&self, group: GroupId, host: IpAddr) -> BTreeMap<u16, Instant> {
        let all = |ip: IpAddr| ip.is_unspecified();
        let meets = |ip: IpAddr| ip == host || all(ip) || all(host);
        let others = self.resting.iter().filter(|(at, (of, _))| of.group != group && meets(at.ip()));
        others.map(|(at, (_, since))| (at.port(), *since)).collect()
    }

    pub(super) fn none_free(&mut self, host: IpAddr, now: Instant) {
        self.full_until.insert(host, now + FULL_FOR);
    }

    /// Returns whether a recent search on `host` found no free port.
    pub(super) fn is_full(&mut self, host: IpAddr, now: Instant) -> bool {
        self.full_until.retain(|_, until| now < *until);
        self.full_until.contains_key(&host)
    }

    /// Checks that `groups` may have one more port. Ports quarantined for them count, since no other group
    /// can use those.
    fn share(&self, groups: &BTreeSet<GroupId>, taken: &Taken) -> Result<(), Denied> {
        let resting = self.resting.iter().filter(|(address, _)| !taken.contains_key(address));
        let all: Vec<&GroupId> = taken.values().chain(resting.map(|(_, (of, _))| &of.group)).collect();
        let held = all.iter().filter(|group| groups.contains(group)).count();
        if self.has_share(held, all.len()) { Ok(()) } else { Err(Denied::Share { held }) }
    }

    /// Returns whether a customer with `held` ports may have another when `all` ports are held in total.
    fn has_share(&self, held: usize, all: usize) -> bool {
        let size = usize::from(self.range.high - self.range.low) + 1;
        held < size.saturating_sub(all) * (PARTS - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn key(name: &str) -> Wanted {
        of(1, name)
    }

    fn of(group: u64, name: &str) -> Wanted {
        Wanted { group: GroupId::from_random(group), resource: name.parse().unwrap() }
    }

    fn share(groups: &[u64]) -> Claim {
        Claim::Share(groups.iter().copied().map(GroupId::from_random).collect())
    }

    #[test]
    fn a_freed_port_rests_and_comes_back_to_its_resource() {
        let (mut ports, now) = (Ports::new(PortRange { low: 10, high: 13 }), Instant::now());
        let taken = Taken::from([((HOST, 11).into(), key("c").group)]);
        let tries = |ports: &mut Ports, name, now| {
            ports.tries(&key(name), HOST, &taken, &Claim::Any, 2, now).unwrap()
        };
        assert_eq!(tries(&mut ports, "a", now), [12, 13, 10]);
        ports.freed(key("a"), (HOST, 13).into(), now);
        ports.freed(key("b"), (HOST, 12).into(), now + Duration::from_secs(1));
        let later = now + Duration::from_secs(60);
        assert_eq!(tries(&mut ports, "b", later), [12, 10, 13]);
        assert_eq!(tries(&mut ports, "c", later), [10, 13, 12], "the longest quarantined port comes first");
        assert_eq!(tries(&mut ports, "c", now + RESTS_FOR * 2), [12, 13, 10]);
    }

    #[test]
    fn a_port_that_rests_for_another_group_is_not_for_one_who_shares() {
        let (mut ports, now) = (Ports::new(PortRange { low: 10, high: 13 }), Instant::now());
        // An admin chose the second port, which is outside the range.
        for port in [11, 5_432] {
            ports.freed(of(1, "db"), (HOST, port).into(), now);
        }
        let (taken, claim, later) = (Taken::new(), share(&[2]), now + Duration::from_secs(3_600));
        let mut permits = |key: Wanted, host: IpAddr, port, claim: &Claim, now| {
            ports.permits(&key, (host, port).into(), &taken, claim, now)
        };
        let rests = Err(Denied::Rests(RESTS_FOR - Duration::from_secs(3_600)));
        let everywhere = IpAddr::from([0, 0, 0, 0]);
        assert_eq!(permits(of(2, "db"), HOST, 5_432, &claim, later), rests);
        assert_eq!(
            permits(of(2, "db"), everywhere, 5_432, &claim, later),
            rests,
            "the wildcard address overlaps that host"
        );
        assert_eq!(permits(of(2, "db"), [127, 0, 0, 2].into(), 5_432, &claim, later), Ok(()));
        assert_eq!(permits(of(2, "db"), HOST, 5_432, &Claim::Any, later), Ok(()));
        assert_eq!(permits(of(1, "other"), HOST, 5_432, &share(&[1]), later), Ok(()));
        assert_eq!(permits(of(2, "db"), HOST, 5_432, &claim, now + RESTS_FOR), Ok(()));
        ports.freed(of(1, "db"), (HOST, 11).into(), now);
        let tries = ports.tries(&of(2, "db"), HOST, &taken, &claim, 0, later);
        assert_eq!(tries, Ok(vec![10, 12, 13]));
    }

    /// Otherwise, repeatedly creating and deleting resources could quarantine every port.
    #[test]
    fn ports_that_rest_for_somebody_count_as_held() {
        let (mut ports, now) = (Ports::new(PortRange { low: 1, high: 10 }), Instant::now());
        let taken = Taken::from([((HOST, 1).into(), GroupId::from_random(1))]);
        for port in 2..=8 {
            ports.freed(of(2, &format!("r{port}")), (HOST, port).into(), now);
        }
        let mut tries = |key: &Wanted, groups: &[u64]| {
            ports.tries(key, HOST, &taken, &share(groups), 0, now).map(|ports| ports.len())
        };
        assert_eq!(tries(&of(1, "db"), &[1]), Ok(2));
        assert_eq!(tries(&of(2, "db"), &[1, 2]), Ok(7), "only its own quarantined ports");
        assert_eq!(tries(&of(3, "db"), &[1, 2, 3]), Err(Denied::Share { held: 8 }));
        assert_eq!(tries(&of(3, "db"), &[3]), Ok(2));
    }

    #[test]
    fn a_full_range_is_searched_once_in_a_while() {
        let (mut ports, now) = (Ports::new(PortRange { low: 10, high: 11 }), Instant::now());
        ports.none_free(HOST, now);
        assert!(ports.is_full(HOST, now) && !ports.is_full(HOST, now + FULL_FOR));
        ports.none_free(HOST, now);
        ports.freed(key("b"), (HOST, 11).into(), now);
        assert!(!ports.is_full(HOST, now));
    }

    #[test]
    fn no_group_gets_all_ports_by_itself() {
        let ports = Ports::new(PortRange { low: 1, high: 100 });
        let greedy = |others: usize| (0..).find(|held| !ports.has_share(*held, others + held)).unwrap();
        assert_eq!((greedy(0), greedy(80), greedy(96)), (80, 16, 4));
    }
}
