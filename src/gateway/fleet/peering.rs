//! Peering between gateways that share a store. Sessions and API requests are forwarded to a peer
//! when their group has no local tunnel.
//!
//! ```text
//! caller ─▶ this gateway (dialer) ══ tunnel, mTLS ══▶ peer gateway (peer_listener) ══▶ agent ─▶ target
//! ```
//! Only the gateway that dials a tunnel opens sessions on it, so each pair of gateways has one
//! tunnel in each direction. As with agents, sessions resume on the next tunnel if one breaks.
//!
//! A gateway usually chooses the agent itself, from what its peers have reported, and asks for that
//! agent. Everything that is forwarded goes first to a peer that has reported the group. The other
//! peers are tried only after those, because an agent may have moved since the last report. A peer
//! without a suitable agent declines immediately. A peer never substitutes another agent for the
//! one named, and only a gateway that knows of no healthy agent leaves the choice to it. A session
//! is forwarded at most once.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, OnceLock,
        atomic::{
            AtomicBool, AtomicU64,
            Ordering::{Relaxed, SeqCst},
        },
    },
    time::Duration,
};

use directory::PeerDirectory;
use forward_throttle::ForwardThrottle;
use parking_lot::{Mutex, RwLock};
use predecessors::Predecessors;
use rustls::ClientConfig;
use store_isolation::StoreIsolation;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tonic::transport::Channel;
use warren_core::{
    id::{GatewayId, Tenant},
    limits::weak_map::WeakMap,
};
use warren_net::keyed_limiter::KeyedLimiter;
use warren_store::Store;
use warren_tunnel::{Bundles, Config, Liveness, TunnelHandle, TunnelStatus};

use crate::{handshake::SHUTDOWN_DETAIL, metrics, timeouts::PeeringTimeouts};

mod client;
pub mod control_service;
mod dialer;
mod directory;
mod down_peers;
mod forward_throttle;
pub mod forwarded_api;
pub mod forwarded_tunnel;
mod lost_peers;
mod predecessors;
pub mod store_isolation;
pub mod view_sync;

pub use dialer::{PeerConnector, PeerGatewayDialer};

/// The peer gateways that this gateway has a tunnel to. Cheap to clone, and empty by default.
#[derive(Debug, Clone, Default)]
pub struct PeerGateways {
    inner: Arc<PeerGatewaysInner>,
}

#[derive(Debug, Default)]
struct PeerGatewaysInner {
    /// The newest tunnel to each peer.
    tunnels: RwLock<BTreeMap<GatewayId, NumberedTunnel>>,
    next_sequence: AtomicU64,
    throttle: ForwardThrottle,
    /// Incremented whenever a tunnel to a peer comes up.
    connected: watch::Sender<u64>,
    /// The limits for each peer gateway. They are kept when a tunnel closes, because its sessions
    /// resume on the next tunnel.
    limits: RwLock<BTreeMap<GatewayId, PeerLimits>>,
    directory: RwLock<PeerDirectory>,
    predecessors: RwLock<Predecessors>,
    isolation: StoreIsolation,
    /// Set by [`PeerConnector::new`].
    outbound: OnceLock<Outbound>,
    /// The session state of the tunnels that peers have dialed.
    inbound_bundles: OnceLock<Bundles>,
    /// Whether peer gateways may exist.
    enabled: AtomicBool,
    /// Whether this gateway has been told to stop, even if it still accepts sessions.
    is_shutting_down: AtomicBool,
    /// Limits the API requests that fan out to all peers. Users with global scope share one limit.
    fanouts: Mutex<WeakMap<Option<Tenant>, Semaphore>>,
    timeouts: PeeringTimeouts,
}

/// What this gateway needs to dial its peers and to forward to them.
#[derive(Debug)]
struct Outbound {
    /// Presents this gateway's certificate to peers.
    tls: Arc<ClientConfig>,
    /// Whether to select BBR toward the client of a forwarded tunnel.
    bbr: bool,
    /// The session state of all outbound peer tunnels.
    bundles: Bundles,
}

#[derive(Debug)]
struct NumberedTunnel {
    /// Keeps the end of an older tunnel from removing its replacement.
    number: u64,
    peer: PeerGateway,
}

/// Maximum number of concurrent fan-out requests of one tenant. Each may fetch a long list from
/// every peer.
const MAX_FANOUTS: usize = 4;

/// A peer gateway and the tunnel to it.
#[derive(Debug, Clone)]
pub struct PeerGateway {
    pub gateway: GatewayId,
    pub tunnel: TunnelHandle,
    pub limits: PeerLimits,
    channel: Channel,
}

impl PeerGateway {
    fn new(gateway: GatewayId, tunnel: TunnelHandle, limits: PeerLimits) -> Self {
        Self {
            gateway,
            channel: client::lazy_channel(tunnel.clone()),
            tunnel,
            limits,
        }
    }
}

/// Divides the capacity of the tunnel to one peer fairly among groups.
#[derive(Debug, Clone)]
pub struct PeerLimits {
    /// Limits the session open requests that are waiting for the peer's response, per group.
    pub opens: KeyedLimiter<Tenant>,
    pub sessions: KeyedLimiter<Tenant>,
}

impl Default for PeerLimits {
    fn default() -> Self {
        let Config {
            max_sessions,
            max_pending_opens,
            ..
        } = Config::default();
        Self {
            opens: KeyedLimiter::fair_share(max_pending_opens, 1),
            sessions: KeyedLimiter::fair_share(max_sessions, 1),
        }
    }
}

impl PeerGateways {
    /// Returns the peers of the gateway that uses `store`. It has none yet.
    pub fn new(store: &Store) -> Self {
        let inner = PeerGatewaysInner {
            isolation: StoreIsolation::new(store),
            ..PeerGatewaysInner::default()
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    /// Returns the peers that accept new sessions.
    pub fn available(&self) -> Vec<PeerGateway> {
        self.live_peers_matching(|status| status.peer_drain.is_none())
    }

    /// Returns the peers that can be queried, including those that are draining.
    pub fn reachable(&self) -> Vec<PeerGateway> {
        self.live_peers_matching(|_| true)
    }

    fn live_peers_matching(&self, filter: impl Fn(&TunnelStatus) -> bool) -> Vec<PeerGateway> {
        let tunnels = self.inner.tunnels.read();
        tunnels
            .values()
            .map(|newest| &newest.peer)
            .filter(|peer| {
                let status = peer.tunnel.status();
                let status = status.borrow();
                status.closed.is_none() && status.liveness == Liveness::Alive && filter(&status)
            })
            .cloned()
            .collect()
    }

    /// Registers the sessions that peers forward to this gateway, so that they end with the peer.
    pub fn track_inbound_sessions(&self, bundles: &Bundles) {
        self.inner.inbound_bundles.get_or_init(|| bundles.clone());
    }

    fn is_down(&self, gateway: GatewayId) -> bool {
        self.inner.directory.read().is_down(gateway)
    }

    /// Resets the sessions, in both directions, that wait for a tunnel to a peer that is down.
    fn reset_sessions_of_down_peers(&self) {
        let down = self.inner.directory.read().down_peers();
        let directions = [self.outbound_bundles(), self.inner.inbound_bundles.get()];

        for bundles in directions.into_iter().flatten() {
            for gateway in &down {
                bundles.reset_parked_for_peer(gateway.number(), "the peer gateway is down");
            }
        }
    }

    fn outbound_bundles(&self) -> Option<&Bundles> {
        Some(&self.inner.outbound.get()?.bundles)
    }

    pub fn throttle(&self) -> &ForwardThrottle {
        &self.inner.throttle
    }

    /// Returns a receiver that is notified whenever a peer connects.
    pub fn watch_connections(&self) -> watch::Receiver<u64> {
        self.inner.connected.subscribe()
    }

    /// Returns whether the store listed any peer when it could last tell.
    pub fn has_known_peers(&self) -> bool {
        self.inner.directory.read().has_alive_peers()
    }

    /// Returns the public URLs of the peers that the store lists as alive, or `None` if they are
    /// not known yet.
    pub fn public_urls(&self) -> Option<BTreeSet<String>> {
        if self.is_standalone() {
            Some(BTreeSet::new())
        } else {
            self.inner.directory.read().public_urls()
        }
    }

    /// Returns the peers that last reported having agents, whether or not this gateway can reach
    /// them.
    pub fn peers_with_agents(&self) -> BTreeSet<GatewayId> {
        self.inner.directory.read().with_agents.clone()
    }

    pub fn set_peers_with_agents(&self, peers: BTreeSet<GatewayId>) {
        self.inner.directory.write().with_agents = peers;
    }

    /// Returns whether this gateway runs without peering.
    pub fn is_standalone(&self) -> bool {
        !self.inner.enabled.load(Relaxed)
    }

    /// Records that peer gateways may exist, even if none is connected yet.
    pub fn enable_peering(&self) {
        self.inner.enabled.store(true, Relaxed);
        metrics::set_connected_peers(self.inner.tunnels.read().len());
    }

    /// Sets the tunnel to `gateway`, replacing any earlier one. Returns the tunnel's sequence
    /// number.
    pub fn add_tunnel(&self, gateway: GatewayId, tunnel: TunnelHandle) -> u64 {
        let number = self.inner.next_sequence.fetch_add(1, Relaxed) + 1;
        let peer = PeerGateway::new(gateway, tunnel, self.limits_for(gateway));
        let mut tunnels = self.inner.tunnels.write();
        tunnels.insert(gateway, NumberedTunnel { number, peer });
        metrics::set_connected_peers(tunnels.len());
        drop(tunnels);

        self.inner.throttle.lift_all();
        self.inner.connected.send_modify(|count| *count += 1);
        number
    }

    fn remove_tunnel(&self, gateway: GatewayId, number: u64) {
        let mut tunnels = self.inner.tunnels.write();
        if tunnels
            .get(&gateway)
            .is_some_and(|newest| newest.number == number)
        {
            tunnels.remove(&gateway);
        }
        metrics::set_connected_peers(tunnels.len());
    }

    /// Drops the limiters of all gateways that are not in the given set. Outstanding permits stay
    /// valid.
    pub(crate) fn prune_peer_limits(&self, of: &BTreeSet<GatewayId>) {
        self.inner
            .limits
            .write()
            .retain(|gateway, _| of.contains(gateway));
    }

    fn limits_for(&self, gateway: GatewayId) -> PeerLimits {
        let mut limits = self.inner.limits.write();
        limits.entry(gateway).or_default().clone()
    }

    /// Waits for a permit to send a request of `tenant` to all peers at once.
    pub async fn acquire_fanout_permit(
        &self,
        tenant: Option<Tenant>,
    ) -> Option<OwnedSemaphorePermit> {
        let permits = self
            .inner
            .fanouts
            .lock()
            .get_or_insert(tenant, Semaphore::new(MAX_FANOUTS));
        permits.acquire_owned().await.ok()
    }

    /// Stops offering this gateway as a successor, and returns whether a peer agrees to be its
    /// successor. Of two gateways that call this at the same time, at least one is refused by the
    /// other.
    pub async fn find_successor(&self) -> bool {
        self.inner.is_shutting_down.store(true, SeqCst);
        client::is_any_ready(&self.available(), |peer| peer.can_take_over).await
    }

    pub(crate) fn can_take_over(&self) -> bool {
        !self.inner.is_shutting_down.load(SeqCst) && !self.is_isolated()
    }

    /// Stops forwarding new sessions, and gives open ones `deadline` to finish. Returns how many
    /// had to be reset.
    pub async fn drain(&self, deadline: Duration) -> usize {
        match self.outbound_bundles() {
            Some(bundles) => bundles.drain(deadline, SHUTDOWN_DETAIL).await,
            None => 0,
        }
    }

    /// Closes all outbound peer tunnels.
    pub fn close(&self) {
        if let Some(bundles) = self.outbound_bundles() {
            bundles.close(SHUTDOWN_DETAIL);
        }
    }
}
