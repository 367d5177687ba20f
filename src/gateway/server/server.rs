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
use rustls::ServerConfig;
use thiserror::Error;
use tokio::{
    sync::{oneshot, watch},
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use warren_access::token_auth::Authenticator;
use warren_admin::{
    AdminContext, ApiThreads,
    reconcilers::{apply_file, publish_ca},
};
use warren_alerting::{Receivers, sender::WebhookSender};
use warren_control::runtime::{Control, RevocationRepair, RevokedMemberRemover, RolloutTask};
use warren_core::{
    condition::{ConditionKind, ConditionSet},
    id::GatewayId,
    limits::quota::Quota,
    trace::Tracer,
};
use warren_fleet::{
    peer_relay::PeerRelay,
    peer_responder::PeerResponder,
    peering::{PeerConnector, PeerGateways},
    registry::{QuotaTable, Registry, RegistrySettings},
    tunnels::{AgentTunnels, TunnelLimits, agent_monitor::AgentMonitor},
};
use warren_gateway_config::{
    config::{GatewayConfig, PublicUrl},
    setup::{CallerCertificate, GatewayState, ServerCertificate, SetupError},
};
use warren_identity::{TlsError, tls};
use warren_net::{
    descriptors,
    drain::{ReadinessProbes, serve_until_replaceable},
    handover::Generation,
    listener::{Listener, ListenerTable},
    preauth_pool::Pool,
    tick,
};
use warren_ports::{
    Ingress, IngressContext, IngressError, bind,
    dedicated::sync::{follow_view, run_dedicated_ports},
};
use warren_proxy::{
    callers::{Callers, CallersConfig},
    dispatch::{DispatchLimits, Dispatcher, ShutdownPhases, lingering::has_lingering_sessions},
    main_listener::{ALPN, ListenerLimits, MainListener},
    peer_listener::PeerListener,
};
use warren_records::{AccessLog, SessionLog, SessionTracer, group_metrics::GroupMetrics};
use warren_store::{GatewayRecord, StoreError, StoreMonitor, audit_writer, retention};
use warren_tunnel::Budget;

mod acme;
mod advertised_urls;
mod background;
mod certificate_expiry;
mod degraded;
mod handover;
mod isolation;
mod public_certificate;
mod restore_status;
#[cfg(test)]
mod tests;
mod token_expiry;
mod usage;

use crate::timeouts::GatewayTimeouts;
use acme::AcmeTask;
use advertised_urls::UrlAdvertisement;
pub use handover::GatewayHandover;
use public_certificate::PublicCertificate;

/// Buffer budget, in bytes, for sessions on agent and peer gateway tunnels.
const TUNNEL_BUDGET_BYTES: usize = 1 << 30;
/// Buffer budget, in bytes, for caller tunnels. Separate, because anyone with a token can open one.
const CALLER_BUDGET_BYTES: usize = TUNNEL_BUDGET_BYTES / 4;
/// Name of the log of failed sessions in the data directory.
const FAILED_SESSIONS_FILE: &str = "failed-sessions.jsonl";
/// Name of the file in the data directory that lists the reserve ports that have been used.
const RESERVE_LOG_FILE: &str = "reserve-ports.json";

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

/// One cancellation token for each stage of a shutdown.
#[derive(Debug, Clone)]
struct ShutdownTokens {
    /// Canceled when this process has handed over to its successor.
    handed_over: CancellationToken,
    /// Canceled to stop speaking for the gateway, as in heartbeats and events. A child of `drain`.
    resign: CancellationToken,
    /// Canceled to stop accepting callers and tunnels.
    drain: CancellationToken,
    /// Canceled to reset callers that are still waiting for a session.
    terminate: CancellationToken,
    /// Canceled to close the main listener. A child of `stop`.
    close_main_port: CancellationToken,
    /// Canceled to close everything else.
    stop: CancellationToken,
}

impl ShutdownTokens {
    fn new() -> Self {
        let drain = CancellationToken::new();
        let stop = CancellationToken::new();
        Self {
            handed_over: CancellationToken::new(),
            resign: drain.child_token(),
            drain,
            terminate: CancellationToken::new(),
            close_main_port: stop.child_token(),
            stop,
        }
    }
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

/// The certificates that the gateway presents.
struct GatewayCertificates {
    certificate: ServerCertificate,
    caller_certificate: Option<CallerCertificate>,
    public_certificate: PublicCertificate,
    /// TLS configuration for callers that use a login protocol, such as PostgreSQL.
    login_tls: Arc<ServerConfig>,
}

impl GatewayCertificates {
    fn new(
        config: &GatewayConfig,
        certificate: ServerCertificate,
        registry: &Registry,
    ) -> Result<Self, GatewayStartError> {
        let caller_certificate = config
            .caller_certificate
            .clone()
            .map(CallerCertificate::open)
            .transpose()
            .map_err(SetupError::from)?;
        let public_certificate = PublicCertificate::new(
            caller_certificate.as_ref().map(|loaded| loaded.key.clone()),
            config.caller_facing_names(),
            registry.clone(),
        );
        public_certificate.update_status();

        let login_tls = tls::caller_server_config(certificate.key.clone(), &[])?;
        let login_tls = public_certificate.add_to(login_tls, &certificate);
        Ok(Self {
            certificate,
            caller_certificate,
            public_certificate,
            login_tls,
        })
    }
}

impl GatewayComponents {
    fn new(
        config: &Arc<GatewayConfig>,
        state: GatewayState,
        certificates: GatewayCertificates,
        info: &GatewayInfo,
        registry: Registry,
        sessions: SessionLog,
        listeners: ListenerTable,
    ) -> Result<Self, GatewayStartError> {
        let api_threads = ApiThreads::start().map_err(GatewayStartError::ApiThreads)?;
        let GatewayCertificates {
            certificate,
            caller_certificate,
            public_certificate,
            login_tls,
        } = certificates;
        let shutdown = ShutdownTokens::new();
        let record = gateway_record(config, info);

        let peers = PeerGateways::new(&state.store);
        if state.store.is_shared() {
            // Start discovery before the first caller connects, because no agent may be connected
            // here yet.
            peers.enable_peering();
            sessions.qualify_ids(info.id);
        }

        let builder = ComponentBuilder {
            config,
            state: &state,
            registry: &registry,
            sessions: &sessions,
            peers: &peers,
            shutdown: &shutdown,
        };
        let dispatcher = builder.build_dispatcher();
        let tunnel = tunnel_config(config);
        let budget = Budget::new(TUNNEL_BUDGET_BYTES);
        let inbound_peers = builder.build_peer_listener(&dispatcher, tunnel.clone(), &budget);

        // Tunnels between gateways have no bulk connections.
        let tunnel = warren_tunnel::Config {
            max_bulk_connections: warren_tunnel::MAX_BULK_CONNECTIONS,
            ping_epoch: Some(tick::epoch().into_std()),
            ..tunnel
        };
        let callers = builder.build_callers(&dispatcher, tunnel.clone(), login_tls);
        let ingress = builder.build_ingress(listeners, &callers);
        let control = builder.build_control(&ingress);
        let tunnels = builder.build_agent_tunnels(tunnel, &budget);
        let admin = builder.build_admin(&ingress, &control, &record, api_threads);

        Ok(Self {
            config: config.clone(),
            record,
            state,
            certificate,
            caller_certificate,
            public_certificate,
            registry,
            sessions,
            dispatcher,
            ingress,
            control,
            tunnels,
            peers,
            inbound_peers,
            callers,
            budget,
            admin,
            readiness_probes: ReadinessProbes::default(),
            shutdown,
            timeouts: GatewayTimeouts::DEFAULT,
        })
    }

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

    /// Waits until it is time to drain, after a request to stop or after a hot restart. Returns the
    /// time that is left for the drain.
    async fn serve_until_drain(
        &self,
        handover: &GatewayHandover,
        owner_tasks: &[JoinHandle<()>],
        drain: &CancellationToken,
        stop: &CancellationToken,
    ) -> Duration {
        let handed_over = &self.shutdown.handed_over;
        handed_over
            .run_until_cancelled(wait_for_either(drain, stop))
            .await;

        if handed_over.is_cancelled() {
            owner_tasks.iter().for_each(JoinHandle::abort);
            tokio::select! {
                () = handover.linger() => {}
                () = wait_for_either(drain, stop) => {}
            }
            self.shutdown.close_main_port.cancel();
            return self.config.drain_timeout;
        }

        let serving = serve_until_replaceable(
            self.config.drain_timeout,
            || self.peers.find_successor(),
            || self.sessions.open_session_count() == 0 && !has_lingering_sessions(&self.dispatcher),
        );
        stop.run_until_cancelled(serving).await.unwrap_or_default()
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
            handshake_timeout: Duration::from_secs(5),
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

    /// Gives load balancers time to notice that `/readyz` fails, if they can turn to another
    /// gateway. Returns what is left of `drain_timeout`.
    async fn wait_for_load_balancers(&self, drain_timeout: Duration) -> Duration {
        let delay = self
            .readiness_probes
            .shutdown_delay(self.config.shutdown_delay, drain_timeout);
        if delay.is_zero()
            || self.peers.available().is_empty()
            || self.shutdown.handed_over.is_cancelled()
        {
            return drain_timeout;
        }
        info!(delay = %warren_core::message_formatting::display_duration(delay), "waiting for load balancers before closing ports");
        self.callers.end_keep_alive();
        sleep(delay).await;
        drain_timeout - delay
    }

    /// Waits for sessions to finish until `deadline` or `stop`, then terminates the rest and
    /// returns their number.
    async fn drain(&self, deadline: Duration, stop: &CancellationToken) -> usize {
        let open = self.sessions.open_session_count();
        if open > 0 && !stop.is_cancelled() {
            info!(sessions = open, timeout = %warren_core::message_formatting::display_duration(deadline), "draining");
        }

        let mut terminated = 0;
        // At the deadline, the tunnels reset their sessions and send the reason to both ends.
        let finish = async {
            let until = Instant::now() + deadline;
            let drain_outbound = async {
                // Callers accepted before the drain can still be routed to an agent or a peer
                // gateway.
                let pending_opens = self.dispatcher.wait_for_pending_opens();
                drop(timeout(self.timeouts.pending_opens.min(deadline), pending_opens).await);
                let remaining = until.saturating_duration_since(Instant::now());
                tokio::join!(self.tunnels.drain(remaining), self.peers.drain(remaining))
            };
            // Peer gateways are notified immediately. Sessions that they forwarded here run over
            // agent tunnels and are counted there.
            let ((own, forwarded), _, _) = tokio::join!(
                drain_outbound,
                self.inbound_peers.drain(deadline),
                self.callers.drain(deadline)
            );
            terminated = own + forwarded;
            self.dispatcher.wait_for_sessions().await;
        };
        tokio::select! {
            () = finish => {}
            () = sleep(deadline + self.timeouts.shutdown_step) => {}
            () = stop.cancelled() => {}
        }

        let terminated = terminated.max(self.sessions.open_session_count());
        if terminated > 0 {
            warn!(
                sessions = terminated,
                "drain timed out, terminating remaining sessions"
            );
        }

        self.shutdown.terminate.cancel();
        self.peers.close();
        tokio::join!(
            self.tunnels.close(),
            self.inbound_peers.close(),
            self.callers.close()
        );
        drop(
            timeout(
                self.timeouts.shutdown_step,
                self.dispatcher.wait_for_sessions(),
            )
            .await,
        );
        terminated
    }
}

/// What most of the gateway's components are built from.
struct ComponentBuilder<'a> {
    config: &'a Arc<GatewayConfig>,
    state: &'a GatewayState,
    registry: &'a Registry,
    sessions: &'a SessionLog,
    peers: &'a PeerGateways,
    shutdown: &'a ShutdownTokens,
}

impl ComponentBuilder<'_> {
    fn build_dispatcher(&self) -> Arc<Dispatcher> {
        let limits = DispatchLimits {
            agent_wait_timeout: self.config.agent_wait_timeout,
            max_sessions: self.config.limits.sessions,
            ..Default::default()
        };
        let phases = ShutdownPhases {
            drain: self.shutdown.drain.clone(),
            stop: self.shutdown.terminate.clone(),
        };
        Dispatcher::new(
            self.registry.clone(),
            self.peers.clone(),
            self.sessions.clone(),
            limits,
            phases,
        )
    }

    fn build_peer_listener(
        &self,
        dispatcher: &Arc<Dispatcher>,
        tunnel: warren_tunnel::Config,
        budget: &Budget,
    ) -> Arc<PeerListener> {
        PeerListener::new(
            PeerResponder::new(
                self.state.store.clone(),
                self.registry.clone(),
                self.peers.clone(),
            ),
            self.registry.clone(),
            dispatcher.clone(),
            self.state.gateway_id,
            tunnel,
            budget.clone(),
            self.shutdown.drain.clone(),
        )
    }

    fn build_callers(
        &self,
        dispatcher: &Arc<Dispatcher>,
        tunnel: warren_tunnel::Config,
        login_tls: Arc<ServerConfig>,
    ) -> Callers {
        let config = self.config;
        let state = self.state;
        let callers_config = CallersConfig {
            gateway: state.gateway_id,
            cookie_key: state.key_ring.cookie_key(),
            tls: login_tls,
            tunnel,
            tunnel_budget: Budget::new(CALLER_BUDGET_BYTES),
            domain: config.domain.clone(),
            trust_source_networks: config.trust_source_networks,
            trusted_proxies: config.trusted_proxies.clone(),
            public_port: config.public_url.as_ref().map(|url| url.port()),
            unauthenticated: unauthenticated_pool(config.limits.unauthenticated_connections),
        };
        Callers::new(
            callers_config,
            Authenticator::new(state.store.clone(), state.key_ring.access_keys()),
            self.registry.clone(),
            dispatcher.clone(),
            self.shutdown.drain.clone(),
        )
    }

    fn build_ingress(&self, table: ListenerTable, callers: &Callers) -> Arc<Ingress> {
        let context = IngressContext {
            table,
            store: self.state.store.clone(),
            registry: self.registry.clone(),
            sessions: self.sessions.clone(),
            peers: self.peers.clone(),
            agent_wait_timeout: self.config.agent_wait_timeout,
            reserve_log: Some(self.config.data_dir.join(RESERVE_LOG_FILE)),
            handler: Arc::new(callers.clone()),
        };
        Ingress::new(&self.config.ingress, context, self.shutdown.drain.clone())
    }

    fn build_control(&self, ingress: &Arc<Ingress>) -> Control {
        Control::new(
            self.state.store.clone(),
            self.registry.clone(),
            ingress.clone(),
            self.state.key_ring.clone(),
            self.state.gateway_id,
            self.shutdown.drain.clone(),
        )
    }

    fn build_agent_tunnels(
        &self,
        tunnel: warren_tunnel::Config,
        budget: &Budget,
    ) -> Arc<AgentTunnels> {
        let store = &self.state.store;
        let limits = TunnelLimits {
            gateway: self.state.gateway_id,
            tunnel_config: tunnel,
            echo_interval: self.config.tunnel.echo_interval,
            max_tunnels: self.config.limits.tunnels,
            budget: budget.clone(),
        };
        let relay = PeerRelay::new(self.registry.clone(), store.clone(), self.peers.clone());
        AgentTunnels::new(
            self.registry.clone(),
            store.clone(),
            relay,
            limits,
            self.shutdown.drain.clone(),
        )
    }

    fn build_admin(
        &self,
        ingress: &Arc<Ingress>,
        control: &Control,
        record: &GatewayRecord,
        threads: ApiThreads,
    ) -> AdminContext {
        let config = self.config;
        let state = self.state;
        AdminContext {
            store: state.store.clone(),
            registry: self.registry.clone(),
            ingress: ingress.clone(),
            control: control.clone(),
            sessions: self.sessions.clone(),
            peers: self.peers.clone(),
            gateway: state.gateway_id,
            ca: state.ca.clone(),
            key_ring: state.key_ring.clone(),
            config: config.clone(),
            receivers: Receivers::new(config.notify.clone(), &record.url),
            webhooks: WebhookSender::new(config.webhooks.clone(), &state.key_ring, &record.url),
            threads,
            drain: self.shutdown.drain.clone(),
            timeouts: Default::default(),
        }
    }
}

/// Opens the access log, the audit file and the log of failed sessions.
fn open_logs(
    config: &GatewayConfig,
    state: &GatewayState,
    registry: &Registry,
    tracer: Tracer,
) -> Result<SessionLog, GatewayStartError> {
    let gateway = state.gateway_id;
    let access_log = AccessLog::open(&config.access_log, gateway)
        .map_err(|(path, source)| GatewayStartError::AccessLog { path, source })?;
    if let Some(path) = &config.audit_log {
        audit_writer::open_file(&state.store, path, gateway).map_err(|source| {
            GatewayStartError::AuditLog {
                path: path.clone(),
                source,
            }
        })?;
    }

    Ok(
        SessionLog::new(SessionTracer::new(tracer, gateway), registry.clone())
            .with_access_log(access_log)
            .with_failed_log(&config.data_dir.join(FAILED_SESSIONS_FILE)),
    )
}

/// Returns this gateway's entry in the store.
fn gateway_record(config: &GatewayConfig, info: &GatewayInfo) -> GatewayRecord {
    GatewayRecord {
        id: info.id,
        url: info.url.to_string(),
        address: config
            .internal_url
            .as_ref()
            .unwrap_or(&info.url)
            .to_string(),
        version: warren_core::release::version().to_owned(),
        heartbeat_age_s: 0,
    }
}

/// Creates the registry of a gateway that is starting.
fn new_registry(config: &GatewayConfig, state: &GatewayState, generation: Generation) -> Registry {
    let pools = [
        (Quota::Sessions, config.limits.sessions),
        (Quota::Tunnels, config.limits.tunnels),
        (Quota::Ports, config.ingress.ports.size()),
        (Quota::DedicatedPorts, config.ingress.dedicated_ports.size()),
    ];
    let registry = Registry::new(RegistrySettings {
        generation,
        signing_key: Some(state.key_ring.clone()),
        certificate_lifetime: config.certificate_lifetime,
        quotas: QuotaTable::new(config.quotas.clone(), &pools),
        alert_label_keys: config.metrics_labels.clone(),
        drops_group_labels: !config.metrics_group_labels,
    });

    registry
        .health()
        .gateway_conditions()
        .raise(ConditionKind::NotAccepting, "the gateway is starting");
    registry
}

async fn wait_for_either(first: &CancellationToken, second: &CancellationToken) {
    tokio::select! {
        () = first.cancelled() => {}
        () = second.cancelled() => {}
    }
}

fn unauthenticated_pool(configured: usize) -> Pool {
    let pool = Pool::for_sockets(configured);
    if pool.capacity() < configured {
        let limit = pool.capacity();
        info!(
            configured,
            limit, "reduced limits.unauthenticated_connections to a quarter of the open file limit"
        );
    }
    pool
}

fn tunnel_config(config: &GatewayConfig) -> warren_tunnel::Config {
    warren_tunnel::Config {
        resume_timeout: config.tunnel.resume_timeout,
        bbr: config.bbr,
        ..Default::default()
    }
}
