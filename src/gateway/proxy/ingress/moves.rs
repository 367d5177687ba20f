//! Moves a resource's listener to another address.
//!
//! ```text
//! prepare_move ─▶ new address bound, old one still serves ─ commit ─▶ only the new address serves
//!                    └─ drop: nothing changes
//! ```

use std::{net::SocketAddr, sync::Arc};

use tokio::{net::TcpListener, sync::watch};
use warren_core::id::{GroupId, Name};
use warren_store::{ListenAt, ListenerRecord, StoreError};

use super::{Entry, Ingress, IngressError, Reservation, Shared, Wanted, bind, ports::Claim};

/// A pending move: the new address is bound, but the old one still serves callers. Dropping this cancels the
/// move.
#[derive(Debug)]
pub struct Move {
    shared: Arc<Shared>,
    key: Wanted,
    /// Keeps anything else from binding an address for the resource.
    held: Reservation,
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
    pub fn prepare_move(&self, group: GroupId, resource: &Name, listen: &str) -> Result<Move, IngressError> {
        self.shared.clone().prepare_move(Wanted { group, resource: resource.clone() }, listen, &Claim::Any)
    }

    /// Like [`Ingress::prepare_move`], for an admin whose scope is one customer or group.
    ///
    /// # Errors
    ///
    /// Also fails for the reasons that [`Ingress::reserve_with_quota`] adds.
    pub fn prepare_move_share(
        &self,
        group: GroupId,
        resource: &Name,
        listen: &str,
    ) -> Result<Move, IngressError> {
        let claim = self.shared.share_of(group);
        self.shared.clone().prepare_move(Wanted { group, resource: resource.clone() }, listen, &claim)
    }

    /// Returns the resource that listens on `address`.
    pub fn holder(&self, address: SocketAddr) -> Option<(GroupId, Name)> {
        let entries = self.shared.entries.lock();
        entries
            .iter()
            .find(|(_, entry)| entry.address == Some(address))
            .map(|(key, _)| (key.group, key.resource.clone()))
    }
}

impl Move {
    /// Switches callers to the new address. The old address refuses new connections, and open sessions
    /// continue.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be written, or has assigned the address to another resource.
    pub async fn commit(self) -> Result<(), IngressError> {
        let Self { shared, key, held, listener, address, .. } = self;
        let Wanted { group, resource } = key.clone();
        let record = ListenerRecord { group, resource, at: ListenAt::of(address, shared.host) };
        shared.store.listeners().upsert(&record).await.map_err(|error| match error {
            StoreError::Taken { .. } => IngressError::InUse { address },
            error => error.into(),
        })?;
        let stop = shared.stop.child_token();
        let entry = Entry {
            address: Some(address),
            stop: stop.clone(),
            waits: None,
            reserved: true,
            seen_in_store: true,
            open: watch::Sender::new(true),
        };
        let old = shared.entries.lock().insert(key.clone(), entry);
        if let Some(old) = old {
            old.stop.cancel();
            shared.rest(&key, &old);
        }
        shared.accept(key, listener, stop);
        drop(held);
        Ok(())
    }
}

impl Shared {
    fn prepare_move(self: Arc<Self>, key: Wanted, listen: &str, claim: &Claim) -> Result<Move, IngressError> {
        let wish = bind::parse(listen)?;
        let (held, former) = self.clone().hold(&key)?;
        let listener = self.bind_wish(&key, Some(wish), claim)?;
        let address = bind::local_address(&listener)?;
        Ok(Move { shared: self, key, held, listener, former, address })
    }

    /// Reserves a listening resource until the returned reservation is dropped, and returns its current
    /// address.
    fn hold(self: Arc<Self>, key: &Wanted) -> Result<(Reservation, SocketAddr), IngressError> {
        let mut entries = self.entries.lock();
        let free = entries.get_mut(key).filter(|entry| !entry.reserved);
        let Some((entry, address)) = free.and_then(|entry| entry.address.map(|address| (entry, address)))
        else {
            let address = SocketAddr::new(self.host, 0);
            return Err(IngressError::Listening { resource: key.resource.clone(), address });
        };
        entry.reserved = true;
        drop(entries);
        Ok((Reservation::of_listening(self.clone(), key.clone(), address), address))
    }
}
