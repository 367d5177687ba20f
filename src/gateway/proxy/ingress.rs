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
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::{info, warn};
use warren_core::{
    config::Protocol,
    id::{GroupId, Name},
};
use warren_gateway_config::config::{IngressConfig, PortRange};
use warren_store::{Store, StoreError};

use crate::{
    callers::Callers,
    client_address::{TRUSTED_SILENCE, UNTRUSTED_SILENCE, read_client_address},
    dispatch::Dispatcher,
    port_access::PortAccess,
    registry::{PortErrors, Registry},
    sessions::{ResourceKey, SessionMeters},
};

pub(crate) mod accept;
mod availability;
pub mod bind;
mod dedicated;
mod local_changes;
mod port_allocator;
mod reconcile;
mod relocate;
mod reservation;
mod store_sync;
#[cfg(test)]
mod tests;

pub use dedicated::LeaseError;
use port_allocator::{PortAllocator, PortQuota};
pub use relocate::ListenerMove;
pub use reservation::Reservation;

/// Why a resource could not get a listen address.
#[derive(Debug, Error)]
pub enum IngressError {
    #[error("invalid listen address `{text}`: expected IP:PORT, such as 127.0.0.1:5432")]
    InvalidAddress { text: String },
    #[error("{address} is already in use; choose another address, or use port 0 to pick a free port")]
    InUse { address: SocketAddr },
    #[error(
        "{address} is already used by resource `{resource}` in this group; choose another address, or use \
         port 0 to pick a free port"
    )]
    UsedByResource { address: SocketAddr, resource: Name },
    #[error(
        "port {port} is in the range {range}, which is reserved for dedicated ports; choose another port"
    )]
    InDedicatedRange { port: u16, range: PortRange },
    #[error("{ip} is not a local address on the gateway host")]
    NotLocal { ip: IpAddr },
    #[error("resource `{resource}` is already listening on {address}")]
    AlreadyListening { resource: Name, address: SocketAddr },
    #[error(
        "{address} was recently used by another resource and is quarantined until {until}; choose another \
         address, or ask a global admin to assign this one"
    )]
    Quarantined { address: SocketAddr, until: String },
    #[error("no free port in the range {low}-{high}; expand `ingress.ports` in the gateway's config file")]
    NoFreePort { low: u16, high: u16 },
    #[error(
        "port quota reached: this group or its customer already holds {held} ports, including quarantined \
         ports; either expand `ingress.ports` or ask a global admin to create the resource"
    )]
    QuotaExceeded { held: usize },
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
    /// Describes the error for a resource's status, without the advice for someone who is choosing an
    /// address.
    fn describe_for_status(&self) -> String {
        match self {
            Self::InUse { address } => format!("{address} is in use by another process"),
            Self::Bind { address, source } => format!("failed to listen on {address}: {source}"),
            _ => self.to_string(),
        }
    }

    /// Returns a stable code for API clients.
    pub const fn reason(&self) -> &'static str {
        match self {
            Self::InvalidAddress { .. } => "bad_address",
            Self::InUse { .. } | Self::UsedByResource { .. } | Self::InDedicatedRange { .. } => {
                "address_in_use"
            }
            Self::AlreadyListening { .. } => "listening",
            Self::Quarantined { .. } => "address_quarantined",
            Self::NoFreePort { .. } | Self::QuotaExceeded { .. } => "no_port_available",
            Self::Bind { .. } | Self::NotLocal { .. } => "listen_failed",
            Self::Store(_) => "store_unavailable",
            Self::Stopping => "stopping",
        }
    }
}

/// Manages the resource listeners of one gateway. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Ingress {
    inner: Arc<IngressInner>,
}

#[derive(Debug)]
struct IngressInner {
    listeners: Mutex<BTreeMap<ResourceKey, ResourceListener>>,
    /// Listeners that were removed while agents may still report their resource, and when.
    being_removed: Mutex<BTreeMap<ResourceKey, Instant>>,
    local_changes: local_changes::LocalChanges,
    /// Why each resource's port could not be bound at the last attempt.
    port_errors: Mutex<BTreeMap<ResourceKey, String>>,
    host: IpAddr,
    range: PortRange,
    dead_peer_timeout: Duration,
    ports: Mutex<PortAllocator>,
    dedicated: dedicated::DedicatedPorts,
    store: Store,
    registry: Registry,
    dispatcher: Dispatcher,
    /// Handles callers of resources whose protocol the gateway terminates.
    logins: OnceLock<Callers>,
    tasks: TaskTracker,
    /// Canceled to stop all accept loops.
    stop: CancellationToken,
}

#[derive(Debug)]
struct ResourceListener {
    /// The listen address, or `None` while the port is being chosen.
    address: Option<SocketAddr>,
    /// Canceled to stop this listener's accept loop, or its attempts to bind.
    stop: CancellationToken,
    /// Canceled to stop retrying an address that is in use. `None` once the address is bound.
    bind_retry: Option<CancellationToken>,
    /// A [`Reservation`] holds this listener.
    reserved: bool,
    /// The store had this listener when it was last read.
    seen_in_store: bool,
    /// Whether the port accepts connections. While this is false, they are refused.
    accepting: watch::Sender<bool>,
}

impl ResourceListener {
    /// Creates an accepting listener that is neither reserved nor known to be in the store.
    fn new(address: Option<SocketAddr>, stop: CancellationToken) -> Self {
        let accepting = watch::Sender::new(true);
        Self { address, stop, bind_retry: None, reserved: false, seen_in_store: false, accepting }
    }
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
        let (listeners, being_removed, tasks) = (Mutex::default(), Mutex::default(), TaskTracker::new());
        let IngressConfig { host, ports: range, dead_peer_timeout, .. } = *config;
        let inner = IngressInner {
            listeners,
            being_removed,
            local_changes: local_changes::LocalChanges::default(),
            port_errors: Mutex::default(),
            host,
            range,
            dead_peer_timeout,
            ports: Mutex::new(PortAllocator::new(range)),
            dedicated: dedicated::DedicatedPorts::new(config),
            store,
            registry,
            dispatcher,
            logins: OnceLock::new(),
            tasks,
            stop,
        };
        Self { inner: Arc::new(inner) }
    }

    /// Sets the handler for callers that log in at the gateway. Only the first call has an effect.
    pub fn with_login_handler(self, callers: Callers) -> Self {
        let _ = self.inner.logins.set(callers);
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
        self.reserve_address(&PortQuota::Unlimited, group, resource, listen)
    }

    /// Like [`Ingress::reserve`], for an admin whose scope is one customer or group.
    ///
    /// # Errors
    ///
    /// Also fails if the customer's port quota is used up, or if the port is quarantined for another group.
    pub fn reserve_with_quota(
        &self,
        group: GroupId,
        resource: &Name,
        listen: Option<&str>,
    ) -> Result<Reservation, IngressError> {
        self.reserve_address(&self.inner.quota_for(group), group, resource, listen)
    }

    fn reserve_address(
        &self,
        quota: &PortQuota,
        group: GroupId,
        resource: &Name,
        listen: Option<&str>,
    ) -> Result<Reservation, IngressError> {
        let requested = listen.filter(|text| !text.is_empty()).map(bind::parse_listen_address).transpose()?;
        let key = ResourceKey { group, resource: resource.clone() };
        if let Some(reservation) = self.inner.clone().reserve_matching_address(&key, requested)? {
            return Ok(reservation);
        }
        let mut reservation = self.inner.clone().reserve_new(key)?;
        reservation.bind(requested, quota)?;
        Ok(reservation)
    }

    /// Returns the resource's listen address, if it has one.
    pub fn address(&self, group: GroupId, resource: &Name) -> Option<SocketAddr> {
        self.inner.listeners.lock().get(&ResourceKey { group, resource: resource.clone() })?.address
    }

    /// Closes a deleted resource's listener and removes it from the store. Open sessions continue.
    pub async fn close(&self, group: GroupId, resource: &Name) {
        self.inner.close(&ResourceKey { group, resource: resource.clone() }).await;
    }

    /// Like [`Ingress::close`], for a resource that is still in its group's config. If it is still there ten
    /// seconds later, it gets a port again.
    pub async fn close_before_deletion(&self, group: GroupId, resource: &Name) {
        let key = ResourceKey { group, resource: resource.clone() };
        self.inner.expect_removal(&key);
        self.inner.close(&key).await;
    }

    /// Like [`Ingress::close`], for every resource of a group.
    pub async fn close_group(&self, group: GroupId) {
        for key in self.inner.listener_keys_of_group(group) {
            self.inner.close(&key).await;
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
    pub async fn sync_from_store(&self) -> Result<bool, StoreError> {
        let read_started = Instant::now();
        let stored = self.inner.store.listeners().list().await?;
        self.inner.registry.set_all_listeners(&stored);
        Ok(self.inner.apply_stored_listeners(stored, read_started))
    }

    /// Assigns ports to new resources, closes those of deleted ones, and pauses listeners whose target is
    /// unavailable. Runs until `stop` is canceled.
    pub async fn run(&self) {
        tokio::join!(reconcile::run(&self.inner), availability::run(&self.inner));
    }

    /// Waits for all accept loops to exit. Call this after canceling `stop`.
    pub async fn wait_for_accept_loops(&self) {
        self.inner.tasks.close();
        self.inner.tasks.wait().await;
    }
}

impl IngressInner {
    /// Returns the quota that applies to the group. All groups of one customer share a quota.
    fn quota_for(&self, group: GroupId) -> PortQuota {
        PortQuota::Shared(self.registry.customer_groups(group))
    }

    fn listener_keys_of_group(&self, group: GroupId) -> Vec<ResourceKey> {
        self.listeners.lock().keys().filter(|key| key.group == group).cloned().collect()
    }

    fn spawn_accept_loop(self: Arc<Self>, key: ResourceKey, listener: TcpListener, stop: CancellationToken) {
        let open = self.listeners.lock().get(&key).map(|entry| entry.accepting.subscribe());
        // The listener may have been closed meanwhile.
        let Some(open) = open else { return };
        self.set_port_error(&key, None);
        let ResourceKey { group, resource } = key.clone();
        let address = listener.local_addr().ok().map(tracing::field::display);
        info!(%group, %resource, address, "resource listener started");
        let listen = listener.local_addr().map_or(IpAddr::from([0; 4]), |address| address.ip());
        let inner = self.clone();
        self.tasks.spawn(async move {
            let mut meters = SessionMeters::for_group(inner.registry.group_label(group));
            let on_accept = |socket, from: SocketAddr| {
                let label = inner.registry.group_label(group);
                if label != meters.label {
                    meters = SessionMeters::for_group(label);
                }
                inner.accept_caller(socket, from, key.clone(), meters.clone(), PortAccess::SharedOn(listen));
            };
            let pool = inner.logins.get().map(Callers::unauthenticated_pool);
            let on_listen = |error: Option<String>| inner.set_port_error(&key, error);
            accept::pausable_accept_loop(listener, on_accept, on_listen, pool, &stop, open).await;
        });
    }

    /// Starts to serve a connection to a resource's port, after looking for a PROXY header if any proxy is
    /// trusted.
    fn accept_caller(
        self: &Arc<Self>,
        mut socket: TcpStream,
        from: SocketAddr,
        key: ResourceKey,
        meters: Arc<SessionMeters>,
        port: PortAccess,
    ) {
        let Some(callers) = self.logins.get().filter(|callers| !callers.trusted_proxies().is_empty()) else {
            return self.dispatch_caller(socket, from, key, meters, port);
        };
        let (inner, callers, ticket) = (self.clone(), callers.clone(), callers.admit_unauthenticated(from));
        self.tasks.spawn(async move {
            let trusted = callers.trusted_proxies();
            let silence = if trusted.contains(from.ip()) { TRUSTED_SILENCE } else { UNTRUSTED_SILENCE };
            if let Some(client) = read_client_address(&mut socket, from, trusted, silence, ticket).await {
                inner.dispatch_caller(socket, client, key, meters, port);
            }
        });
    }

    fn dispatch_caller(
        &self,
        socket: TcpStream,
        from: SocketAddr,
        key: ResourceKey,
        meters: Arc<SessionMeters>,
        port: PortAccess,
    ) {
        if let Some(callers) = self.logins.get() {
            let protocol = self.dispatcher.protocol(&key);
            // Each request from an HTTP proxy names its own client, and is checked by itself.
            let is_http_proxy =
                matches!(protocol, Some(Protocol::Http)) && callers.trusted_proxies().contains(from.ip());
            if !is_http_proxy && !self.dispatcher.allows_source(&key, &port, from.ip()) {
                return callers.deny_source(socket, from, key, meters);
            }
            if protocol.is_some() {
                let ticket = callers.admit_unauthenticated(from);
                return callers.serve_resource_port(socket, from, key, port, ticket);
            }
        }
        self.dispatcher.spawn_tcp_session(socket, from, key, meters, port);
    }

    /// Records why a resource's port is not listening, or that it is listening again.
    fn set_port_error(&self, key: &ResourceKey, error: Option<String>) {
        let mut errors = self.port_errors.lock();
        match error {
            Some(error) => _ = errors.insert(key.clone(), error),
            None => _ = errors.remove(key),
        }
    }

    /// Tells the registry which ports are not listening, and forgets the errors of deleted resources.
    fn publish_port_errors(&self) {
        let (errors, mut published) = (self.port_errors.lock().clone(), PortErrors::new());
        for (key, error) in errors {
            let view = self.registry.observe_group(key.group).and_then(|group| group.view.clone());
            match view.as_ref().and_then(|view| view.resources.get(&key.resource)) {
                Some(known) if known.resource.is_port_closed() => {}
                Some(_) => _ = published.entry(key.group).or_default().insert(key.resource, error),
                // The group's view may not have been loaded yet.
                None if self.listeners.lock().contains_key(&key) => {}
                None => self.set_port_error(&key, None),
            }
        }
        self.registry.set_port_errors(published);
    }

    async fn close(&self, key: &ResourceKey) {
        let _change = self.local_changes.begin(key);
        let entry = self.listeners.lock().remove(key);
        self.stop_and_delete_listener(key, entry).await;
    }

    /// Like [`Self::close`], but does nothing while the listener is reserved.
    async fn close_unless_reserved(&self, key: &ResourceKey) {
        let _change = self.local_changes.begin(key);
        let entry = match self.listeners.lock().entry(key.clone()) {
            btree_map::Entry::Occupied(entry) if !entry.get().reserved => Some(entry.remove()),
            _ => None,
        };
        self.stop_and_delete_listener(key, entry).await;
    }

    async fn stop_and_delete_listener(&self, key: &ResourceKey, entry: Option<ResourceListener>) {
        let Some(entry) = entry else { return };
        entry.stop.cancel();
        self.quarantine_port(key, &entry);
        let ResourceKey { group, resource } = key;
        info!(%group, %resource, "resource listener stopped");
        self.delete_from_store(key).await;
    }

    fn quarantine_port(&self, key: &ResourceKey, entry: &ResourceListener) {
        if let Some(address) = entry.address {
            self.ports.lock().quarantine(key.clone(), address, Instant::now());
        }
    }

    async fn delete_from_store(&self, key: &ResourceKey) {
        let ResourceKey { group, resource } = key;
        if let Err(error) = self.store.listeners().delete(*group, resource).await {
            warn!(%group, %resource, error = &error as &dyn Error, "failed to delete listener from the store");
        }
    }
}
