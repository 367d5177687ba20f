//! Reserves a listen address for a resource that is about to be created.
//!
//! ```text
//! reserve ─▶ bound, not accepting ─ persist ─▶ saved in the store ─ commit ─▶ accepting
//!               └─ drop: unbound                  └─ release: unbound and deleted
//! ```

use std::{
    collections::{BTreeSet, btree_map},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Instant,
};

use tokio::net::TcpListener;
use warren_core::id::GroupId;
use warren_gateway_config::config::PortRange;
use warren_store::{
    ListenerAddress, ListenerRecord, StoreError,
    clock::{format_timestamp, now_s},
};

use super::{
    Ingress, IngressError, IngressInner, ResourceKey, ResourceListener, bind,
    port_allocator::{PortDenial, PortQuota, UsedAddresses},
};

/// An address that is bound for a resource but not accepting yet. Dropping this frees the address.
#[derive(Debug)]
pub struct Reservation {
    ingress: Arc<IngressInner>,
    key: ResourceKey,
    address: SocketAddr,
    listener: Option<TcpListener>,
    /// The address has been saved in the store.
    persisted: bool,
    /// The resource already had this listener, which dropping the reservation leaves unchanged.
    preexisting: bool,
}

impl Reservation {
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Saves the address in the store, so that the resource keeps it even if this process dies before the
    /// commit. If the resource is never created, the address is released like that of a deleted resource.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be written, or has already assigned this address or this resource
    /// differently.
    pub async fn persist(&mut self) -> Result<(), IngressError> {
        if self.persisted {
            return Ok(());
        }
        let ResourceKey { group, resource } = self.key.clone();
        let address = ListenerAddress::from_local(self.address, self.ingress.host);
        let record = ListenerRecord { group, resource, address };
        let stored =
            self.ingress.store.listeners().get_or_insert(&record).await.map_err(|error| match error {
                // The store has assigned the address to a resource that is waiting to bind it.
                StoreError::AlreadyExists { .. } => IngressError::InUse { address: self.address },
                error => error.into(),
            })?;
        if stored != record {
            // Another gateway was faster.
            let address = stored.address.to_local(self.ingress.host);
            return Err(IngressError::AlreadyListening { resource: stored.resource, address });
        }
        self.persisted = true;
        Ok(())
    }

    /// Releases the address and removes it from the store. An address that the resource had before this
    /// reservation is kept, because the resource may exist even though the request was rejected.
    /// Reconciliation releases it if not.
    pub async fn release(self) {
        if !self.preexisting {
            self.ingress.close(&self.key).await;
        }
    }

    /// Saves the address if necessary, starts accepting connections and returns the address.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::persist`], or if the listener was closed in the meantime.
    pub async fn commit(mut self) -> Result<SocketAddr, IngressError> {
        self.persist().await?;
        let stop = self.ingress.listeners.lock().get_mut(&self.key).map(|entry| {
            entry.reserved = false;
            entry.stop.clone()
        });
        let Some(stop) = stop else {
            // The resource was closed meanwhile.
            self.ingress.delete_from_store(&self.key).await;
            return Err(IngressError::Stopping);
        };
        if let Some(listener) = self.listener.take() {
            self.ingress.clone().spawn_accept_loop(self.key.clone(), listener, stop);
        }
        Ok(self.address)
    }

    /// Creates the reservation for an existing listener that the caller has marked as reserved.
    pub(super) const fn for_existing_listener(
        ingress: Arc<IngressInner>,
        key: ResourceKey,
        address: SocketAddr,
    ) -> Self {
        Self { ingress, key, address, listener: None, persisted: true, preexisting: true }
    }

    pub(super) fn bind(
        &mut self,
        requested: Option<SocketAddr>,
        quota: &PortQuota,
    ) -> Result<(), IngressError> {
        let listener = self.ingress.bind_requested(&self.key, requested, quota)?;
        let address = bind::local_address(&listener)?;
        if let Some(entry) = self.ingress.listeners.lock().get_mut(&self.key) {
            entry.address = Some(address);
        }
        (self.address, self.listener) = (address, Some(listener));
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut entries = self.ingress.listeners.lock();
        if let btree_map::Entry::Occupied(mut entry) = entries.entry(self.key.clone())
            && entry.get().reserved
        {
            if self.preexisting {
                entry.get_mut().reserved = false;
            } else {
                entry.remove();
            }
        }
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

impl Ingress {
    /// Returns whether the ports that `groups` hold or have reserved fit in one customer's quota. Unlike the check
    /// for each reservation, this can include groups that do not exist yet.
    pub fn is_within_quota(&self, groups: &BTreeSet<GroupId>) -> bool {
        let mut used = self.inner.used_addresses();
        // The quota decides whether one more port may be added.
        let Some((&last, _)) = used.iter().find(|(_, group)| groups.contains(group)) else { return true };
        used.remove(&last);
        self.inner.ports.lock().check_quota(groups, &used).is_ok()
    }
}

impl IngressInner {
    fn used_addresses(&self) -> UsedAddresses {
        let entries = self.listeners.lock();
        entries.iter().filter_map(|(key, entry)| Some((entry.address?, key.group))).collect()
    }

    /// Binds the requested address or, without one, any free port on the ingress host.
    pub(super) fn bind_requested(
        &self,
        key: &ResourceKey,
        requested: Option<SocketAddr>,
        quota: &PortQuota,
    ) -> Result<TcpListener, IngressError> {
        match requested {
            Some(address) if address.port() == 0 => self.bind_free_port(key, address.ip(), quota),
            Some(address) => self.bind_exact(key, address, quota),
            None => self.bind_free_port(key, self.host, quota),
        }
    }

    fn bind_exact(
        &self,
        key: &ResourceKey,
        address: SocketAddr,
        quota: &PortQuota,
    ) -> Result<TcpListener, IngressError> {
        if self.dedicated.range.contains(address.port()) {
            return Err(IngressError::InDedicatedRange { port: address.port(), range: self.dedicated.range });
        }
        let used = self.used_addresses();
        let permitted =
            self.ports.lock().check_quota_and_quarantine(key, address, &used, quota, Instant::now());
        permitted.map_err(|denied| denied.into_error(address))?;
        bind::bind_resource_port(address, self.dead_peer_timeout).map_err(|error| {
            let entries = self.listeners.lock();
            let mut ours = entries.iter().filter(|(other, _)| other.group == key.group);
            match (error, ours.find(|(_, entry)| entry.address == Some(address))) {
                (IngressError::InUse { address }, Some((ResourceKey { resource, .. }, _))) => {
                    IngressError::UsedByResource { address, resource: resource.clone() }
                }
                (error, _) => error,
            }
        })
    }

    fn bind_free_port(
        &self,
        key: &ResourceKey,
        host: IpAddr,
        quota: &PortQuota,
    ) -> Result<TcpListener, IngressError> {
        let used = self.used_addresses();
        let candidates =
            self.ports.lock().candidate_ports(key, host, &used, quota, rand::random(), Instant::now());
        let candidates = candidates.map_err(|denied| denied.into_error(SocketAddr::new(host, 0)))?;
        if let Some(listener) = bind::bind_first_free(host, candidates, self.dead_peer_timeout)? {
            return Ok(listener);
        }
        self.ports.lock().mark_exhausted(host, Instant::now());
        Err(self.no_free_port_error())
    }

    pub(super) const fn no_free_port_error(&self) -> IngressError {
        let PortRange { low, high } = self.range;
        IngressError::NoFreePort { low, high }
    }

    /// Reserves the resource's existing address, if it matches the request and is not already reserved.
    pub(super) fn reserve_matching_address(
        self: Arc<Self>,
        key: &ResourceKey,
        requested: Option<SocketAddr>,
    ) -> Result<Option<Reservation>, IngressError> {
        let matches_request = |address: &SocketAddr| match requested {
            Some(requested) => {
                requested.ip() == address.ip() && [0, address.port()].contains(&requested.port())
            }
            None => address.ip() == self.host,
        };
        let held = {
            let mut entries = self.listeners.lock();
            let entry = entries.get_mut(key).filter(|entry| !entry.reserved && !self.stop.is_cancelled());
            let address = entry.as_ref().and_then(|entry| entry.address).filter(matches_request);
            let Some((entry, address)) = entry.zip(address) else { return Ok(None) };
            entry.reserved = true;
            Reservation {
                ingress: self.clone(),
                key: key.clone(),
                address,
                listener: None,
                // A peer gateway may have removed the address from the store.
                persisted: false,
                preexisting: true,
            }
        };
        // Never return an address that another process has bound.
        self.bind_stored_address(key)?;
        Ok(Some(held))
    }

    /// Inserts a reserved entry without an address, so that nothing else binds one for the resource
    /// concurrently.
    pub(super) fn reserve_new(self: Arc<Self>, key: ResourceKey) -> Result<Reservation, IngressError> {
        if self.stop.is_cancelled() {
            return Err(IngressError::Stopping);
        }
        let address = SocketAddr::new(self.host, 0);
        let mut entries = self.listeners.lock();
        match entries.entry(key.clone()) {
            btree_map::Entry::Occupied(entry) => {
                let address = entry.get().address.unwrap_or(address);
                return Err(IngressError::AlreadyListening { resource: key.resource, address });
            }
            btree_map::Entry::Vacant(slot) => {
                slot.insert(ResourceListener {
                    reserved: true,
                    ..ResourceListener::new(None, self.stop.child_token())
                });
            }
        }
        drop(entries);
        Ok(Reservation { ingress: self, key, address, listener: None, persisted: false, preexisting: false })
    }
}
