//! Binds the listen addresses of a config change before it is committed, so that a port that is in use fails the
//! change. A reserved socket accepts no callers until the config has its address.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Instant,
};

use tokio::net::TcpListener;
use tracing::warn;
use warren_core::{
    config::ListenAddress,
    id::{GroupId, Name},
    signed_config::{Setting, SignedConfig},
};
use warren_gateway_config::config::PortRange;
use warren_store::clock::{format_timestamp, now_s};

use super::{
    Ingress, IngressError, IngressInner, ResourceKey, bind,
    port_allocator::{PortDenial, PortQuota, UsedAddresses},
};

/// The rules for the ports of one change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortPolicy {
    /// Whether the customer's quota applies, and the quarantine of other groups' ports.
    pub has_quota: bool,
    /// Whether the change fails if no free port is left. Otherwise, the resource gets one later, within the quota.
    pub is_required: bool,
}

/// An address that is bound for a resource. Dropping this frees it, unless its listener has started.
#[derive(Debug)]
pub struct Reservation {
    ingress: Arc<IngressInner>,
    address: SocketAddr,
}

/// Binds the addresses of one change.
struct PortBinder<'a> {
    ingress: &'a Arc<IngressInner>,
    group: GroupId,
    used: UsedAddresses,
    /// The ports on each host that have not been tried yet. Listing them takes too long to do for each resource.
    free: BTreeMap<IpAddr, std::vec::IntoIter<u16>>,
}

impl PortPolicy {
    /// For a change that no user has asked for.
    pub const AUTOMATIC: Self = Self { has_quota: true, is_required: false };
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.ingress.reserved.lock().remove(&self.address);
    }
}

impl Ingress {
    /// Binds the new addresses in `settings`, which are changes to `base`. Replaces each port 0 with the port that the
    /// resource already has on that host, or else with a free one.
    ///
    /// # Errors
    ///
    /// Fails if an address is in use or not allowed by `policy`, or if a required port cannot be found.
    pub fn reserve_ports(
        &self,
        group: GroupId,
        base: &SignedConfig,
        settings: &mut [Setting],
        policy: PortPolicy,
    ) -> Result<Vec<Reservation>, IngressError> {
        let held =
            |name: &Name| base.resource(name).map(|known| known.listen).filter(|listen| listen.port != 0);
        // The addresses that the change takes from their resources. They are still bound, and can be handed over.
        let mut released = BTreeSet::new();
        for setting in settings.iter_mut() {
            let Setting::Resource(name, value) = setting else { continue };
            let Some(held) = held(name) else { continue };
            match value {
                Some(new) if new.listen == held => {}
                Some(new) if new.listen == (ListenAddress { port: 0, ..held }) => {
                    Arc::make_mut(new).listen = held
                }
                _ => _ = released.insert(self.local_address(held)),
            }
        }
        let moved = settings.iter_mut().filter_map(|setting| match setting {
            Setting::Resource(name, Some(new)) if held(name) != Some(new.listen) => Some((&*name, new)),
            _ => None,
        });
        let mut moved: Vec<_> = moved.collect();
        // A request for any free port must not get one that another resource names.
        moved.sort_by_key(|(_, new)| new.listen.port == 0);
        let mut binder = (!moved.is_empty()).then(|| PortBinder::new(&self.inner, group));
        let mut reservations = Vec::new();
        let mut shortage = None;
        for (name, new) in moved {
            let requested = self.local_address(new.listen);
            let Some(binder) = binder.as_mut().filter(|_| !released.remove(&requested)) else { continue };
            let is_optional = requested.port() == 0 && !policy.is_required;
            if let Some(error) = shortage.as_ref().filter(|_| is_optional) {
                self.report_missing_port(group, name, error);
                continue;
            }
            match binder.reserve(name, requested, policy.has_quota || is_optional) {
                Ok(reservation) => {
                    Arc::make_mut(new).listen.port = reservation.address.port();
                    reservations.push(reservation);
                }
                Err(error @ (IngressError::NoFreePort { .. } | IngressError::QuotaExceeded { .. }))
                    if is_optional =>
                {
                    self.report_missing_port(group, name, shortage.insert(error));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(reservations)
    }

    /// Binds one address, where port 0 means any free port. An address that the resource has is an error.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::reserve_ports`].
    pub fn reserve(
        &self,
        group: GroupId,
        resource: &Name,
        address: SocketAddr,
        has_quota: bool,
    ) -> Result<Reservation, IngressError> {
        PortBinder::new(&self.inner, group).reserve(resource, address, has_quota)
    }

    /// Returns whether the ports that `groups` hold or have reserved fit in one customer's quota. Unlike the check
    /// for each reservation, this can include groups that do not exist yet.
    pub fn is_within_quota(&self, groups: &BTreeSet<GroupId>) -> bool {
        let mut used = self.inner.used_addresses();
        // The quota decides whether one more port may be added.
        let Some((&last, _)) = used.iter().find(|(_, group)| groups.contains(group)) else { return true };
        used.remove(&last);
        self.inner.ports.lock().check_quota(groups, &used).is_ok()
    }

    fn report_missing_port(&self, group: GroupId, resource: &Name, error: &IngressError) {
        let key = ResourceKey { group, resource: resource.clone() };
        if self.inner.port_errors.lock().insert(key, error.describe_for_status()).is_none() {
            warn!(%group, %resource, error = error as &dyn Error, "failed to assign a listen address to resource");
        }
    }
}

impl Reservation {
    pub const fn address(&self) -> SocketAddr {
        self.address
    }
}

impl IngressInner {
    fn used_addresses(&self) -> UsedAddresses {
        let mut used: UsedAddresses =
            self.listeners.lock().iter().map(|(key, listener)| (listener.address, key.group)).collect();
        used.extend(self.reserved.lock().iter().map(|(address, (group, _))| (*address, *group)));
        used
    }
}

impl<'a> PortBinder<'a> {
    fn new(ingress: &'a Arc<IngressInner>, group: GroupId) -> Self {
        Self { ingress, group, used: ingress.used_addresses(), free: BTreeMap::new() }
    }

    fn reserve(
        &mut self,
        resource: &Name,
        requested: SocketAddr,
        has_quota: bool,
    ) -> Result<Reservation, IngressError> {
        let key = ResourceKey { group: self.group, resource: resource.clone() };
        // All groups of one customer share a quota.
        let quota = if has_quota {
            PortQuota::Shared(self.ingress.registry.directory().customer_groups(self.group))
        } else {
            PortQuota::Unlimited
        };
        let socket = match requested.port() {
            0 => self.bind_free_port(&key, requested.ip(), &quota)?,
            _ => self.bind_exact(&key, requested, &quota)?,
        };
        let address = bind::local_address(&socket)?;
        self.used.insert(address, self.group);
        self.ingress.reserved.lock().insert(address, (self.group, socket));
        Ok(Reservation { ingress: self.ingress.clone(), address })
    }

    fn bind_exact(
        &self,
        key: &ResourceKey,
        address: SocketAddr,
        quota: &PortQuota,
    ) -> Result<TcpListener, IngressError> {
        let range = self.ingress.dedicated.range;
        if range.contains(address.port()) {
            return Err(IngressError::InDedicatedRange { port: address.port(), range });
        }
        let permitted = self.ingress.ports.lock().check_quota_and_quarantine(
            key,
            address,
            &self.used,
            quota,
            Instant::now(),
        );
        permitted.map_err(|denied| denied.into_error(address))?;
        if !self.used.contains_key(&address) {
            return bind::bind_resource_port(address, self.ingress.dead_peer_timeout);
        }
        let listeners = self.ingress.listeners.lock();
        Err(
            match listeners
                .iter()
                .find(|(other, listener)| other.group == key.group && listener.address == address)
            {
                Some((other, _)) => {
                    IngressError::UsedByResource { address, resource: other.resource.clone() }
                }
                None => IngressError::InUse { address },
            },
        )
    }

    fn bind_free_port(
        &mut self,
        key: &ResourceKey,
        host: IpAddr,
        quota: &PortQuota,
    ) -> Result<TcpListener, IngressError> {
        let previous = self.ingress.ports.lock().previous_port(key, host);
        if let Some(socket) = previous.and_then(|port| self.bind_exact(key, (host, port).into(), quota).ok())
        {
            return Ok(socket);
        }
        if !self.free.contains_key(&host) {
            let ports = self.ingress.ports.lock().candidate_ports(
                key,
                host,
                &self.used,
                quota,
                rand::random(),
                Instant::now(),
            );
            self.free.insert(host, ports.map_err(|denied| denied.into_error((host, 0).into()))?.into_iter());
        }
        while let Some(port) = self.free.get_mut(&host).and_then(Iterator::next) {
            match self.bind_exact(key, (host, port).into(), quota) {
                Err(
                    IngressError::InUse { .. }
                    | IngressError::UsedByResource { .. }
                    | IngressError::Quarantined { .. },
                ) => {}
                result => return result,
            }
        }
        let PortRange { low, high } = self.ingress.range;
        Err(IngressError::NoFreePort { low, high })
    }
}

impl PortDenial {
    fn into_error(self, address: SocketAddr) -> IngressError {
        match self {
            Self::Quarantined(left) => {
                IngressError::Quarantined { address, until: format_timestamp(now_s() + left.as_secs()) }
            }
            Self::QuotaExceeded { held } => IngressError::QuotaExceeded { held },
        }
    }
}
