//! The per-resource listeners that callers connect to.
//!
//! Each resource's address is part of its group's config, and the listeners follow that
//! ([`Ingress::open_ports`]). A new address is bound before it is committed
//! ([`Ingress::reserve_ports`]).
//!
//! If no agent is connected, callers wait briefly and are then reset. If that lasts, or if every
//! agent reports the target as down, the port refuses connections ([`availability`]).

#![cfg_attr(test, allow(clippy::disallowed_methods))]

use std::{
    collections::{BTreeMap, btree_map::Entry},
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::{
    net::TcpStream,
    sync::watch,
    time::{sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::{info, warn};
use warren_access::{EntryPoint, Port};
use warren_core::{
    config::{ListenAddress, Protocol, ResourceType},
    group::signed_config::SignedConfig,
    id::{GroupId, Name, Tenant},
    limits::{backoff::Backoff, quota::Quota},
};
use warren_fleet::{
    peering::PeerGateways,
    registry::{PortErrors, Registry},
    resource_key::ResourceKey,
};
use warren_gateway_config::config::{IngressConfig, PortRange};
use warren_net::{
    descriptors,
    listener::{Listener, ListenerTable},
    preauth_pool::Pool,
};
use warren_records::SessionLog;
use warren_store::{RestoreDoubt, Store, clock::now_s};

use crate::{port_allocator::PortLimit, reserve_log::ReserveLog, timeouts::PortTimeouts};

pub mod accept;
mod availability;
pub mod bind;
pub mod dedicated;
mod ingress_error;
mod lease_error;
mod port_allocator;
mod reservation;
mod reserve_log;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod timeouts;

pub use ingress_error::IngressError;
pub use lease_error::LeaseError;
pub use reservation::{PortBinder, PortPolicy, PortRules, Reservation};

/// Serves the connections that arrive at the ports.
pub trait PortHandler: std::fmt::Debug + Send + Sync {
    /// The connections that have not authenticated yet, on all of the gateway's ports.
    fn unauthenticated_pool(&self) -> &Pool;

    /// Takes over a connection, without blocking. Until a session has begun, its work runs in
    /// `accepting`, which [`Ingress::wait_for_accept_loops`] waits for.
    fn serve(&self, socket: TcpStream, from: SocketAddr, port: Port, accepting: &TaskTracker);
}

/// The gateway components that the ports work with.
#[derive(Debug)]
pub struct IngressContext {
    pub table: ListenerTable,
    pub store: Store,
    pub registry: Registry,
    pub sessions: SessionLog,
    pub peers: PeerGateways,
    /// How long a caller waits for an agent. A port without one refuses connections after that.
    pub agent_wait_timeout: Duration,
    /// The file in which the gateway remembers which reserve ports it has served.
    pub reserve_log: Option<PathBuf>,
    pub handler: Arc<dyn PortHandler>,
}

/// Manages the resource listeners of one gateway.
#[derive(Debug)]
pub struct Ingress {
    table: ListenerTable,
    listeners: Mutex<BTreeMap<ResourceKey, ResourceListener>>,
    /// The sockets of each [`Reservation`].
    reserved: Mutex<BTreeMap<SocketAddr, ReservedSocket>>,
    /// The `accepting` senders of stopped listeners, which close when their sockets have.
    closing: Mutex<Vec<watch::Sender<bool>>>,
    /// Why each resource's port could not be bound at the last attempt.
    port_errors: Mutex<BTreeMap<ResourceKey, String>>,
    host: IpAddr,
    range: PortRange,
    dead_peer_timeout: Duration,
    dedicated: dedicated::DedicatedPorts,
    reserve_log: Arc<ReserveLog>,
    store: Store,
    registry: Registry,
    sessions: SessionLog,
    peers: PeerGateways,
    agent_wait_timeout: Duration,
    handler: Arc<dyn PortHandler>,
    tasks: TaskTracker,
    /// Canceled to stop all accept loops.
    stop: CancellationToken,
    timeouts: PortTimeouts,
}

/// A socket that is bound for a config change of `group`, before that is committed.
#[derive(Debug)]
struct ReservedSocket {
    group: GroupId,
    socket: Listener,
}

#[derive(Debug)]
struct ResourceListener {
    address: SocketAddr,
    protocol: Option<Protocol>,
    /// Canceled to stop this listener's accept loop, or its attempts to bind.
    stop: CancellationToken,
    is_bound: bool,
    /// Whether the port accepts connections. While this is false, they are refused.
    accepting: watch::Sender<bool>,
}

impl Ingress {
    /// Creates an ingress without listeners. Canceling `stop` stops all of its accept loops.
    pub fn new(
        config: &IngressConfig,
        context: IngressContext,
        stop: CancellationToken,
    ) -> Arc<Self> {
        let IngressConfig {
            host,
            ports: range,
            dead_peer_timeout,
            ..
        } = *config;
        Arc::new(Self {
            table: context.table,
            listeners: Mutex::default(),
            reserved: Mutex::default(),
            closing: Mutex::default(),
            port_errors: Mutex::default(),
            host,
            range,
            dead_peer_timeout,
            dedicated: dedicated::DedicatedPorts::new(config),
            reserve_log: ReserveLog::open(context.reserve_log),
            store: context.store,
            registry: context.registry,
            sessions: context.sessions,
            peers: context.peers,
            agent_wait_timeout: context.agent_wait_timeout,
            handler: context.handler,
            tasks: TaskTracker::new(),
            stop,
            timeouts: PortTimeouts::DEFAULT,
        })
    }

    /// Returns the resource's listen address, if it has one.
    pub fn address(&self, group: GroupId, resource: &Name) -> Option<SocketAddr> {
        let key = ResourceKey {
            group,
            resource: resource.clone(),
        };
        self.listeners
            .lock()
            .get(&key)
            .map(|listener| listener.address)
    }

    /// Returns what a listen address in a config means on this gateway.
    pub fn local_address(&self, listen: ListenAddress) -> SocketAddr {
        listen.with_default_host(self.host)
    }

    /// Pauses listeners whose target is unavailable. Runs until `stop` is canceled.
    pub async fn run(&self) {
        availability::run(self).await;
    }

    /// Waits for all accept loops to exit. Call this after canceling `stop`.
    pub async fn wait_for_accept_loops(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Call this whenever a port is opened.
    fn record_port_use(&self, port: u16) {
        let ranges = [self.range, self.dedicated.range];
        if ranges
            .into_iter()
            .any(|range| port_allocator::is_reserve(range, port))
        {
            self.reserve_log.record(port, now_s());
        }
    }

    fn safe_reserve(&self, doubt: &RestoreDoubt) -> port_allocator::SafeReserve {
        port_allocator::SafeReserve {
            restores: doubt.restores,
            uses: self.reserve_log.uses(),
        }
    }

    fn port_quota(&self, tenant: Tenant, quota: Quota) -> Option<PortLimit> {
        let limit = self.registry.quotas().pool_limit(tenant, quota)?;
        Some(PortLimit { quota, limit })
    }

    fn spawn_accept_loop(
        self: Arc<Self>,
        key: ResourceKey,
        listener: Listener,
        stop: CancellationToken,
    ) {
        let entry = self
            .listeners
            .lock()
            .get(&key)
            .map(|entry| (entry.accepting.subscribe(), entry.protocol));
        // The listener may have been closed meanwhile.
        let Some((open, protocol)) = entry else {
            return;
        };

        self.set_port_error(&key, None);
        let ResourceKey { group, resource } = key.clone();
        let address = listener.local_addr().ok().map(tracing::field::display);
        info!(%group, %resource, address, "resource listener started");

        let listen = listener
            .local_addr()
            .map_or(IpAddr::from([0; 4]), |address| address.ip());
        let port = Port {
            key: key.clone(),
            entry: EntryPoint::of_port(listen),
            protocol,
            lease: None,
        };
        let ingress = self.clone();
        self.tasks.spawn(async move {
            let pool = Some(ingress.handler.unauthenticated_pool());
            accept::pausable_accept_loop(
                listener,
                |socket, from| ingress.accept_caller(socket, from, port.clone()),
                |error| ingress.set_port_error(&key, error),
                pool,
                &stop,
                open.clone(),
            )
            .await;
            // The socket is closed now.
            drop(open);
        });
    }

    fn accept_caller(&self, socket: TcpStream, from: SocketAddr, port: Port) {
        if descriptors::check_socket(&socket).is_err() {
            let _ = socket.set_zero_linger();
            return warren_fleet::metrics::count_rejected_request("out_of_descriptors");
        }
        self.handler.serve(socket, from, port, &self.tasks);
    }

    /// Records why a resource's port is not listening, or that it is listening again.
    fn set_port_error(&self, key: &ResourceKey, error: Option<String>) {
        let mut errors = self.port_errors.lock();
        match error {
            Some(error) => _ = errors.insert(key.clone(), error),
            None => _ = errors.remove(key),
        }
    }

    /// Tells the registry which ports are not listening, and forgets the errors of deleted
    /// resources.
    fn publish_port_errors(&self) {
        let errors = self.port_errors.lock().clone();
        let mut published = PortErrors::new();
        for (key, error) in errors {
            let table = self.registry.routing_table(key.group);
            match table.resources.get(&key.resource) {
                Some(known) if known.resource.is_port_closed() => {}
                Some(_) => {
                    published
                        .entry(key.group)
                        .or_default()
                        .insert(key.resource, error);
                }
                None => self.set_port_error(&key, None),
            }
        }
        self.registry.health().set_port_errors(published);
    }
}

/// Makes a group's listeners follow its config. Open sessions are not affected.
impl Ingress {
    /// Closes the group's listeners whose address or protocol is not that of their resource in
    /// `config`.
    pub fn close_stale_ports(&self, group: GroupId, config: &SignedConfig) {
        let mut listeners = self.listeners.lock();
        let stale: Vec<_> = listeners
            .extract_if(ResourceKey::range_of_group(group), |key, listener| {
                let protocol = config
                    .resource_type(&key.resource)
                    .and_then(ResourceType::protocol);
                self.wanted_address(config, &key.resource) != Some(listener.address)
                    || protocol != listener.protocol
            })
            .collect();
        drop(listeners);

        self.closing
            .lock()
            .retain(|accepting| !accepting.is_closed());
        for (key, listener) in stale {
            listener.stop.cancel();
            info!(%group, resource = %key.resource, address = %listener.address, "resource listener stopped");
            self.closing.lock().push(listener.accepting);
            self.registry.mark_group(group);
        }
    }

    /// Starts a listener for each resource in `config` that has a port and no listener. An address
    /// that is in use is retried in the background.
    pub fn open_ports(self: &Arc<Self>, group: GroupId, config: &SignedConfig) {
        for (name, known) in config.resources() {
            if self.address(group, name).is_some() {
                continue;
            }
            let Some(address) = self.wanted_address(config, name) else {
                continue;
            };
            if self.stop.is_cancelled() {
                continue;
            }

            let key = ResourceKey {
                group,
                resource: name.clone(),
            };
            let stop = self.stop.child_token();
            let listener = ResourceListener {
                address,
                protocol: known.resource.protocol(),
                stop: stop.clone(),
                is_bound: false,
                accepting: watch::Sender::new(true),
            };
            self.listeners.lock().insert(key.clone(), listener);
            self.registry.mark_group(group);

            if self.bind_listener(&key).is_err() {
                self.tasks
                    .spawn(stop.run_until_cancelled_owned(self.clone().retry_bind(key, address)));
            }
        }
    }

    /// Waits until the ports that a change has given up are closed, and those that it has handed
    /// over are open.
    pub async fn wait_for_port_changes(
        self: &Arc<Self>,
        group: GroupId,
        has_released_dedicated_ports: bool,
    ) {
        self.wait_for_closing_sockets().await;
        let listeners = self
            .listeners
            .lock()
            .range(ResourceKey::range_of_group(group))
            .filter(|(_, listener)| !listener.is_bound)
            .map(|(key, _)| key.clone())
            .collect::<Vec<_>>();
        for key in listeners {
            // The listener's own task retries, and reports the error.
            drop(self.bind_listener(&key));
        }
        if has_released_dedicated_ports {
            self.store.view().try_refresh().await;
        }
    }

    fn wanted_address(&self, config: &SignedConfig, resource: &Name) -> Option<SocketAddr> {
        let listen = config.resource(resource)?.listen;
        (listen.port != 0).then(|| self.local_address(listen))
    }

    async fn wait_for_closing_sockets(&self) {
        let closing = self.closing.lock().clone();
        let closed = join_all(closing.iter().map(watch::Sender::closed));
        let _ = timeout(self.timeouts.close, closed).await;
    }

    /// Returns whether the old process of a hot restart has bound `address`, probably for a change
    /// that this one has yet to read. A request that took the socket would lose the port in the
    /// store, and then close it with its owner's callers in the backlog.
    fn is_bound_by_predecessor(&self, address: SocketAddr) -> bool {
        self.table.is_unclaimed(address)
    }

    fn bind_port(&self, address: SocketAddr) -> Result<Listener, IngressError> {
        bind::bind_resource_port(&self.table, address, self.dead_peer_timeout)
    }

    async fn retry_bind(self: Arc<Self>, key: ResourceKey, address: SocketAddr) {
        if !self.table.is_exclusive() {
            // The predecessor closes its paused ports when it hands over.
            self.table.wait_until_exclusive().await;
            sleep(self.timeouts.handover_delay).await;
        }
        // The address may come from a resource that the same change has moved or deleted.
        self.wait_for_closing_sockets().await;
        let Err(error) = self.bind_listener(&key) else {
            return;
        };

        warn!(resource = %key.resource, %address, error = &error as &dyn std::error::Error, "failed to bind resource listener, retrying");

        let mut backoff = Backoff::FAST;
        while self.bind_listener(&key).is_err() {
            sleep(backoff.next_delay(rand::random())).await;
        }
    }

    /// Starts accepting on a listener's address, with the reserved socket if there is one. Does
    /// nothing if the listener is already bound, or gone.
    fn bind_listener(self: &Arc<Self>, key: &ResourceKey) -> Result<(), IngressError> {
        let mut listeners = self.listeners.lock();
        let Some(listener) = listeners.get_mut(key).filter(|listener| !listener.is_bound) else {
            return Ok(());
        };

        let socket = match self.take_reserved(listener.address, key.group) {
            Some(socket) => socket,
            None => self.bind_port(listener.address).inspect_err(|error| {
                // During a hot restart, the other process may still have the address.
                let status = self
                    .table
                    .is_exclusive()
                    .then(|| error.describe_for_status());
                self.set_port_error(key, status);
            })?,
        };

        listener.is_bound = true;
        self.record_port_use(listener.address.port());
        let stop = listener.stop.clone();
        drop(listeners);
        self.clone().spawn_accept_loop(key.clone(), socket, stop);
        Ok(())
    }

    /// Takes the socket at `address`, if `group` has reserved it.
    fn take_reserved(&self, address: SocketAddr, group: GroupId) -> Option<Listener> {
        match self.reserved.lock().entry(address) {
            Entry::Occupied(entry) if entry.get().group == group => Some(entry.remove().socket),
            _ => None,
        }
    }
}
