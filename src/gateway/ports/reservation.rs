//! Binds the listen addresses of a config change before it is committed, so that a port that is in
//! use fails the change. A reserved socket accepts no callers until the config has its address.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use tracing::warn;
use warren_core::{
    config::ListenAddress,
    group::signed_config::{ResourceSetting, Setting, SignedConfig},
    id::{GroupId, Name},
    limits::quota::Quota,
};
use warren_gateway_config::config::PortRange;
use warren_net::listener::Listener;
use warren_store::{
    PortOwner, QUARANTINE_S, Records, RetiredPort, Scope, StoreError, clock::now_s,
};

use super::{
    Ingress, IngressError, ReservedSocket, ResourceKey, bind,
    port_allocator::{PortAllocator, PortUse},
};

/// The port of a request for any free one, and of a resource that has none yet.
const ANY_PORT: u16 = 0;

/// Which ports a request may have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortRules {
    /// The tenant's quota applies, and so does the quarantine of other resources' ports.
    Tenant,
    /// Any port that is free, for a user who administers all tenants.
    Unrestricted,
}

/// The rules for the ports of one change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortPolicy {
    /// The rules for the change's author.
    pub rules: PortRules,
    /// Whether the ports come from an old revision.
    pub is_rollback: bool,
    /// Whether the change fails if no free port is left. Otherwise, the resource gets one later,
    /// within the quota.
    pub is_required: bool,
}

/// An address that is bound for a resource. Dropping this frees it, unless its listener has
/// started.
#[derive(Debug)]
pub struct Reservation {
    ingress: Arc<Ingress>,
    address: SocketAddr,
}

/// Binds the addresses of one change.
#[derive(Debug)]
pub struct PortBinder {
    ingress: Arc<Ingress>,
    allocator: PortAllocator,
    /// The ports on each host that have not been tried yet. Listing them takes too long to do for
    /// each resource.
    free: BTreeMap<IpAddr, std::vec::IntoIter<u16>>,
}

impl PortRules {
    /// Returns the rules for a user with this scope.
    pub fn for_scope(scope: &Scope) -> Self {
        match scope {
            Scope::All => Self::Unrestricted,
            _ => Self::Tenant,
        }
    }
}

impl PortPolicy {
    /// For a change that no user has asked for.
    pub const AUTOMATIC: Self = Self {
        rules: PortRules::Tenant,
        is_rollback: false,
        is_required: false,
    };

    /// Whether the change succeeds even if the request for `address` does not.
    const fn is_optional(self, address: SocketAddr) -> bool {
        address.port() == ANY_PORT && !self.is_required
    }

    /// Returns the rules for one address. They are lifted only for a port that the author has
    /// chosen or insists on, and nobody has chosen those of an old revision.
    const fn rules_for(self, address: SocketAddr) -> PortRules {
        if self.is_rollback || self.is_optional(address) {
            PortRules::Tenant
        } else {
            self.rules
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.ingress.reserved.lock().remove(&self.address);
    }
}

impl Reservation {
    pub(super) fn new(
        ingress: &Arc<Ingress>,
        group: GroupId,
        address: SocketAddr,
        socket: Listener,
    ) -> Self {
        ingress
            .reserved
            .lock()
            .insert(address, ReservedSocket { group, socket });
        Self {
            ingress: ingress.clone(),
            address,
        }
    }

    pub const fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Ingress {
    /// Binds the new addresses in `settings`, which are changes to `base`. Replaces each port 0
    /// with the port that the resource already has on that host, or else with a free one. A
    /// resource that changes its type loses its port, and one whose port would be closed gets none.
    ///
    /// # Errors
    ///
    /// Fails if an address is in use or not allowed by `policy`, if a required port cannot be
    /// found, or if the store cannot be read.
    pub async fn reserve_ports(
        self: &Arc<Self>,
        group: GroupId,
        base: &SignedConfig,
        settings: &mut [Setting],
        policy: PortPolicy,
    ) -> Result<Vec<Reservation>, IngressError> {
        let mut released = self.keep_or_release_ports(base, settings)?;
        // A tenant cannot pass a port from one resource to another, whose callers would reach the
        // wrong target. The port goes into quarantine instead.
        if policy.rules == PortRules::Tenant {
            released.clear();
        }

        let moved = moved_resources(base, settings);
        if moved.is_empty() {
            return Ok(Vec::new());
        }

        let mut binder = self.port_binder().await?;
        let tenant = self.registry.directory().tenant(group);
        let mut reservations = Vec::new();
        let mut shortage = None;
        for (name, new) in moved {
            let requested = self.local_address(new.listen);
            // It is still bound, and is handed over.
            if released.remove(&requested) {
                continue;
            }

            let is_optional = policy.is_optional(requested);
            // Searching the range again for each further resource would find nothing either.
            if is_optional && let Some(error) = shortage.as_ref() {
                self.report_missing_port(group, name, error);
                continue;
            }

            let owner = PortOwner {
                tenant,
                group,
                resource: name.clone(),
                resource_type: new.resource.resource_type(),
            };
            match binder.reserve(&owner, requested, policy.rules_for(requested)) {
                Ok(reservation) => {
                    Arc::make_mut(new).listen.port = reservation.address.port();
                    reservations.push(reservation);
                }
                Err(error) if is_optional && is_shortage(&error) => {
                    self.report_missing_port(group, name, &error);
                    shortage = Some(error);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(reservations)
    }

    /// Returns a binder that knows which addresses are in use or retired now.
    pub async fn port_binder(self: &Arc<Self>) -> Result<PortBinder, StoreError> {
        let used = self.list_used_addresses();

        // Read these second, so that an address that is retired meanwhile is in one of the lists.
        let retired = self
            .store
            .listeners()
            .list_retired(self.range.low, self.range.high)
            .await?;

        let mut allocator = PortAllocator::new(self.range, QUARANTINE_S, now_s());
        for RetiredPort {
            address,
            owner,
            retired_s,
        } in retired
        {
            allocator.set(
                self.local_address(address),
                PortUse::Retired {
                    owner,
                    at_s: retired_s,
                },
            );
        }
        for (address, group) in used {
            if !self.dedicated.range.contains(address.port()) {
                allocator.set(
                    address,
                    PortUse::Active(self.registry.directory().tenant(group)),
                );
            }
        }

        let doubt = self.store.view().read(Records::restore_doubt);
        if let Some(doubt) = doubt
            && doubt.affects_listen_ports(now_s())
        {
            allocator.doubt = Some(self.safe_reserve(&doubt));
        }

        Ok(PortBinder {
            ingress: self.clone(),
            allocator,
            free: BTreeMap::new(),
        })
    }

    /// Returns the addresses of the listeners and of the reservations, each with its group.
    fn list_used_addresses(&self) -> Vec<(SocketAddr, GroupId)> {
        let mut used = Vec::new();
        for (key, listener) in self.listeners.lock().iter() {
            used.push((listener.address, key.group));
        }
        for (address, reserved) in self.reserved.lock().iter() {
            used.push((*address, reserved.group));
        }
        used
    }

    /// Gives each resource that asks for any port the one that it has. Returns the addresses that
    /// resources give up.
    fn keep_or_release_ports(
        &self,
        base: &SignedConfig,
        settings: &mut [Setting],
    ) -> Result<BTreeSet<SocketAddr>, IngressError> {
        let mut released = BTreeSet::new();
        for setting in settings {
            let Setting::Resource(name, value) = setting else {
                continue;
            };
            let Some(held) = held_address(base, name) else {
                continue;
            };

            let address = self.local_address(held);
            let Some(new) = value else {
                released.insert(address);
                continue;
            };

            let changes_type = base.resource_type(name) != Some(new.resource.resource_type());
            let any_port_on_same_host = ListenAddress {
                port: ANY_PORT,
                ..held
            };
            if changes_type {
                if new.listen.port == held.port {
                    return Err(IngressError::TypeChanged {
                        address,
                        resource: name.clone(),
                    });
                }
                released.insert(address);
            } else if new.listen == any_port_on_same_host {
                Arc::make_mut(new).listen = held;
            } else if new.listen != held {
                released.insert(address);
            }
        }
        Ok(released)
    }

    fn report_missing_port(&self, group: GroupId, resource: &Name, error: &IngressError) {
        let key = ResourceKey {
            group,
            resource: resource.clone(),
        };
        if self
            .port_errors
            .lock()
            .insert(key, error.describe_for_status())
            .is_none()
        {
            warn!(%group, %resource, error = error as &dyn Error, "failed to assign a listen address to resource");
        }
    }
}

/// Returns whether `error` means that there is no port to be had, whatever the resource.
const fn is_shortage(error: &IngressError) -> bool {
    matches!(
        error,
        IngressError::NoFreePort { .. }
            | IngressError::ShareExceeded { .. }
            | IngressError::QuotaExceeded(_)
            | IngressError::StoreRestored
    )
}

/// Returns the resources that need an address other than the one that they hold.
fn moved_resources<'a>(
    base: &SignedConfig,
    settings: &'a mut [Setting],
) -> Vec<(&'a Name, &'a mut Arc<ResourceSetting>)> {
    let moved = settings.iter_mut().filter_map(|setting| match setting {
        Setting::Resource(name, Some(new)) if held_address(base, name) != Some(new.listen) => {
            Some((&*name, new))
        }
        _ => None,
    });
    let mut moved: Vec<_> = moved.collect();
    moved.retain(|(_, new)| new.listen.port != ANY_PORT || !new.resource.is_port_closed());
    // A request for any free port must not get one that another resource names.
    moved.sort_by_key(|(_, new)| new.listen.port == ANY_PORT);
    moved
}

fn held_address(config: &SignedConfig, resource: &Name) -> Option<ListenAddress> {
    config
        .resource(resource)
        .map(|known| known.listen)
        .filter(|listen| listen.port != ANY_PORT)
}

impl PortBinder {
    /// Binds one address, where port 0 means any free port.
    ///
    /// # Errors
    ///
    /// Fails if the address is in use, even by `owner`, or is not allowed, or if no port is free.
    pub fn reserve(
        &mut self,
        owner: &PortOwner,
        requested: SocketAddr,
        rules: PortRules,
    ) -> Result<Reservation, IngressError> {
        // An administrator who names a port takes the risk, and can so repair a resource.
        let is_named = requested.port() != ANY_PORT;
        if is_named && rules == PortRules::Tenant {
            self.allocator.check_named(owner, requested)?;
        }

        let socket = if is_named {
            self.bind_exact(owner, requested, rules)?
        } else {
            self.bind_free_port(owner, requested.ip(), rules)?
        };
        let address = bind::local_address(&socket)?;
        self.allocator.set(address, PortUse::Active(owner.tenant));
        Ok(Reservation::new(
            &self.ingress,
            owner.group,
            address,
            socket,
        ))
    }

    fn bind_exact(
        &self,
        owner: &PortOwner,
        address: SocketAddr,
        rules: PortRules,
    ) -> Result<Listener, IngressError> {
        let range = self.ingress.dedicated.range;
        if range.contains(address.port()) {
            return Err(IngressError::InDedicatedRange {
                port: address.port(),
                range,
            });
        }

        if rules == PortRules::Tenant {
            let quota = self.ingress.port_quota(owner.tenant, Quota::Ports);
            self.allocator.check(owner, address, quota)?;
        }
        if !self.allocator.is_used(address) {
            return self.ingress.bind_port(address);
        }

        let listeners = self.ingress.listeners.lock();
        let own = listeners
            .iter()
            .find(|(key, listener)| key.group == owner.group && listener.address == address);
        // The resources of other groups must not be named.
        match own {
            Some((key, _)) => Err(IngressError::UsedByResource {
                address,
                resource: key.resource.clone(),
            }),
            None => Err(IngressError::InUse { address }),
        }
    }

    fn bind_free_port(
        &mut self,
        owner: &PortOwner,
        host: IpAddr,
        rules: PortRules,
    ) -> Result<Listener, IngressError> {
        if let Some(port) = self.allocator.previous_port(owner, host)
            && !self.may_have_unknown_owner((host, port).into())
            && let Ok(socket) = self.bind_exact(owner, (host, port).into(), rules)
        {
            return Ok(socket);
        }

        while let Some(port) = self.next_candidate(host) {
            let address = SocketAddr::new(host, port);
            if self.may_have_unknown_owner(address) {
                continue;
            }
            match self.bind_exact(owner, address, rules) {
                Err(
                    IngressError::InUse { .. }
                    | IngressError::UsedByResource { .. }
                    | IngressError::Quarantined { .. }
                    | IngressError::CarriedTokens { .. },
                ) => {}
                result => return result,
            }
        }

        // After a restore, only the top of the range was searched. Widening it is not the remedy.
        if self.allocator.doubt.is_some() {
            return Err(IngressError::StoreRestored);
        }
        let PortRange { low, high } = self.ingress.range;
        Err(IngressError::NoFreePort { low, high })
    }

    /// Returns whether `address` may belong to a change that a restore has lost, or that this
    /// process has yet to read.
    fn may_have_unknown_owner(&self, address: SocketAddr) -> bool {
        self.allocator.may_be_lost(address.port()) || self.ingress.is_bound_by_predecessor(address)
    }

    /// Returns the next port on `host` that has not been tried yet.
    fn next_candidate(&mut self, host: IpAddr) -> Option<u16> {
        let untried = self.free.entry(host).or_insert_with(|| {
            self.allocator
                .candidate_ports(host, rand::random())
                .into_iter()
        });
        untried.next()
    }
}
