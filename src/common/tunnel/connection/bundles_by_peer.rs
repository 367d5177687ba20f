//! Groups the tunnels of a process into bundles, one per peer process.

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, Weak},
};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::{Instant, sleep_until},
};
use warren_core::tcp_stats::TunnelTcpStats;

use super::{
    Driver, NegotiatedTunnel, TunnelClosed, TunnelHandle, attach_tunnel,
    bundle_state::{SharedBundle, now},
    handshake,
    tcp_stats::{MetricDetail, sample_sockets},
};
use crate::{
    frame::{Hello, ResetReason},
    machine::{Bundle, Config, DRAIN_TIMEOUT_DETAIL, TunnelRole},
    memory_budget::Budget,
    websocket::WebSocketSide,
};

/// All tunnels of this process, grouped into one bundle per peer process. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Bundles {
    inner: Arc<BundlesInner>,
}

#[derive(Debug)]
struct BundlesInner {
    role: TunnelRole,
    side: WebSocketSide,
    config: Config,
    process_budget: Budget,
    /// The bundles of each peer, by peer ID. There is one bundle for each run of the peer's process, newest
    /// last.
    peers: Mutex<HashMap<u64, Vec<PeerBundle>>>,
    /// The peers for which [`crate::replica::resume_sessions`] is dialing or running a tunnel.
    resuming: Mutex<HashSet<u64>>,
}

/// A peer process and its bundle.
#[derive(Debug)]
struct PeerBundle {
    boot_id: u64,
    bundle: Weak<SharedBundle>,
}

impl Bundles {
    /// Creates an empty set of bundles. The agent side of each tunnel acts as the WebSocket client. All
    /// tunnels share the memory limit `process_budget`.
    pub fn new(role: TunnelRole, config: Config, process_budget: Budget) -> Self {
        Self::with_side(role.into(), role, config, process_budget)
    }

    /// Like [`Self::new`], but `side` sets this process's WebSocket role independently of its tunnel role.
    pub fn with_side(side: WebSocketSide, role: TunnelRole, config: Config, process_budget: Budget) -> Self {
        let (peers, resuming) = Default::default();
        Self { inner: Arc::new(BundlesInner { role, side, config, process_budget, peers, resuming }) }
    }

    /// Sends `hello` on `stream` and waits for the peer's. The stream's first bytes may already be in
    /// `read_buf`.
    ///
    /// # Errors
    ///
    /// Fails on an I/O error, a protocol error, a version mismatch or [`Config::hello_timeout`].
    pub async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        read_buf: Bytes,
        hello: Hello,
    ) -> Result<NegotiatedTunnel<S>, TunnelClosed> {
        let BundlesInner { role, side, config, process_budget, .. } = &*self.inner;
        handshake::handshake(stream, read_buf, *role, *side, config.clone(), hello, process_budget).await
    }

    /// Adds a tunnel to the bundle of its peer process, and resumes that bundle's parked sessions on it.
    ///
    /// `peer_id` identifies the peer across restarts. An agent with a higher boot ID, or a gateway with a
    /// different one, replaces the peer's previous process, whose sessions are reset.
    ///
    /// Nothing happens until the driver is polled, and dropping the driver closes the tunnel.
    pub fn join<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        peer_id: u64,
        negotiated: NegotiatedTunnel<S>,
    ) -> (TunnelHandle, Driver<S>) {
        let NegotiatedTunnel { wire, tunnel, frames, peer } = negotiated;
        let (shared, replaced) = self.find_or_create(peer_id, peer.boot_id);
        for old in replaced {
            old.handle_peer_restart();
        }
        attach_tunnel(&shared, tunnel, wire, frames)
    }

    /// Waits until `deadline` if any sessions have lost their tunnel, then resets those that remain and
    /// returns their number. Call this at shutdown, once the tunnels are drained and no new ones can join.
    pub async fn drain(&self, deadline: Instant) -> usize {
        let has_parked = |bundle: &Arc<SharedBundle>| bundle.state.lock().bundle.parked_count() > 0;
        if self.all_bundles().iter().any(has_parked) {
            sleep_until(deadline).await;
        }
        self.all_bundles().iter().map(|bundle| bundle.reset_parked()).sum()
    }

    /// Resets the sessions that are waiting for a new tunnel to a peer whose process has exited, and returns
    /// their number. `detail` becomes the reset message. Sessions that are still on a tunnel are not
    /// affected.
    pub fn reset_parked_for_peer(&self, peer_id: u64, detail: &str) -> usize {
        let reset_parked = |bundle: &mut Bundle| bundle.reset_parked(ResetReason::TunnelLost, detail, now());
        self.bundles_of(peer_id).iter().map(|bundle| bundle.update_bundle(reset_parked)).sum()
    }

    /// Whether any resource session is waiting for a new tunnel to the peer.
    pub fn has_parked_resources(&self, peer_id: u64) -> bool {
        self.bundles_of(peer_id).iter().any(|shared| shared.state.lock().bundle.has_parked_resources())
    }

    /// Whether a tunnel to the peer is open.
    pub(crate) fn has_tunnel(&self, peer_id: u64) -> bool {
        let bundles = self.bundles_of(peer_id);
        bundles
            .iter()
            .any(|shared| shared.state.lock().bundle.tunnels().any(|(_, tunnel)| !tunnel.is_ended()))
    }

    pub(crate) fn resuming(&self) -> MutexGuard<'_, HashSet<u64>> {
        self.inner.resuming.lock()
    }

    fn bundles_of(&self, peer_id: u64) -> Vec<Arc<SharedBundle>> {
        let peers = self.inner.peers.lock();
        peers.get(&peer_id).into_iter().flatten().filter_map(|peer| peer.bundle.upgrade()).collect()
    }

    /// Agent: returns the TCP statistics of all connections, and updates each tunnel's metrics.
    pub fn sample_tcp_stats(&self) -> Vec<TunnelTcpStats> {
        let sockets: Vec<_> = self.all_bundles().iter().flat_map(|bundle| bundle.sockets.list()).collect();
        sample_sockets(&sockets, MetricDetail::PerTunnel)
    }

    /// Returns the bundle of a peer process, if it has one.
    pub(super) fn find(&self, peer_id: u64, boot_id: u64) -> Option<Arc<SharedBundle>> {
        let peers = self.inner.peers.lock();
        peers
            .get(&peer_id)?
            .iter()
            .filter(|peer| peer.boot_id == boot_id)
            .find_map(|peer| peer.bundle.upgrade())
    }

    fn all_bundles(&self) -> Vec<Arc<SharedBundle>> {
        let peers = self.inner.peers.lock();
        peers.values().flatten().filter_map(|peer| peer.bundle.upgrade()).collect()
    }

    /// Returns the bundle of this peer process, and the bundles of the processes that it replaces.
    fn find_or_create(&self, peer_id: u64, boot_id: u64) -> (Arc<SharedBundle>, Vec<Arc<SharedBundle>>) {
        let mut peers = self.inner.peers.lock();
        peers.retain(|_, bundles| {
            bundles.retain(|peer| peer.bundle.strong_count() > 0);
            !bundles.is_empty()
        });
        let bundles = peers.entry(peer_id).or_default();
        let mut replaced = Vec::new();
        let mut found = None;
        for peer in bundles.iter() {
            let Some(bundle) = peer.bundle.upgrade() else { continue };
            if peer.boot_id == boot_id {
                found = Some(bundle);
            } else if self.inner.role == TunnelRole::Agent || peer.boot_id < boot_id {
                replaced.push(bundle);
            }
        }
        let shared = found.unwrap_or_else(|| {
            let shared = SharedBundle::new(Bundle::new(self.inner.config.clone(), self.inner.role));
            bundles.push(PeerBundle { boot_id, bundle: Arc::downgrade(&shared) });
            shared
        });
        (shared, replaced)
    }
}

impl SharedBundle {
    fn handle_peer_restart(&self) {
        self.update_bundle(|bundle| bundle.handle_peer_restart(now()));
    }

    fn reset_parked(&self) -> usize {
        self.update_bundle(|bundle| bundle.reset_parked(ResetReason::Draining, DRAIN_TIMEOUT_DETAIL, now()))
    }

    /// Modifies the bundle and wakes the affected tasks.
    fn update_bundle<T>(&self, change: impl FnOnce(&mut Bundle) -> T) -> T {
        let mut wakers = Vec::new();
        let result = {
            let mut state = self.state.lock();
            let result = change(&mut state.bundle);
            state.dispatch_parked_events(&mut wakers);
            state.collect_modified_drivers(&mut wakers);
            result
        };
        wakers.into_iter().for_each(std::task::Waker::wake);
        result
    }
}
