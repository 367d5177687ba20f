//! Builds an [`Agent`] from its configuration: enrolls if necessary, then connects the components.

#![allow(clippy::disallowed_methods, reason = "runs before serving")]

use std::{
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicBool},
    time::{Instant, SystemTime},
};

use thiserror::Error;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_util::task::AbortOnDropHandle;
use warren_agent_config::{
    AgentConfig, RegistrationToken, ReloadableConfig, token_claims::claimed_group,
};
use warren_agent_records::{
    audit_log::{AuditEntry, AuditLog, entry::LockSet},
    metrics,
};
use warren_agent_targets::{
    EgressPolicy, OwnDeclaration, SiteControls, TargetDialer,
    applications::ApplicationClient,
    local_services::LocalServices,
    locks::ReportedLocks,
    logins::LoginClient,
    probes::{HealthChecker, HealthReport},
};
use warren_core::{
    condition::ConditionKind,
    group::{instance::AgentInstance, signed_config::SignedConfig, state::Revision},
    trace::Tracer,
};
use warren_fs::text_file;
use warren_group::{Group, OpenLogError, Options};
use warren_identity::{TlsError, TrustStore};
use warren_net::{
    conditions::ProcessConditions,
    dial::{Connector, inherit_dns_answers},
    handover::Generation,
    listener::{Listener, ListenerTable},
};
use warren_secrets::{SealedCounters, SealedSecrets, SecretStore, VaultClient};
use warren_tunnel::{Budget, Bundles, Config as TunnelConfig, MAX_BULK_CONNECTIONS, TunnelRole};

use super::{
    Agent, AgentHandover, BackgroundTasks, Phase, ProcessHooks, conditions::ConditionTask,
    login_state,
};
use crate::{
    agent::status::{AgentInfo, StatusReader},
    control_service::{ControlContext, MAX_ON_DEMAND_PROBES, log_buffer::LogBuffer},
    gateway_list::{GatewayConnector, GatewayList},
    gateway_tls::GatewayTls,
    identity::{
        AgentIdentity, DataDir, IDS_FILE, StoredIdentityError,
        cert_renewal::RenewalTask,
        enroll::{self, EnrollError},
        enrollment_client::{self, FailoverClient},
        warn_if_not_saved,
    },
    membership::{
        advertise_address::{AddressDetector, PeerAddress, initial_peer_address},
        declaration_task::DeclarationTask,
        membership_task::MembershipTask,
        pause::PauseTask,
        self_decommission::Decommission,
    },
    peers::{PeerListener, PeerPaths, RelayEndpoint, RelayedStream, TlsPeerDialer},
    sessions::{
        MAX_PENDING_DIALS, SessionHandler, SessionLimits, SessionRecorders,
        bandwidth::BandwidthTask,
    },
    system_usage::{disk_monitor::DiskMonitor, sampler::UsageMonitor},
    timeouts::{
        BandwidthTimeouts, ControlServiceTimeouts, DecommissionTimeouts, DiskTimeouts,
        HandoverTimeouts, MembershipTimeouts, ShutdownTimeouts, UpdateTimeouts,
    },
    update::{RestartRequest, UpdateProgress, UpdateTask, Updates},
    uplink::{self, ConnectedTunnels, TunnelContext, Uplink, UplinkStatus},
};

/// The agent failed to start.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum StartError {
    #[error("failed to read or write the agent's identity in the data directory (--data-dir)")]
    Identity(#[from] StoredIdentityError),
    #[error("failed to read CA certificate file `{}`", path.display())]
    Ca { path: PathBuf, source: io::Error },
    #[error("failed to initialize TLS")]
    Tls(#[from] TlsError),
    #[error("failed to listen for peer connections on {address}")]
    Listen {
        address: SocketAddr,
        source: io::Error,
    },
    #[error("enrollment failed")]
    Enroll(#[from] EnrollError),
    #[error("failed to open the audit log in the data directory (--data-dir)")]
    AuditLog(#[source] io::Error),
    #[error(
        "failed to read `agent.pause` in the data directory; delete that file to start without a pause"
    )]
    Pause(#[source] io::Error),
    #[error("failed to open the Raft log")]
    Group(#[from] OpenLogError),
}

impl StartError {
    /// Returns the process exit code: 2 for a configuration error, 3 if the token was rejected, and
    /// 1 otherwise.
    pub const fn exit_code(&self) -> u8 {
        match self {
            Self::Ca { .. }
            | Self::Enroll(EnrollError::NoToken | EnrollError::TokenFile { .. }) => 2,
            Self::Enroll(EnrollError::Rejected(_) | EnrollError::WrongTokenType) => 3,
            Self::Identity(_)
            | Self::Tls(_)
            | Self::Listen { .. }
            | Self::Enroll(_)
            | Self::AuditLog(_)
            | Self::Pause(_)
            | Self::Group(_) => 1,
        }
    }
}

pub(super) async fn build(
    config: AgentConfig,
    tracer: Tracer,
    hooks: ProcessHooks,
) -> Result<Agent, StartError> {
    let ProcessHooks {
        log_buffer,
        conditions,
        listeners,
        takeover,
    } = hooks;
    let (inherited, released) = takeover.unzip();
    let released = released.unwrap_or_default();
    inherit_dns_answers(&released.dns_answers);

    let enrolled = Enrolled::establish(&config, &listeners, &conditions).await?;

    let (live, _) = watch::channel(Arc::new(config.reloadable.clone()));
    let egress = EgressPolicy::inherit(live.subscribe(), released.denied_names);
    let (routes, relayed_streams) = PeerRoutes::new(&config, &live);
    let dialer = TlsPeerDialer::new(&enrolled.identity, egress.clone(), &enrolled.peer_address)?
        .with_paths(routes.paths.clone());
    let opened = OpenedGroup::open(&config, &enrolled.info, dialer, inherited.is_some()).await?;

    let shared = Shared {
        config: &config,
        live: &live,
        data_dir: &enrolled.data_dir,
        identity: &enrolled.identity,
        info: &enrolled.info,
        group: &opened.group,
        conditions: &conditions,
        audit_log: &opened.audit_log,
    };

    // The pause must be in effect before anything can be dialed or served.
    let pause = shared.load_pause()?;
    let targets = shared.target_dialer(egress.clone(), &pause, enrolled.peer_bound);
    let data_path = shared.data_path(targets, tracer).await;

    let process = identify_process(
        shared.data_dir,
        inherited.as_ref(),
        &data_path.sessions,
        released.first_session_number,
    );
    let access = GatewayAccess::new(
        &config,
        shared.identity,
        enrolled.extra_ca,
        &process.instance,
        egress,
    )?;
    let link = shared.gateway_link(
        access,
        &process,
        &data_path,
        &routes,
        opened.updates,
        log_buffer,
    );
    let listener = PeerListener::new(enrolled.peer_socket, relayed_streams, shared.identity)?;

    let (update, restart_requests) = shared.update_task(opened.update_progress, &data_path);
    let status_reader = shared.status_reader(&listener, &data_path, &link);
    let handover = shared.handover(&process, &data_path, &link, &pause, restart_requests);
    let decommission = shared.decommission(link.client.clone());

    let background = BackgroundTasks {
        bandwidth: shared.bandwidth_task(&data_path.sessions),
        disk_monitor: shared.disk_monitor(&process.instance),
        membership: shared.membership_task(link.client, enrolled.address_detector, &link.status),
        declaration: shared.declaration_task(&link.status),
        condition_task: shared.condition_task(&link.uplink, link.status, link.expected_agents),
        listener,
        peer_paths: routes.paths,
        uplink: link.uplink,
        renewal: link.renewal,
        renewed: link.renewed,
        usage_monitor: link.usage_monitor,
        health_checker: data_path.health_checker,
        vault_client: data_path.vault_client,
        sealed_counters: data_path.sealed_counters,
        locks: data_path.locks,
        login_state: enrolled.login_state,
        pause,
        update,
        initial_config: opened.initial_config,
    };

    Ok(Agent {
        config,
        reloadable_config: live,
        decommission,
        status_reader,
        audit_log: opened.audit_log,
        handover,
        background,
        timeouts: ShutdownTimeouts::DEFAULT,
    })
}

/// The agent's identity, and the address at which its peers reach it.
struct Enrolled {
    data_dir: DataDir,
    extra_ca: Option<Arc<TrustStore>>,
    identity: Arc<AgentIdentity>,
    info: AgentInfo,
    peer_socket: Option<Listener>,
    /// The local address of `peer_socket`.
    peer_bound: Option<SocketAddr>,
    /// The address that the agent advertises.
    peer_address: PeerAddress,
    address_detector: Option<AddressDetector>,
    login_state: AbortOnDropHandle<()>,
}

impl Enrolled {
    /// Opens the data directory, binds the peer port, and loads the identity or enrolls.
    async fn establish(
        config: &AgentConfig,
        listeners: &ListenerTable,
        conditions: &ProcessConditions,
    ) -> Result<Self, StartError> {
        let data_dir = open_data_dir(config)?;
        config.proxy.log_routes(&config.gateways);
        let extra_ca = load_extra_ca(config)?;

        // Bind before enrolling, so that a fatal port conflict does not use up the token.
        let (peer_socket, peer_bound) =
            bind_peer_listener(listeners, config, &data_dir, conditions)?.unzip();
        let login_state = login_state::start(&config.data_dir, conditions.clone()).await;
        let identity = load_or_enroll(config, &data_dir, extra_ca.as_ref(), conditions).await?;

        let (peer_address, address_detector) =
            initial_peer_address(config, &data_dir, peer_bound).await;
        let info = AgentInfo {
            id: identity.ids.agent,
            group: identity.ids.group,
            group_name: identity.ids.group_name.clone(),
            peer_address: peer_address.encode(),
        };
        record_info_metrics(&info, &config.name);

        Ok(Self {
            data_dir,
            extra_ca,
            identity: Arc::new(identity),
            info,
            peer_socket,
            peer_bound,
            peer_address,
            address_detector,
            login_state,
        })
    }
}

/// The routes to peers: direct, or through a gateway's relay.
struct PeerRoutes {
    /// `None` if the relay is turned off.
    relay: Option<RelayEndpoint>,
    paths: PeerPaths,
}

impl PeerRoutes {
    /// Returns the routes, and the streams that peers open through the relay.
    fn new(
        config: &AgentConfig,
        live: &watch::Sender<Arc<ReloadableConfig>>,
    ) -> (Self, Option<mpsc::Receiver<RelayedStream>>) {
        let (relay, relayed_streams) = config
            .peer_relay
            .then(|| RelayEndpoint::new(live.subscribe()))
            .unzip();
        let paths = PeerPaths::new(relay.clone());
        (Self { relay, paths }, relayed_streams)
    }
}

/// The Raft group, and the stored state that is opened with it.
struct OpenedGroup {
    group: Group,
    initial_config: Arc<SignedConfig>,
    audit_log: AuditLog,
    update_progress: UpdateProgress,
    updates: Updates,
}

impl OpenedGroup {
    async fn open(
        config: &AgentConfig,
        info: &AgentInfo,
        dialer: TlsPeerDialer,
        is_successor: bool,
    ) -> Result<Self, StartError> {
        let (update_progress, updates) =
            UpdateProgress::load(&config.data_dir, config.update_obstacle, is_successor);
        let group = open_group(config, info, dialer, update_progress.is_on_trial.clone()).await?;
        login_state::share_with(&group);

        let initial_config = group.watch_view().borrow().state.signed_config.clone();
        let audit_log = open_audit_log(config, initial_config.revision())?;

        Ok(Self {
            group,
            initial_config,
            audit_log,
            update_progress,
            updates,
        })
    }
}

/// The components that connect to targets.
struct DataPath {
    sessions: SessionHandler,
    health_checker: HealthChecker,
    health_report: watch::Receiver<HealthReport>,
    vault_client: VaultClient,
    sealed_counters: SealedCounters,
    locks: watch::Receiver<LockSet>,
}

/// The IDs by which gateways know this process, and its initial phase in a hot restart.
struct Process {
    instance: AgentInstance,
    generation: Generation,
    phase: Phase,
}

/// The components that connect to gateways and report to them.
struct GatewayLink {
    gateways: GatewayList,
    client: FailoverClient,
    uplink: Uplink,
    tunnels: ConnectedTunnels,
    status: watch::Receiver<UplinkStatus>,
    renewal: RenewalTask,
    renewed: mpsc::Receiver<()>,
    usage_monitor: UsageMonitor,
    expected_agents: watch::Receiver<u32>,
}

/// What most components are built from.
struct Shared<'a> {
    config: &'a AgentConfig,
    live: &'a watch::Sender<Arc<ReloadableConfig>>,
    data_dir: &'a DataDir,
    identity: &'a Arc<AgentIdentity>,
    info: &'a AgentInfo,
    group: &'a Group,
    conditions: &'a ProcessConditions,
    audit_log: &'a AuditLog,
}

impl Shared<'_> {
    fn load_pause(&self) -> Result<PauseTask, StartError> {
        PauseTask::load(
            self.config,
            self.live.subscribe(),
            self.info.group,
            self.group.clone(),
            self.conditions.clone(),
            self.audit_log.clone(),
        )
        .map_err(StartError::Pause)
    }

    fn target_dialer(
        &self,
        egress: EgressPolicy,
        pause: &PauseTask,
        peer_bound: Option<SocketAddr>,
    ) -> TargetDialer {
        let config = self.config;
        let own = OwnDeclaration {
            name: config.name.clone(),
            attributes: config.attributes(),
        };
        let site = SiteControls {
            egress,
            listeners: config.metrics_bound.into_iter().chain(peer_bound).collect(),
            own: Some(Arc::new(own)),
            is_paused: pause.is_paused.subscribe(),
            locks: ReportedLocks::load(&config.data_dir),
            audit_log: Some(self.audit_log.clone()),
        };

        let mut targets = TargetDialer::new(self.group.watch_view(), site);
        targets.report_dns_failures_to(self.conditions.clone());
        targets
    }

    fn gateway_link(
        &self,
        access: GatewayAccess,
        process: &Process,
        data_path: &DataPath,
        routes: &PeerRoutes,
        updates: Updates,
        log_buffer: LogBuffer,
    ) -> GatewayLink {
        let bundles = tunnel_bundles(self.config);
        let (usage_monitor, usage) = UsageMonitor::new(self.config.data_dir.clone());
        let (expected_agents_tx, expected_agents) = watch::channel(0);
        let control = ControlContext {
            group: self.group.clone(),
            identity: self.identity.clone(),
            sessions: data_path.sessions.watch_open_count(),
            usage,
            health: data_path.health_report.clone(),
            expected_agents: expected_agents_tx,
            started_at: Instant::now(),
            prober: data_path.health_checker.prober(),
            tunnels: bundles,
            probe_permits: Arc::new(Semaphore::new(MAX_ON_DEMAND_PROBES)),
            log_buffer,
            audit_log: self.audit_log.clone(),
            conditions: self.conditions.subscribe(),
            peer_paths: routes.paths.clone(),
            gateways: access.gateways.clone(),
            updates,
            config: self.live.subscribe(),
            timeouts: ControlServiceTimeouts::DEFAULT,
        };

        let (context, rejections) = TunnelContext::new(
            access.connector,
            access.tunnel_tls,
            data_path.sessions.clone(),
            control,
            routes.relay.clone(),
            process.instance.clone(),
            process.generation,
        );
        let (uplink, tunnels, status) =
            Uplink::new(context, self.config.tunnels..=self.config.max_tunnels);

        let (renewal, renewed) = RenewalTask::new(
            self.config,
            self.identity.clone(),
            access.client.clone(),
            access.client_without_certificate,
            rejections,
            self.conditions.clone(),
        );

        GatewayLink {
            gateways: access.gateways,
            client: access.client,
            uplink,
            tunnels,
            status,
            renewal,
            renewed,
            usage_monitor,
            expected_agents,
        }
    }

    fn status_reader(
        &self,
        listener: &PeerListener,
        data_path: &DataPath,
        link: &GatewayLink,
    ) -> StatusReader {
        StatusReader {
            inbound_peers: listener.inbound_connections(),
            info: self.info.clone(),
            gateways: link.gateways.clone(),
            view: self.group.watch_view(),
            config: self.live.subscribe(),
            outage: link.uplink.watch_gateway_outage(),
            conditions: self.conditions.subscribe(),
            health_results: data_path.health_checker.watch_results(),
            health_report: data_path.health_report.clone(),
            targets: data_path.health_checker.prober().targets,
            sessions: data_path.sessions.clone(),
        }
    }

    fn handover(
        &self,
        process: &Process,
        data_path: &DataPath,
        link: &GatewayLink,
        pause: &PauseTask,
        restart_requests: mpsc::Receiver<RestartRequest>,
    ) -> AgentHandover {
        AgentHandover {
            generation: process.generation,
            phase: watch::Sender::new(process.phase),
            group: self.group.clone(),
            identity: self.identity.clone(),
            sessions: data_path.sessions.clone(),
            tunnels: link.tunnels.clone(),
            uplink: link.status.clone(),
            conditions: self.conditions.clone(),
            pause_files: pause.files_lock.clone(),
            released: Arc::default(),
            restart_requests: Arc::new(restart_requests.into()),
            timeouts: &HandoverTimeouts::DEFAULT,
        }
    }

    fn condition_task(
        &self,
        uplink: &Uplink,
        status: watch::Receiver<UplinkStatus>,
        expected_agents: watch::Receiver<u32>,
    ) -> ConditionTask {
        ConditionTask::new(
            self.conditions.clone(),
            self.group.watch_view(),
            status,
            uplink.watch_gateway_outage(),
            expected_agents,
        )
    }

    /// Returns the task, and the channel on which it requests hot restarts.
    fn update_task(
        &self,
        state: UpdateProgress,
        data_path: &DataPath,
    ) -> (UpdateTask, mpsc::Receiver<RestartRequest>) {
        let (restarts, restart_requests) = mpsc::channel(1);
        let task = UpdateTask {
            state,
            restarts,
            config: self.live.subscribe(),
            config_file: self.config.clone(),
            shaper: data_path.sessions.shapers().inbound(),
            view: self.group.watch_view(),
            health: data_path.health_report.clone(),
            conditions: self.conditions.clone(),
            audit_log: self.audit_log.clone(),
            timeouts: UpdateTimeouts::DEFAULT,
        };
        (task, restart_requests)
    }

    fn bandwidth_task(&self, sessions: &SessionHandler) -> BandwidthTask {
        BandwidthTask {
            shapers: sessions.shapers(),
            group: self.group.clone(),
            view: self.group.watch_view(),
            config: self.live.subscribe(),
            timeouts: BandwidthTimeouts::DEFAULT,
        }
    }

    fn disk_monitor(&self, instance: &AgentInstance) -> DiskMonitor {
        DiskMonitor {
            data_dir: self.data_dir.clone(),
            identity: self.identity.clone(),
            instance: instance.clone(),
            audit_log: self.audit_log.clone(),
            conditions: self.conditions.clone(),
            timeouts: DiskTimeouts::DEFAULT,
        }
    }

    fn membership_task(
        &self,
        enrollment_client: FailoverClient,
        address_detector: Option<AddressDetector>,
        uplink: &watch::Receiver<UplinkStatus>,
    ) -> MembershipTask {
        MembershipTask {
            group: self.group.clone(),
            enrollment_client,
            me: self.info.id,
            name: self.config.name.clone(),
            address: self.info.peer_address.clone(),
            address_detector,
            config: self.live.subscribe(),
            conditions: self.conditions.clone(),
            uplink: uplink.clone(),
            timeouts: MembershipTimeouts::DEFAULT,
        }
    }

    fn declaration_task(&self, uplink: &watch::Receiver<UplinkStatus>) -> DeclarationTask {
        DeclarationTask {
            group: self.group.clone(),
            attributes: self.config.attributes(),
            conditions: self.conditions.clone(),
            uplink: uplink.clone(),
        }
    }

    fn decommission(&self, enrollment_client: FailoverClient) -> Decommission {
        Decommission {
            group: self.group.clone(),
            enrollment_client,
            data_dir: self.data_dir.clone(),
            agent_id: self.info.id,
            timeouts: DecommissionTimeouts::DEFAULT,
        }
    }

    fn secret_store(&self, counters: SealedCounters) -> SecretStore {
        let local = ReloadableConfig::secrets_reader(self.live.subscribe());
        let sealed = SealedSecrets {
            counters,
            group: self.info.group,
            view: self.group.watch_view(),
        };

        let audit_log = self.audit_log.clone();
        SecretStore::new(local, sealed).with_observer(move |event| audit_log.record(event.into()))
    }

    async fn data_path(&self, targets: TargetDialer, tracer: Tracer) -> DataPath {
        let locks = targets.locks().current.subscribe();

        let data_dir = &self.config.data_dir;
        let sealed_counters = SealedCounters::load(data_dir.join("secrets.counters")).await;
        let secrets = self.secret_store(sealed_counters.clone());
        let vault_client = secrets.vault_client.clone();

        let logins = LoginClient::new(targets.clone(), secrets.clone());
        let services = LocalServices::new(self.live.subscribe(), data_dir, self.group.clone());
        let applications = ApplicationClient::new(targets.clone(), secrets, services);
        let (health_checker, probe_channels) = HealthChecker::new(
            self.group.clone(),
            targets.clone(),
            logins.clone(),
            applications.clone(),
            self.live.subscribe(),
        );

        let limits = SessionLimits {
            sessions: self.config.limits.sessions,
            pending_dials: MAX_PENDING_DIALS,
        };
        let recorders = SessionRecorders {
            tracer,
            audit_log: self.audit_log.clone(),
        };
        let sessions = SessionHandler::new(
            targets
                .for_sessions()
                .with_passive_checks(probe_channels.dial_outcomes),
            logins.for_sessions(),
            applications.for_sessions(),
            self.group.watch_view(),
            self.live.subscribe(),
            limits,
            recorders,
        );

        DataPath {
            sessions,
            health_checker,
            health_report: probe_channels.report,
            vault_client,
            sealed_counters,
            locks,
        }
    }
}

/// The means to reach gateways.
struct GatewayAccess {
    gateways: GatewayList,
    connector: Arc<dyn Connector>,
    tunnel_tls: GatewayTls,
    client: FailoverClient,
    /// For the renewal of an expired certificate, which would fail the handshake.
    client_without_certificate: FailoverClient,
}

impl GatewayAccess {
    fn new(
        config: &AgentConfig,
        identity: &AgentIdentity,
        extra_ca: Option<Arc<TrustStore>>,
        instance: &AgentInstance,
        egress: EgressPolicy,
    ) -> Result<Self, TlsError> {
        let cas = &identity.gateway_cas;
        let connector = config.proxy.connector(extra_ca.iter().chain([cas]));
        let connector = GatewayConnector::wrap(connector, config, egress);
        let gateways = GatewayList::load(config);

        let enrollment_client = |certificate| {
            let tls = GatewayTls::new(
                cas.clone(),
                extra_ca.clone(),
                certificate,
                enrollment_client::ALPN,
            )?;
            let client = FailoverClient::new(config.gateways.clone(), connector.clone(), tls)
                .with_instance(instance)
                .with_learned_urls(&gateways)
                .with_ca_revocations(&identity.ca_revocations);
            Ok::<_, TlsError>(client)
        };

        let certificate = Some(identity.certificate.clone());
        Ok(Self {
            client: enrollment_client(certificate.clone())?,
            client_without_certificate: enrollment_client(None)?,
            tunnel_tls: GatewayTls::new(cas.clone(), extra_ca, certificate, uplink::ALPN)?,
            gateways,
            connector,
        })
    }
}

/// Identifies this process. After a hot restart, gateways must take it for the one that it
/// replaces, so it also holds its sessions and continues their numbering.
fn identify_process(
    data_dir: &DataDir,
    inherited: Option<&Generation>,
    sessions: &SessionHandler,
    first_session_number: u64,
) -> Process {
    let (instance, phase) = match inherited {
        Some(generation) => {
            sessions.set_on_hold(true);
            sessions.number_sessions_from(first_session_number);
            (
                data_dir.inherited_instance(generation.boot_id),
                Phase::Starting,
            )
        }
        None => (
            data_dir.next_instance(SystemTime::now(), rand::random()),
            Phase::Owner,
        ),
    };

    let generation = Generation {
        boot_id: instance.boot_id,
        number: inherited.map_or(0, |generation| generation.number),
    };
    Process {
        instance,
        generation,
        phase,
    }
}

fn open_data_dir(config: &AgentConfig) -> Result<DataDir, StartError> {
    let data_dir = DataDir::open(&config.data_dir)?;
    if let Some(previous_id) = data_dir.delete_identity_if_left_group()? {
        tracing::info!(
            previous_agent = previous_id,
            "enrolling with a new ID because this agent has left its group"
        );
    }

    // Discard a stale leave request, which was meant for an earlier shutdown.
    warn_if_not_saved(data_dir.take_leave_request(SystemTime::now()));
    Ok(data_dir)
}

/// Opens the audit log, and records the rules with which the agent starts.
fn open_audit_log(config: &AgentConfig, revision: Revision) -> Result<AuditLog, StartError> {
    let audit_log =
        AuditLog::open(&config.data_dir, &config.audit_log).map_err(StartError::AuditLog)?;
    audit_log.record(AuditEntry::AgentStarted {
        version: warren_core::release::version(),
        revision,
        egress: config.reloadable.egress.clone(),
    });
    Ok(audit_log)
}

fn tunnel_bundles(config: &AgentConfig) -> Bundles {
    let tunnel_config = TunnelConfig {
        resume_timeout: config.resume_timeout,
        bbr: config.bbr,
        max_bulk_connections: MAX_BULK_CONNECTIONS,
        ..TunnelConfig::default()
    };
    Bundles::new(TunnelRole::Agent, tunnel_config, Budget::default())
}

/// Publishes the metrics that identify this agent, so that monitoring sees it before it has a
/// tunnel.
fn record_info_metrics(info: &AgentInfo, name: &str) {
    let labels = [
        ("group", info.group_name.clone()),
        ("agent", name.to_owned()),
        ("id", info.id.to_string()),
    ];
    ::metrics::gauge!(metrics::INFO, &labels).set(1.0);
    ::metrics::gauge!(metrics::TUNNELS).set(0.0);
}

/// Returns the peer socket and its address. While the relay is on, the agent can run without one.
fn bind_peer_listener(
    listeners: &ListenerTable,
    config: &AgentConfig,
    data_dir: &DataDir,
    conditions: &ProcessConditions,
) -> Result<Option<(Listener, SocketAddr)>, StartError> {
    let Some(address) = config.peer_listen.0 else {
        return Ok(None);
    };

    let bound = PeerListener::bind(listeners, address, data_dir.last_peer_port())
        .and_then(|socket| socket.local_addr().map(|bound| (socket, bound)));
    let (socket, bound) = match bound {
        Ok(bound) => bound,
        Err(error) if config.peer_relay => {
            conditions.raise(
                ConditionKind::PeerPortUnavailable,
                &format!("failed to listen on {address}: {error}"),
            );
            return Ok(None);
        }
        Err(source) => return Err(StartError::Listen { address, source }),
    };

    if address.port() == 0 {
        data_dir.store_peer_port(bound.port());
    }
    Ok(Some((socket, bound)))
}

/// Loads the identity from disk, or enrolls with the registration token to obtain one.
async fn load_or_enroll(
    config: &AgentConfig,
    data_dir: &DataDir,
    extra_ca: Option<&Arc<TrustStore>>,
    conditions: &ProcessConditions,
) -> Result<AgentIdentity, StartError> {
    let ca = config.ca.as_deref().map(read_ca_file).transpose()?;
    if let Some(identity) = data_dir.load_identity(ca.as_deref())? {
        warn_if_token_is_for_other_group(&identity, config.token.as_ref());
        return Ok(identity);
    }
    enroll::enroll(config, ca.as_deref(), extra_ca, data_dir, conditions).await?;
    let path = config.data_dir.join(IDS_FILE);
    Ok(data_dir
        .load_identity(ca.as_deref())?
        .ok_or(StoredIdentityError::Missing { path })?)
}

/// Warns if the token is for another group. The stored identity takes precedence, so moving an
/// agent to another group requires an empty data directory.
fn warn_if_token_is_for_other_group(identity: &AgentIdentity, token: Option<&RegistrationToken>) {
    let claimed = token
        .and_then(|token| token.read().ok())
        .and_then(|text| claimed_group(&text));
    let own = identity.ids.group;
    if let Some(other) = claimed.filter(|group| *group != own) {
        tracing::warn!(group = %own, token_group = %other, "ignoring the registration token because this agent is already enrolled in a different group");
    }
}

/// Loads the `extra_ca` certificates, which belong to TLS inspection proxies, into one trust store.
pub fn load_extra_ca(config: &AgentConfig) -> Result<Option<Arc<TrustStore>>, StartError> {
    let files = config.extra_ca.iter().map(|path| read_ca_file(path));
    let pem = files.collect::<Result<Vec<_>, _>>()?;
    Ok(if pem.is_empty() {
        None
    } else {
        Some(TrustStore::from_pem(&pem.join("\n"))?)
    })
}

pub fn read_ca_file(path: &Path) -> Result<String, StartError> {
    text_file::read(path).map_err(|source| StartError::Ca {
        path: path.to_owned(),
        source,
    })
}

async fn open_group(
    config: &AgentConfig,
    info: &AgentInfo,
    dialer: TlsPeerDialer,
    may_roll_back: Arc<AtomicBool>,
) -> Result<Group, StartError> {
    let options = Options {
        group: info.group,
        me: info.id,
        name: config.name.clone(),
        peer_address: info.peer_address.clone(),
        version: warren_core::release::version().to_owned(),
        data_dir: config.data_dir.clone(),
        profile: config.raft_profile,
        may_roll_back,
    };
    Ok(Group::open(options, Arc::new(dialer)).await?)
}
