//! Builds the gateway's components, and connects them to each other.

use std::sync::Arc;

use rustls::ServerConfig;
use tracing::info;
use warren_access::token_auth::Authenticator;
use warren_admin::{AdminContext, ApiThreads};
use warren_alerting::{Receivers, sender::WebhookSender};
use warren_control::runtime::Control;
use warren_core::{condition::ConditionKind, limits::quota::Quota, trace::Tracer};
use warren_fleet::{
    peer_relay::PeerRelay,
    peer_responder::PeerResponder,
    peering::PeerGateways,
    registry::{QuotaTable, Registry, RegistrySettings},
    tunnels::{AgentTunnels, TunnelLimits},
};
use warren_gateway_config::{
    config::GatewayConfig,
    setup::{CallerCertificate, GatewayState, ServerCertificate, SetupError},
};
use warren_identity::tls;
use warren_net::{
    drain::ReadinessProbes, handover::Generation, listener::ListenerTable, preauth_pool::Pool, tick,
};
use warren_ports::{Ingress, IngressContext};
use warren_proxy::{
    callers::{Callers, CallersConfig},
    dispatch::{DispatchLimits, Dispatcher, ShutdownPhases},
    peer_listener::PeerListener,
};
use warren_records::{AccessLog, SessionLog, SessionTracer};
use warren_store::{GatewayRecord, audit_writer};
use warren_tunnel::Budget;

use super::{
    GatewayComponents, GatewayInfo, GatewayStartError, public_certificate::PublicCertificate,
    shutdown::ShutdownTokens,
};
use crate::timeouts::GatewayTimeouts;

/// Buffer budget, in bytes, for sessions on agent and peer gateway tunnels.
const TUNNEL_BUDGET_BYTES: usize = 1 << 30;
/// Buffer budget, in bytes, for caller tunnels. Separate, because anyone with a token can open one.
const CALLER_BUDGET_BYTES: usize = TUNNEL_BUDGET_BYTES / 4;
/// Name of the log of failed sessions in the data directory.
const FAILED_SESSIONS_FILE: &str = "failed-sessions.jsonl";
/// Name of the file in the data directory that lists the reserve ports that have been used.
const RESERVE_LOG_FILE: &str = "reserve-ports.json";

/// The certificates that the gateway presents.
pub(super) struct GatewayCertificates {
    certificate: ServerCertificate,
    caller_certificate: Option<CallerCertificate>,
    public_certificate: PublicCertificate,
    /// TLS configuration for callers that use a login protocol, such as PostgreSQL.
    login_tls: Arc<ServerConfig>,
}

impl GatewayCertificates {
    pub(super) fn new(
        config: &GatewayConfig,
        certificate: ServerCertificate,
        registry: &Registry,
    ) -> Result<Self, GatewayStartError> {
        let caller_certificate = config
            .caller_certificate()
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
    pub(super) fn new(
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
pub(super) fn open_logs(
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
pub(super) fn new_registry(
    config: &GatewayConfig,
    state: &GatewayState,
    generation: Generation,
) -> Registry {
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
        quotas: QuotaTable::new(config.quotas(), &pools),
        alert_label_keys: config.metrics_labels.clone(),
        drops_group_labels: !config.metrics_group_labels,
    });

    registry
        .health()
        .gateway_conditions()
        .raise(ConditionKind::NotAccepting, "the gateway is starting");
    registry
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

pub(super) fn tunnel_config(config: &GatewayConfig) -> warren_tunnel::Config {
    warren_tunnel::Config {
        resume_timeout: config.tunnel.resume_timeout,
        bbr: config.bbr,
        ..Default::default()
    }
}
