//! Assembles the gateway's components and runs its startup and graceful shutdown.
//!
//! ```text
//! build: open store and keys ─▶ bind main port ─▶ bind resource ports ─▶ ready
//! hot restart: hand over ─▶ linger ─▶ drain
//! drain: fail readiness ─▶ wait for load balancers ─▶ stop accepting ─▶ finish pending opens ─▶ notify agents
//!        ─▶ wait for sessions ─▶ terminate the rest
//! ```

use std::{
    error::Error,
    io,
    net::SocketAddr,
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};

use futures_util::{FutureExt, future::BoxFuture};
use thiserror::Error;
use tokio::{
    sync::{oneshot, watch},
    task::JoinHandle,
    time::timeout,
};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use warren_admin::{
    AdminContext,
    reconcilers::{apply_file, publish_ca},
};
use warren_control::runtime::{Control, RevocationRepair, RevokedMemberRemover, RolloutTask};
use warren_core::{
    condition::{ConditionKind, ConditionSet},
    id::GatewayId,
    trace::Tracer,
};
use warren_fleet::{
    peering::{PeerConnector, PeerGateways},
    registry::Registry,
    tunnels::{AgentTunnels, agent_monitor::AgentMonitor},
};
use warren_gateway_config::{
    config::{GatewayConfig, PublicUrl},
    setup::{CallerCertificate, GatewayState, ServerCertificate, SetupError},
};
use warren_identity::{TlsError, tls};
use warren_net::{
    descriptors,
    drain::ReadinessProbes,
    handover::Generation,
    listener::{Listener, ListenerTable},
};
use warren_ports::{
    Ingress, IngressError, bind,
    dedicated::sync::{follow_view, run_dedicated_ports},
};
use warren_proxy::{
    callers::Callers,
    dispatch::Dispatcher,
    main_listener::{ALPN, ListenerLimits, MainListener},
    peer_listener::PeerListener,
};
use warren_records::{SessionLog, group_metrics::GroupMetrics};
use warren_store::{GatewayRecord, StoreError, StoreMonitor, audit_writer, retention};
use warren_tunnel::Budget;

mod acme;
mod advertised_urls;
mod background;
mod certificate_expiry;
mod components;
mod degraded;
mod handover;
mod isolation;
mod public_certificate;
mod restore_status;
mod shutdown;
#[cfg(test)]
mod tests;
mod token_expiry;
mod usage;

use crate::timeouts::GatewayTimeouts;
use acme::AcmeTask;
use advertised_urls::UrlAdvertisement;
use components::{GatewayCertificates, new_registry, open_logs, tunnel_config};
pub use handover::GatewayHandover;
use public_certificate::PublicCertificate;
use shutdown::ShutdownTokens;

/// How long a client of the main port may take for its TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a gateway failed to start.
#[derive(Debug, Error)]
pub enum GatewayStartError {
    #[error("failed to open the audit log file {}", path.display())]
    AuditLog { path: PathBuf, source: io::Error },
    #[error("failed to start the threads of the API")]
    ApiThreads(#[source] io::Error),
    #[error("failed to initialize the gateway")]
    Setup(#[from] SetupError),
    #[error("failed to start the gateway's main listener")]
    Listen(#[source] IngressError),
    #[error("failed to get the listener's local address")]
    Address(#[source] io::Error),
    #[error("failed to configure TLS")]
    Tls(#[from] TlsError),
    #[error(
        "failed to open access log `{}` (set access_log to a file in an existing directory that the gateway \
         can write to)",
        path.display()
    )]
    AccessLog { path: PathBuf, source: io::Error },
    #[error("failed to read from the store")]
    Store(#[from] StoreError),
    #[error(
        "the gateway at {url} is already using the ID {id}; give each gateway its own data directory"
    )]
    IdInUse { id: GatewayId, url: String },
}

/// Connection details of a started gateway, as written to the ready file.
#[derive(Debug, Clone)]
pub struct GatewayInfo {
    pub id: GatewayId,
    pub listen: SocketAddr,
    pub url: PublicUrl,
    /// Path of the CA certificate in PEM format.
    pub ca_path: PathBuf,
    /// Path of the initial admin token.
    pub token_path: PathBuf,
}

/// A gateway that has opened its store and bound its ports, and is ready to [`run`](Self::run).
#[derive(Debug)]
pub struct Gateway {
    info: GatewayInfo,
    listener: Listener,
    server: Arc<MainListener>,
    handover: GatewayHandover,
    advertisement: UrlAdvertisement,
    acme: AcmeTask,
    components: GatewayComponents,
    monitor: StoreMonitor,
    connector: PeerConnector,
    readiness: watch::Sender<bool>,
}

/// Handles to the gateway's long-lived components, shared with its background tasks.
#[derive(Debug, Clone)]
struct GatewayComponents {
    config: Arc<GatewayConfig>,
    /// This gateway's entry in the store, which peer gateways use to discover it.
    record: GatewayRecord,
    state: GatewayState,
    certificate: ServerCertificate,
    caller_certificate: Option<CallerCertificate>,
    public_certificate: PublicCertificate,
    registry: Registry,
    sessions: SessionLog,
    dispatcher: Arc<Dispatcher>,
    ingress: Arc<Ingress>,
    control: Control,
    tunnels: Arc<AgentTunnels>,
    peers: PeerGateways,
    inbound_peers: Arc<PeerListener>,
    callers: Callers,
    /// Buffer budget for sessions on agent and peer gateway tunnels.
    budget: Budget,
    admin: AdminContext,
    readiness_probes: ReadinessProbes,
    shutdown: ShutdownTokens,
    timeouts: GatewayTimeouts,
}

impl Gateway {
    /// Opens the store, initializes it on the first start, and binds all ports. Session spans are
    /// sent to `tracer`. The caller must have locked the data directory. `generation` is `None`
    /// unless this is a hot restart.
    ///
    /// # Errors
    ///
    /// The future fails if the store, keys or certificates cannot be loaded, the main port cannot
    /// be bound, or another gateway is using the same ID.
    pub fn build(
        config: GatewayConfig,
        tracer: Tracer,
        listeners: &ListenerTable,
        generation: Option<Generation>,
    ) -> BoxFuture<'static, Result<Self, GatewayStartError>> {
        Box::pin(Self::open(config, tracer, listeners.clone(), generation))
    }

    async fn open(
        config: GatewayConfig,
        tracer: Tracer,
        listeners: ListenerTable,
        generation: Option<Generation>,
    ) -> Result<Self, GatewayStartError> {
        let now = SystemTime::now();
        let is_hot_restart = generation.is_some();
        let generation = generation.unwrap_or_else(|| Generation::first(now, rand::random()));
        let state = GatewayState::open(&config, now).await?;
        let registry = new_registry(&config, &state, generation);

        let listener = bind::bind(&listeners, config.listen).map_err(GatewayStartError::Listen)?;
        let listen = listener.local_addr().map_err(GatewayStartError::Address)?;
        let url = config
            .public_url
            .clone()
            .unwrap_or_else(|| PublicUrl::from_listen_address(listen));
        let certificate = state.issue_server_certificate(
            &url,
            &warren_gateway_config::setup::certificate_aliases(&config),
            listen,
            now,
        )?;
        let info = GatewayInfo {
            id: state.gateway_id,
            listen,
            url,
            ca_path: state.ca_path.clone(),
            token_path: state.token_path.clone(),
        };

        let advertisement = UrlAdvertisement::new(&config);
        // Set the public URL, which may depend on the port that was just bound.
        let config = Arc::new(GatewayConfig {
            public_url: Some(info.url.clone()),
            ..config
        });
        for warning in config.warnings() {
            warn!(%warning, "check the configuration");
        }

        let certificates = GatewayCertificates::new(&config, certificate, &registry)?;
        let sessions = open_logs(&config, &state, &registry, tracer)?;
        let components = GatewayComponents::new(
            &config,
            state,
            certificates,
            &info,
            registry,
            sessions,
            listeners,
        )?;

        // Load the current state from the store before accepting any connection.
        let monitor = components.follow_store().await?;
        degraded::update_conditions(&components).await;
        if !is_hot_restart {
            components.check_id_is_unique().await?;
        }
        Box::pin(components.control.load_all()).await;

        let acme = AcmeTask::new(&components);
        acme.load_at_startup().await;
        if !is_hot_restart {
            components.register().await?;
        }

        let server = components.build_main_listener(&components.shutdown.close_main_port)?;
        let connector = components.build_peer_connector()?;
        let handover = GatewayHandover::new(components.clone(), connector.dialer());
        let readiness = watch::Sender::new(false);
        Ok(Self {
            info,
            listener,
            server,
            handover,
            advertisement,
            acme,
            components,
            monitor,
            connector,
            readiness,
        })
    }

    /// Makes a shutdown wait for the load balancers whose requests for `/readyz` are recorded in
    /// `probes`.
    #[must_use]
    pub fn with_readiness_probes(mut self, probes: ReadinessProbes) -> Self {
        self.components.readiness_probes = probes;
        self
    }

    pub fn info(&self) -> &GatewayInfo {
        &self.info
    }

    /// Returns the source of the metrics that describe groups, which are not in the process's
    /// recorder.
    pub fn group_metrics(&self) -> GroupMetrics {
        let GatewayComponents {
            registry,
            sessions,
            record,
            ..
        } = &self.components;
        GroupMetrics::new(registry.clone(), sessions.clone(), &record.url)
    }

    /// Returns the handle for hot restarts.
    pub fn handover(&self) -> GatewayHandover {
        self.handover.clone()
    }

    /// Returns a channel that is `true` while the gateway accepts agents and callers.
    pub fn readiness(&self) -> watch::Receiver<bool> {
        self.readiness.subscribe()
    }

    /// Subscribes to the gateway's own conditions. Backs `/readyz`.
    pub fn watch_conditions(&self) -> watch::Receiver<ConditionSet> {
        self.components
            .registry
            .health()
            .gateway_conditions()
            .subscribe()
    }

    /// Serves until `drain` starts a graceful shutdown or `stop` an immediate one, or until the
    /// sessions have ended after a hot restart. Returns the number of sessions that were
    /// terminated.
    pub fn run(
        self,
        drain: CancellationToken,
        stop: CancellationToken,
    ) -> BoxFuture<'static, usize> {
        Box::pin(self.serve(drain, stop))
    }

    async fn serve(self, drain: CancellationToken, stop: CancellationToken) -> usize {
        let Self {
            info,
            listener,
            server,
            handover,
            advertisement,
            acme,
            components,
            monitor,
            connector,
            readiness,
        } = self;
        let shutdown = &components.shutdown;
        let timeouts = &components.timeouts;

        let listener_task = tokio::spawn(server.run(listener));
        let ingress = components.ingress.clone();
        let ingress_task = tokio::spawn(async move { ingress.run().await });
        // These are separate tasks so that one waiting for the store does not block the others.
        let heartbeat_task = tokio::spawn(background::send_heartbeats(components.clone()));
        let event_task = tokio::spawn(background::send_events(components.clone()));
        let registry = &components.registry;
        let store = &components.state.store;
        let (applying, first_apply) = oneshot::channel();
        let owner_tasks = components.spawn_owner_tasks(acme, applying);
        let background_tasks = components.spawn_background_tasks(advertisement, monitor, &stop);

        let sessions_ended = CancellationToken::new();
        let usage_task = tokio::spawn(usage::save_usage(
            components.sessions.clone(),
            store.clone(),
            sessions_ended.clone(),
            timeouts.usage_save_interval,
        ));
        // Only a shared store has other gateways.
        let dialing = CancellationToken::new();
        let peering_task = store.is_shared().then(|| {
            let conditions = components.registry.health().gateway_conditions();
            tokio::spawn(connector.run(conditions.clone(), dialing.clone()))
        });

        let _ = timeout(timeouts.first_apply, first_apply).await;
        let ca_fingerprint = components.state.ca.current().gateway_root().fingerprint();
        info!(id = %info.id, listen = %info.listen, url = %info.url, %ca_fingerprint, "gateway started");
        registry
            .health()
            .gateway_conditions()
            .clear(ConditionKind::NotAccepting);
        readiness.send_replace(true);

        let drain_timeout = components
            .serve_until_drain(&handover, &owner_tasks, &drain, &stop)
            .await;

        registry
            .health()
            .gateway_conditions()
            .raise(ConditionKind::NotAccepting, "the gateway is shutting down");
        let waiting = components.wait_for_load_balancers(drain_timeout);
        let drain_timeout = stop.run_until_cancelled(waiting).await.unwrap_or_default();
        readiness.send_replace(false);
        shutdown.drain.cancel();
        dialing.cancel();
        components.sessions.stop_persisting_failures();
        components.ingress.wait_for_accept_loops().await;
        let terminated = components.drain(drain_timeout, &stop).await;

        // Both tasks began to stop when the drain started, but may be blocked on an unavailable
        // store.
        drop(timeout(timeouts.shutdown_step, heartbeat_task).await);
        drop(timeout(timeouts.shutdown_step, event_task).await);
        shutdown.stop.cancel();
        for task in [listener_task, ingress_task]
            .into_iter()
            .chain(peering_task)
        {
            // Ignore a panic: it was already logged, and there is nothing to clean up.
            drop(timeout(timeouts.shutdown_step, task).await);
        }
        background_tasks
            .iter()
            .chain(&owner_tasks)
            .for_each(JoinHandle::abort);

        sessions_ended.cancel();
        drop(timeout(timeouts.shutdown_step, usage_task).await);
        drop(timeout(timeouts.shutdown_step, components.sessions.flush()).await);
        drop(timeout(timeouts.shutdown_step, audit_writer::flush_file(store)).await);
        drop(timeout(timeouts.shutdown_step, store.close()).await);
        info!(terminated_sessions = terminated, "gateway stopped");
        terminated
    }
}

impl GatewayComponents {
    /// Has the registry and the ports follow the store's view, and fills the view.
    async fn follow_store(&self) -> Result<StoreMonitor, GatewayStartError> {
        let store = &self.state.store;
        store
            .view()
            .set_repair(RevocationRepair(self.registry.clone()));
        store.view().add_follower(self.registry.clone());
        follow_view(&self.ingress);

        let config = &self.config;
        Ok(StoreMonitor::start(store.clone(), config.store.clone(), config.store_cache()).await?)
    }

    /// Adds this gateway to a shared store.
    async fn register(&self) -> Result<(), StoreError> {
        let store = &self.state.store;
        if !store.is_shared() {
            return Ok(());
        }

        match store.gateways().heartbeat(&self.record).await {
            // The heartbeat task registers the gateway when the store recovers.
            Ok(()) | Err(StoreError::Unavailable { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Spawns the tasks that are left to the successor after a hot restart.
    fn spawn_owner_tasks(
        &self,
        acme: AcmeTask,
        applying: oneshot::Sender<()>,
    ) -> Vec<JoinHandle<()>> {
        let Self {
            config,
            registry,
            state,
            admin,
            ..
        } = self;
        let store = &state.store;
        let conditions = registry.health().gateway_conditions().clone();

        let tasks = [
            apply_file::run(admin.clone(), applying).boxed(),
            publish_ca::run(admin.clone()).boxed(),
            acme.run().boxed(),
            AgentMonitor::new(
                registry.clone(),
                store.clone(),
                self.record.id,
                config.ephemeral_timeout,
            )
            .run()
            .boxed(),
            degraded::watch_conditions(self.clone()).boxed(),
            token_expiry::watch(self.clone()).boxed(),
            descriptors::report_exhaustion(conditions, ConditionKind::GatewayOutOfDescriptors)
                .boxed(),
            RevokedMemberRemover::new(registry.clone(), store.clone(), state.key_ring.clone())
                .run()
                .boxed(),
            RolloutTask::new(registry.clone(), store.clone(), config.release_dir())
                .run()
                .boxed(),
            retention::audit_log::enforce_retention(store.clone(), config.audit_retention).boxed(),
        ];
        tasks.into_iter().map(tokio::spawn).collect()
    }

    /// Spawns the tasks that run until this process has drained.
    fn spawn_background_tasks(
        &self,
        advertisement: UrlAdvertisement,
        monitor: StoreMonitor,
        stop: &CancellationToken,
    ) -> Vec<JoinHandle<()>> {
        let store = self.state.store.clone();
        let conditions = self.registry.health().gateway_conditions().clone();
        let callers = self.callers.clone();

        let tasks = [
            self.control.clone().run().boxed(),
            background::run_maintenance(self.clone(), advertisement).boxed(),
            background::sample_traffic(self.clone()).boxed(),
            background::watch_ca(self.clone(), stop.clone()).boxed(),
            background::watch_caller_certificate(
                self.caller_certificate.clone(),
                self.timeouts.certificate_check_interval,
            )
            .boxed(),
            self.peers
                .clone()
                .follow_store_state(store, conditions, self.config.drain_timeout)
                .boxed(),
            run_dedicated_ports(self.ingress.clone()).boxed(),
            monitor.run().boxed(),
            async move { callers.revalidate_tokens_forever().await }.boxed(),
        ];
        tasks.into_iter().map(tokio::spawn).collect()
    }

    fn build_peer_connector(&self) -> Result<PeerConnector, TlsError> {
        let key = self.certificate.key.clone();
        let trust = self.state.ca.trust();
        let tls = tls::agent_client_config(trust, Some(key), &["http/1.1"])?;
        Ok(PeerConnector::new(
            self.peers.clone(),
            self.state.store.clone(),
            tls,
            self.record.id,
            self.registry.generation(),
            tunnel_config(&self.config),
            self.budget.clone(),
        ))
    }

    /// Fails if another live gateway has the same ID. Agents would treat the two as one gateway and
    /// lose sessions.
    async fn check_id_is_unique(&self) -> Result<(), GatewayStartError> {
        let store = &self.state.store;
        let gateways = store.gateways().list().await;
        let gateways = store
            .view()
            .or_cached(gateways, |records| Some(records.gateways()))?;
        let other = gateways.into_iter().find(|other| {
            other.id == self.record.id && other.is_alive() && other.url != self.record.url
        });
        other.map_or(Ok(()), |other| {
            Err(GatewayStartError::IdInUse {
                id: other.id,
                url: other.url,
            })
        })
    }

    /// Removes this gateway from the store, so that peers need not wait for its heartbeat to
    /// expire.
    async fn deregister(&self) {
        let store = &self.state.store;
        if store.is_shared()
            && let Ok(Err(error)) = timeout(
                self.timeouts.shutdown_step,
                store.gateways().deregister(self.record.id),
            )
            .await
        {
            warn!(
                error = &error as &dyn Error,
                "failed to deregister gateway from the store"
            );
        }
    }

    fn build_main_listener(&self, stop: &CancellationToken) -> Result<Arc<MainListener>, TlsError> {
        let config = &self.config;
        let key = self.certificate.key.clone();
        let mut alpn = ALPN.to_vec();
        if config.acme.enabled {
            alpn.push(public_certificate::ACME_ALPN);
        }
        let tls = tls::gateway_server_config(key, self.state.ca.trust(), &alpn)?;
        let tls = self.public_certificate.add_to(tls, &self.certificate);

        let limits = ListenerLimits {
            max_connections: config.limits.connections,
            handshake_timeout: HANDSHAKE_TIMEOUT,
            allows_websocket_transport: config.websocket_transport,
        };
        let router = warren_admin::routes(self.admin.clone()).into_axum_router();
        Ok(MainListener::new(
            tls,
            router,
            self.tunnels.clone(),
            self.inbound_peers.clone(),
            self.callers.clone(),
            limits,
            stop.clone(),
        ))
    }
}
