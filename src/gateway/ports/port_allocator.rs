//! Decides who may have which port, for resources' listen addresses and for dedicated ports.
//! Performs no I/O.
//!
//! Clients keep using an address after its resource has lost it. A retired address therefore goes
//! back to the same resource with the same type early, and to any other only after its quarantine.
//! An address on which the gateway has received tokens never becomes a TCP port of the same tenant,
//! whose site would receive them.
//!
//! The top fifth of each range is a reserve, which is assigned last. A restored store has lost the
//! ports that were assigned after its backup, and their clients still use them. So while the store
//! is in doubt, new ports come only from the reserve, of which each customer gets its share. A
//! backup from that time lacks ports of the reserve too, so each restore gets only half of what the
//! previous ones have left. If a gateway's whole disk is reverted twice, nothing remembers the first
//! time. Those ports are therefore chosen at random, and no tenant can name one.
//!
//! For listen addresses, users with global scope are exempt from these rules, and from the limits
//! that leave ports for other tenants.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    ops::Range,
    time::Duration,
};

use warren_core::{
    config::ResourceType,
    id::Tenant,
    limits::quota::{Quota, QuotaExceeded},
};
use warren_gateway_config::config::PortRange;
use warren_store::{
    PortOwner, clock::format_timestamp, repository::dedicated_ports::MIN_REUSE_DELAY_S,
};

use super::{IngressError, LeaseError, reserve_log::ReserveUses};

/// A tenant may hold this many ports for each one that is still free, which leaves a fifth for
/// others.
const HELD_PER_FREE_PORT: usize = 4;
/// A reused dedicated port is chosen at random among this many of the oldest, so that gateways
/// rarely choose the same, even with many requests in progress.
const REUSE_CHOICES: usize = 256;
/// The reserve is this fraction of its range.
const RANGE_PER_RESERVE: usize = 5;
/// However small the range, a customer may have this many ports of the reserve.
const MIN_RESERVE_SHARE: u64 = 5;
/// The store has whole seconds, and gateways follow its clock only that closely.
const CLOCK_TOLERANCE_S: u64 = 1;

pub(super) fn is_reserve(range: PortRange, port: u16) -> bool {
    range.contains(port) && reserve_offsets(range).contains(&usize::from(port - range.low))
}

/// Returns the reserve as offsets into `range`.
fn reserve_offsets(range: PortRange) -> Range<usize> {
    range.size() - range.size() / RANGE_PER_RESERVE..range.size()
}

/// Returns the ports at `offsets` into `range`, from a random one on.
fn rotated(range: PortRange, offsets: Range<usize>, random: u16) -> impl Iterator<Item = u16> {
    let ports = (range.low..=range.high)
        .skip(offsets.start)
        .take(offsets.len());
    let start = usize::from(random) % offsets.len().max(1);
    ports.clone().skip(start).chain(ports.take(start))
}

/// Which ports of the reserve the store cannot have lost.
#[derive(Debug)]
pub(super) struct SafeReserve {
    /// At least 1. See [`warren_store::RestoreDoubt::restores`].
    pub(super) restores: u32,
    /// What this gateway remembers of the reserve, in case one backup was restored twice.
    pub(super) uses: ReserveUses,
}

impl SafeReserve {
    /// Returns the latest restore's part of the reserve, as offsets into `range`.
    fn offsets(&self, range: PortRange) -> Range<usize> {
        let reserve = reserve_offsets(range);

        // Each restore takes half of what the earlier ones have left, from the top of the range.
        let left_before = reserve.len().unbounded_shr(self.restores - 1);
        let left_after = reserve.len().unbounded_shr(self.restores);
        reserve.start + left_after..reserve.start + left_before
    }

    /// Returns whether `port` is in the latest restore's part of the reserve.
    fn includes(&self, range: PortRange, port: u16) -> bool {
        range.contains(port) && self.offsets(range).contains(&usize::from(port - range.low))
    }
}

/// The current or last use of the addresses that count toward one range.
#[derive(Debug)]
pub(super) struct PortAllocator {
    range: PortRange,
    quarantine_s: u64,
    pub(super) now_s: u64,
    /// Set while the store is in doubt.
    pub(super) doubt: Option<SafeReserve>,
    /// By port and host, so that the hosts of one port are adjacent.
    uses: BTreeMap<(u16, IpAddr), PortUse>,
}

#[derive(Debug)]
pub(super) enum PortUse {
    Active(Tenant),
    Retired { owner: PortOwner, at_s: u64 },
}

/// A customer's quota on ports.
#[derive(Debug, Clone, Copy)]
pub(super) struct PortLimit {
    pub(super) quota: Quota,
    pub(super) limit: u64,
}

impl PortLimit {
    /// Returns the error for exceeding the limit.
    const fn exceeded(self) -> QuotaExceeded {
        QuotaExceeded {
            quota: self.quota,
            limit: self.limit,
        }
    }
}

/// The number of ports in each state.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PortCounts {
    pub(super) leased: usize,
    pub(super) quarantined: usize,
    pub(super) free: usize,
}

/// A request for one dedicated port.
#[derive(Debug)]
pub(super) struct LeaseRequest {
    pub(super) owner: PortOwner,
    /// `None` for a group without a customer.
    pub(super) quota: Option<PortLimit>,
    /// Whether other tenants need some of the free ports to be left.
    pub(super) has_neighbors: bool,
    /// The ports that requests on this gateway are about to claim.
    pub(super) reserved: BTreeSet<u16>,
    /// How many of those are for the same tenant.
    pub(super) pending: usize,
    pub(super) random: u16,
}

impl PortAllocator {
    pub(super) const fn new(range: PortRange, quarantine_s: u64, now_s: u64) -> Self {
        Self {
            range,
            quarantine_s,
            now_s,
            doubt: None,
            uses: BTreeMap::new(),
        }
    }

    pub(super) fn set(&mut self, address: SocketAddr, port_use: PortUse) {
        self.uses.insert((address.port(), address.ip()), port_use);
    }

    pub(super) fn is_used(&self, address: SocketAddr) -> bool {
        matches!(
            self.uses.get(&(address.port(), address.ip())),
            Some(PortUse::Active(_))
        )
    }

    /// Returns the port on `host` that `owner` had last, if it is in the range and free.
    pub(super) fn previous_port(&self, owner: &PortOwner, host: IpAddr) -> Option<u16> {
        let (retired_s, port) = self.retired_by(owner, host).pop_last()?;
        if !self.range.contains(port) || self.may_have_had_another_owner(retired_s) {
            return None;
        }
        Some(port)
    }

    /// Returns whether a port that was retired at `retired_s` may have gone to an owner that the
    /// store has lost. No other tenant gets a port during its quarantine.
    fn may_have_had_another_owner(&self, retired_s: u64) -> bool {
        self.doubt.is_some() && !self.is_quarantined(retired_s)
    }

    /// Returns the free ports on `host`: first those that were never used, then those retired
    /// longest ago. The reserve comes just before those in quarantine.
    pub(super) fn candidate_ports(&self, host: IpAddr, random: u16) -> Vec<u16> {
        // The sort is stable, so gateways start at different ports among those that were never used.
        let mut free = Vec::from_iter(self.ports_from(random));
        free.retain(|port| !self.is_used((host, *port).into()));
        free.sort_by_cached_key(|port| {
            let uses = self.overlapping((host, *port).into());
            let retired_s = uses.map(|(_, at_s)| at_s).max();
            let is_quarantined = retired_s.is_some_and(|at_s| self.is_quarantined(at_s));
            (is_quarantined, self.is_reserve(*port), retired_s)
        });
        free
    }

    /// Returns whether `port` may have an owner that the store has lost.
    pub(super) fn may_be_lost(&self, port: u16) -> bool {
        let Some(safe) = &self.doubt else {
            return false;
        };
        if !safe.includes(self.range, port) {
            return true;
        }

        // If the store has the end of the last use, the usual quarantine covers it.
        let any_host = (IpAddr::from([0; 4]), port).into();
        safe.uses.get(&port).is_some_and(|&opened_s| {
            !self
                .overlapping(any_host)
                .any(|(_, retired_s)| retired_s + CLOCK_TOLERANCE_S >= opened_s)
        })
    }

    fn is_reserve(&self, port: u16) -> bool {
        is_reserve(self.range, port)
    }

    /// Returns whether the store is in doubt, and a customer has its share of the reserve after
    /// `pending` more ports.
    fn has_used_reserve_share(
        &self,
        tenant: Tenant,
        quota: Option<PortLimit>,
        pending: usize,
    ) -> bool {
        let (Some(safe), Some(quota)) = (&self.doubt, quota) else {
            return false;
        };

        let held = self
            .uses
            .iter()
            .filter(|((port, _), _)| safe.includes(self.range, *port))
            .filter(|(_, used)| self.charged_to(used) == Some(tenant))
            .count();
        let share = quota
            .limit
            .div_ceil(RANGE_PER_RESERVE as u64)
            .unbounded_shr(safe.restores)
            .max(MIN_RESERVE_SHARE);
        (held + pending) as u64 >= share
    }

    /// Checks that a tenant's own users may ask for `address` by its number.
    pub(super) fn check_named(
        &self,
        owner: &PortOwner,
        address: SocketAddr,
    ) -> Result<(), IngressError> {
        let port = address.port();
        if self.may_be_lost(port) {
            return Err(IngressError::StoreRestored);
        }

        let is_own = self.overlapping(address).any(|(previous, retired_s)| {
            previous.tenant == owner.tenant && !self.may_have_had_another_owner(retired_s)
        });
        if is_own || !self.is_reserve(port) {
            return Ok(());
        }

        // A restore could lose a reserve port that was named.
        if matches!(owner.tenant, Tenant::Customer(_)) {
            return Err(IngressError::InReserve { port });
        }
        // After one, any tenant could name the port that it suspects another to have.
        if self.doubt.is_some() {
            return Err(IngressError::StoreRestored);
        }
        Ok(())
    }

    /// Checks that a tenant's own users may give `address` to `owner`.
    pub(super) fn check(
        &self,
        owner: &PortOwner,
        address: SocketAddr,
        quota: Option<PortLimit>,
    ) -> Result<(), IngressError> {
        let mut is_charged = false;
        for (previous, at_s) in self.overlapping(address) {
            if previous == owner {
                is_charged |= self.is_quarantined(at_s);
                continue;
            }

            // Clients of the previous resource send their tokens, which a plain TCP resource would
            // pass on to its target.
            if previous.tenant == owner.tenant
                && previous.resource_type != ResourceType::Tcp
                && owner.resource_type == ResourceType::Tcp
            {
                return Err(IngressError::CarriedTokens { address });
            }
            if self.is_quarantined(at_s) {
                return Err(IngressError::Quarantined {
                    address,
                    until: format_timestamp(at_s + self.quarantine_s),
                });
            }
        }

        // The address already counts toward the tenant's limits.
        if is_charged {
            return Ok(());
        }

        let held = self.count_held(owner.tenant);
        if let Some(quota) = quota
            && held as u64 >= quota.limit
        {
            return Err(quota.exceeded().into());
        }
        if self.has_used_reserve_share(owner.tenant, quota, 0) {
            return Err(IngressError::StoreRestored);
        }
        if self.exceeds_share(held, 0) {
            return Err(IngressError::ShareExceeded { held });
        }
        Ok(())
    }

    /// Chooses a dedicated port on `host` that is not in `skipped`.
    ///
    /// When ports are scarce, for all or for its customer, a resource reuses its own during their
    /// quarantine. The rate of leases is therefore not limited to the quota per quarantine period, and
    /// a busy resource leaves half of that to the customer's others.
    pub(super) fn choose_dedicated(
        &self,
        request: &LeaseRequest,
        host: IpAddr,
        skipped: &BTreeSet<u16>,
    ) -> Result<u16, LeaseError> {
        let held = self.count_held(request.owner.tenant);
        let free = self.choose_free(request, host, skipped, held);
        if free.is_ok() && !self.is_scarce(request.quota, held) {
            return free;
        }

        match self.choose_own_quarantined(request, host, skipped) {
            Some(port) => Ok(port),
            None => free,
        }
    }

    /// Chooses a port that is neither in use nor in quarantine, for a tenant that holds `held`.
    fn choose_free(
        &self,
        request: &LeaseRequest,
        host: IpAddr,
        skipped: &BTreeSet<u16>,
        held: usize,
    ) -> Result<u16, LeaseError> {
        if let Some(quota) = request.quota
            && (held + request.pending) as u64 >= quota.limit
        {
            return Err(quota.exceeded().into());
        }
        if self.has_used_reserve_share(request.owner.tenant, request.quota, request.pending) {
            return Err(LeaseError::StoreRestored);
        }

        let port = self
            .ports_from(request.random)
            .find(|port| self.is_free(*port, host) && self.is_offered(*port, request, skipped));
        let Some(port) = port else {
            return Err(match self.doubt {
                Some(_) => LeaseError::StoreRestored,
                None => LeaseError::Exhausted {
                    range: self.range,
                    quarantine: Duration::from_secs(self.quarantine_s),
                },
            });
        };

        // Reserved ports count as held, so that one large request cannot take the rest of the
        // range.
        let reserved = request
            .reserved
            .iter()
            .filter(|port| self.is_free(**port, host))
            .count();
        if request.has_neighbors && self.exceeds_share(held, reserved) {
            return Err(LeaseError::ShareExceeded { held });
        }
        Ok(port)
    }

    /// Chooses one of the ports that the same resource has retired longest ago.
    fn choose_own_quarantined(
        &self,
        request: &LeaseRequest,
        host: IpAddr,
        skipped: &BTreeSet<u16>,
    ) -> Option<u16> {
        let choices: Vec<_> = self
            .retired_by(&request.owner, host)
            .into_iter()
            .filter(|(at_s, _)| {
                self.is_quarantined(*at_s) && at_s + MIN_REUSE_DELAY_S <= self.now_s
            })
            .map(|(_, port)| port)
            .filter(|port| self.is_offered(*port, request, skipped))
            .take(REUSE_CHOICES)
            .collect();

        let index = usize::from(request.random).checked_rem(choices.len())?;
        Some(choices[index])
    }

    /// Returns whether the store is in doubt, or half of the range or of the quota is used.
    fn is_scarce(&self, quota: Option<PortLimit>, held: usize) -> bool {
        self.doubt.is_some()
            || self.free_count() * 2 <= self.range.size()
            || quota.is_some_and(|quota| held as u64 * 2 >= quota.limit)
    }

    fn is_free(&self, port: u16, host: IpAddr) -> bool {
        self.uses
            .get(&(port, host))
            .is_none_or(|used| self.charged_to(used).is_none())
    }

    /// Returns whether nothing that is missing from `uses` keeps `port` from the request.
    fn is_offered(&self, port: u16, request: &LeaseRequest, skipped: &BTreeSet<u16>) -> bool {
        !request.reserved.contains(&port) && !skipped.contains(&port) && !self.may_be_lost(port)
    }

    pub(super) fn counts(&self) -> PortCounts {
        let leased = self
            .uses
            .values()
            .filter(|used| matches!(used, PortUse::Active(_)))
            .count();
        let free = self.free_count();
        PortCounts {
            leased,
            quarantined: self.range.size() - free - leased,
            free,
        }
    }

    fn count_held(&self, tenant: Tenant) -> usize {
        let uses = self.uses.values();
        uses.filter(|used| self.charged_to(used) == Some(tenant))
            .count()
    }

    /// Returns whether a tenant that holds `held` ports may not have another after `pending` more.
    fn exceeds_share(&self, held: usize, pending: usize) -> bool {
        held + pending >= self.free_count().saturating_sub(pending) * HELD_PER_FREE_PORT
    }

    /// Quarantined ports count too, or else repeatedly creating and deleting could quarantine every
    /// port.
    fn charged_to(&self, port_use: &PortUse) -> Option<Tenant> {
        match port_use {
            PortUse::Active(tenant) => Some(*tenant),
            PortUse::Retired { owner, at_s } => self.is_quarantined(*at_s).then_some(owner.tenant),
        }
    }

    fn free_count(&self) -> usize {
        let held = self
            .uses
            .values()
            .filter_map(|used| self.charged_to(used))
            .count();
        self.range.size().saturating_sub(held)
    }

    const fn is_quarantined(&self, retired_s: u64) -> bool {
        self.now_s < retired_s + self.quarantine_s
    }

    /// Returns the ports that can be assigned, from a random one on, so that gateways do not all
    /// take the same. The reserve comes last.
    fn ports_from(&self, random: u16) -> impl Iterator<Item = u16> {
        let mut reserve = reserve_offsets(self.range);
        let mut regular = 0..reserve.start;

        // A start outside the restore's part would always lead to that part's lowest ports, which
        // are then the ones that a second restore of the same backup has lost.
        if let Some(safe) = &self.doubt {
            reserve = safe.offsets(self.range);
            regular = 0..0;
        }

        rotated(self.range, regular, random).chain(rotated(self.range, reserve, random))
    }

    /// Returns when `owner` retired each of its ports on `host`, and which.
    fn retired_by(&self, owner: &PortOwner, host: IpAddr) -> BTreeSet<(u64, u16)> {
        let own = self
            .uses
            .iter()
            .filter_map(|((port, ip), used)| match used {
                PortUse::Retired {
                    owner: previous,
                    at_s,
                } if *ip == host && previous == owner => Some((*at_s, *port)),
                _ => None,
            });
        own.collect()
    }

    /// Returns the owner and time of the retired addresses whose clients could reach `address`.
    fn overlapping(&self, address: SocketAddr) -> impl Iterator<Item = (&PortOwner, u64)> {
        let from_port = self.uses.range((address.port(), IpAddr::from([0; 4]))..);
        from_port
            .take_while(move |((port, _), _)| *port == address.port())
            .filter(move |((_, ip), _)| {
                *ip == address.ip() || ip.is_unspecified() || address.ip().is_unspecified()
            })
            .filter_map(|(_, used)| match used {
                PortUse::Retired { owner, at_s } => Some((owner, *at_s)),
                PortUse::Active(_) => None,
            })
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::StdRng};
    use warren_core::{
        config::LoginProtocol,
        id::{CustomerId, GroupId},
    };
    use warren_store::QUARANTINE_S;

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

    fn retired(port: u16, owner: PortOwner, at_s: u64) -> (u16, PortOwner, u64) {
        (port, owner, at_s)
    }

    fn allocator(high: u16, history: &[(u16, PortOwner, u64)], now_s: u64) -> PortAllocator {
        let mut ports = PortAllocator::new(PortRange { low: 1, high }, QUARANTINE_S, now_s);
        for (port, owner, at_s) in history.iter().cloned() {
            ports.set((HOST, port).into(), PortUse::Retired { owner, at_s });
        }
        ports
    }

    fn request(customer: u64, random: u16) -> LeaseRequest {
        LeaseRequest {
            owner: owner(customer, "db"),
            quota: None,
            has_neighbors: true,
            pending: 0,
            reserved: BTreeSet::new(),
            random,
        }
    }

    fn lease(ports: &mut PortAllocator, customer: u64, random: u16) -> Result<u16, LeaseError> {
        let request = request(customer, random);
        let port = ports.choose_dedicated(&request, HOST, &BTreeSet::new())?;
        ports.set((HOST, port).into(), PortUse::Active(request.owner.tenant));
        Ok(port)
    }

    fn after_restores(restores: u32, uses: impl Into<ReserveUses>) -> Option<SafeReserve> {
        let uses = uses.into();
        Some(SafeReserve { restores, uses })
    }

    #[test]
    fn each_restore_gets_ports_that_no_earlier_one_could_assign() {
        let mut ports = allocator(40, &[], 0);
        let safe_ports = [1, 2, 3, 99].map(|restores| {
            ports.doubt = after_restores(restores, []);
            Vec::from_iter((1..=40).filter(|port| !ports.may_be_lost(*port)))
        });
        assert_eq!(safe_ports, [&[37, 38, 39, 40][..], &[35, 36], &[34], &[]]);
    }

    #[test]
    fn restored_store_assigns_only_ports_that_come_last_otherwise() {
        let mut ports = allocator(20, &[], 0);
        assert!(!ports.may_be_lost(1));
        let leases: Vec<_> = (1..=20)
            .map(|customer| lease(&mut ports, customer, 19).unwrap())
            .collect();
        assert_eq!(leases[16..], [20, 17, 18, 19]);

        let mut ports = allocator(20, &[], 0);
        ports.doubt = after_restores(1, []);
        assert_eq!(ports.candidate_ports(HOST, 0), [19, 20]);
        assert_eq!(
            [1, 2].map(|customer| lease(&mut ports, customer, 0).unwrap()),
            [19, 20]
        );
        assert!(matches!(
            lease(&mut ports, 3, 0),
            Err(LeaseError::StoreRestored)
        ));
    }

    #[test]
    fn second_restore_keeps_away_from_the_reserve_ports_that_it_has_lost() {
        let history = [
            retired(99, owner(1, "a"), 50),
            retired(100, owner(1, "b"), 5),
        ];
        let mut ports = allocator(100, &history, 2 * QUARANTINE_S);
        ports.doubt = after_restores(1, [(98, 40), (99, 40), (100, 40)]);
        assert_eq!(
            [97, 98, 99, 100].map(|port| ports.may_be_lost(port)),
            [false, true, false, true]
        );
    }

    #[test]
    fn customer_can_name_no_port_of_the_reserve_except_its_own() {
        let mut ports = allocator(100, &[retired(99, owner(1, "a"), 5)], 10);
        let may_name = |ports: &PortAllocator| {
            [80, 98, 99].map(|port| {
                ports
                    .check_named(&owner(1, "a"), (HOST, port).into())
                    .is_ok()
            })
        };
        assert_eq!(may_name(&ports), [true, false, true]);

        ports.doubt = after_restores(1, []);
        assert_eq!(may_name(&ports), [false, false, true]);
    }

    #[test]
    fn group_without_a_customer_can_name_the_reserve_except_after_a_restore() {
        let group = PortOwner {
            tenant: Tenant::Group(GroupId::from_random(1)),
            ..owner(1, "db")
        };
        let mut ports = allocator(20, &[retired(19, group.clone(), 0)], 0);
        ports.check_named(&group, (HOST, 20).into()).unwrap();

        ports.doubt = after_restores(1, []);
        let refused = ports.check_named(&group, (HOST, 20).into());
        assert!(matches!(refused, Err(IngressError::StoreRestored)));
        ports.check_named(&group, (HOST, 19).into()).unwrap();
    }

    #[test]
    fn tenant_gets_its_port_back_after_a_restore_only_during_the_quarantine() {
        let db = owner(1, "db");
        let address = (HOST, 19).into();
        let mut ports = allocator(20, &[retired(19, db.clone(), 0)], 0);
        ports.doubt = after_restores(1, []);
        ports.check_named(&db, address).unwrap();
        assert_eq!(ports.previous_port(&db, HOST), Some(19));

        ports.now_s = 2 * QUARANTINE_S;
        assert!(ports.check_named(&db, address).is_err());
        assert_eq!(ports.previous_port(&db, HOST), None);

        ports.doubt = None;
        ports.check_named(&db, address).unwrap();
        assert_eq!(ports.previous_port(&db, HOST), Some(19));
    }

    #[test]
    fn every_port_of_a_restores_part_is_equally_likely() {
        let mut ports = allocator(100, &[], 0);
        ports.doubt = after_restores(2, []);

        let mut listen_ports = BTreeMap::new();
        let mut dedicated_ports = BTreeMap::new();
        for random in 0..100 {
            let mut candidates = ports.candidate_ports(HOST, random).into_iter();
            let listen = candidates.find(|port| !ports.may_be_lost(*port));
            *listen_ports.entry(listen.unwrap()).or_insert(0) += 1;

            let dedicated = ports.choose_dedicated(&request(1, random), HOST, &BTreeSet::new());
            *dedicated_ports.entry(dedicated.unwrap()).or_insert(0) += 1;
        }

        let even = BTreeMap::from_iter((86..=90).map(|port| (port, 20)));
        assert_eq!(listen_ports, even);
        assert_eq!(dedicated_ports, even);
    }

    #[test]
    fn customer_gets_only_its_share_of_the_reserve() {
        let mut ports = allocator(2_000, &[], 0);
        ports.doubt = after_restores(1, []);
        let request = LeaseRequest {
            quota: Some(PortLimit {
                limit: 100,
                ..QUOTA
            }),
            ..request(1, 7)
        };
        let mut count = 0;
        while let Ok(port) = ports.choose_dedicated(&request, HOST, &BTreeSet::new()) {
            ports.set((HOST, port).into(), PortUse::Active(request.owner.tenant));
            count += 1;
        }
        assert_eq!(count, 10);
    }

    #[test]
    fn retired_port_is_chosen_last_except_by_its_owner() {
        let mut ports = allocator(
            5,
            &[retired(3, owner(1, "a"), 20), retired(4, owner(1, "b"), 10)],
            30,
        );
        ports.set((HOST, 2).into(), PortUse::Active(owner(1, "c").tenant));
        assert_eq!(ports.candidate_ports(HOST, 2), [1, 5, 4, 3]);
        assert_eq!(ports.previous_port(&owner(1, "a"), HOST), Some(3));
        let retyped = PortOwner {
            resource_type: ResourceType::Http,
            ..owner(1, "a")
        };
        assert_eq!(ports.previous_port(&retyped, HOST), None);
    }

    #[test]
    fn retired_port_is_quarantined_for_every_other_resource() {
        let history = [retired(5_432, owner(1, "db"), 10)];
        let ports = allocator(100, &history, 20);
        let end = format_timestamp(10 + QUARANTINE_S);
        let address = (HOST, 5_432).into();
        ports.check(&owner(1, "db"), address, None).unwrap();
        assert!(
            matches!(ports.check(&owner(1, "other"), address, None), Err(IngressError::Quarantined { until, .. }) if until == end)
        );
        assert!(
            matches!(ports.check(&PortOwner { resource_type: ResourceType::Http, ..owner(1, "db") }, address, None), Err(IngressError::Quarantined { until, .. }) if until == end)
        );
        assert!(
            matches!(ports.check(&owner(2, "db"), address, None), Err(IngressError::Quarantined { until, .. }) if until == end)
        );
        assert!(
            matches!(ports.check(&owner(2, "db"), ([0, 0, 0, 0], 5_432).into(), None), Err(IngressError::Quarantined { until, .. }) if until == end)
        );
        ports
            .check(&owner(2, "db"), ([127, 0, 0, 2], 5_432).into(), None)
            .unwrap();
        allocator(100, &history, 10 + QUARANTINE_S)
            .check(&owner(2, "db"), address, None)
            .unwrap();
    }

    #[test]
    fn port_that_received_tokens_never_becomes_a_tcp_port_of_its_tenant() {
        let database = PortOwner {
            resource_type: ResourceType::Login(LoginProtocol::Postgres),
            ..owner(1, "db")
        };
        let ports = allocator(100, &[retired(7, database, 0)], 1_000 * QUARANTINE_S);
        assert!(matches!(
            ports.check(&owner(1, "db"), (HOST, 7).into(), None),
            Err(IngressError::CarriedTokens { .. })
        ));
        ports
            .check(&owner(2, "db"), (HOST, 7).into(), None)
            .unwrap();
    }

    #[test]
    fn quarantined_ports_count_toward_quota() {
        let history: Vec<_> = (1..=8)
            .map(|port| retired(port, owner(1, &format!("r{port}")), 0))
            .collect();
        let ports = allocator(10, &history, 1);
        assert!(matches!(
            ports.check(&owner(1, "db"), (HOST, 9).into(), None),
            Err(IngressError::ShareExceeded { held: 8 })
        ));
        ports
            .check(&owner(1, "r3"), (HOST, 3).into(), None)
            .unwrap();
        ports
            .check(&owner(2, "db"), (HOST, 9).into(), None)
            .unwrap();
        allocator(10, &history, QUARANTINE_S)
            .check(&owner(1, "db"), (HOST, 9).into(), None)
            .unwrap();
    }

    #[test]
    fn one_tenant_cannot_take_all_ports() {
        let mut ports = allocator(100, &[], 0);
        let taken = [1, 2, 3].map(|customer| {
            let greedy = owner(customer, "db");
            let mut count = 0;
            while let Some(&port) = ports.candidate_ports(HOST, 0).first()
                && ports.check(&greedy, (HOST, port).into(), None).is_ok()
            {
                ports.set((HOST, port).into(), PortUse::Active(greedy.tenant));
                count += 1;
            }
            count
        });
        assert_eq!(taken, [80, 16, 4]);
    }

    const QUOTA: PortLimit = PortLimit {
        quota: Quota::Ports,
        limit: 10,
    };

    #[test]
    fn ten_customers_at_their_quota_leave_the_rest() {
        let mut ports = allocator(200, &[], 0);
        for greedy in (1..=10).map(|customer| owner(customer, "db")) {
            while let Some(&port) = ports.candidate_ports(HOST, 0).first()
                && ports
                    .check(&greedy, (HOST, port).into(), Some(QUOTA))
                    .is_ok()
            {
                ports.set((HOST, port).into(), PortUse::Active(greedy.tenant));
            }
        }
        assert_eq!(ports.free_count(), 100);
    }

    #[test]
    fn busy_resource_leaves_part_of_the_quota_to_its_customers_others() {
        let mut ports = allocator(200, &[], 0);
        let request = |resource| LeaseRequest {
            owner: owner(1, resource),
            quota: Some(QUOTA),
            ..request(1, 7)
        };
        for _ in 0..100 {
            let port = ports.choose_dedicated(&request("busy"), HOST, &BTreeSet::new());
            let (port, owner, at_s) = retired(port.unwrap(), owner(1, "busy"), ports.now_s);
            ports.set((HOST, port).into(), PortUse::Retired { owner, at_s });
            ports.now_s += 1;
        }

        let mut others = 0;
        while let Ok(port) = ports.choose_dedicated(&request("other"), HOST, &BTreeSet::new()) {
            ports.set(
                (HOST, port).into(),
                PortUse::Active(owner(1, "other").tenant),
            );
            others += 1;
        }
        assert_eq!(others, 5);
    }

    #[test]
    fn resource_reuses_its_own_dedicated_port_only_when_ports_are_scarce() {
        let mut ports = allocator(4, &[retired(1, owner(1, "db"), 0)], MIN_REUSE_DELAY_S);
        assert_eq!(
            [1, 2, 1].map(|customer| lease(&mut ports, customer, 0).unwrap()),
            [2, 3, 1]
        );
    }

    #[test]
    fn one_customer_leaves_dedicated_ports_for_others() {
        let mut ports = allocator(100, &[], 0);
        let large = LeaseRequest {
            reserved: (1..=80).collect(),
            ..request(1, 7)
        };
        let refused = ports.choose_dedicated(&large, HOST, &BTreeSet::new());
        assert!(
            matches!(refused, Err(LeaseError::ShareExceeded { .. })),
            "{refused:?}"
        );
        let take_all =
            |customer| std::iter::from_fn(|| lease(&mut ports, customer, 7).ok()).count();
        assert_eq!([1, 2, 3].map(take_all), [80, 16, 4]);
        assert!(matches!(
            lease(&mut ports, 4, 0),
            Err(LeaseError::Exhausted { .. })
        ));
    }

    #[test]
    fn churn_never_moves_a_port_to_another_customer_during_its_quarantine() {
        const QUARANTINE_S: u64 = 60;
        let mut ports = PortAllocator::new(PortRange { low: 1, high: 40 }, QUARANTINE_S, 0);
        let mut rng = StdRng::seed_from_u64(1);
        let mut leased = BTreeMap::new();
        let mut released = BTreeMap::new();
        let mut moved = 0;
        let mut reused = 0;
        for _ in 0..20_000 {
            ports.now_s += rng.random_range(0..2);
            let now_s = ports.now_s;
            // The set of busy customers changes over time.
            let customer = 1 + now_s / 200 + rng.random_range(0..3);
            if let Ok(port) = lease(&mut ports, customer, rng.random()) {
                assert_eq!(leased.insert(port, customer), None);
                match released.remove(&port) {
                    Some((previous, at_s)) if previous == customer => {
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
            let port: u16 = rng.random_range(1..=40);
            if let Some(customer) = leased.remove(&port) {
                ports.set(
                    (HOST, port).into(),
                    PortUse::Retired {
                        owner: owner(customer, "db"),
                        at_s: now_s,
                    },
                );
                released.insert(port, (customer, now_s));
            }
        }
        assert!(
            moved > 100 && reused > 100,
            "moved {moved}, reused {reused}"
        );
        ports.now_s += QUARANTINE_S;
        assert_eq!(
            ports.counts(),
            PortCounts {
                leased: leased.len(),
                quarantined: 0,
                free: 40 - leased.len()
            }
        );
    }
}
