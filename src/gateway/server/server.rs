//! Assembles the gateway's components and runs its startup and graceful shutdown.
//!
//! ```text
//! build: open store and keys ─▶ bind main port ─▶ bind resource ports ─▶ ready
//! drain: stop accepting ─▶ finish pending opens ─▶ notify agents ─▶ wait for sessions ─▶ terminate the rest
//! ```

use std::{
    error::Error,
    io,
    net::SocketAddr,
    path::PathBuf,
    sync::Arc,
    time::{Duration, SystemTime},
};

use futures_util::future::BoxFuture;
use rustls::ServerConfig;
use thiserror::Error;
use tokio::{
    net::TcpListener,
    sync::watch,
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use warren_admin::{
    Context,
    tasks::{rebootstrap, remove_revoked::Leavers, unaudited_changes},
};
use warren_alerting::Receivers;
use warren_core::{id::GatewayId, trace::Tracer};
use warren_gateway_config::{
    config::{Alias, GatewayConfig, PublicUrl},
    lock::{DataLock, LockError},
    setup::{CallerCertificate, Foundation, ServerCertificate, SetupError},
};
use warren_identity::{
    TlsError,
    tls::{self, Faces},
};
use warren_net::admission::Pool;
use warren_proxy::{
    callers::{Callers, CallersConfig},
    dispatch::{DispatchLimits, Dispatcher, Stages},
    follow::Follower,
    ingress::{Ingress, IngressError, bind},
    listener::{ALPN, Front, ListenerLimits},
    neighbours::{Links, Neighbours},
    peer_listener::Guests,
    registry::Registry,
    sessions::{Lines, SessionLog, Spans},
    tunnels::{TunnelLimits, Tunnels},
    views,
};
use warren_store::{GatewayRecord, StoreError};
use warren_tunnel::Budget;

#[cfg(test)]
mod tests;
mod trouble;
mod upkeep;

/// Buffer budget, in bytes, for sessions on agent and peer gateway tunnels.
const BUDGET: usize = 1 << 30;
/// Buffer budget, in bytes, for caller tunnels. Separate, because anyone with a token can open one.
const CALLERS_BUDGET: usize = BUDGET / 4;
/// How long a drain waits for already accepted callers to reach their targets before it drains the tunnels.
const OPENS_WITHIN: Duration = Duration::from_secs(1);
/// Timeout for each shutdown step, such as resetting the remaining sessions or closing the store.
const CUT_WITHIN: Duration = Duration::from_secs(2);
/// Name of the log of failed sessions in the data directory.
const FAILED_SESSIONS: &str = "failed-sessions.jsonl";

/// Why a gateway failed to start.
#[derive(Debug, Error)]
pub enum StartError {
    #[error("failed to initialize the gateway")]
    Setup(#[from] SetupError),
    #[error(transparent)]
    Lock(#[from] LockError),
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
    SessionLog {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("failed to read from the store")]
    Store(#[from] StoreError),
    #[error("the gateway at {url} is already using the ID {id}; give each gateway its own data directory")]
    IdInUse { id: GatewayId, url: String },
}

/// Connection details of a started gateway, as written to the ready file.
#[derive(Debug, Clone)]
pub struct Ready {
    pub id: GatewayId,
    pub listen: SocketAddr,
    pub url: PublicUrl,
    /// Path of the CA certificate in PEM format.
    pub ca: PathBuf,
    /// Path of the initial admin token.
    pub token: PathBuf,
}

/// A gateway that has opened its store and bound its ports, and is ready to [`run`](Self::run).
#[derive(Debug)]
pub struct Gateway {
    config: Arc<GatewayConfig>,
    ready: Ready,
    listener: TcpListener,
    front: Arc<Front>,
    parts: Parts,
    follower: Follower,
    links: Links,
    lock: DataLock,
    readiness: watch::Sender<bool>,
}

/// Handles to the gateway's long-lived components, shared with its background tasks.
#[derive(Debug, Clone)]
struct Parts {
    /// This gateway's entry in the store, which peer gateways use to discover it.
    record: GatewayRecord,
    foundation: Foundation,
    certificate: ServerCertificate,
    caller_certificate: Option<CallerCertificate>,
    registry: Registry,
    sessions: SessionLog,
    dispatcher: Dispatcher,
    ingress: Ingress,
    tunnels: Tunnels,
    neighbours: Neighbours,
    guests: Guests,
    callers: Callers,
    /// Buffer budget for sessions on agent and peer gateway tunnels.
    budget: Budget,
    receivers: Receivers,
    tokens: Tokens,
}

/// One cancellation token for each stage of a shutdown.
#[derive(Debug, Clone, Default)]
struct Tokens {
    /// Stops accepting callers and tunnels.
    drain: CancellationToken,
    /// Resets callers that are still waiting for a session.
    cut: CancellationToken,
    /// Closes the main listener.
    stop: CancellationToken,
}

impl Gateway {
    /// Opens the store, initializes it on the first start, and binds all ports. Session spans are sent to
    /// `tracer`.
    ///
    /// # Errors
    ///
    /// The future fails if the store, keys or certificates cannot be loaded, the main port cannot be bound,
    /// or another gateway is using the same data directory or ID.
    pub fn build(config: GatewayConfig, tracer: Tracer) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::open(config, tracer))
    }

    async fn open(config: GatewayConfig, tracer: Tracer) -> Result<Self, StartError> {
        let now = SystemTime::now();
        let foundation = Foundation::open(&config, now).await?;
        let lock = DataLock::take(&config.data_dir)?;
        let listener = bind::bind(config.listen).map_err(StartError::Listen)?;
        let listen = listener.local_addr().map_err(StartError::Address)?;
        let url = config.public_url.clone().unwrap_or_else(|| PublicUrl::of(listen));
        let certificate = foundation.server_certificate(&url, &names(&config), listen, now)?;
        let certificates = Certificates::new(&config, certificate)?;
        let ready = Ready {
            id: foundation.gateway,
            listen,
            url,
            ca: foundation.ca_path.clone(),
            token: foundation.token_path.clone(),
        };
        // Set the public URL, which may depend on the port that was just bound.
        let config = Arc::new(GatewayConfig { public_url: Some(ready.url.clone()), ..config });
        let lines = Lines::open(&config.access_log, ready.id)
            .map_err(|(path, source)| StartError::SessionLog { path, source })?;
        let sessions = SessionLog::new(Spans::new(tracer, ready.id)).with_lines(lines);
        let sessions = sessions.keeping(&config.data_dir.join(FAILED_SESSIONS));
        let parts = Parts::new(&config, foundation, certificates, &ready, sessions);
        parts.check_id().await?;
        // Load the current state from the store before accepting any connection.
        let mut follower = parts.follower();
        follower.look().await?;
        if parts.foundation.store.is_shared() {
            parts.foundation.store.gateways().heartbeat(&parts.record).await?;
        }
        let front = parts.front(&config)?;
        let links = parts.links(&config)?;
        let readiness = watch::Sender::new(false);
        Ok(Self { config, ready, listener, front, parts, follower, links, lock, readiness })
    }

    pub fn ready(&self) -> &Ready {
        &self.ready
    }

    /// Returns a channel that is `true` while the gateway accepts agents and callers. Backs `/readyz`.
    pub fn readiness(&self) -> watch::Receiver<bool> {
        self.readiness.subscribe()
    }

    /// Serves until `drain` starts a graceful shutdown or `stop` an immediate one. Returns the number of
    /// sessions that were terminated.
    pub fn run(self, drain: CancellationToken, stop: CancellationToken) -> BoxFuture<'static, usize> {
        Box::pin(self.serve(drain, stop))
    }

    async fn serve(self, drain: CancellationToken, stop: CancellationToken) -> usize {
        let Self { config, ready, listener, front, parts, follower, links, lock, readiness } = self;
        let tokens = parts.tokens.clone();
        let port = tokio::spawn(front.run(listener));
        let (ingress, callers) = (parts.ingress.clone(), parts.callers.clone());
        let keeper = tokio::spawn(async move { ingress.run().await });
        // These are separate tasks so that one waiting for the store does not block the others.
        let beating = tokio::spawn(upkeep::beat(parts.clone()));
        let telling = tokio::spawn(trouble::tell(parts.clone(), config.certificate_lifetime));
        let lasting = [
            tokio::spawn(upkeep::run(parts.clone())),
            tokio::spawn(upkeep::follow_enrolled(parts.clone())),
            tokio::spawn(upkeep::follow_authority(parts.clone())),
            tokio::spawn(upkeep::follow_caller_certificate(parts.caller_certificate.clone())),
            tokio::spawn(follower.run()),
            tokio::spawn(async move { callers.watch().await }),
            tokio::spawn(views::keep(parts.registry.clone(), parts.foundation.store.clone())),
            tokio::spawn(unaudited_changes::run(parts.registry.clone(), parts.foundation.store.clone())),
            tokio::spawn(Leavers::new(parts.registry.clone(), parts.foundation.store.clone()).run()),
            tokio::spawn(rebootstrap::run(parts.registry.clone(), parts.foundation.store.clone())),
            tokio::spawn(warren_store::audit::keep(parts.foundation.store.clone(), config.audit_retention)),
        ];
        // Only a shared store has other gateways.
        let linking =
            parts.foundation.store.is_shared().then(|| tokio::spawn(links.run(tokens.drain.clone())));
        info!(id = %ready.id, listen = %ready.listen, url = %ready.url, "gateway started");
        readiness.send_replace(true);
        tokio::select! {
            () = drain.cancelled() => {}
            () = stop.cancelled() => {}
        }
        readiness.send_replace(false);
        tokens.drain.cancel();
        parts.sessions.stop();
        parts.ingress.finished().await;
        let cut = parts.drain(config.drain_timeout, &stop).await;
        // Both tasks began to stop when the drain started, but may be blocked on an unavailable store.
        drop(timeout(CUT_WITHIN, beating).await);
        drop(timeout(CUT_WITHIN, telling).await);
        tokens.stop.cancel();
        for task in [port, keeper].into_iter().chain(linking) {
            // Ignore a panic: it was already logged, and there is nothing to clean up.
            drop(timeout(CUT_WITHIN, task).await);
        }
        lasting.iter().for_each(JoinHandle::abort);
        drop(timeout(CUT_WITHIN, parts.sessions.flush()).await);
        drop(timeout(CUT_WITHIN, parts.foundation.store.close()).await);
        drop(lock);
        info!(terminated_sessions = cut, "gateway stopped");
        cut
    }
}

/// Returns the additional names for the gateway's certificate. Ingress addresses and resource hostnames are
/// included because database clients verify the certificate against them.
fn names(config: &GatewayConfig) -> Vec<Alias> {
    let addresses = config.ingress.allowed_addresses.iter().chain([&config.ingress.host]);
    let addresses = addresses.filter_map(|address| address.to_string().parse().ok());
    let below_domain = config.domain.iter().filter_map(|domain| format!("*.{domain}").parse().ok());
    config.aliases.iter().cloned().chain(addresses).chain(below_domain).collect()
}

/// The certificates that the gateway presents.
struct Certificates {
    certificate: ServerCertificate,
    caller_certificate: Option<CallerCertificate>,
    /// TLS configuration for callers that use a login protocol, such as PostgreSQL.
    login_tls: Arc<ServerConfig>,
}

impl Certificates {
    fn new(config: &GatewayConfig, certificate: ServerCertificate) -> Result<Self, StartError> {
        let caller_certificate = config.caller_certificate.clone().map(CallerCertificate::open).transpose();
        let caller_certificate = caller_certificate.map_err(SetupError::from)?;
        let login_tls = tls::caller_server(faces(&certificate, caller_certificate.as_ref()), &[])?;
        Ok(Self { certificate, caller_certificate, login_tls })
    }
}

fn faces(own: &ServerCertificate, callers: Option<&CallerCertificate>) -> Faces {
    Faces { own: own.key.clone(), callers: callers.map(|callers| callers.key.clone()) }
}

impl Parts {
    fn new(
        config: &GatewayConfig,
        foundation: Foundation,
        certificates: Certificates,
        ready: &Ready,
        sessions: SessionLog,
    ) -> Self {
        let Certificates { certificate, caller_certificate, login_tls } = certificates;
        let tokens = Tokens::default();
        let record = GatewayRecord {
            id: ready.id,
            url: ready.url.to_string(),
            address: config.internal_url.as_ref().unwrap_or(&ready.url).to_string(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            silent_s: 0,
        };
        let registry = Registry::default();
        registry.sign_with(foundation.tokens.clone());
        let limits = DispatchLimits {
            wait_for_member: config.agent_wait_timeout,
            sessions_max: config.limits.sessions,
            ..Default::default()
        };
        let neighbours = Neighbours::default();
        if foundation.store.is_shared() {
            // Start discovery before the first caller connects, because no agent may be connected here yet.
            neighbours.seek();
        }
        let dispatcher = Dispatcher::new(
            registry.clone(),
            neighbours.clone(),
            sessions.clone(),
            limits,
            Stages { drain: tokens.drain.clone(), stop: tokens.cut.clone() },
        );
        let ingress = Ingress::new(
            &config.ingress,
            foundation.store.clone(),
            registry.clone(),
            dispatcher.clone(),
            tokens.drain.clone(),
        );
        let (machine, budget) = (machine(config), Budget::new(BUDGET));
        let guests = Guests::new(
            foundation.store.clone(),
            registry.clone(),
            dispatcher.clone(),
            ready.id,
            machine.clone(),
            budget.clone(),
            tokens.drain.clone(),
        );
        let callers_config = CallersConfig {
            access_keys: foundation.tokens.access_keys(),
            cookie_key: foundation.tokens.cookie_key(),
            tls: login_tls,
            tunnel: machine.clone(),
            tunnel_budget: Budget::new(CALLERS_BUDGET),
            domain: config.domain.clone(),
            trust_source_networks: config.trust_source_networks,
            public_port: config.public_url.as_ref().map(|url| url.port()),
            unauthenticated: unauthenticated_pool(config.limits.unauthenticated_connections),
            max_preconnected: config.limits.preconnect,
        };
        let callers = Callers::new(
            callers_config,
            foundation.store.clone(),
            registry.clone(),
            dispatcher.clone(),
            tokens.drain.clone(),
        );
        let ingress = ingress.with_logins(callers.clone());
        let limits = TunnelLimits {
            gateway: foundation.gateway,
            machine,
            echo_every: config.tunnel.echo_interval,
            tunnels_max: config.limits.tunnels,
            budget: budget.clone(),
        };
        let tunnels = Tunnels::new(registry.clone(), foundation.store.clone(), limits, tokens.drain.clone());
        Self {
            record,
            foundation,
            certificate,
            caller_certificate,
            registry,
            sessions,
            dispatcher,
            ingress,
            tunnels,
            neighbours,
            guests,
            callers,
            budget,
            receivers: Receivers::new(config.notify.clone(), &ready.url.to_string()),
            tokens,
        }
    }

    fn links(&self, config: &GatewayConfig) -> Result<Links, TlsError> {
        let (key, trust) = (self.certificate.key.clone(), self.foundation.trust.clone());
        let tls = tls::neighbour_client(key, trust, &["http/1.1"])?;
        Ok(Links::new(
            self.neighbours.clone(),
            self.foundation.store.clone(),
            tls,
            self.record.id,
            machine(config),
            self.budget.clone(),
        ))
    }

    fn follower(&self) -> Follower {
        let known = self.tunnels.known();
        Follower::new(self.foundation.store.clone(), self.registry.clone(), self.ingress.clone(), known)
    }

    /// Fails if another live gateway has the same ID. Agents would treat the two as one gateway and lose
    /// sessions.
    async fn check_id(&self) -> Result<(), StartError> {
        let gateways = self.foundation.store.gateways().list().await?;
        let other = gateways
            .into_iter()
            .find(|other| other.id == self.record.id && other.is_alive() && other.url != self.record.url);
        other.map_or(Ok(()), |other| Err(StartError::IdInUse { id: other.id, url: other.url }))
    }

    /// Removes this gateway from the store, so that peers need not wait for its heartbeat to expire.
    async fn leave(&self) {
        let store = &self.foundation.store;
        if store.is_shared()
            && let Ok(Err(error)) = timeout(CUT_WITHIN, store.gateways().deregister(self.record.id)).await
        {
            warn!(error = &error as &dyn Error, "failed to deregister gateway from the store");
        }
    }

    fn front(&self, config: &Arc<GatewayConfig>) -> Result<Arc<Front>, TlsError> {
        let context = Context {
            store: self.foundation.store.clone(),
            registry: self.registry.clone(),
            ingress: self.ingress.clone(),
            sessions: self.sessions.clone(),
            neighbours: self.neighbours.clone(),
            gateway: self.record.id,
            authority: self.foundation.authority.clone(),
            tokens: self.foundation.tokens.clone(),
            config: config.clone(),
            receivers: self.receivers.clone(),
            drain: self.tokens.drain.clone(),
        };
        let faces = faces(&self.certificate, self.caller_certificate.as_ref());
        let tls = tls::gateway_server(faces, self.foundation.trust.clone(), ALPN)?;
        let limits = ListenerLimits {
            connections_max: config.limits.connections,
            handshake_within: Duration::from_secs(5),
        };
        let router = warren_admin::routes(context).into_axum_router();
        Ok(Front::new(
            tls,
            router,
            self.tunnels.clone(),
            self.guests.clone(),
            self.callers.clone(),
            limits,
            self.tokens.stop.clone(),
        ))
    }

    /// Waits for sessions to finish until `deadline` or `stop`, then terminates the rest and returns their
    /// number.
    async fn drain(&self, deadline: Duration, stop: &CancellationToken) -> usize {
        let open = self.sessions.open_total();
        if open > 0 && !stop.is_cancelled() {
            info!(sessions = open, timeout = %warren_core::text::duration(deadline), "draining");
        }
        let mut cut = 0;
        // At the deadline, the tunnels reset their sessions and send the reason to both ends.
        let finish = async {
            let until = Instant::now() + deadline;
            let ours = async {
                // Callers accepted before the drain can still be routed to an agent or a peer gateway.
                drop(timeout(OPENS_WITHIN.min(deadline), self.dispatcher.opened()).await);
                let left = until.saturating_duration_since(Instant::now());
                tokio::join!(self.tunnels.drain(left), self.neighbours.drain(left))
            };
            // Peer gateways are notified immediately. Sessions that they forwarded here run over agent
            // tunnels and are counted there.
            let ((own, passed_on), _, _) =
                tokio::join!(ours, self.guests.drain(deadline), self.callers.drain(deadline));
            cut = own + passed_on;
            self.dispatcher.finished().await;
        };
        tokio::select! {
            () = finish => {}
            () = sleep(deadline + CUT_WITHIN) => {}
            () = stop.cancelled() => {}
        }
        let cut = cut.max(self.sessions.open_total());
        if cut > 0 {
            warn!(sessions = cut, "drain timed out, terminating remaining sessions");
        }
        self.tokens.cut.cancel();
        self.neighbours.close();
        tokio::join!(self.tunnels.close(), self.guests.close(), self.callers.close());
        drop(timeout(CUT_WITHIN, self.dispatcher.finished()).await);
        cut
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

fn machine(config: &GatewayConfig) -> warren_tunnel::Config {
    warren_tunnel::Config {
        ping_every: config.tunnel.ping_interval,
        suspect_after: config.tunnel.suspect_timeout,
        dead_after: config.tunnel.dead_timeout,
        resume_timeout: config.tunnel.resume_timeout,
        rustls_only: config.rustls_only,
        ..Default::default()
    }
}
