//! Accepts tunnels from peer gateways, and serves the sessions and admin API requests that they forward.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use axum::{
    Router,
    body::Body,
    http::{Request, Response, StatusCode},
};
use parking_lot::Mutex;
use thiserror::Error;
use tokio::{sync::Semaphore, time::timeout};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::{debug, info};
use warren_core::id::GatewayId;
use warren_identity::GatewayIdentity;
use warren_store::{Store, StoreError, clock::now_ms};
use warren_tunnel::{
    Budget, Bundles, CloseReason, Config, Handle, Hello, Incoming, OpenResult, Role, SessionKind,
    echo::serve_echo,
    upgrade::{self, UpgradeError, Upgrading},
    websocket::Side,
};

use crate::{
    dispatch::{CANCEL_LOOKUP, Dispatcher},
    ends,
    metrics::{Rejected, rejected},
    neighbours::{calls, of_place},
    registry::Registry,
    sessions::Wanted,
};

/// Maximum number of concurrent tunnels from peer gateways.
const TUNNELS_MAX: usize = 64;
const CLOSE_WITHIN: Duration = Duration::from_secs(2);

/// Why a peer gateway's tunnel request was rejected.
#[derive(Debug, Error)]
enum Refused {
    #[error("gateway is shutting down")]
    Stopping,
    #[error("another process is using this gateway's ID; give each gateway its own data directory")]
    OwnId,
    #[error(
        "the certificate of gateway {0} has expired or is not yet valid; check the clocks on both gateways"
    )]
    Expired(GatewayId),
    #[error("gateway {0} is not registered in this store")]
    Unknown(GatewayId),
    #[error("the gateway's store is unavailable")]
    Store(#[source] StoreError),
    #[error("the gateway has reached its limit of tunnels from peer gateways")]
    Full,
    #[error(transparent)]
    Upgrade(#[from] UpgradeError),
}

/// Serves the inbound tunnels of peer gateways. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Guests {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    own: GatewayId,
    store: Store,
    /// The peers that the store has confirmed.
    known: Mutex<BTreeSet<GatewayId>>,
    registry: Registry,
    dispatcher: Dispatcher,
    bundles: Bundles,
    /// The boot ID. It increases with each start of the gateway, like an agent's.
    boot: u64,
    connections: AtomicU64,
    tunnels: Mutex<BTreeMap<u64, Handle>>,
    room: Arc<Semaphore>,
    tasks: TaskTracker,
    draining: CancellationToken,
}

impl Guests {
    pub fn new(
        store: Store,
        registry: Registry,
        dispatcher: Dispatcher,
        own: GatewayId,
        machine: Config,
        budget: Budget,
        draining: CancellationToken,
    ) -> Self {
        Self {
            shared: Arc::new(Shared {
                own,
                store,
                known: Mutex::default(),
                registry,
                dispatcher,
                bundles: Bundles::on(Side::Server, Role::Agent, machine, budget),
                boot: now_ms(),
                connections: AtomicU64::new(0),
                tunnels: Mutex::default(),
                room: Arc::new(Semaphore::new(TUNNELS_MAX)),
                tasks: TaskTracker::new(),
                draining,
            }),
        }
    }

    /// Handles a tunnel request from a peer whose certificate TLS has verified. On success, responds with 101
    /// and spawns a task for the tunnel. `api` serves forwarded API requests.
    pub(crate) async fn answer<B>(
        &self,
        request: &mut Request<B>,
        identity: &GatewayIdentity,
        api: Router,
    ) -> Response<Body> {
        match self.begin(request, identity, api).await {
            Ok(response) => response,
            Err(refused) => {
                rejected(refused.metric());
                debug!(gateway = %identity.gateway, error = &refused as &dyn Error, "rejected a tunnel from a peer gateway");
                ends::refused(refused.status(), refused.metric().as_str(), &refused.to_string())
            }
        }
    }

    async fn begin<B>(
        &self,
        request: &mut Request<B>,
        identity: &GatewayIdentity,
        api: Router,
    ) -> Result<Response<Body>, Refused> {
        if self.shared.draining.is_cancelled() {
            return Err(Refused::Stopping);
        }
        self.shared.check(identity).await?;
        let room = self.shared.room.clone().try_acquire_owned().map_err(|_| Refused::Full)?;
        let (response, upgrading) = upgrade::upgrade(request)?;
        let (shared, gateway) = (self.shared.clone(), identity.gateway);
        self.shared.tasks.spawn(async move {
            shared.serve(upgrading, gateway, &api).await;
            drop(room);
        });
        Ok(response)
    }

    /// Runs the admission check, and returns the rejection's metric label.
    #[cfg(test)]
    async fn lets_in(&self, identity: &GatewayIdentity) -> Result<(), &'static str> {
        self.shared.check(identity).await.map_err(|refused| refused.metric().as_str())
    }

    /// Serves a tunnel that the test drives.
    #[cfg(test)]
    async fn attend(&self, tunnel: &Handle, api: &Router) {
        self.shared.attend(tunnel, api).await;
    }

    /// Stops accepting sessions, and gives open ones `deadline` to finish. Returns how many had to be reset.
    pub async fn drain(&self, deadline: Duration) -> usize {
        ends::drain(&self.shared.bundles, &self.tunnels(), deadline).await
    }

    /// Closes every tunnel, and waits briefly for the peers to be notified.
    pub async fn close(&self) {
        ends::close(&self.tunnels());
        self.shared.tasks.close();
        drop(timeout(CLOSE_WITHIN, self.shared.tasks.wait()).await);
    }

    fn tunnels(&self) -> Vec<Handle> {
        self.shared.tunnels.lock().values().cloned().collect()
    }
}

impl Shared {
    /// Checks that the peer is registered in the store, since a certificate can outlive its gateway. While
    /// the store is unavailable, previously admitted peers are accepted, so that forwarding survives a
    /// reconnect.
    async fn check(&self, identity: &GatewayIdentity) -> Result<(), Refused> {
        let GatewayIdentity { gateway, validity } = *identity;
        if gateway == self.own {
            return Err(Refused::OwnId);
        }
        if !validity.holds(SystemTime::now()) {
            return Err(Refused::Expired(gateway));
        }
        let known = || self.known.lock();
        match self.store.gateways().list().await {
            Ok(all) if all.iter().any(|record| record.id == gateway) => {
                let mut known = known();
                known.retain(|known| all.iter().any(|record| record.id == *known));
                known.insert(gateway);
                Ok(())
            }
            Ok(_) => {
                known().remove(&gateway);
                Err(Refused::Unknown(gateway))
            }
            Err(StoreError::Away { .. } | StoreError::Database { .. }) if known().contains(&gateway) => {
                Ok(())
            }
            Err(error) => Err(Refused::Store(error)),
        }
    }

    async fn serve(&self, upgrading: Upgrading, gateway: GatewayId, api: &Router) {
        let epoch = self.connections.fetch_add(1, Relaxed) + 1;
        let hello = Hello { place: self.own.number(), ..Hello::new(self.boot, epoch, 0) };
        let greeted = match ends::greet(&self.bundles, upgrading, hello).await {
            Ok(greeted) => greeted,
            Err(error) => {
                return debug!(%gateway, error = &error as &dyn Error, "tunnel handshake with peer gateway failed");
            }
        };
        let (handle, driver) = self.bundles.join(gateway.number(), greeted);
        let driving = self.tasks.spawn(driver.into_task());
        self.tunnels.lock().insert(epoch, handle.clone());
        if self.draining.is_cancelled() {
            // The drain may have missed this tunnel.
            handle.close(CloseReason::Shutdown, "gateway is shutting down");
        }
        info!(%gateway, "tunnel from peer gateway established");
        self.attend(&handle, api).await;
        self.tunnels.lock().remove(&epoch);
        let closed = handle.closed().await;
        info!(%gateway, reason = %closed.reason, detail = closed.detail, "tunnel from peer gateway closed");
        drop(driving.await);
    }

    /// Accepts sessions until the tunnel closes.
    async fn attend(&self, tunnel: &Handle, api: &Router) {
        // If the handshake failed, no session arrives and the ID is unused.
        let from = tunnel.ready().await.map_or(0, |hello| hello.place);
        while let Some(incoming) = tunnel.accept().await {
            self.take(incoming, from, api);
        }
    }

    fn take(&self, incoming: Incoming, from: u64, api: &Router) {
        match incoming.request().kind {
            SessionKind::Echo => drop(self.tasks.spawn(async move { serve_echo(incoming.accept()).await })),
            SessionKind::Control if incoming.request().name == CANCEL_LOOKUP => {
                self.tasks.spawn(self.dispatcher.clone().answer_cancel_lookup(incoming));
            }
            SessionKind::Control => drop(self.tasks.spawn(calls::serve(incoming, api.clone()))),
            SessionKind::Resource => {
                let Some((group, resource)) = of_place(&incoming.request().name) else {
                    return incoming.refuse(OpenResult::Unknown, "invalid group or resource name");
                };
                if !self.registry.has_tunnels(group) {
                    return incoming
                        .refuse(OpenResult::Busy, "no agents in the group are connected to that gateway");
                }
                self.dispatcher.take_guest(incoming, Wanted { group, resource }, from);
            }
        }
    }
}

impl Refused {
    const fn metric(&self) -> Rejected {
        match self {
            Self::Stopping => Rejected::Stopping,
            Self::OwnId | Self::Unknown(_) => Rejected::UnknownGateway,
            Self::Expired(_) => Rejected::Identity("cert_expired"),
            Self::Store(_) => Rejected::Store,
            Self::Full => Rejected::TunnelsFull,
            Self::Upgrade(_) => Rejected::Upgrade,
        }
    }

    const fn status(&self) -> StatusCode {
        match self {
            Self::OwnId | Self::Expired(_) | Self::Unknown(_) => StatusCode::FORBIDDEN,
            Self::Stopping | Self::Full | Self::Store(_) => StatusCode::SERVICE_UNAVAILABLE,
            Self::Upgrade(_) => StatusCode::BAD_REQUEST,
        }
    }
}

#[cfg(test)]
mod tests;
