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
use tokio_util::sync::CancellationToken;
use warren_agent_config::{
    AgentConfig, RegistrationToken, ReloadableConfig, token_claims::claimed_group,
};
use warren_agent_records::{
    audit_log::{AuditEntry, AuditLog},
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
    group::{instance::AgentInstance, state::Revision},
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
    control_service::{ControlContext, MAX_ON_DEMAND_PROBES},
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
        advertise_address::{AddressDetector, initial_peer_address},
        declaration_task::DeclarationTask,
        membership_task::MembershipTask,
        pause::{PauseRequest, PauseState, PauseTask},
        self_decommission::Decommission,
    },
    peers::{PeerListener, PeerPaths, RelayEndpoint, TlsPeerDialer},
    sessions::{
        MAX_PENDING_DIALS, SessionHandler, SessionLimits, SessionRecorders,
        bandwidth::BandwidthTask,
    },
    system_usage::{disk_monitor::DiskMonitor, sampler::UsageMonitor},
    timeouts::{
        BandwidthTimeouts, ControlServiceTimeouts, DecommissionTimeouts, DiskTimeouts,
        HandoverTimeouts, MembershipTimeouts, ShutdownTimeouts, UpdateTimeouts,
    },
    update::{RestartRequest, UpdateProgress, UpdateTask},
    uplink::{self, TunnelContext, Uplink, UplinkStatus},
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
    let (inherited_generation, released) = takeover.unzip();
    let released = released.unwrap_or_default();
    inherit_dns_answers(&released.dns_answers);

    let data_dir = open_data_dir(&config)?;
    config.proxy.log_routes(&config.gateways);
    let extra_ca = load_extra_ca(&config)?;

    // Bind before enrolling, so that a fatal port conflict does not use up the token.
    let (socket, peer_bound) =
        bind_peer_listener(&listeners, &config, &data_dir, &conditions)?.unzip();
    let login_state = login_state::start(&config.data_dir, conditions.clone()).await;
    let identity =
        Arc::new(load_or_enroll(&config, &data_dir, extra_ca.as_ref(), &conditions).await?);

    let (peer_address, address_detector) =
        initial_peer_address(&config, &data_dir, peer_bound).await;
    let info = AgentInfo {
        id: identity.ids.agent,
        group: identity.ids.group,
        group_name: identity.ids.group_name.clone(),
        peer_address: peer_address.encode(),
    };
    record_info_metrics(&info, &config.name);

    let (live, _) = watch::channel(Arc::new(config.reloadable.clone()));
    let egress = EgressPolicy::inherit(live.subscribe(), released.denied_names);
    let (relay, relayed_streams) = config
        .peer_relay
        .then(|| RelayEndpoint::new(live.subscribe()))
        .unzip();
    let peer_paths = PeerPaths::new(relay.clone());
    let dialer = TlsPeerDialer::new(&identity, egress.clone(), &peer_address)?
        .with_paths(peer_paths.clone());

    let (update_progress, updates) = UpdateProgress::load(
        &config.data_dir,
        config.update_obstacle,
        inherited_generation.is_some(),
    );
    let group = open_group(&config, &info, dialer, update_progress.is_on_trial.clone()).await?;
    login_state::share_with(&group);

    let initial_config = group.watch_view().borrow().state.signed_config.clone();
    let audit_log = open_audit_log(&config, initial_config.revision())?;

    let shared = Shared {
        config: &config,
        live: &live,
        info: &info,
        group: &group,
        conditions: &conditions,
        audit_log: &audit_log,
    };

    // The pause must be in effect before anything can be dialed or served.
    let pause = shared.load_pause()?;
    let targets = shared.target_dialer(egress.clone(), &pause, peer_bound);
    let locks = targets.locks().current.subscribe();
    let DataPath {
        sessions,
        health_checker,
        health_report,
        vault_client,
        sealed_counters,
    } = shared.data_path(targets, tracer).await;

    let (instance, generation) = identify_process(
        &data_dir,
        inherited_generation.as_ref(),
        &sessions,
        released.first_session_number,
    );

    let GatewayAccess {
        gateways,
        connector,
        tunnel_tls,
        client,
        client_without_certificate,
    } = GatewayAccess::new(&config, &identity, extra_ca, &instance, egress)?;
    let bundles = tunnel_bundles(&config);

    let (certificate_rejected, rejections) = watch::channel(());
    let (renewal, renewed) = shared.renewal_task(
        &identity,
        client.clone(),
        client_without_certificate,
        rejections,
    );

    let (update, restart_requests) = shared.update_task(update_progress, &sessions, &health_report);
    let bandwidth = shared.bandwidth_task(&sessions);
    let disk_monitor = shared.disk_monitor(&data_dir, &identity, &instance);

    let (usage_monitor, usage) = UsageMonitor::new(config.data_dir.clone());
    let (expected_agents_tx, expected_agents) = watch::channel(0);
    let control = ControlContext {
        group: group.clone(),
        identity: identity.clone(),
        sessions: sessions.watch_open_count(),
        usage,
        health: health_report.clone(),
        expected_agents: expected_agents_tx,
        started_at: Instant::now(),
        prober: health_checker.prober(),
        tunnels: bundles.clone(),
        probe_permits: Arc::new(Semaphore::new(MAX_ON_DEMAND_PROBES)),
        log_buffer,
        audit_log: audit_log.clone(),
        conditions: conditions.subscribe(),
        peer_paths: peer_paths.clone(),
        gateways: gateways.clone(),
        updates,
        config: live.subscribe(),
        timeouts: ControlServiceTimeouts::DEFAULT,
    };

    let tunnel_context = TunnelContext {
        gateways: gateways.clone(),
        connector,
        tls: tunnel_tls,
        sessions: sessions.clone(),
        control,
        relay,
        bundles,
        instance,
        generation,
        identity: identity.clone(),
        draining: CancellationToken::new(),
        dial_count: Arc::default(),
        certificate_rejected,
    };
    let (uplink, tunnels, uplink_status) =
        Uplink::new(tunnel_context, config.tunnels..=config.max_tunnels);

    let membership = shared.membership_task(client.clone(), address_detector, &uplink_status);
    let declaration = shared.declaration_task(&uplink_status);
    let decommission = shared.decommission(client, data_dir);

    let listener = PeerListener::new(socket, relayed_streams, &identity)?;
    let status_reader = StatusReader {
        inbound_peers: listener.inbound_connections(),
        info,
        gateways,
        view: group.watch_view(),
        config: live.subscribe(),
        outage: uplink.watch_gateway_outage(),
        conditions: conditions.subscribe(),
        health_results: health_checker.watch_results(),
        health_report,
        targets: health_checker.prober().targets,
        sessions: sessions.clone(),
    };

    let phase = match inherited_generation {
        Some(_) => Phase::Starting,
        None => Phase::Owner,
    };
    let handover = AgentHandover {
        generation,
        phase: watch::Sender::new(phase),
        group: group.clone(),
        identity: identity.clone(),
        sessions,
        tunnels,
        uplink: uplink_status.clone(),
        conditions: conditions.clone(),
        pause_files: pause.files_lock.clone(),
        released: Arc::default(),
        restart_requests: Arc::new(restart_requests.into()),
        timeouts: &HandoverTimeouts::DEFAULT,
    };

    let background = BackgroundTasks {
        condition_task: ConditionTask::new(
            conditions,
            group.watch_view(),
            uplink_status,
            uplink.watch_gateway_outage(),
            expected_agents,
        ),
        listener,
        peer_paths,
        uplink,
        renewed,
        health_checker,
        usage_monitor,
        bandwidth,
        disk_monitor,
        membership,
        declaration,
        renewal,
        vault_client,
        sealed_counters,
        login_state,
        pause,
        update,
        initial_config,
        locks,
    };

    Ok(Agent {
        config,
        reloadable_config: live,
        decommission,
        status_reader,
        audit_log,
        handover,
        background,
        timeouts: ShutdownTimeouts::DEFAULT,
    })
}

/// What most components are built from.
struct Shared<'a> {
    config: &'a AgentConfig,
    live: &'a watch::Sender<Arc<ReloadableConfig>>,
    info: &'a AgentInfo,
    group: &'a Group,
    conditions: &'a ProcessConditions,
    audit_log: &'a AuditLog,
}

/// The components that connect to targets.
struct DataPath {
    sessions: SessionHandler,
    health_checker: HealthChecker,
    health_report: watch::Receiver<HealthReport>,
    vault_client: VaultClient,
    sealed_counters: SealedCounters,
}

impl Shared<'_> {
    /// Loads the saved pause, and applies any request that was made while the agent was stopped.
    fn load_pause(&self) -> Result<PauseTask, StartError> {
        let data_dir = &self.config.data_dir;
        let stored = PauseState::load(data_dir).map_err(StartError::Pause)?;

        let mut pause = PauseTask {
            data_dir: data_dir.clone(),
            name: self.config.name.clone(),
            group_id: self.info.group,
            group: self.group.clone(),
            config: self.live.subscribe(),
            conditions: self.conditions.clone(),
            audit_log: self.audit_log.clone(),
            is_paused: watch::Sender::new(false),
            state: stored.clone(),
            stored,
            applied: None,
            files_lock: Arc::default(),
        };
        pause.update(PauseRequest::pending(data_dir));
        Ok(pause)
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

    /// Returns the task, and a channel that reports each renewal.
    fn renewal_task(
        &self,
        identity: &Arc<AgentIdentity>,
        client: FailoverClient,
        late_client: FailoverClient,
        rejections: watch::Receiver<()>,
    ) -> (RenewalTask, mpsc::Receiver<()>) {
        let (renewed_tx, renewed) = mpsc::channel(1);
        let task = RenewalTask {
            identity: identity.clone(),
            client,
            late_client,
            token: self.config.token.clone(),
            name: self.config.name.clone(),
            rejections,
            conditions: self.conditions.clone(),
            renewed: renewed_tx,
            swept: CancellationToken::new(),
        };
        (task, renewed)
    }

    /// Returns the task, and the channel on which it requests hot restarts.
    fn update_task(
        &self,
        state: UpdateProgress,
        sessions: &SessionHandler,
        health: &watch::Receiver<HealthReport>,
    ) -> (UpdateTask, mpsc::Receiver<RestartRequest>) {
        let (restarts, restart_requests) = mpsc::channel(1);
        let task = UpdateTask {
            state,
            restarts,
            config: self.live.subscribe(),
            config_file: self.config.clone(),
            shaper: sessions.shapers().inbound(),
            view: self.group.watch_view(),
            health: health.clone(),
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

    fn disk_monitor(
        &self,
        data_dir: &DataDir,
        identity: &Arc<AgentIdentity>,
        instance: &AgentInstance,
    ) -> DiskMonitor {
        DiskMonitor {
            data_dir: data_dir.clone(),
            identity: identity.clone(),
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

    fn decommission(&self, enrollment_client: FailoverClient, data_dir: DataDir) -> Decommission {
        Decommission {
            group: self.group.clone(),
            enrollment_client,
            data_dir,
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

/// Returns the IDs by which gateways know this process. After a hot restart, they must take it for
/// the one that it replaces, so it also holds its sessions and continues their numbering.
fn identify_process(
    data_dir: &DataDir,
    inherited: Option<&Generation>,
    sessions: &SessionHandler,
    first_session_number: u64,
) -> (AgentInstance, Generation) {
    let instance = match inherited {
        Some(generation) => {
            sessions.set_on_hold(true);
            sessions.number_sessions_from(first_session_number);
            data_dir.inherited_instance(generation.boot_id)
        }
        None => data_dir.next_instance(SystemTime::now(), rand::random()),
    };

    let generation = Generation {
        boot_id: instance.boot_id,
        number: inherited.map_or(0, |generation| generation.number),
    };
    (instance, generation)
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
