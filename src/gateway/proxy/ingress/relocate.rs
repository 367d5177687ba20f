//! Moves a resource's listener to another address.
//!
//! ```text
//! prepare_move ─▶ new address bound, old one still serves ─ commit ─▶ only the new address serves
//!                    └─ drop: nothing changes
//! ```

use std::{net::SocketAddr, sync::Arc};

use tokio::net::TcpListener;
use warren_core::id::{GroupId, Name};
use warren_store::{ListenerAddress, ListenerRecord, StoreError};

use super::{
    Ingress, IngressError, IngressInner, Reservation, ResourceKey, ResourceListener, bind,
    port_allocator::PortQuota,
};

/// A pending move: the new address is bound, but the old one still serves callers. Dropping this cancels the
/// move.
#[derive(Debug)]
pub struct ListenerMove {
    ingress: Arc<IngressInner>,
    key: ResourceKey,
    /// Prevents other tasks from binding an address for the resource during the move.
    reservation: Reservation,
    listener: TcpListener,
    /// The address that callers use until the commit.
    pub former: SocketAddr,
    pub address: SocketAddr,
}

impl Ingress {
    /// Binds a new address for a resource that is already listening. `listen` is `IP:PORT`, where port 0
    /// means any free port.
    ///
    /// # Errors
    ///
    /// Fails if the address is invalid or in use, or if the resource has no listener or is reserved.
    pub fn prepare_move(
        &self,
        group: GroupId,
        resource: &Name,
        listen: &str,
    ) -> Result<ListenerMove, IngressError> {
        let key = ResourceKey { group, resource: resource.clone() };
        self.inner.clone().prepare_move(key, listen, &PortQuota::Unlimited)
    }

    /// Like [`Ingress::prepare_move`], for an admin whose scope is one customer or group.
    ///
    /// # Errors
    ///
    /// Also fails for the reasons that [`Ingress::reserve_with_quota`] adds.
    pub fn prepare_move_with_quota(
        &self,
        group: GroupId,
        resource: &Name,
        listen: &str,
    ) -> Result<ListenerMove, IngressError> {
        let quota = self.inner.quota_for(group);
        self.inner.clone().prepare_move(ResourceKey { group, resource: resource.clone() }, listen, &quota)
    }

    /// Returns the resource that listens on `address`.
    pub fn resource_at(&self, address: SocketAddr) -> Option<(GroupId, Name)> {
        let entries = self.inner.listeners.lock();
        let (key, _) = entries.iter().find(|(_, entry)| entry.address == Some(address))?;
        Some((key.group, key.resource.clone()))
    }
}

impl ListenerMove {
    /// Switches callers to the new address. The old address refuses new connections, and open sessions
    /// continue.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be written, or has assigned the address to another resource.
    pub async fn commit(self) -> Result<(), IngressError> {
        let Self { ingress, key, reservation, listener, address, .. } = self;
        let _change = ingress.local_changes.begin(&key);
        let ResourceKey { group, resource } = key.clone();
        let record =
            ListenerRecord { group, resource, address: ListenerAddress::from_local(address, ingress.host) };
        ingress.store.listeners().upsert(&record).await.map_err(|error| match error {
            StoreError::AlreadyExists { .. } => IngressError::InUse { address },
            error => error.into(),
        })?;
        let stop = ingress.stop.child_token();
        let entry = ResourceListener::new(Some(address), stop.clone());
        let entry = ResourceListener { reserved: true, seen_in_store: true, ..entry };
        let old = ingress.listeners.lock().insert(key.clone(), entry);
        if let Some(old) = old {
            old.stop.cancel();
            ingress.quarantine_port(&key, &old);
        }
        ingress.clone().spawn_accept_loop(key, listener, stop);
        drop(reservation);
        Ok(())
    }
}

impl IngressInner {
    fn prepare_move(
        self: Arc<Self>,
        key: ResourceKey,
        listen: &str,
        quota: &PortQuota,
    ) -> Result<ListenerMove, IngressError> {
        let requested = bind::parse_listen_address(listen)?;
        let (reservation, former) = self.clone().reserve_existing(&key)?;
        let listener = self.bind_requested(&key, Some(requested), quota)?;
        let address = bind::local_address(&listener)?;
        Ok(ListenerMove { ingress: self, key, reservation, listener, former, address })
    }

    /// Reserves a listening resource until the returned reservation is dropped, and returns its current
    /// address.
    fn reserve_existing(
        self: Arc<Self>,
        key: &ResourceKey,
    ) -> Result<(Reservation, SocketAddr), IngressError> {
        let mut entries = self.listeners.lock();
        let free = entries.get_mut(key).filter(|entry| !entry.reserved);
        let Some((entry, address)) = free.and_then(|entry| entry.address.map(|address| (entry, address)))
        else {
            let address = SocketAddr::new(self.host, 0);
            return Err(IngressError::AlreadyListening { resource: key.resource.clone(), address });
        };
        entry.reserved = true;
        drop(entries);
        Ok((Reservation::for_existing_listener(self.clone(), key.clone(), address), address))
    }
}
