//! Maintains an outbound tunnel to each peer gateway that the store lists. A peer is alive while
//! it has a working tunnel or recent heartbeats.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map},
    error::Error,
    sync::Arc,
    time::{Duration, Instant},
};

use hyper::{HeaderMap, header::HeaderValue};
use rustls::ClientConfig;
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{MissedTickBehavior, interval, sleep},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::{debug, info, warn};
use warren_core::{id::GatewayId, limits::backoff::Backoff, message_formatting::error_chain};
use warren_identity::ca::gateway_server_name;
use warren_net::{
    conditions::ProcessConditions,
    dial::{DialError, Direct},
    handover::Generation,
    tls::TlsFailure,
};
use warren_store::{GatewayRecord, Records, Store, StoreError, StoreHealth, StoreState, Table};
use warren_tunnel::{
    Budget, Bundles, CloseReason, Config, Hello, TunnelClosed, TunnelHandle, TunnelRole,
    dial::{DialedStream, dial_with_server_name},
    echo::check_echo,
    replica::{GatewaySelector, reset_if_down, resume_sessions},
    websocket::WebSocketSide,
};

use super::{
    Outbound, PeerGateways,
    lost_peers::LostPeers,
    store_isolation::{HAS_STORE_HEADER, has_store},
};
use crate::timeouts::PeeringTimeouts;

/// A peer without an `internal_url` is dialed through the load balancer, which may pick another
/// gateway.
const MAX_DIAL_ATTEMPTS: usize = 8;

/// Dials the peer gateways, and reconnects when a tunnel breaks.
#[derive(Debug)]
pub struct PeerConnector {
    store: Store,
    dialer: PeerGatewayDialer,
    /// Keyed by ID and address, because a gateway that has moved may be listed twice for a while.
    dial_tasks: BTreeMap<PeerEndpoint, DialTask>,
    lost: LostPeers,
    tasks: TaskTracker,
}

/// Opens tunnels to other gateway processes. Cheap to clone.
#[derive(Debug, Clone)]
pub struct PeerGatewayDialer {
    pub(super) peers: PeerGateways,
    store: Store,
    tls: Arc<ClientConfig>,
    bundles: Bundles,
    hello: Hello,
    drivers: TaskTracker,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct PeerEndpoint {
    gateway: GatewayId,
    address: String,
}

#[derive(Debug)]
struct DialTask {
    /// Whether the store lists the gateway at this address. If not, it is not dialed again, but an
    /// open tunnel stays up. Each notification resets the backoff.
    is_listed: watch::Sender<bool>,
    task: JoinHandle<()>,
}

/// Why a tunnel is no longer the current one to its peer.
#[derive(Debug)]
enum TunnelEnd {
    Closed(TunnelClosed),
    /// The peer has handed over to a new process. The tunnel stays open for its sessions.
    HandedOver,
}

impl PeerConnector {
    /// Creates the dialer. `tls` presents this gateway's certificate, and `budget` limits the
    /// sessions' memory.
    pub fn new(
        peers: PeerGateways,
        store: Store,
        tls: Arc<ClientConfig>,
        own: GatewayId,
        generation: Generation,
        tunnel_config: Config,
        budget: Budget,
    ) -> Self {
        let outbound = peers.inner.outbound.get_or_init(|| Outbound {
            tls: tls.clone(),
            bbr: tunnel_config.bbr,
            bundles: Bundles::with_side(
                WebSocketSide::Client,
                TunnelRole::Gateway,
                tunnel_config,
                budget,
            ),
        });
        let bundles = outbound.bundles.clone();

        let connection_seq = 0;
        let slot = 0;
        let hello = Hello {
            gateway_id: own.number(),
            ..Hello::for_generation(generation, connection_seq, slot)
        };
        let tasks = TaskTracker::new();
        let dialer = PeerGatewayDialer {
            peers,
            store: store.clone(),
            tls,
            bundles,
            hello,
            drivers: tasks.clone(),
        };

        Self {
            store,
            dialer,
            dial_tasks: BTreeMap::new(),
            lost: LostPeers::default(),
            tasks,
        }
    }

    pub fn dialer(&self) -> PeerGatewayDialer {
        self.dialer.clone()
    }

    /// Dials every listed gateway until `stop` is canceled. Established tunnels are left for
    /// [`PeerGateways::drain`]. Peers that stay out of reach are reported in `conditions`.
    pub async fn run(mut self, conditions: ProcessConditions, stop: CancellationToken) {
        let mut changes = self.store.changes().subscribe(&[Table::Gateways]);
        let mut ticks = interval(self.dialer.timeouts().list_interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                _ = ticks.tick() => {}
                () = changes.changed() => changes.take().finish(),
            }

            let refreshed = tokio::select! {
                () = stop.cancelled() => break,
                refreshed = self.refresh_peers(&conditions) => refreshed,
            };
            if let Err(error) = refreshed {
                // Keep the known peers. Store outages are reported elsewhere.
                debug!(error = &error as &dyn Error, "failed to list peer gateways");
            }
        }

        for dial_task in self.dial_tasks.values() {
            dial_task.is_listed.send_replace(false);
        }
        self.tasks.close();
        self.tasks.wait().await;
    }

    async fn refresh_peers(&mut self, conditions: &ProcessConditions) -> Result<(), StoreError> {
        let own = self.dialer.hello.gateway_id;
        // No gateway can record a heartbeat while the store is degraded.
        let has_heartbeats = self.store.health() == StoreHealth::Available;
        let mut others = if has_heartbeats {
            self.store.gateways().list().await?
        } else {
            self.store.view().read(Records::gateways)
        };
        self.dialer
            .peers
            .prune_peer_limits(&others.iter().map(|gateway| gateway.id).collect());

        let own_record = others
            .extract_if(.., |gateway| gateway.id.number() == own)
            .next();
        let listed = self.list_endpoints(&others);

        if has_heartbeats {
            let own_age = own_record.map(|own| Duration::from_secs(own.heartbeat_age_s));
            self.retain_alive(&mut others, &listed, own_age, conditions);
        }

        let alive: BTreeSet<_> = others.iter().map(|peer| peer.id).collect();
        let was_alive = self.dialer.peers.replace_alive(others);

        for (endpoint, dial_task) in &self.dial_tasks {
            let is_listed = listed.contains(endpoint);
            // The notification ends the task's backoff, so a peer that is back is dialed at once.
            let is_back =
                alive.contains(&endpoint.gateway) && !was_alive.contains_key(&endpoint.gateway);
            dial_task.is_listed.send_if_modified(|before| {
                std::mem::replace(before, is_listed) != is_listed || is_back
            });
        }

        self.spawn_dial_tasks(listed);
        Ok(())
    }

    /// Keeps those of the `others` that have a tunnel or recent heartbeats, and records the rest of
    /// the `listed` gateways as silent.
    fn retain_alive(
        &mut self,
        others: &mut Vec<GatewayRecord>,
        listed: &BTreeSet<PeerEndpoint>,
        own_heartbeat_age: Option<Duration>,
        conditions: &ProcessConditions,
    ) {
        let reachable: BTreeSet<_> = self
            .dialer
            .peers
            .reachable()
            .iter()
            .map(|peer| peer.gateway)
            .collect();
        self.report_lost_peers(others, &reachable, conditions);

        others.retain(|peer| peer.is_alive() || reachable.contains(&peer.id));
        let silent = listed
            .iter()
            .map(|endpoint| endpoint.gateway)
            .filter(|id| !reachable.contains(id) && others.iter().all(|peer| peer.id != *id));
        self.dialer
            .peers
            .record_silent(silent.collect(), own_heartbeat_age);
    }

    /// Returns the endpoints to dial: those of the `others` in the store, and of stopped gateways.
    fn list_endpoints(&self, others: &[GatewayRecord]) -> BTreeSet<PeerEndpoint> {
        let mut listed: BTreeSet<PeerEndpoint> = others
            .iter()
            .map(|gateway| PeerEndpoint {
                gateway: gateway.id,
                address: gateway.address.clone(),
            })
            .collect();

        // A stopped gateway may have started again, and only one of us may have the store.
        let own = self.dialer.hello.gateway_id;
        let stopped = self.store.view().read(Records::stopped_gateways);
        for (gateway, address) in stopped {
            if gateway.number() != own && others.iter().all(|peer| peer.id != gateway) {
                listed.insert(PeerEndpoint { gateway, address });
            }
        }
        listed
    }

    /// Updates the conditions about those of the `others` that are not `reachable`.
    fn report_lost_peers(
        &mut self,
        others: &[GatewayRecord],
        reachable: &BTreeSet<GatewayId>,
        conditions: &ProcessConditions,
    ) {
        let lost: Vec<_> = others
            .iter()
            .filter(|peer| !reachable.contains(&peer.id))
            .collect();
        for (kind, detail) in self.lost.update(&lost, Instant::now()) {
            conditions.set(kind, detail.as_deref());
        }
    }

    /// Starts a task for each of the `listed` endpoints that has no running one.
    fn spawn_dial_tasks(&mut self, listed: BTreeSet<PeerEndpoint>) {
        self.dial_tasks
            .retain(|_, dial_task| !dial_task.task.is_finished());

        for endpoint in listed {
            let btree_map::Entry::Vacant(entry) = self.dial_tasks.entry(endpoint) else {
                continue;
            };
            let (is_listed, listed_rx) = watch::channel(true);
            let dialer = self.dialer.clone();
            let task = self
                .tasks
                .spawn(dialer.maintain_tunnel(entry.key().clone(), listed_rx));
            entry.insert(DialTask { is_listed, task });
        }
    }
}

impl PeerGateways {
    /// Records which peers have neither a tunnel nor recent heartbeats, and resets the sessions
    /// that wait for those that are now known to be down.
    fn record_silent(&self, silent: BTreeSet<GatewayId>, own_heartbeat_age: Option<Duration>) {
        self.inner
            .directory
            .write()
            .record_silent(silent, own_heartbeat_age);
        self.reset_sessions_of_down_peers();
    }

    /// Records which peers are alive, and returns the addresses of those that were before.
    fn replace_alive(&self, alive: Vec<GatewayRecord>) -> BTreeMap<GatewayId, String> {
        self.inner.directory.write().replace_alive(alive)
    }
}

impl PeerGatewayDialer {
    pub(super) fn timeouts(&self) -> &PeeringTimeouts {
        &self.peers.inner.timeouts
    }

    async fn maintain_tunnel(self, peer: PeerEndpoint, mut is_listed: watch::Receiver<bool>) {
        let PeerEndpoint { gateway, address } = peer;
        let mut backoff = Backoff::STANDARD;
        let mut has_warned = false;
        while *is_listed.borrow_and_update() {
            let started = Instant::now();
            let ended = self.run_tunnel(gateway, &address).await;

            let refusal = ended
                .as_ref()
                .err()
                .and_then(|error| refusal_status(&**error));
            // A peer that lacks the store refuses with a server error, whatever its reason.
            if matches!(refusal, Some(400..500)) {
                self.peers.record_peer_with_store();
            }

            match ended {
                Ok(TunnelEnd::HandedOver) => {
                    info!(%gateway, "peer gateway has handed over to a new process");
                    continue;
                }
                Ok(TunnelEnd::Closed(TunnelClosed { reason, detail, .. })) => {
                    has_warned = false;
                    backoff.record_uptime(started.elapsed());
                    info!(%gateway, %reason, detail, "tunnel to peer gateway closed");
                }
                // One warning per outage is enough, and a stopped gateway is not expected to answer.
                Err(error) if self.is_stopped(gateway) || has_warned => {
                    debug!(%gateway, address, error = &*error, "failed to connect to peer gateway");
                }
                Err(error) => {
                    has_warned = true;
                    warn!(%gateway, address, error = error_chain(&*error), "failed to connect to a peer gateway, retrying; sessions cannot be forwarded to that gateway in the meantime");
                }
            }

            // Without a tunnel, these attempts are all that tells either side who has the store.
            let mut delay = backoff.next_delay(rand::random());
            if refusal.is_some() || self.peers.store_state() != StoreState::Current {
                delay = delay.min(self.timeouts().isolation_check_interval);
            }

            tokio::select! {
                () = sleep(delay) => {}
                // An error means that the tunnel is no longer wanted.
                changed = is_listed.changed() => match changed {
                    Ok(()) => backoff = Backoff::STANDARD,
                    Err(_) => return,
                },
            }
        }
    }

    fn is_stopped(&self, gateway: GatewayId) -> bool {
        !self
            .store
            .view()
            .read(|records| records.has_gateway(gateway))
    }

    /// Dials a peer, verifies and registers the tunnel, and waits until it closes or the peer hands
    /// over to a new process.
    async fn run_tunnel(
        &self,
        gateway: GatewayId,
        address: &str,
    ) -> Result<TunnelEnd, Box<dyn Error + Send + Sync>> {
        let handle = self.dial(gateway, address, GatewaySelector::Any).await?;
        if let Err(error) = check_echo(&handle, self.timeouts().first_echo).await {
            handle.close(CloseReason::ConnectionLost, "echo check failed");
            return Err(error.into());
        }

        let peer = handle.ready().await?;
        info!(%gateway, address, "tunnel to peer gateway established");
        let number = self.peers.add_tunnel(gateway, handle.clone());
        let end = tokio::select! {
            closed = handle.closed() => TunnelEnd::Closed(closed),
            () = handle.peer_handed_over() => TunnelEnd::HandedOver,
        };

        // After a handover, this tunnel still carries sessions, and must not delay dialing the new process.
        let finish =
            self.clone()
                .finish_sessions(gateway, address.to_owned(), handle, number, peer);
        tokio::spawn(finish);
        Ok(end)
    }

    /// Keeps a former tunnel open until it is idle, and then lets the remaining sessions of the peer's
    /// `process` resume. `number` is the one that [`PeerGateways::add_tunnel`] has returned.
    async fn finish_sessions(
        self,
        gateway: GatewayId,
        address: String,
        tunnel: TunnelHandle,
        number: u64,
        process: Hello,
    ) {
        tunnel
            .close_when_idle(self.timeouts().idle_check_interval)
            .await;
        self.peers.remove_tunnel(gateway, number);

        let may_have_missed_opens = false;
        resume_sessions(&self.bundles, &process, may_have_missed_opens, || {
            self.run_to_resume(gateway, &address, &process)
        })
        .await;
    }

    /// Runs a tunnel for the sessions of a peer's old process. Those of its current one resume on
    /// the regular tunnel.
    async fn run_to_resume(&self, gateway: GatewayId, address: &str, process: &Hello) {
        if !self.bundles.has_successor(process) {
            return;
        }

        match Box::pin(self.dial(gateway, address, GatewaySelector::sender_of(process))).await {
            Ok(handle) => {
                handle
                    .close_when_idle(self.timeouts().idle_check_interval)
                    .await
            }
            Err(error) => {
                if let Some(error) = error.downcast_ref() {
                    reset_if_down(&self.bundles, process, error);
                }
                info!(%gateway, error = error_chain(&*error), "failed to reach the gateway that holds waiting sessions")
            }
        }
    }

    /// Opens a tunnel, and spawns the task that drives it.
    pub(super) async fn dial(
        &self,
        gateway: GatewayId,
        address: &str,
        selector: GatewaySelector,
    ) -> Result<TunnelHandle, Box<dyn Error + Send + Sync>> {
        let mut headers = selector.to_headers();
        if has_store(&self.store) {
            headers.insert(HAS_STORE_HEADER, HeaderValue::from_static("1"));
        }

        let dialed = dial_peer(gateway, address, &self.tls, headers).await?;
        let negotiated = self
            .bundles
            .handshake(dialed.stream, dialed.read_buf, self.hello)
            .await?;
        let (handle, driver) = self
            .bundles
            .join(gateway.number(), negotiated.with_socket_features());
        self.drivers.spawn(driver.into_task());
        Ok(handle)
    }
}

/// Returns the HTTP status with which an authenticated peer has refused a tunnel, if one has.
fn refusal_status(error: &(dyn Error + 'static)) -> Option<u16> {
    match error.downcast_ref() {
        Some(DialError::Rejected { status, .. }) => Some(*status),
        _ => None,
    }
}

/// Connects to the peer `gateway` at `url`, and requests a tunnel with these additional headers.
pub(super) async fn dial_peer(
    gateway: GatewayId,
    url: &str,
    tls: &Arc<ClientConfig>,
    headers: HeaderMap,
) -> Result<DialedStream, DialError> {
    let mut attempts = 0;
    loop {
        attempts += 1;
        let server_name = gateway_server_name(gateway);
        let dialed =
            dial_with_server_name(url, server_name, tls.clone(), &Direct, headers.clone()).await;
        match dialed {
            Err(DialError::Tls {
                failure: TlsFailure::WrongName { .. },
                ..
            }) if attempts < MAX_DIAL_ATTEMPTS => {}
            dialed => return dialed,
        }
    }
}
