//! Groups the tunnels of a process into bundles, one per peer process.

use std::{
    collections::{HashMap, HashSet},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::{Instant, sleep},
};
use warren_core::net::tcp_stats::TunnelTcpStats;
use warren_net::handover::Generation;

use super::{
    Driver, NegotiatedTunnel, Transport, TunnelClosed, TunnelHandle, attach_tunnel,
    bundle_state::{SharedBundle, now},
    handshake,
    peer_histories::PeerHistories,
    tcp_stats::{MetricDetail, sample_sockets},
};
use crate::{
    frame::{CloseReason, Hello, ResetReason},
    machine::{Bundle, Config, DRAIN_TIMEOUT_DETAIL, PeerHistory, Tunnel, TunnelRole},
    memory_budget::Budget,
    websocket::WebSocketSide,
};

/// How often a drain checks on the sessions that wait for a tunnel.
const PARKED_POLL_INTERVAL: Duration = Duration::from_millis(100);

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
    /// The bundles of each peer, by peer ID. There is one bundle for each run of the peer's
    /// process, newest last.
    peers: Mutex<HashMap<u64, Vec<PeerBundle>>>,
    /// Only an agent fills this.
    histories: Mutex<PeerHistories>,
    /// The processes for which [`crate::replica::resume_sessions`] is dialing or running a tunnel.
    resuming: Mutex<HashSet<GatewayProcess>>,
    has_handed_over: AtomicBool,
    /// This process's drain, once it has begun.
    drain: Mutex<Option<ProcessDrain>>,
}

#[derive(Debug, Clone, Copy)]
struct ProcessDrain {
    deadline: Instant,
    detail: &'static str,
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct GatewayProcess {
    gateway_id: u64,
    generation: u32,
}

impl GatewayProcess {
    const fn sender_of(hello: &Hello) -> Self {
        Self {
            gateway_id: hello.gateway_id,
            generation: hello.generation,
        }
    }
}

/// A peer process and its bundle.
#[derive(Debug)]
struct PeerBundle {
    process: Generation,
    bundle: Weak<SharedBundle>,
}

impl Bundles {
    /// Creates an empty set of bundles. The agent side of each tunnel acts as the WebSocket client.
    /// All tunnels share the memory limit `process_budget`.
    pub fn new(role: TunnelRole, config: Config, process_budget: Budget) -> Self {
        Self::with_side(role.into(), role, config, process_budget)
    }

    /// Like [`Self::new`], but `side` sets this process's WebSocket role independently of its
    /// tunnel role.
    pub fn with_side(
        side: WebSocketSide,
        role: TunnelRole,
        config: Config,
        process_budget: Budget,
    ) -> Self {
        let inner = BundlesInner {
            role,
            side,
            config,
            process_budget,
            peers: Mutex::default(),
            histories: Mutex::default(),
            resuming: Mutex::default(),
            has_handed_over: AtomicBool::new(false),
            drain: Mutex::default(),
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    /// Sends `hello` on `stream` and waits for the peer's. The stream's first bytes may already be
    /// in `read_buf`.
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
        let inner = &self.inner;
        let wire = Transport::new(stream, read_buf, inner.side);
        let budget = inner.process_budget.child(inner.config.budget);
        let tunnel = Tunnel::new(inner.config.clone(), inner.role, hello, budget, now());
        handshake::handshake(wire, tunnel).await
    }

    /// Adds a tunnel to the bundle of its peer process, and resumes that bundle's parked sessions
    /// on it.
    ///
    /// `peer_id` identifies the peer across restarts. An agent with a higher boot ID, or a gateway
    /// with a different one, replaces the peer's previous process, whose sessions are reset.
    /// Generations with the same boot ID run side by side.
    ///
    /// Nothing happens until the driver is polled, and dropping the driver closes the tunnel.
    pub fn join<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        peer_id: u64,
        negotiated: NegotiatedTunnel<S>,
    ) -> (TunnelHandle, Driver<S>) {
        let NegotiatedTunnel {
            wire,
            tunnel,
            frames,
            peer,
        } = negotiated;
        let (shared, replaced) = self.find_or_create(peer_id, peer.process());
        for old in replaced {
            old.handle_peer_restart();
        }

        let (handle, driver) = attach_tunnel(&shared, tunnel, wire, frames);

        // A tunnel that joins late has missed the handover and the start of the drain.
        if self.has_handed_over() {
            shared.update_bundle(Bundle::announce_handover);
        }
        let drain = *self.inner.drain.lock();
        if let Some(ProcessDrain { deadline, detail }) = drain {
            handle.start_drain(deadline.saturating_duration_since(Instant::now()), detail);
        }
        (handle, driver)
    }

    /// Tells the peers of all tunnels, including those that join later, that this process has
    /// handed over to its successor.
    pub fn announce_handover(&self) {
        self.inner.has_handed_over.store(true, SeqCst);
        for bundle in self.all_bundles() {
            bundle.update_bundle(Bundle::announce_handover);
        }
    }

    /// Whether [`Self::announce_handover`] was called.
    pub fn has_handed_over(&self) -> bool {
        self.inner.has_handed_over.load(SeqCst)
    }

    /// Stops new sessions on all tunnels, including those that join later, and sends `detail` to
    /// the peers. Open sessions, including those that can still resume, get `time_limit` to finish.
    /// Returns how many had to be reset.
    pub async fn drain(&self, time_limit: Duration, detail: &'static str) -> usize {
        let deadline = Instant::now() + time_limit;
        *self.inner.drain.lock() = Some(ProcessDrain { deadline, detail });

        let mut tunnels = self.tunnels();
        for tunnel in &tunnels {
            tunnel.start_drain(time_limit, detail);
        }

        let mut reset_count = 0;
        loop {
            for tunnel in &tunnels {
                reset_count += tunnel.drained().await;
            }

            // Checked first, so that a session that resumes right now is found on its tunnel.
            let may_resume = Instant::now() < deadline && self.may_resume_while_draining();
            tunnels = self.tunnels();
            tunnels.retain(|tunnel| !tunnel.status().borrow().is_drained_or_closed());
            if tunnels.is_empty() {
                if !may_resume {
                    break;
                }
                sleep(PARKED_POLL_INTERVAL).await;
            }
        }

        for shared in self.all_bundles() {
            reset_count += shared.reset_parked(ResetReason::Draining, DRAIN_TIMEOUT_DETAIL);
        }
        reset_count
    }

    /// Starts closing all tunnels because this process is shutting down, and returns them.
    pub fn close(&self, detail: &str) -> Vec<TunnelHandle> {
        let tunnels = self.tunnels();
        for tunnel in &tunnels {
            tunnel.close(CloseReason::Shutdown, detail);
        }
        tunnels
    }

    fn tunnels(&self) -> Vec<TunnelHandle> {
        let bundles = self.all_bundles();
        bundles.iter().flat_map(SharedBundle::handles).collect()
    }

    /// Whether a session waits for a tunnel that can still come. A draining gateway gets one only through
    /// its successor.
    fn may_resume_while_draining(&self) -> bool {
        let can_connect = self.inner.side == WebSocketSide::Client || self.has_handed_over();
        can_connect
            && self
                .all_bundles()
                .iter()
                .any(|shared| shared.state.lock().bundle.parked_count() > 0)
    }

    /// Resets the sessions that are waiting for a new tunnel to a peer that is known to be down,
    /// and returns their number. `detail` becomes the reset message. Sessions that are still on a
    /// tunnel are not affected.
    pub fn reset_parked_for_peer(&self, peer_id: u64, detail: &str) -> usize {
        let mut reset_count = 0;
        for shared in self.bundles_of(peer_id) {
            reset_count += shared.reset_parked(ResetReason::TunnelLost, detail);
        }
        reset_count
    }

    /// Like [`Self::reset_parked_for_peer`], for only the gateway process that sent `gateway`.
    pub(crate) fn reset_parked_for_process(&self, gateway: &Hello, detail: &str) {
        if let Some(shared) = self.find(gateway.gateway_id, gateway.process()) {
            shared.reset_parked(ResetReason::TunnelLost, detail);
        }
    }

    /// Whether any resource session is waiting for a new tunnel to the gateway process that sent
    /// `gateway`.
    pub fn has_parked_resources(&self, gateway: &Hello) -> bool {
        let bundle = self.find(gateway.gateway_id, gateway.process());
        bundle.is_some_and(|shared| shared.state.lock().bundle.has_parked_resources())
    }

    /// Whether any session waits for a tunnel, or has data that its peer has yet to read.
    pub fn is_delivering(&self) -> bool {
        self.all_bundles().iter().any(|shared| {
            let bundle = &shared.state.lock().bundle;
            bundle.parked_count() > 0 || bundle.tunnels().any(|(_, one)| one.has_undelivered_data())
        })
    }

    /// Whether a tunnel has reached a successor of the gateway process that sent `gateway`.
    pub fn has_successor(&self, gateway: &Hello) -> bool {
        let peers = self.inner.peers.lock();
        let mut processes = peers
            .get(&gateway.gateway_id)
            .into_iter()
            .flatten()
            .map(|peer| peer.process);
        processes.any(|process| {
            process.boot_id == gateway.boot_id && process.number > gateway.generation
        })
    }

    /// Whether a tunnel is open to the gateway process that sent `gateway`.
    pub(crate) fn has_tunnel(&self, gateway: &Hello) -> bool {
        let bundle = self.find(gateway.gateway_id, gateway.process());
        bundle.is_some_and(|shared| {
            shared
                .state
                .lock()
                .bundle
                .tunnels()
                .any(|(_, tunnel)| !tunnel.is_ended())
        })
    }

    /// Claims the resumption of sessions at the process that sent `gateway`. Returns `false` if
    /// another task has it.
    pub(crate) fn try_begin_resuming(&self, gateway: &Hello) -> bool {
        self.inner
            .resuming
            .lock()
            .insert(GatewayProcess::sender_of(gateway))
    }

    pub(crate) fn end_resuming(&self, gateway: &Hello) {
        self.inner
            .resuming
            .lock()
            .remove(&GatewayProcess::sender_of(gateway));
    }

    fn bundles_of(&self, peer_id: u64) -> Vec<Arc<SharedBundle>> {
        let peers = self.inner.peers.lock();
        peers
            .get(&peer_id)
            .into_iter()
            .flatten()
            .filter_map(|peer| peer.bundle.upgrade())
            .collect()
    }

    /// Agent: returns the TCP statistics of all connections, and updates each tunnel's metrics.
    pub fn sample_tcp_stats(&self) -> Vec<TunnelTcpStats> {
        let sockets: Vec<_> = self
            .all_bundles()
            .iter()
            .flat_map(|bundle| bundle.sockets.list())
            .collect();
        sample_sockets(&sockets, MetricDetail::PerTunnel)
    }

    /// Returns the bundle of a peer process, if it has one.
    pub(super) fn find(&self, peer_id: u64, process: Generation) -> Option<Arc<SharedBundle>> {
        let peers = self.inner.peers.lock();
        peers
            .get(&peer_id)?
            .iter()
            .filter(|peer| peer.process == process)
            .find_map(|peer| peer.bundle.upgrade())
    }

    fn all_bundles(&self) -> Vec<Arc<SharedBundle>> {
        let peers = self.inner.peers.lock();
        peers
            .values()
            .flatten()
            .filter_map(|peer| peer.bundle.upgrade())
            .collect()
    }

    /// Returns the bundle of this peer process, and the bundles of the processes that it replaces.
    fn find_or_create(
        &self,
        peer_id: u64,
        process: Generation,
    ) -> (Arc<SharedBundle>, Vec<Arc<SharedBundle>>) {
        let mut peers = self.inner.peers.lock();
        peers.retain(|_, bundles| {
            bundles.retain(|peer| peer.bundle.strong_count() > 0);
            !bundles.is_empty()
        });

        let bundles = peers.entry(peer_id).or_default();
        let mut replaced = Vec::new();
        let mut existing = None;
        for peer in bundles.iter() {
            let Some(bundle) = peer.bundle.upgrade() else {
                continue;
            };
            let is_replaced = match self.inner.role {
                TunnelRole::Agent => peer.process.boot_id != process.boot_id,
                TunnelRole::Gateway => peer.process.boot_id < process.boot_id,
            };
            if peer.process == process {
                existing = Some(bundle);
            } else if is_replaced {
                replaced.push(bundle);
            }
        }

        let shared = existing.unwrap_or_else(|| {
            let shared = self.create_bundle(peer_id, process);
            bundles.push(PeerBundle {
                process,
                bundle: Arc::downgrade(&shared),
            });
            shared
        });
        (shared, replaced)
    }

    fn create_bundle(&self, peer_id: u64, process: Generation) -> Arc<SharedBundle> {
        let inner = &self.inner;

        // An agent has a few gateways, whose IDs are stable. A gateway has any number of callers,
        // and may not recognize one that returns, so it never denies having received a session.
        let is_agent = inner.role == TunnelRole::Agent && inner.side == WebSocketSide::Client;
        let history = if is_agent {
            inner.histories.lock().share(peer_id, process, now())
        } else {
            PeerHistory::unknown()
        };

        SharedBundle::new(Bundle::with_history(
            inner.config.clone(),
            inner.role,
            history,
        ))
    }
}

impl SharedBundle {
    fn handle_peer_restart(&self) {
        self.update_bundle(|bundle| bundle.handle_peer_restart(now()));
    }

    fn reset_parked(&self, reason: ResetReason, detail: &str) -> usize {
        self.update_bundle(|bundle| bundle.reset_parked(reason, detail, now()))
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
