//! The per-resource listeners that callers connect to.
//!
//! Creating a resource through this gateway reserves its port first ([`Ingress::reserve`]). A resource
//! created any other way gets a port automatically. Addresses are saved in the store, so that restarted and
//! peer gateways bind the same ones ([`Ingress::sync_from_store`]).
//!
//! If no agent is connected, callers wait briefly and are then reset. If that lasts, or if every agent
//! reports the target as down, the port refuses connections ([`availability`]).
//!
//! ```text
//! address in the store ─▶ bind (retried while in use) ─▶ listening ─▶ closed if the resource is gone for
//!                                                            ▲        10 s, or the store drops the address
//! reservation ─────────────────── commit ────────────────────┘
//! ```

use std::{
    collections::{BTreeMap, btree_map},
    error::Error,
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use thiserror::Error;
use tokio::{net::TcpListener, sync::watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::{info, warn};
use warren_core::id::{GroupId, Name};
use warren_gateway_config::config::{IngressConfig, PortRange};
use warren_store::{Store, StoreError};

use crate::{
    callers::Callers,
    dispatch::Dispatcher,
    registry::Registry,
    sessions::{SessionMeters, Wanted},
};

pub(crate) mod accept;
pub mod bind;
mod follow;
mod keep;
mod moves;
mod outlook;
mod ports;
mod reservation;
#[cfg(test)]
mod tests;

pub use moves::Move;
use ports::{Claim, Ports};
pub use reservation::Reservation;

/// Why a resource could not get a listen address.
#[derive(Debug, Error)]
pub enum IngressError {
    #[error("invalid listen address `{text}`: expected IP:PORT, such as 127.0.0.1:5432")]
    Address { text: String },
    #[error("{address} is already in use; choose another address, or use port 0 to pick a free port")]
    InUse { address: SocketAddr },
    #[error(
        "{address} is already used by resource `{resource}` in this group; choose another address, or use \
         port 0 to pick a free port"
    )]
    Ours { address: SocketAddr, resource: Name },
    #[error("{ip} is not a local address on the gateway host")]
    NotHere { ip: IpAddr },
    #[error("resource `{resource}` is already listening on {address}")]
    Listening { resource: Name, address: SocketAddr },
    #[error(
        "{address} was recently used by another resource and is quarantined until {until}; choose another \
         address, or ask a global admin to assign this one"
    )]
    Resting { address: SocketAddr, until: String },
    #[error("no free port in the range {low}-{high}; expand `ingress.ports` in the gateway's config file")]
    NoPort { low: u16, high: u16 },
    #[error(
        "port quota reached: this group or its customer already holds {held} ports, including quarantined \
         ports; either expand `ingress.ports` or ask a global admin to create the resource"
    )]
    NoShare { held: usize },
    #[error("failed to listen on {address}")]
    Bind {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("gateway is shutting down")]
    Stopping,
}

impl IngressError {
    /// Returns a stable code for API clients.
    pub const fn reason(&self) -> &'static str {
        match self {
            Self::Address { .. } => "bad_address",
            Self::InUse { .. } | Self::Ours { .. } => "address_in_use",
            Self::Listening { .. } => "listening",
            Self::Resting { .. } => "address_quarantined",
            Self::NoPort { .. } | Self::NoShare { .. } => "no_port_available",
            Self::Bind { .. } | Self::NotHere { .. } => "listen_failed",
            Self::Store(_) => "store_unavailable",
            Self::Stopping => "stopping",
        }
    }
}

/// Manages the resource listeners of one gateway. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Ingress {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    entries: Mutex<BTreeMap<Wanted, Entry>>,
    /// Listeners that a peer gateway removed, and when. Local agents may still report the resource for a
    /// while.
    let_go: Mutex<BTreeMap<Wanted, Instant>>,
    host: IpAddr,
    range: PortRange,
    dead_peer_timeout: Duration,
    ports: Mutex<Ports>,
    store: Store,
    registry: Registry,
    dispatcher: Dispatcher,
    /// Handles callers of resources whose protocol the gateway terminates.
    logins: OnceLock<Callers>,
    tasks: TaskTracker,
    /// Stops all accept loops.
    stop: CancellationToken,
}

#[derive(Debug)]
struct Entry {
    /// `None` while the port is being chosen.
    address: Option<SocketAddr>,
    /// Stops the accept loop, or the attempts to bind.
    stop: CancellationToken,
    /// Stops the attempts to bind an address that is in use. `None` once it is bound.
    waits: Option<CancellationToken>,
    /// A [`Reservation`] holds this listener.
    reserved: bool,
    /// The store had this listener when it was last read.
    seen_in_store: bool,
    /// False while the port refuses connections.
    open: watch::Sender<bool>,
}

impl Ingress {
    /// Creates an ingress without listeners. Canceling `stop` stops all of its accept loops.
    pub fn new(
        config: &IngressConfig,
        store: Store,
        registry: Registry,
        dispatcher: Dispatcher,
        stop: CancellationToken,
    ) -> Self {
        let (entries, let_go, tasks) = (Mutex::default(), Mutex::default(), TaskTracker::new());
        let IngressConfig { host, ports: range, dead_peer_timeout, .. } = *config;
        let shared = Shared {
            entries,
            let_go,
            host,
            range,
            dead_peer_timeout,
            ports: Mutex::new(Ports::new(range)),
            store,
            registry,
            dispatcher,
            logins: OnceLock::new(),
            tasks,
            stop,
        };
        Self { shared: Arc::new(shared) }
    }

    /// Sets the handler for callers that log in at the gateway. Only the first call has an effect.
    pub fn with_logins(self, callers: Callers) -> Self {
        let _ = self.shared.logins.set(callers);
        self
    }

    /// Binds an address for a resource that is about to be created. No connection is accepted before
    /// [`Reservation::commit`].
    ///
    /// `listen` is `IP:PORT`, where port 0 means any free port, or `None` to let the gateway choose. If an
    /// earlier attempt left the resource a matching address, that address is reused.
    ///
    /// # Errors
    ///
    /// Fails if the address is invalid or in use, no port is free, or the resource already listens elsewhere.
    pub fn reserve(
        &self,
        group: GroupId,
        resource: &Name,
        listen: Option<&str>,
    ) -> Result<Reservation, IngressError> {
        self.reserve_for(&Claim::Any, group, resource, listen)
    }

    /// Like [`Ingress::reserve`], for an admin whose scope is one customer or group.
    ///
    /// # Errors
    ///
    /// Also fails if the customer's port quota is used up, or if the port is quarantined for another group.
    pub fn reserve_share(
        &self,
        group: GroupId,
        resource: &Name,
        listen: Option<&str>,
    ) -> Result<Reservation, IngressError> {
        self.reserve_for(&self.shared.share_of(group), group, resource, listen)
    }

    fn reserve_for(
        &self,
        claim: &Claim,
        group: GroupId,
        resource: &Name,
        listen: Option<&str>,
    ) -> Result<Reservation, IngressError> {
        let wish = listen.filter(|text| !text.is_empty()).map(bind::parse).transpose()?;
        let key = Wanted { group, resource: resource.clone() };
        if let Some(reservation) = self.shared.clone().take_up(&key, wish)? {
            return Ok(reservation);
        }
        let mut reservation = self.shared.clone().claim(key)?;
        reservation.bind(wish, claim)?;
        Ok(reservation)
    }

    /// Returns the resource's listen address, if it has one.
    pub fn address(&self, group: GroupId, resource: &Name) -> Option<SocketAddr> {
        self.shared
            .entries
            .lock()
            .get(&Wanted { group, resource: resource.clone() })
            .and_then(|entry| entry.address)
    }

    /// Closes a deleted resource's listener and removes it from the store. Open sessions continue.
    pub async fn close(&self, group: GroupId, resource: &Name) {
        self.shared.close(&Wanted { group, resource: resource.clone() }).await;
    }

    /// Like [`Ingress::close`], for every resource of a group.
    pub async fn close_group(&self, group: GroupId) {
        let keys: Vec<_> =
            self.shared.entries.lock().keys().filter(|key| key.group == group).cloned().collect();
        for key in keys {
            self.shared.close(&key).await;
        }
    }

    /// Binds the addresses in the store, and closes listeners that are no longer there. An address that is in
    /// use is retried in the background.
    ///
    /// Returns false if a reserved listener that conflicts with the store had to be skipped. Call this again
    /// later in that case.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be read.
    pub async fn follow(&self) -> Result<bool, StoreError> {
        let kept = self.shared.store.listeners().list().await?;
        Ok(self.shared.follow(kept))
    }

    /// Assigns ports to new resources, closes those of deleted ones, and pauses listeners whose target is
    /// unavailable. Runs until `stop` is canceled.
    pub async fn run(&self) {
        tokio::join!(keep::run(&self.shared), outlook::run(&self.shared));
    }

    /// Waits for all accept loops to exit. Call this after canceling `stop`.
    pub async fn finished(&self) {
        self.shared.tasks.close();
        self.shared.tasks.wait().await;
    }
}

impl Shared {
    /// Returns the quota that applies to the group. All groups of one customer share a quota.
    fn share_of(&self, group: GroupId) -> Claim {
        Claim::Share(self.registry.siblings(group))
    }

    fn accept(self: Arc<Self>, key: Wanted, listener: TcpListener, stop: CancellationToken) {
        let open = self.entries.lock().get(&key).map(|entry| entry.open.subscribe());
        // The listener may have been closed meanwhile.
        let Some(open) = open else { return };
        let Wanted { group, resource } = key;
        let address = listener.local_addr().ok().map(tracing::field::display);
        info!(%group, %resource, address, "resource listener started");
        let shared = self.clone();
        self.tasks.spawn(async move {
            let mut meters = SessionMeters::of(shared.registry.label(group));
            let take = |socket, from: SocketAddr| {
                let label = shared.registry.label(group);
                if label != meters.label {
                    meters = SessionMeters::of(label);
                }
                let wanted = Wanted { group, resource: resource.clone() };
                if let Some(callers) = shared.logins.get()
                    && shared.dispatcher.speaks(&wanted).is_some()
                    && shared.dispatcher.lets_in(&wanted, from.ip())
                {
                    return callers.log_in(socket, from, wanted, callers.admit(from));
                }
                shared.dispatcher.take(socket, from, wanted, meters.clone());
            };
            let pool = shared.logins.get().map(Callers::unauthenticated);
            accept::run_while(listener, take, pool, &stop, open).await;
        });
    }

    async fn close(&self, key: &Wanted) {
        let entry = self.entries.lock().remove(key);
        self.closed(key, entry).await;
    }

    /// Like [`Self::close`], but does nothing while the listener is reserved.
    async fn close_unless_reserved(&self, key: &Wanted) {
        let entry = match self.entries.lock().entry(key.clone()) {
            btree_map::Entry::Occupied(entry) if !entry.get().reserved => Some(entry.remove()),
            _ => None,
        };
        self.closed(key, entry).await;
    }

    async fn closed(&self, key: &Wanted, entry: Option<Entry>) {
        let Some(entry) = entry else { return };
        entry.stop.cancel();
        self.rest(key, &entry);
        let Wanted { group, resource } = key;
        info!(%group, %resource, "resource listener stopped");
        self.forget(key).await;
    }

    fn rest(&self, key: &Wanted, entry: &Entry) {
        if let Some(address) = entry.address {
            self.ports.lock().freed(key.clone(), address, Instant::now());
        }
    }

    async fn forget(&self, key: &Wanted) {
        let Wanted { group, resource } = key;
        if let Err(error) = self.store.listeners().delete(*group, resource).await {
            warn!(%group, %resource, error = &error as &dyn Error, "failed to delete listener from the store");
        }
    }
}
