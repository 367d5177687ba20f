//! Authorizes, verifies and monitors agents' tunnels.
//!
//! ```text
//! request ─ identity? revoked? ─▶ 101 ─▶ hello ─▶ echo ─▶ registry ─▶ echo every 10 s, control ─▶ end
//!     └────────── no ──────────▶ 403, with the reason
//! ```

use std::{
    error::Error,
    net::IpAddr,
    sync::Arc,
    time::{Duration, SystemTime},
};

use axum::{
    body::Body,
    http::{Request, Response, StatusCode, header::SEC_WEBSOCKET_KEY},
};
use identity_tracker::{IdentityAccess, IdentityTracker};
use thiserror::Error;
use tokio::time::{MissedTickBehavior, interval_at, timeout};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::{debug, info, warn};
use warren_core::{
    group::instance::INSTANCE_HEADER,
    id::{AgentId, GatewayId, GroupId, Tenant},
    limits::quota::{Quota, QuotaExceeded},
};
use warren_identity::{IdentityError, PeerIdentity};
use warren_net::{
    handover::MAX_LINGER_TIME,
    keyed_limiter::{KeyedLimiter, LimitReached, Permit},
    tick::next_tick,
};
use warren_store::{AgentRecord, Store, StoreError, clock::now_s};
use warren_tunnel::{
    Budget, Bundles, CloseReason, Config, Hello, TunnelClosed, TunnelHandle, TunnelRole,
    accept_websocket::{self, PendingUpgrade, UpgradeError},
    echo::{EchoError, check_echo},
    link_test::THROUGHPUT_HEADER,
    peer_relay, replica,
};

use crate::{
    client::{error_response::text_response, info::ClientInfo},
    handshake::{self, SHUTDOWN_DETAIL, TunnelSetupError},
    metrics::{count_exceeded_quota, count_rejected_request},
    peer_relay::PeerRelay,
    peering::store_isolation::ISOLATION_DETAIL,
    registry::{AgentLiveness, AgentTunnel, Registry},
    timeouts::AgentTunnelTimeouts,
};

pub mod agent_control_client;
pub mod agent_monitor;
pub mod identity_event;
pub mod identity_tracker;
mod link_tests;

/// How many consecutive checks a tunnel without sessions skips, to save uplink traffic.
const MAX_SKIPPED_ECHOES: u32 = 2;
/// A tunnel is closed after this many consecutive failed echo checks, even if it still answers
/// pings.
const MAX_ECHO_FAILURES: u32 = 2;
/// The factor for the fair-share limiter. A value of 1 lets one tenant use at most half of the
/// tunnel limit. The cap is needed because a group's registration token can enroll any number of
/// agents.
const FAIR_SHARE_FACTOR: usize = 1;
/// How long a tunnel may outlive its agent's newest certificate, in seconds.
const EXPIRY_GRACE_S: u64 = 300;

/// Accepts and serves agents' tunnels.
#[derive(Debug)]
pub struct AgentTunnels {
    registry: Registry,
    store: Store,
    relay: PeerRelay,
    bundles: Bundles,
    /// How long sessions wait for a new tunnel to resume on.
    resume_timeout: Duration,
    echo_interval: Duration,
    /// Echo checks start on the tick of the pings, so that they share their wakeups.
    ping_tick: Duration,
    hello: Hello,
    limiter: KeyedLimiter<Tenant>,
    throughput_tests: link_tests::ThroughputTests,
    /// Bulk connections have their own limit, so that they never keep an agent from connecting.
    bulk_limiter: KeyedLimiter<Tenant>,
    tasks: TaskTracker,
    draining: CancellationToken,
    timeouts: AgentTunnelTimeouts,
}

/// Settings and limits for all agent tunnels.
#[derive(Debug, Clone)]
pub struct TunnelLimits {
    pub gateway: GatewayId,
    pub tunnel_config: Config,
    pub echo_interval: Duration,
    /// Maximum number of concurrent tunnels. One group gets at most half of them. A quarter as many
    /// bulk connections are allowed in addition.
    pub max_tunnels: usize,
    /// The memory budget for the sessions of all tunnels.
    pub budget: Budget,
}

/// Why an agent's tunnel request was rejected.
#[derive(Debug, Error)]
enum AgentTunnelRejection {
    #[error("{0}")]
    NoIdentity(IdentityError),
    #[error("agent {0} has been revoked and must be enrolled as a new agent")]
    Revoked(AgentId),
    #[error("agent {0} is unknown to this gateway, or is awaiting approval")]
    Unknown(AgentId),
    #[error("another process is connected with the identity {0}")]
    IdentityInUse(AgentId),
    #[error("gateway is shutting down; connect to another gateway")]
    Stopping,
    #[error(
        "the gateway is near its tunnel limit and this group already has {held} tunnels; connect to another gateway"
    )]
    TunnelLimit { held: usize },
    #[error(transparent)]
    Quota(QuotaExceeded),
    #[error("too many recent throughput tests; try again in 30 seconds")]
    ThroughputTestLimit,
    #[error("the gateway's store is unavailable")]
    Store(#[source] StoreError),
    #[error(transparent)]
    Upgrade(#[from] UpgradeError),
}

impl AgentTunnels {
    pub fn new(
        registry: Registry,
        store: Store,
        relay: PeerRelay,
        limits: TunnelLimits,
        draining: CancellationToken,
    ) -> Arc<Self> {
        let hello = Hello {
            gateway_id: limits.gateway.number(),
            features: peer_relay::FEATURE
                | if store.is_shared() {
                    replica::FEATURE
                } else {
                    0
                },
            ..Hello::for_generation(registry.generation(), 0, 0)
        };
        Arc::new(Self {
            registry,
            store,
            relay,
            throughput_tests: link_tests::ThroughputTests::new(limits.tunnel_config.bbr),
            resume_timeout: limits.tunnel_config.resume_timeout,
            ping_tick: limits.tunnel_config.ping_tick(),
            bundles: Bundles::new(TunnelRole::Gateway, limits.tunnel_config, limits.budget),
            echo_interval: limits.echo_interval,
            hello,
            limiter: KeyedLimiter::fair_share(limits.max_tunnels, FAIR_SHARE_FACTOR),
            bulk_limiter: KeyedLimiter::fair_share(limits.max_tunnels / 4, FAIR_SHARE_FACTOR),
            tasks: TaskTracker::new(),
            draining,
            timeouts: AgentTunnelTimeouts::DEFAULT,
        })
    }

    /// Handles an agent's tunnel request. On success, responds with 101 and spawns a task for the
    /// tunnel.
    pub async fn handle_upgrade<B>(
        self: &Arc<Self>,
        request: &mut Request<B>,
        identity: Result<&PeerIdentity, IdentityError>,
    ) -> Response<Body> {
        if let Some(response) = link_tests::echo_padding(request.headers()) {
            return response;
        }
        self.accept_tunnel(request, identity)
            .await
            .unwrap_or_else(|rejection| {
                let (status, reason) = rejection.status_and_reason();
                count_rejected_request(reason);
                debug!(error = &rejection as &dyn Error, "tunnel rejected");
                text_response(status, reason, &rejection.to_string())
            })
    }

    /// Whether this gateway accepts tunnels from the agent with this identity.
    pub async fn is_authorized(&self, identity: &PeerIdentity) -> bool {
        !self.is_stopping()
            && identity.check_validity(SystemTime::now()).is_ok()
            && self.authorize_agent(identity).await.is_ok()
    }

    /// Tells every agent to dial this process's successor.
    pub fn announce_handover(&self) {
        self.bundles.announce_handover();
    }

    /// A process that has handed over still accepts the tunnels on which its sessions resume.
    fn is_stopping(&self) -> bool {
        self.draining.is_cancelled() && !self.bundles.has_handed_over()
            || self.relay.gateways.is_isolated()
    }

    /// Tells every agent that this gateway is draining, and gives open sessions `deadline` to
    /// finish. Returns how many had to be reset.
    pub async fn drain(&self, deadline: Duration) -> usize {
        self.bundles.drain(deadline, SHUTDOWN_DETAIL).await
    }

    /// Closes every tunnel, and waits briefly for the agents to be notified.
    pub async fn close(&self) {
        self.bundles.close(SHUTDOWN_DETAIL);
        self.tasks.close();
        // Do not wait long for an agent that has stopped reading.
        drop(timeout(Duration::from_secs(2), self.tasks.wait()).await);
    }

    /// For tests: serves a tunnel that the test has set up.
    #[cfg(any(test, feature = "testing"))]
    pub async fn run_test_tunnel(self: &Arc<Self>, handle: TunnelHandle, identity: PeerIdentity) {
        self.run_tunnel(handle, identity, None).await;
    }

    async fn accept_tunnel<B>(
        self: &Arc<Self>,
        request: &mut Request<B>,
        identity: Result<&PeerIdentity, IdentityError>,
    ) -> Result<Response<Body>, AgentTunnelRejection> {
        let identity = identity.map_err(AgentTunnelRejection::NoIdentity)?;
        identity
            .check_validity(SystemTime::now())
            .map_err(AgentTunnelRejection::NoIdentity)?;
        if self.is_stopping() {
            return Err(AgentTunnelRejection::Stopping);
        }

        let record = self.authorize_agent(identity).await?;
        if request.headers().contains_key(THROUGHPUT_HEADER) {
            return self.throughput_tests.start(request, identity);
        }

        // `doctor` asks without a WebSocket key. It presents the certificate on disk, which may be
        // out of date.
        if request.headers().contains_key(SEC_WEBSOCKET_KEY) {
            let instance = request
                .headers()
                .get(INSTANCE_HEADER)
                .and_then(|value| value.to_str().ok()?.parse().ok());
            let tracker = IdentityTracker::new(self.registry.clone(), self.store.clone());
            let access = Box::pin(tracker.observe(&record, instance, Some(identity))).await;
            if access == IdentityAccess::Refused {
                return Err(AgentTunnelRejection::IdentityInUse(identity.agent));
            }
        }

        let permit = self.acquire_permit(identity.group)?;
        let (response, upgrading) = accept_websocket::upgrade(request)?;

        let identity = identity.clone();
        let remote_ip = request
            .extensions()
            .get::<ClientInfo>()
            .map(|client| client.address.ip());
        self.tasks.spawn(
            self.clone()
                .handshake_and_run(upgrading, identity, remote_ip, permit),
        );
        Ok(response)
    }

    /// Returns the record of an agent that may connect.
    async fn authorize_agent(
        &self,
        identity: &PeerIdentity,
    ) -> Result<AgentRecord, AgentTunnelRejection> {
        if self.registry.is_revoked(identity.agent) {
            return Err(AgentTunnelRejection::Revoked(identity.agent));
        }
        let view = self.store.view();
        // Clone detection needs what the agent's last tunnel has recorded, at any gateway.
        view.try_refresh().await;
        let found = view.find(|records| {
            let record = records.agent(identity.group, identity.agent)?;
            (record.is_revoked() || record.is_admitted()).then_some(record)
        });
        match found.await.map_err(AgentTunnelRejection::Store)? {
            Some(record) if record.is_revoked() => Err(AgentTunnelRejection::Revoked(record.id)),
            Some(record) => Ok(record),
            None => Err(AgentTunnelRejection::Unknown(identity.agent)),
        }
    }

    fn acquire_permit(&self, group: GroupId) -> Result<Permit<Tenant>, AgentTunnelRejection> {
        let tenant = self.registry.directory().tenant(group);
        let quota = Quota::Tunnels;
        let limit = self
            .registry
            .quotas()
            .pool_limit(tenant, quota)
            .unwrap_or(u64::MAX);

        match self
            .limiter
            .try_acquire_up_to(tenant, usize::try_from(limit).unwrap_or(usize::MAX))
        {
            Ok(permit) => Ok(permit),
            Err(LimitReached { held }) if held as u64 >= limit => {
                count_exceeded_quota(quota);
                Err(AgentTunnelRejection::Quota(QuotaExceeded { quota, limit }))
            }
            Err(LimitReached { held }) => Err(AgentTunnelRejection::TunnelLimit { held }),
        }
    }

    async fn handshake_and_run(
        self: Arc<Self>,
        upgrading: PendingUpgrade,
        identity: PeerIdentity,
        remote_ip: Option<IpAddr>,
        permit: Permit<Tenant>,
    ) {
        let negotiated =
            match handshake::upgrade_and_handshake(&self.bundles, upgrading, self.hello).await {
                Ok(negotiated) => negotiated,
                Err(error) => return Self::report_failed_handshake(&identity, &error),
            };

        if negotiated.peer.is_bulk_connection() {
            // Bulk connections have a limit of their own.
            drop(permit);
            let tenant = self.registry.directory().tenant(identity.group);
            let capacity = self.bulk_limiter.capacity();
            let limit = self
                .registry
                .quotas()
                .share_of(capacity, tenant, Quota::Tunnels);
            let Ok(_permit) = self.bulk_limiter.try_acquire_up_to(tenant, limit) else {
                count_rejected_request("bulk_connection_limit");
                return debug!(agent = %identity.agent, "bulk connection rejected: limit reached");
            };
            return Box::pin(
                self.bundles
                    .serve_bulk_connection(identity.agent.number(), negotiated),
            )
            .await;
        }

        let (handle, driver) = self.bundles.join(identity.agent.number(), negotiated);
        let driver = self.tasks.spawn(driver.into_task());
        self.run_tunnel(handle, identity, remote_ip).await;
        // The driver exits after sending its last frame, or at its own deadline.
        drop(driver.await);
    }

    fn report_failed_handshake(identity: &PeerIdentity, error: &TunnelSetupError) {
        match error {
            TunnelSetupError::Handshake(TunnelClosed {
                reason: CloseReason::VersionMismatch,
                detail,
                ..
            }) => {
                count_rejected_request("version_mismatch");
                warn!(group = %identity.group, agent = %identity.agent, detail, "tunnel rejected: gateway and agent have no protocol version in common");
                return;
            }
            TunnelSetupError::Handshake(_) => count_rejected_request("tunnel_unverified"),
            TunnelSetupError::Upgrade(_) | TunnelSetupError::Timeout => {}
        }
        debug!(agent = %identity.agent, error = error as &dyn Error, "tunnel handshake failed");
    }

    /// Verifies and registers a tunnel, then monitors it until it closes. A separate task drives
    /// its I/O.
    async fn run_tunnel(
        self: &Arc<Self>,
        handle: TunnelHandle,
        identity: PeerIdentity,
        remote_ip: Option<IpAddr>,
    ) {
        let agent = identity.agent;
        let hello = match verify_tunnel(&handle, self.timeouts.handshake).await {
            Ok(hello) => hello,
            Err(error) => {
                let detail = error.to_string();
                count_rejected_request("tunnel_unverified");
                handle.close(CloseReason::ConnectionLost, &detail);
                return debug!(%agent, error = detail, "tunnel verification failed");
            }
        };

        let tunnel = match self.registry.admit_tunnel(&identity, hello, handle.clone()) {
            Ok(tunnel) => tunnel,
            Err(rejection) => {
                count_rejected_request(rejection.into_str());
                handle.close(rejection.close_reason(), &rejection.to_string());
                return info!(%agent, reason = rejection.into_str(), "tunnel rejected");
            }
        };

        if let Some(remote_ip) = remote_ip {
            tunnel.remote_ip.get_or_init(|| remote_ip.to_canonical());
        }
        info!(group = %identity.group, %agent, tunnel = tunnel.id, slot = hello.slot, "tunnel established");

        let serving = async {
            tokio::select! {
                biased;
                () = self.registry.linger_after_handover(&tunnel, &self.bundles) => {}
                () = self.linger_once_isolated(&tunnel) => {}
                () = self.relay.serve_tunnel(&tunnel) => return,
                () = agent_control_client::run_control_sessions(self.registry.clone(), self.store.clone(), tunnel.clone()) => return,
            }
            handle.close_when_idle(self.echo_interval).await;
        };
        let group = self.registry.get_or_create_group(identity.group);
        let closed = tokio::select! {
            closed = handle.closed() => closed,
            never = group.reset_at_end_of_drain(&tunnel) => match never {},
            closed = self.forward_status_changes(&tunnel) => closed,
            closed = self.monitor_tunnel(&tunnel, &identity) => closed,
            () = serving => handle.closed().await,
        };

        self.registry.remove_tunnel(&tunnel);
        self.tasks
            .spawn(self.clone().reset_sessions_if_dead(identity.group, agent));
        let TunnelClosed {
            reason,
            detail,
            by_peer,
        } = closed;
        info!(group = %identity.group, %agent, tunnel = tunnel.id, %reason, detail, by_peer, "tunnel closed");
    }

    /// Waits until this gateway is isolated, and then sends the agent to another one. The sessions
    /// end by their own access checks, so they survive if the gateway returns in time.
    async fn linger_once_isolated(&self, tunnel: &Arc<AgentTunnel>) {
        self.relay.gateways.isolated().await;
        self.registry.keep_for_open_sessions(tunnel);
        tunnel
            .handle
            .request_replacement(MAX_LINGER_TIME, ISOLATION_DETAIL);
    }

    /// Resets a disconnected agent's sessions as soon as its peers have lost it too. Until
    /// then, the sessions wait to resume.
    async fn reset_sessions_if_dead(self: Arc<Self>, group: GroupId, agent: AgentId) {
        let group = self.registry.get_or_create_group(group);
        let mut changes = group.watch();
        let has_died = async {
            loop {
                changes.mark_unchanged();
                match group.agent_liveness(agent) {
                    AgentLiveness::Connected => return false,
                    AgentLiveness::Dead => return true,
                    // This cannot fail, because `group` holds the sender.
                    AgentLiveness::Unknown => drop(changes.changed().await),
                }
            }
        };

        let is_dead = tokio::select! {
            is_dead = timeout(self.resume_timeout, has_died) => is_dead.unwrap_or(false),
            () = self.draining.cancelled() => false,
        };

        if is_dead {
            let detail = "the agent is down (confirmed by its peers)";
            let sessions = self.bundles.reset_parked_for_peer(agent.number(), detail);
            info!(%agent, sessions, "agent is down, resetting its sessions");
        }
    }

    /// Notifies the registry of the tunnel's status changes, until it closes.
    async fn forward_status_changes(&self, tunnel: &AgentTunnel) -> TunnelClosed {
        let mut status = tunnel.handle.status();
        // It may have changed since the tunnel was admitted.
        status.mark_changed();
        while status.changed().await.is_ok() {
            self.registry.notify_group_changed(tunnel.group);
        }
        tunnel.handle.closed().await
    }

    /// Closes the tunnel if it fails its echo checks, the agent's certificate expires, or the
    /// sessions that it was opened to resume have ended.
    async fn monitor_tunnel(&self, tunnel: &AgentTunnel, identity: &PeerIdentity) -> TunnelClosed {
        let status = tunnel.handle.status();
        let first = next_tick(self.ping_tick) + self.echo_interval;
        let mut echoes = interval_at(first, self.echo_interval);
        echoes.set_missed_tick_behavior(MissedTickBehavior::Skip);

        let mut misses = 0;
        let mut skipped = 0;
        loop {
            echoes.tick().await;
            if tunnel.hello.slot == replica::RESUME_SLOT {
                tunnel.handle.close_if_idle();
            }

            let is_unused = misses == 0 && !tunnel.handle.stats().has_resource_session;
            if is_unused && skipped < MAX_SKIPPED_ECHOES {
                skipped += 1;
            } else {
                skipped = 0;
                match check_echo(&tunnel.handle, self.timeouts.echo).await {
                    Ok(_) => misses = 0,
                    Err(_) if status.borrow().closed.is_some() => {
                        return tunnel.handle.closed().await;
                    }
                    Err(error) => {
                        misses += 1;
                        warn!(agent = %identity.agent, tunnel = tunnel.id, misses, error = &error as &dyn Error, "tunnel echo check failed");
                    }
                }
                // Keeps the metrics current.
                tunnel.handle.sample_tcp_stats();
            }

            if misses >= MAX_ECHO_FAILURES {
                tunnel
                    .handle
                    .close(CloseReason::ConnectionLost, "echo check failed");
            } else if let Some(detail) = self.check_agent_expiry(identity).await {
                // The agent is not revoked, and gets the full reason when it reconnects.
                tunnel.handle.close(CloseReason::Recycled, &detail);
            }
        }
    }

    /// Returns why the tunnel must close, if the agent's newest certificate has expired or its
    /// record is gone. A tunnel may outlive the certificate that it was opened with.
    async fn check_agent_expiry(&self, identity: &PeerIdentity) -> Option<String> {
        if identity.check_validity(SystemTime::now()).is_ok() {
            return None;
        }
        // During an outage, the view may lack a renewal.
        let view = self.store.view();
        view.refresh().await.ok()?;
        match view.read(|records| records.agent(identity.group, identity.agent)) {
            Some(record) if now_s() > record.not_after_s + EXPIRY_GRACE_S => {
                Some("the agent's certificate has expired".to_owned())
            }
            Some(_) => None,
            None => Some("the agent is no longer enrolled".to_owned()),
        }
    }
}

/// Waits for the agent's hello, and checks that an echo gets through the tunnel.
async fn verify_tunnel(handle: &TunnelHandle, limit: Duration) -> Result<Hello, VerifyError> {
    let ready = timeout(limit, handle.ready())
        .await
        .map_err(|_| VerifyError::Timeout)?;
    let hello = ready.map_err(VerifyError::Closed)?;
    check_echo(handle, limit).await?;
    Ok(hello)
}

/// Why a new tunnel failed verification.
#[derive(Debug, Error)]
enum VerifyError {
    #[error("tunnel handshake timed out")]
    Timeout,
    #[error("tunnel closed during the handshake: {} ({})", .0.detail, .0.reason)]
    Closed(TunnelClosed),
    #[error(transparent)]
    Echo(#[from] EchoError),
}

impl AgentTunnelRejection {
    /// Returns the response's status, and a stable code for metrics and the agent.
    fn status_and_reason(&self) -> (StatusCode, &'static str) {
        match self {
            Self::NoIdentity(error @ IdentityError::NoCertificate) => {
                (StatusCode::UNAUTHORIZED, error.reason())
            }
            Self::NoIdentity(error) => (StatusCode::FORBIDDEN, error.reason()),
            Self::Revoked(_) => (StatusCode::FORBIDDEN, "revoked"),
            Self::Unknown(_) => (StatusCode::FORBIDDEN, "unknown_agent"),
            Self::IdentityInUse(_) => (StatusCode::CONFLICT, "identity_in_use"),
            Self::Stopping => (StatusCode::SERVICE_UNAVAILABLE, "stopping"),
            Self::TunnelLimit { .. } | Self::Quota(_) => {
                (StatusCode::SERVICE_UNAVAILABLE, "tunnel_limit")
            }
            Self::ThroughputTestLimit => (StatusCode::TOO_MANY_REQUESTS, "throughput_test_limit"),
            Self::Store(_) => (StatusCode::SERVICE_UNAVAILABLE, "store_unavailable"),
            Self::Upgrade(_) => (StatusCode::BAD_REQUEST, "invalid_upgrade"),
        }
    }
}

#[cfg(test)]
mod tests;
