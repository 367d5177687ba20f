//! Accepts tunnels from peer gateways, and serves their calls and the sessions and admin API
//! requests that they forward.

use std::{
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
use thiserror::Error;
use tokio::{sync::Semaphore, time::timeout};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::{debug, info};
use warren_core::{id::GatewayId, timeouts};
use warren_fleet::{
    client::error_response::text_response,
    handshake::{self, SHUTDOWN_DETAIL},
    metrics::count_rejected_request,
    peer_responder::PeerResponder,
    peering::{control_service::ControlService, forwarded_api, store_isolation::HAS_STORE_HEADER},
    registry::Registry,
};
use warren_identity::GatewayIdentity;
use warren_tunnel::{
    Budget, Bundles, Config, Hello, IncomingSession, OpenResult, SessionKind, TunnelHandle,
    TunnelRole,
    accept_websocket::{self, PendingUpgrade, UpgradeError},
    echo::serve_echo,
    websocket::WebSocketSide,
};

use crate::dispatch::{
    Dispatcher, forwarded_name::ForwardedName, serve_forwarded::spawn_forwarded_session,
};

mod service;
#[cfg(test)]
mod tests;

use service::GatewayPeerService;

/// Maximum number of concurrent tunnels from peer gateways.
const MAX_TUNNELS: usize = 64;

/// Why a peer gateway's tunnel request was rejected.
#[derive(Debug, Error)]
enum PeerTunnelRejection {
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
    Store(#[source] Box<dyn Error + Send + Sync>),
    #[error("the gateway has reached its limit of tunnels from peer gateways")]
    TunnelLimit,
    #[error(transparent)]
    Upgrade(#[from] UpgradeError),
}

/// Serves the inbound tunnels of peer gateways.
#[derive(Debug)]
pub struct PeerListener {
    pub(crate) own: GatewayId,
    responder: PeerResponder,
    pub(crate) registry: Registry,
    pub(crate) dispatcher: Arc<Dispatcher>,
    bundles: Bundles,
    connections: AtomicU64,
    tunnel_permits: Arc<Semaphore>,
    tasks: TaskTracker,
    draining: CancellationToken,
}

impl PeerListener {
    pub fn new(
        responder: PeerResponder,
        registry: Registry,
        dispatcher: Arc<Dispatcher>,
        own: GatewayId,
        tunnel_config: Config,
        budget: Budget,
        draining: CancellationToken,
    ) -> Arc<Self> {
        let bundles = Bundles::with_side(
            WebSocketSide::Server,
            TunnelRole::Agent,
            tunnel_config,
            budget,
        );
        dispatcher.peers.track_inbound_sessions(&bundles);

        Arc::new(Self {
            own,
            responder,
            registry,
            dispatcher,
            bundles,
            connections: AtomicU64::new(0),
            tunnel_permits: Arc::new(Semaphore::new(MAX_TUNNELS)),
            tasks: TaskTracker::new(),
            draining,
        })
    }

    /// Handles a tunnel request from a peer whose certificate TLS has verified. On success,
    /// responds with 101 and spawns a task for the tunnel. `api` serves forwarded API requests.
    pub(crate) async fn handle_upgrade<B>(
        self: &Arc<Self>,
        request: &mut Request<B>,
        identity: &GatewayIdentity,
        api: Router,
    ) -> Response<Body> {
        // This counts even if the peer is refused, as one is that is newer than a stale view.
        if request.headers().contains_key(HAS_STORE_HEADER) {
            self.responder.record_peer_with_store();
        }

        let rejection = match self.accept_tunnel(request, identity, api).await {
            Ok(response) => return response,
            Err(rejection) => rejection,
        };

        // The peer takes a client error as a sign that this gateway has the store.
        let (mut status, reason) = rejection.status_and_reason();
        if !self.responder.readiness().has_store {
            status = StatusCode::SERVICE_UNAVAILABLE;
        }

        count_rejected_request(reason);
        debug!(gateway = %identity.gateway, error = &rejection as &dyn Error, "rejected a tunnel from a peer gateway");
        text_response(status, reason, &rejection.to_string())
    }

    async fn accept_tunnel<B>(
        self: &Arc<Self>,
        request: &mut Request<B>,
        identity: &GatewayIdentity,
        api: Router,
    ) -> Result<Response<Body>, PeerTunnelRejection> {
        if self.is_stopping() {
            return Err(PeerTunnelRejection::Stopping);
        }
        self.authorize_peer(identity).await?;
        let permit = self.tunnel_permits.clone().try_acquire_owned();
        let permit = permit.map_err(|_| PeerTunnelRejection::TunnelLimit)?;
        let (response, upgrading) = accept_websocket::upgrade(request)?;
        let listener = self.clone();
        let gateway = identity.gateway;
        self.tasks.spawn(async move {
            listener.serve_tunnel(upgrading, gateway, &api).await;
            drop(permit);
        });
        Ok(response)
    }

    /// Tells the peers to dial this process's successor, and admits that process as a peer.
    pub fn announce_handover(&self) {
        self.bundles.announce_handover();
    }

    /// Whether this peer may speak for the client of a tunnel that it forwards.
    pub(crate) async fn is_authorized(&self, identity: &GatewayIdentity) -> bool {
        self.authorize_peer(identity).await.is_ok()
    }

    /// Stops accepting sessions, and gives open ones `deadline` to finish. Returns how many had to
    /// be reset.
    pub async fn drain(&self, deadline: Duration) -> usize {
        self.bundles.drain(deadline, SHUTDOWN_DETAIL).await
    }

    /// Closes every tunnel, and waits briefly for the peers to be notified.
    pub async fn close(&self) {
        self.bundles.close(SHUTDOWN_DETAIL);
        self.tasks.close();
        drop(timeout(timeouts::CLOSE, self.tasks.wait()).await);
    }

    /// A process that has handed over still accepts the tunnels on which its sessions resume.
    fn is_stopping(&self) -> bool {
        self.draining.is_cancelled() && !self.bundles.has_handed_over()
    }

    /// Checks that the peer is registered in the store, since a certificate can outlive its
    /// gateway.
    async fn authorize_peer(&self, identity: &GatewayIdentity) -> Result<(), PeerTunnelRejection> {
        let GatewayIdentity { gateway, validity } = *identity;
        if gateway == self.own {
            return if self.bundles.has_handed_over() {
                Ok(())
            } else {
                Err(PeerTunnelRejection::OwnId)
            };
        }

        if !validity.contains(SystemTime::now()) {
            return Err(PeerTunnelRejection::Expired(gateway));
        }

        match self.responder.is_registered(gateway).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(PeerTunnelRejection::Unknown(gateway)),
            Err(error) => Err(PeerTunnelRejection::Store(error.into())),
        }
    }

    async fn serve_tunnel(&self, upgrading: PendingUpgrade, gateway: GatewayId, api: &Router) {
        let connection_seq = self.connections.fetch_add(1, Relaxed) + 1;
        let hello = Hello {
            gateway_id: self.own.number(),
            ..Hello::for_generation(self.registry.generation(), connection_seq, 0)
        };
        let negotiated = match handshake::upgrade_and_handshake(&self.bundles, upgrading, hello)
            .await
        {
            Ok(negotiated) => negotiated,
            Err(error) => {
                return debug!(%gateway, error = &error as &dyn Error, "tunnel handshake with peer gateway failed");
            }
        };

        let (handle, driver) = self.bundles.join(gateway.number(), negotiated);
        let driver_task = self.tasks.spawn(driver.into_task());
        info!(%gateway, "tunnel from peer gateway established");
        self.accept_sessions(&handle, api).await;

        let closed = handle.closed().await;
        info!(%gateway, reason = %closed.reason, detail = closed.detail, "tunnel from peer gateway closed");
        drop(driver_task.await);
    }

    /// Accepts sessions until the tunnel closes.
    async fn accept_sessions(&self, tunnel: &TunnelHandle, api: &Router) {
        // If the handshake failed, no session arrives and the ID is unused.
        let from = tunnel.ready().await.map_or(0, |hello| hello.gateway_id);
        while let Some(incoming) = tunnel.accept().await {
            self.dispatch_session(incoming, from, api);
        }
    }

    fn dispatch_session(&self, incoming: IncomingSession, from: u64, api: &Router) {
        match incoming.request().kind {
            SessionKind::Echo => {
                self.tasks.spawn(serve_echo(incoming.accept()));
            }
            SessionKind::Control => self.spawn_control_session(incoming, api),
            SessionKind::Relay => {
                let relay = self.responder.relay.clone();
                self.tasks.spawn(relay.serve_forwarded(incoming));
            }
            SessionKind::Resource => {
                let Some(name) = ForwardedName::parse(&incoming.request().name) else {
                    return incoming.reject(OpenResult::Unknown, "invalid group or resource name");
                };
                if !self.registry.can_serve_locally(name.key.group) {
                    return incoming.reject(
                        OpenResult::Busy,
                        "no agents in the group are connected to that gateway",
                    );
                }

                spawn_forwarded_session(&self.dispatcher, incoming, name, from);
            }
        }
    }

    fn spawn_control_session(&self, incoming: IncomingSession, api: &Router) {
        match incoming.request().name.parse() {
            Ok(ControlService::GatewayPeer) => {
                let service = GatewayPeerService {
                    responder: self.responder.clone(),
                    dispatcher: self.dispatcher.clone(),
                };
                self.tasks.spawn(service.serve(incoming.accept()));
            }
            Ok(ControlService::Admin) => {
                self.tasks
                    .spawn(forwarded_api::serve_request(incoming, api.clone()));
            }
            Err(_) => incoming.reject(OpenResult::Unknown, "unknown control service"),
        }
    }
}

impl PeerTunnelRejection {
    /// Returns the response's status, and a stable code for metrics and the peer.
    const fn status_and_reason(&self) -> (StatusCode, &'static str) {
        match self {
            Self::Stopping => (StatusCode::SERVICE_UNAVAILABLE, "stopping"),
            Self::OwnId | Self::Unknown(_) => (StatusCode::FORBIDDEN, "unknown_gateway"),
            Self::Expired(_) => (StatusCode::FORBIDDEN, "cert_expired"),
            Self::Store(_) => (StatusCode::SERVICE_UNAVAILABLE, "store_unavailable"),
            Self::TunnelLimit => (StatusCode::TOO_MANY_REQUESTS, "tunnel_limit"),
            Self::Upgrade(_) => (StatusCode::BAD_REQUEST, "invalid_upgrade"),
        }
    }
}
