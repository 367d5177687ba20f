//! Decides which listen addresses a resource may have.
//!
//! Clients keep using an address after its resource has lost it, so a retired address goes back to the same resource
//! with the same type at once, and to any other only after a day of quarantine. An address on which the gateway has
//! received tokens never becomes a TCP port of the same tenant, whose site would receive them.
//!
//! Users with global scope are exempt from these rules, and from the quota that leaves ports for other tenants.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use warren_core::{config::ResourceType, id::Tenant};
use warren_gateway_config::config::PortRange;
use warren_store::{PortOwner, RetiredPort};

const QUARANTINE_S: u64 = 24 * 3_600;
/// A tenant must leave `1 / RESERVE_DIVISOR` of the ports that are available to it for other tenants.
const RESERVE_DIVISOR: usize = 5;

/// The addresses that are in use or retired, at one moment.
#[derive(Debug)]
pub(super) struct PortAllocator {
    range: PortRange,
    used: BTreeMap<SocketAddr, Tenant>,
    /// By port and host, so that the hosts of one port are adjacent.
    retired: BTreeMap<(u16, IpAddr), RetiredPort>,
    /// The number of addresses that each tenant uses or has in quarantine, and their sum.
    held: BTreeMap<Tenant, usize>,
    total_held: usize,
    now_s: u64,
}

/// Why a tenant's own users cannot have an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PortDenial {
    Quarantined {
        until_s: u64,
    },
    /// Clients may still send tokens to it.
    CarriedTokens,
    /// The tenant already holds `held` ports, which uses up its quota.
    QuotaExceeded {
        held: usize,
    },
}

impl PortAllocator {
    /// `host` is that of the addresses that name none.
    pub(super) fn new(
        range: PortRange,
        host: IpAddr,
        used: BTreeMap<SocketAddr, Tenant>,
        retired: Vec<RetiredPort>,
        now_s: u64,
    ) -> Self {
        let mut allocator = Self {
            range,
            used: BTreeMap::new(),
            retired: BTreeMap::new(),
            held: BTreeMap::new(),
            total_held: 0,
            now_s,
        };
        for port in retired {
            let address = port.address.with_default_host(host);
            if allocator.is_quarantined(&port) && !used.contains_key(&address) {
                allocator.charge(port.owner.tenant);
            }
            allocator.retired.insert((address.port(), address.ip()), port);
        }
        used.values().for_each(|tenant| allocator.charge(*tenant));
        Self { used, ..allocator }
    }

    pub(super) fn is_used(&self, address: SocketAddr) -> bool {
        self.used.contains_key(&address)
    }

    pub(super) fn mark_used(&mut self, address: SocketAddr, tenant: Tenant) {
        let retired = self.retired.remove(&(address.port(), address.ip()));
        if !retired.is_some_and(|port| self.is_quarantined(&port)) {
            self.charge(tenant);
        }
        self.used.insert(address, tenant);
    }

    /// Returns the port on `host` that `owner` had last, if it is in the range and free.
    pub(super) fn previous_port(&self, owner: &PortOwner, host: IpAddr) -> Option<u16> {
        let own = self.retired.iter().filter(|((_, ip), port)| *ip == host && port.owner == *owner);
        let (&(port, _), _) = own.max_by_key(|(_, port)| port.retired_s)?;
        Some(port).filter(|port| self.range.contains(*port) && !self.is_used((host, *port).into()))
    }

    /// Returns the free ports on `host`: first those that were never used, then those retired longest ago.
    pub(super) fn candidate_ports(&self, host: IpAddr, random: u16) -> Vec<u16> {
        let PortRange { low, high } = self.range;
        // Start at a random port, so that gateways on one host do not all take the lowest port while its owner
        // restarts.
        let start = low + random % (high - low).saturating_add(1);
        let mut free: Vec<_> =
            (start..=high).chain(low..start).filter(|port| !self.is_used((host, *port).into())).collect();
        free.sort_by_cached_key(|port| {
            self.overlapping((host, *port).into()).map(|port| port.retired_s).max()
        });
        free
    }

    /// Checks that a tenant's own users may give `address` to `owner`.
    pub(super) fn check(&self, owner: &PortOwner, address: SocketAddr) -> Result<(), PortDenial> {
        let mut is_charged = false;
        for retired in self.overlapping(address) {
            if retired.owner == *owner {
                is_charged |= self.is_quarantined(retired);
            } else if retired.owner.tenant == owner.tenant
                && retired.owner.resource_type != ResourceType::Tcp
                && owner.resource_type == ResourceType::Tcp
            {
                return Err(PortDenial::CarriedTokens);
            } else if self.is_quarantined(retired) {
                return Err(PortDenial::Quarantined { until_s: retired.retired_s + QUARANTINE_S });
            }
        }
        let held = self.held.get(&owner.tenant).copied().unwrap_or_default();
        let size = usize::from(self.range.high - self.range.low) + 1;
        let is_within_quota = held < size.saturating_sub(self.total_held) * (RESERVE_DIVISOR - 1);
        if is_charged || is_within_quota { Ok(()) } else { Err(PortDenial::QuotaExceeded { held }) }
    }

    fn charge(&mut self, tenant: Tenant) {
        *self.held.entry(tenant).or_default() += 1;
        self.total_held += 1;
    }

    fn is_quarantined(&self, port: &RetiredPort) -> bool {
        self.now_s < port.retired_s + QUARANTINE_S
    }

    /// Returns the retired addresses whose clients could reach `address`.
    fn overlapping(&self, address: SocketAddr) -> impl Iterator<Item = &RetiredPort> {
        let from_port = self.retired.range((address.port(), IpAddr::from([0; 4]))..);
        from_port
            .take_while(move |((port, _), _)| *port == address.port())
            .filter(move |((_, ip), _)| {
                *ip == address.ip() || ip.is_unspecified() || address.ip().is_unspecified()
            })
            .map(|(_, port)| port)
    }
}

#[cfg(test)]
mod tests {
    use warren_core::{
        config::LoginProtocol,
        id::{CustomerId, GroupId},
    };

    use super::*;

    const HOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn owner(customer: u64, resource: &str) -> PortOwner {
        PortOwner {
            tenant: Tenant::Customer(CustomerId::from_random(customer)),
            group: GroupId::from_random(customer),
            resource: resource.parse().unwrap(),
            resource_type: ResourceType::Tcp,
        }
    }

    fn retired(port: u16, owner: PortOwner, retired_s: u64) -> RetiredPort {
        RetiredPort { address: format!(":{port}").parse().unwrap(), owner, retired_s }
    }

    fn allocator(high: u16, retired: &[RetiredPort], now_s: u64) -> PortAllocator {
        PortAllocator::new(PortRange { low: 1, high }, HOST, BTreeMap::new(), retired.to_vec(), now_s)
    }

    #[test]
    fn retired_port_is_chosen_last_except_by_its_owner() {
        let mut ports = allocator(5, &[retired(4, owner(1, "a"), 20), retired(5, owner(1, "b"), 10)], 30);
        ports.mark_used((HOST, 2).into(), owner(1, "c").tenant);
        assert_eq!(ports.candidate_ports(HOST, 2), [3, 1, 5, 4]);
        assert_eq!(ports.previous_port(&owner(1, "a"), HOST), Some(4));
        let retyped = PortOwner { resource_type: ResourceType::Http, ..owner(1, "a") };
        assert_eq!(ports.previous_port(&retyped, HOST), None);
    }

    #[test]
    fn retired_port_is_quarantined_for_every_other_resource() {
        let history = [retired(5_432, owner(1, "db"), 10)];
        let ports = allocator(100, &history, 20);
        let quarantined = Err(PortDenial::Quarantined { until_s: 10 + QUARANTINE_S });
        let address = (HOST, 5_432).into();
        assert_eq!(ports.check(&owner(1, "db"), address), Ok(()));
        assert_eq!(ports.check(&owner(1, "other"), address), quarantined);
        assert_eq!(
            ports.check(&PortOwner { resource_type: ResourceType::Http, ..owner(1, "db") }, address),
            quarantined
        );
        assert_eq!(ports.check(&owner(2, "db"), address), quarantined);
        assert_eq!(ports.check(&owner(2, "db"), ([0, 0, 0, 0], 5_432).into()), quarantined);
        assert_eq!(ports.check(&owner(2, "db"), ([127, 0, 0, 2], 5_432).into()), Ok(()));
        assert_eq!(allocator(100, &history, 10 + QUARANTINE_S).check(&owner(2, "db"), address), Ok(()));
    }

    #[test]
    fn port_that_received_tokens_never_becomes_a_tcp_port_of_its_tenant() {
        let database =
            PortOwner { resource_type: ResourceType::Login(LoginProtocol::Postgres), ..owner(1, "db") };
        let ports = allocator(100, &[retired(7, database, 0)], 1_000 * QUARANTINE_S);
        assert_eq!(ports.check(&owner(1, "db"), (HOST, 7).into()), Err(PortDenial::CarriedTokens));
        assert_eq!(ports.check(&owner(2, "db"), (HOST, 7).into()), Ok(()));
    }

    /// Otherwise, repeatedly creating and deleting resources could quarantine every port.
    #[test]
    fn quarantined_ports_count_toward_quota() {
        let history: Vec<_> = (1..=8).map(|port| retired(port, owner(1, &format!("r{port}")), 0)).collect();
        let ports = allocator(10, &history, 1);
        assert_eq!(
            ports.check(&owner(1, "db"), (HOST, 9).into()),
            Err(PortDenial::QuotaExceeded { held: 8 })
        );
        assert_eq!(ports.check(&owner(1, "r3"), (HOST, 3).into()), Ok(()));
        assert_eq!(ports.check(&owner(2, "db"), (HOST, 9).into()), Ok(()));
        assert_eq!(allocator(10, &history, QUARANTINE_S).check(&owner(1, "db"), (HOST, 9).into()), Ok(()));
    }

    #[test]
    fn one_tenant_cannot_take_all_ports() {
        let mut ports = allocator(100, &[], 0);
        let taken = [1, 2, 3].map(|customer| {
            let greedy = owner(customer, "db");
            let mut count = 0;
            while let Some(&port) = ports.candidate_ports(HOST, 0).first()
                && ports.check(&greedy, (HOST, port).into()).is_ok()
            {
                ports.mark_used((HOST, port).into(), greedy.tenant);
                count += 1;
            }
            count
        });
        assert_eq!(taken, [80, 16, 4]);
    }
}
