//! Authorizes, verifies and monitors agents' tunnels.
//!
//! ```text
//! request ─ identity? revoked? ─▶ 101 ─▶ hello ─▶ echo ─▶ registry ─▶ echo every 10 s, control ─▶ end
//!     └────────── no ──────────▶ 403, with the reason
//! ```

use std::{error::Error, sync::Arc, time::Duration, time::SystemTime};

use axum::{
    body::Body,
    http::{Request, Response, StatusCode},
};
use thiserror::Error;
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::{debug, info, warn};
use warren_core::id::{AgentId, GatewayId, GroupId};
use warren_identity::{IdentityError, PeerIdentity};
use warren_net::limiter::KeyedLimiter;
use warren_store::{AgentRecord, Store, StoreError, clock::now_s};
use warren_tunnel::{
    Budget, Bundles, CloseReason, Closed, Config, Handle, Hello, Role,
    echo::{EchoError, check_echo},
    upgrade::{self, UpgradeError, Upgrading},
};

use crate::{
    control,
    ends::{self, NoTunnel},
    holders,
    metrics::{Rejected, rejected},
    registry::{Fate, NotAdmitted, Registry, Tunnel},
};

mod known;

pub(crate) use known::Known;

/// Timeout for the hello exchange, and again for the first echo.
const READY_WITHIN: Duration = Duration::from_secs(5);
/// Timeout for each periodic echo check.
const ECHO_WITHIN: Duration = Duration::from_secs(2);
/// A tunnel is closed after this many consecutive failed echo checks, even if it still answers pings.
const ECHO_MISSES_MAX: u32 = 2;
/// With this factor, one group gets at most half of all tunnels. Its registration token can enroll any number
/// of agents.
const GREED: usize = 1;
/// How long a tunnel may outlive its agent's newest certificate, in seconds.
const EXPIRY_GRACE_S: u64 = 300;

/// Accepts and serves agents' tunnels. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Tunnels {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    registry: Registry,
    store: Store,
    known: Known,
    bundles: Bundles,
    /// How long sessions wait for a new tunnel to resume on.
    resume_timeout: Duration,
    echo_every: Duration,
    hello: Hello,
    room: KeyedLimiter<GroupId>,
    tasks: TaskTracker,
    draining: CancellationToken,
}

/// Settings and limits for all agent tunnels.
#[derive(Debug, Clone)]
pub struct TunnelLimits {
    pub gateway: GatewayId,
    pub machine: Config,
    pub echo_every: Duration,
    /// Maximum number of concurrent tunnels. One group gets at most half of them.
    pub tunnels_max: usize,
    /// The memory budget for the sessions of all tunnels.
    pub budget: Budget,
}

/// Why an agent's tunnel request was rejected.
#[derive(Debug, Error)]
enum Refused {
    #[error("{0}")]
    NoIdentity(IdentityError),
    #[error("agent {0} has been revoked and must be enrolled as a new agent")]
    Revoked(AgentId),
    #[error("agent {0} is unknown to this gateway and must be enrolled again")]
    Unknown(AgentId),
    #[error("gateway is shutting down; connect to another gateway")]
    Stopping,
    #[error("the agent is out of service for a drill ({}s remaining)", .0.as_secs() + 1)]
    Drill(Duration),
    #[error(
        "the gateway is near its tunnel limit and this group already has {held} tunnels; connect to another gateway"
    )]
    Full { held: usize },
    #[error("the gateway's store is unavailable")]
    Store(#[source] StoreError),
    #[error(transparent)]
    Upgrade(#[from] UpgradeError),
}

impl Tunnels {
    pub fn new(registry: Registry, store: Store, limits: TunnelLimits, draining: CancellationToken) -> Self {
        // The boot ID is random, so that agents notice a gateway restart.
        let hello = Hello { place: limits.gateway.number(), ..Hello::new(rand::random(), 0, 0) };
        let shared = Shared {
            registry,
            store,
            known: Known::default(),
            resume_timeout: limits.machine.resume_timeout,
            bundles: Bundles::new(Role::Gateway, limits.machine, limits.budget),
            echo_every: limits.echo_every,
            hello,
            room: KeyedLimiter::fair_share(limits.tunnels_max, GREED),
            tasks: TaskTracker::new(),
            draining,
        };
        Self { shared: Arc::new(shared) }
    }

    /// Returns the authorization cache, which must be told whenever the store has been synced.
    pub fn known(&self) -> Known {
        self.shared.known.clone()
    }

    /// Handles an agent's tunnel request. On success, responds with 101 and spawns a task for the tunnel.
    pub(crate) async fn answer<B>(
        &self,
        request: &mut Request<B>,
        identity: Result<&PeerIdentity, IdentityError>,
    ) -> Response<Body> {
        match self.begin(request, identity).await {
            Ok(response) => response,
            Err(refused) => {
                rejected(refused.metric());
                debug!(error = &refused as &dyn Error, "tunnel rejected");
                refused.response()
            }
        }
    }

    /// Tells every agent that this gateway is draining, and gives open sessions `deadline` to finish. Returns
    /// how many had to be reset.
    pub async fn drain(&self, deadline: Duration) -> usize {
        ends::drain(&self.shared.bundles, &self.handles(), deadline).await
    }

    /// Closes every tunnel, and waits briefly for the agents to be notified.
    pub async fn close(&self) {
        ends::close(&self.handles());
        self.shared.tasks.close();
        // Do not wait long for an agent that has stopped reading.
        drop(timeout(Duration::from_secs(2), self.shared.tasks.wait()).await);
    }

    fn handles(&self) -> Vec<Handle> {
        self.shared.registry.tunnels().iter().map(|tunnel| tunnel.handle.clone()).collect()
    }

    /// Serves a tunnel that the test drives.
    #[cfg(any(test, feature = "testing"))]
    pub async fn attend(&self, handle: Handle, identity: PeerIdentity) {
        self.shared.attend(handle, identity).await;
    }

    async fn begin<B>(
        &self,
        request: &mut Request<B>,
        identity: Result<&PeerIdentity, IdentityError>,
    ) -> Result<Response<Body>, Refused> {
        let identity = identity.map_err(Refused::NoIdentity)?;
        identity.check(SystemTime::now()).map_err(Refused::NoIdentity)?;
        if self.shared.draining.is_cancelled() {
            return Err(Refused::Stopping);
        }
        self.shared.check(identity).await?;
        if let Some(left) = self.shared.registry.cut_for(identity.group, identity.agent) {
            return Err(Refused::Drill(left));
        }
        let room = self.shared.room.try_acquire(identity.group).map_err(|held| Refused::Full { held })?;
        let (response, upgrading) = upgrade::upgrade(request)?;
        let (shared, identity) = (self.shared.clone(), identity.clone());
        self.shared.tasks.spawn(async move {
            shared.serve(upgrading, identity).await;
            drop(room);
        });
        Ok(response)
    }
}

impl Shared {
    /// Checks the agent in the store, since the in-memory revocation list may lag slightly. While the store
    /// is unavailable, previously authorized agents are accepted, so that their sessions keep working.
    async fn check(&self, identity: &PeerIdentity) -> Result<(), Refused> {
        if self.registry.is_revoked(identity.agent) {
            return Err(Refused::Revoked(identity.agent));
        }
        match self.store.agents().get(identity.agent).await {
            Ok(Some(record)) if record.revoked_s.is_some() => Err(Refused::Revoked(identity.agent)),
            Ok(Some(record)) if record.group == identity.group => {
                self.known.saw(identity.agent, Instant::now());
                self.note_holder(record, identity.serial.clone());
                Ok(())
            }
            Ok(_) => Err(Refused::Unknown(identity.agent)),
            Err(StoreError::Away { .. } | StoreError::Database { .. })
                if self.known.vouches(identity.agent, Instant::now()) =>
            {
                info!(agent = %identity.agent, "accepting the agent based on cached authorization because the store is unavailable");
                Ok(())
            }
            Err(error) => Err(Refused::Store(error)),
        }
    }

    /// Records the agent's certificate for clone detection, in a separate task so that the tunnel does not
    /// wait for the store.
    fn note_holder(&self, record: AgentRecord, serial: String) {
        let now_s = now_s();
        if !holders::is_news(&record, &serial, now_s) {
            return;
        }
        let store = self.store.clone();
        self.tasks.spawn(async move {
            let member = record.id;
            if let Err(error) = holders::note(&store, record, &serial, now_s).await {
                debug!(agent = %member, error = &error as &dyn Error, "failed to record the agent's current certificate");
            }
        });
    }

    async fn serve(self: Arc<Self>, upgrading: Upgrading, identity: PeerIdentity) {
        let greeted = match ends::greet(&self.bundles, upgrading, self.hello).await {
            Ok(greeted) => greeted,
            Err(no_tunnel) => {
                match &no_tunnel {
                    NoTunnel::Hello(Closed { reason: CloseReason::VersionMismatch, detail, .. }) => {
                        rejected(Rejected::VersionMismatch);
                        return warn!(group = %identity.group, agent = %identity.agent, detail, "tunnel rejected: gateway and agent have no protocol version in common");
                    }
                    NoTunnel::Hello(_) => rejected(Rejected::Unverified),
                    NoTunnel::Upgrade(_) | NoTunnel::Slow => {}
                }
                return debug!(agent = %identity.agent, error = &no_tunnel as &dyn Error, "tunnel handshake failed");
            }
        };
        let (handle, driver) = self.bundles.join(identity.agent.number(), greeted);
        let driver = self.tasks.spawn(driver.into_task());
        self.attend(handle, identity).await;
        // The driver exits after sending its last frame, or at its own deadline.
        drop(driver.await);
    }

    /// Verifies and registers a tunnel, then monitors it until it closes. A separate task drives its I/O.
    async fn attend(self: &Arc<Self>, handle: Handle, identity: PeerIdentity) {
        let member = identity.agent;
        let hello = match verify(&handle).await {
            Ok(hello) => hello,
            Err(error) => {
                let why = error.to_string();
                rejected(Rejected::Unverified);
                handle.close(CloseReason::NotAlive, &why);
                return debug!(agent = %member, error = why, "tunnel verification failed");
            }
        };
        let tunnel = match self.registry.admit(&identity, hello, handle.clone()) {
            Ok(tunnel) => tunnel,
            Err(refused) => {
                rejected(Rejected::NotAdmitted(refused.as_str()));
                handle.close(refused.close_reason(), &refused.to_string());
                return info!(agent = %member, reason = refused.as_str(), "tunnel rejected");
            }
        };
        info!(group = %identity.group, agent = %member, tunnel = tunnel.number, slot = hello.slot, "tunnel established");
        let closed = tokio::select! {
            closed = handle.closed() => closed,
            closed = self.watch_over(&tunnel, &identity) => closed,
            () = control::keep(self.registry.clone(), self.store.clone(), tunnel.clone()) => handle.closed().await,
        };
        self.registry.remove(&tunnel);
        self.tasks.spawn(self.clone().mourn(identity.group, member));
        let Closed { reason, detail, by_peer } = closed;
        info!(group = %identity.group, agent = %member, tunnel = tunnel.number, %reason, detail, by_peer, "tunnel closed");
    }

    /// Resets a disconnected agent's sessions as soon as its peers confirm that its process has exited. Until
    /// then, the sessions wait to resume.
    async fn mourn(self: Arc<Self>, group: GroupId, agent: AgentId) {
        let group = self.registry.entry(group);
        let mut changes = group.changes();
        let known = async {
            loop {
                changes.mark_unchanged();
                match group.fate(agent) {
                    Fate::Here => return false,
                    Fate::Ended => return true,
                    // This cannot fail, because `group` holds the sender.
                    Fate::Unknown => drop(changes.changed().await),
                }
            }
        };
        let ended = tokio::select! {
            ended = timeout(self.resume_timeout, known) => ended.unwrap_or(false),
            () = self.draining.cancelled() => false,
        };
        if ended {
            let told = "agent process exited (confirmed by its peers)";
            let sessions = self.bundles.ended(agent.number(), told);
            info!(%agent, sessions, "agent process exited, resetting its sessions");
        }
    }

    /// Notifies the registry of the tunnel's status changes. Closes the tunnel if it fails its echo checks or
    /// the agent's certificate expires.
    async fn watch_over(&self, tunnel: &Tunnel, identity: &PeerIdentity) -> Closed {
        let mut status = tunnel.handle.status();
        let mut echoes = interval_at(Instant::now() + self.echo_every, self.echo_every);
        echoes.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut misses = 0;
        loop {
            tokio::select! {
                changed = status.changed() => {
                    if changed.is_err() {
                        return tunnel.handle.closed().await;
                    }
                    self.registry.touch(tunnel.group);
                }
                _ = echoes.tick() => {
                    match check_echo(&tunnel.handle, ECHO_WITHIN).await {
                        Ok(_) => misses = 0,
                        Err(_) if status.borrow().closed.is_some() => return tunnel.handle.closed().await,
                        Err(error) => {
                            misses += 1;
                            warn!(agent = %identity.agent, tunnel = tunnel.number, misses, error = &error as &dyn Error, "tunnel echo check failed");
                        }
                    }
                    if misses >= ECHO_MISSES_MAX {
                        tunnel.handle.close(CloseReason::NotAlive, "echo check failed");
                    } else if let Some(why) = self.expired(identity).await {
                        // The agent is not revoked, and gets the full reason when it reconnects.
                        tunnel.handle.close(CloseReason::Recycled, &why);
                    }
                }
            }
        }
    }

    /// Returns why the tunnel must close, if the agent's newest certificate has expired or its record is
    /// gone. A tunnel may outlive the certificate that it was opened with.
    async fn expired(&self, identity: &PeerIdentity) -> Option<String> {
        if identity.check(SystemTime::now()).is_ok() {
            return None;
        }
        match self.store.agents().get(identity.agent).await {
            Ok(Some(record)) if now_s() > record.not_after_s + EXPIRY_GRACE_S => {
                Some("the agent's certificate has expired".to_owned())
            }
            Ok(None) => Some("the agent is no longer enrolled".to_owned()),
            Ok(Some(_)) => None,
            Err(error) => {
                warn!(agent = %identity.agent, error = &error as &dyn Error, "failed to check whether the agent's certificate has expired");
                None
            }
        }
    }
}

/// Waits for the agent's hello, and checks that an echo gets through the tunnel.
async fn verify(handle: &Handle) -> Result<Hello, VerifyError> {
    let ready = timeout(READY_WITHIN, handle.ready()).await.map_err(|_| VerifyError::Timeout)?;
    let hello = ready.map_err(VerifyError::Closed)?;
    check_echo(handle, READY_WITHIN).await?;
    Ok(hello)
}

/// Why a new tunnel failed verification.
#[derive(Debug, Error)]
enum VerifyError {
    #[error("tunnel handshake timed out")]
    Timeout,
    #[error("tunnel closed during the handshake: {} ({})", .0.detail, .0.reason)]
    Closed(Closed),
    #[error(transparent)]
    Echo(#[from] EchoError),
}

impl Refused {
    fn metric(&self) -> Rejected {
        match self {
            Self::NoIdentity(error) => Rejected::Identity(error.reason()),
            Self::Revoked(_) => Rejected::Revoked,
            Self::Unknown(_) => Rejected::UnknownAgent,
            Self::Stopping => Rejected::Stopping,
            Self::Drill(_) => Rejected::NotAdmitted(NotAdmitted::Drill.as_str()),
            Self::Full { .. } => Rejected::TunnelsFull,
            Self::Store(_) => Rejected::Store,
            Self::Upgrade(_) => Rejected::Upgrade,
        }
    }

    /// Builds the HTTP response. The agent shows its body to the operator.
    fn response(&self) -> Response<Body> {
        let status = match self {
            Self::NoIdentity(IdentityError::NoCertificate) => StatusCode::UNAUTHORIZED,
            Self::NoIdentity(_) | Self::Revoked(_) | Self::Unknown(_) => StatusCode::FORBIDDEN,
            Self::Stopping | Self::Drill(_) | Self::Full { .. } | Self::Store(_) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Self::Upgrade(_) => StatusCode::BAD_REQUEST,
        };
        ends::refused(status, self.metric().as_str(), &self.to_string())
    }
}

#[cfg(test)]
mod tests;
