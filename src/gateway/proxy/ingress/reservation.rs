//! Reserves a listen address for a resource that is about to be created.
//!
//! ```text
//! reserve ─▶ bound, not accepting ─ persist ─▶ saved in the store ─ commit ─▶ accepting
//!               └─ drop: unbound                  └─ release: unbound and deleted
//! ```

use std::{
    collections::btree_map,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Instant,
};

use tokio::{net::TcpListener, sync::watch};
use warren_gateway_config::config::PortRange;
use warren_store::{
    ListenAt, ListenerRecord, StoreError,
    clock::{moment, now_s},
};

use super::{
    Entry, IngressError, Shared, Wanted, bind,
    ports::{Claim, Denied, Taken},
};

/// An address that is bound for a resource but not accepting yet. Dropping this frees the address.
#[derive(Debug)]
pub struct Reservation {
    shared: Arc<Shared>,
    key: Wanted,
    address: SocketAddr,
    listener: Option<TcpListener>,
    /// The address has been saved in the store.
    kept: bool,
    /// The resource already had this listener, which dropping the reservation leaves unchanged.
    taken_up: bool,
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
    pub async fn keep(&mut self) -> Result<(), IngressError> {
        if self.kept {
            return Ok(());
        }
        let Wanted { group, resource } = self.key.clone();
        let at = ListenAt::of(self.address, self.shared.host);
        let record = ListenerRecord { group, resource, at };
        let kept =
            self.shared.store.listeners().get_or_insert(&record).await.map_err(|error| match error {
                // The store has assigned the address to a resource that is waiting to bind it.
                StoreError::Taken { .. } => IngressError::InUse { address: self.address },
                error => error.into(),
            })?;
        if kept != record {
            // Another gateway was faster.
            let address = kept.at.on(self.shared.host);
            return Err(IngressError::Listening { resource: kept.resource, address });
        }
        self.kept = true;
        Ok(())
    }

    /// Releases the address and removes it from the store, unless the resource already had it. A rejected
    /// request does not prove that the resource is missing, so that case is left to reconciliation.
    pub async fn release(self) {
        if !self.taken_up {
            self.shared.close(&self.key).await;
        }
    }

    /// Saves the address if necessary, starts accepting connections and returns the address.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::persist`], or if the listener was closed in the meantime.
    pub async fn commit(mut self) -> Result<SocketAddr, IngressError> {
        self.keep().await?;
        let stop = self.shared.entries.lock().get_mut(&self.key).map(|entry| {
            entry.reserved = false;
            entry.stop.clone()
        });
        let Some(stop) = stop else {
            // The resource was closed meanwhile.
            self.shared.forget(&self.key).await;
            return Err(IngressError::Stopping);
        };
        if let Some(listener) = self.listener.take() {
            self.shared.clone().accept(self.key.clone(), listener, stop);
        }
        Ok(self.address)
    }
}

impl Reservation {
    /// Creates the reservation for an existing listener that the caller has marked as reserved.
    pub(super) const fn of_listening(shared: Arc<Shared>, key: Wanted, address: SocketAddr) -> Self {
        Self { shared, key, address, listener: None, kept: true, taken_up: true }
    }

    pub(super) fn bind(&mut self, wish: Option<SocketAddr>, claim: &Claim) -> Result<(), IngressError> {
        let listener = self.shared.bind_wish(&self.key, wish, claim)?;
        let address = bind::local_address(&listener)?;
        if let Some(entry) = self.shared.entries.lock().get_mut(&self.key) {
            entry.address = Some(address);
        }
        (self.address, self.listener) = (address, Some(listener));
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut entries = self.shared.entries.lock();
        if let btree_map::Entry::Occupied(mut entry) = entries.entry(self.key.clone())
            && entry.get().reserved
        {
            if self.taken_up {
                entry.get_mut().reserved = false;
            } else {
                entry.remove();
            }
        }
    }
}

impl Denied {
    fn of(self, address: SocketAddr) -> IngressError {
        match self {
            Self::Rests(left) => IngressError::Resting { address, until: moment(now_s() + left.as_secs()) },
            Self::Share { held } => IngressError::NoShare { held },
        }
    }
}

impl Shared {
    fn taken(&self) -> Taken {
        let entries = self.entries.lock();
        entries.iter().filter_map(|(key, entry)| Some((entry.address?, key.group))).collect()
    }

    /// Binds the requested address or, without one, any free port on the ingress host.
    pub(super) fn bind_wish(
        &self,
        key: &Wanted,
        wish: Option<SocketAddr>,
        claim: &Claim,
    ) -> Result<TcpListener, IngressError> {
        match wish {
            Some(address) if address.port() == 0 => self.bind_any(key, address.ip(), claim),
            Some(address) => self.bind_wished(key, address, claim),
            None => self.bind_any(key, self.host, claim),
        }
    }

    fn bind_wished(
        &self,
        key: &Wanted,
        address: SocketAddr,
        claim: &Claim,
    ) -> Result<TcpListener, IngressError> {
        let taken = self.taken();
        let permitted = self.ports.lock().permits(key, address, &taken, claim, Instant::now());
        permitted.map_err(|denied| denied.of(address))?;
        bind::bind_for_callers(address, self.dead_peer_timeout).map_err(|error| {
            let entries = self.entries.lock();
            let mut ours = entries.iter().filter(|(other, _)| other.group == key.group);
            match (error, ours.find(|(_, entry)| entry.address == Some(address))) {
                (IngressError::InUse { address }, Some((Wanted { resource, .. }, _))) => {
                    IngressError::Ours { address, resource: resource.clone() }
                }
                (error, _) => error,
            }
        })
    }

    fn bind_any(&self, key: &Wanted, host: IpAddr, claim: &Claim) -> Result<TcpListener, IngressError> {
        let taken = self.taken();
        let tries = self.ports.lock().tries(key, host, &taken, claim, rand::random(), Instant::now());
        let tries = tries.map_err(|denied| denied.of(SocketAddr::new(host, 0)))?;
        if let Some(listener) = bind::bind_any(host, tries, self.dead_peer_timeout)? {
            return Ok(listener);
        }
        self.ports.lock().none_free(host, Instant::now());
        Err(self.no_port())
    }

    pub(super) const fn no_port(&self) -> IngressError {
        let PortRange { low, high } = self.range;
        IngressError::NoPort { low, high }
    }

    /// Reserves the resource's existing address, if it matches the request and is not already reserved.
    pub(super) fn take_up(
        self: Arc<Self>,
        key: &Wanted,
        wish: Option<SocketAddr>,
    ) -> Result<Option<Reservation>, IngressError> {
        let fits = |address: &SocketAddr| match wish {
            Some(wish) => wish.ip() == address.ip() && [0, address.port()].contains(&wish.port()),
            None => address.ip() == self.host,
        };
        let held = {
            let mut entries = self.entries.lock();
            let entry = entries.get_mut(key).filter(|entry| !entry.reserved && !self.stop.is_cancelled());
            let address = entry.as_ref().and_then(|entry| entry.address).filter(fits);
            let Some((entry, address)) = entry.zip(address) else { return Ok(None) };
            entry.reserved = true;
            Reservation {
                shared: self.clone(),
                key: key.clone(),
                address,
                listener: None,
                // A peer gateway may have removed the address from the store.
                kept: false,
                taken_up: true,
            }
        };
        // Never return an address that another process has bound.
        self.bind_restored(key)?;
        Ok(Some(held))
    }

    /// Inserts a reserved entry without an address, so that nothing else binds one for the resource
    /// concurrently.
    pub(super) fn claim(self: Arc<Self>, key: Wanted) -> Result<Reservation, IngressError> {
        if self.stop.is_cancelled() {
            return Err(IngressError::Stopping);
        }
        let unspecified = SocketAddr::new(self.host, 0);
        let mut entries = self.entries.lock();
        match entries.entry(key.clone()) {
            btree_map::Entry::Occupied(entry) => {
                let address = entry.get().address.unwrap_or(unspecified);
                return Err(IngressError::Listening { resource: key.resource, address });
            }
            btree_map::Entry::Vacant(place) => {
                let stop = self.stop.child_token();
                let entry = Entry {
                    address: None,
                    stop,
                    waits: None,
                    reserved: true,
                    seen_in_store: false,
                    open: watch::Sender::new(true),
                };
                place.insert(entry);
            }
        }
        drop(entries);
        Ok(Reservation {
            shared: self,
            key,
            address: unspecified,
            listener: None,
            kept: false,
            taken_up: false,
        })
    }
}
