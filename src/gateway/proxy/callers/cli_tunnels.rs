//! Caller tunnels, which `warren connect` uses to multiplex sessions over one connection. When a tunnel
//! breaks, its sessions resume on the next one.

use std::{
    collections::BTreeMap,
    error::Error,
    hash::{BuildHasher, RandomState},
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use axum::{
    body::Body,
    http::{Request, Response},
};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncWriteExt, copy, sink},
    sync::Semaphore,
    time::timeout,
};
use tracing::{debug, info};
use warren_core::config::Protocol;
use warren_identity::s3_access_key::access_key_id_for_hash;
use warren_protocols::{rejection::MAX_MESSAGE_LEN, s3::KEYS_SESSION};
use warren_store::clock::now_ms;
use warren_tunnel::{
    Budget, Bundles, CloseReason, Config, Hello, IncomingSession, OpenResult, SessionKind, TunnelHandle,
    TunnelRole,
    accept_websocket::{self, PendingUpgrade},
    echo::serve_echo,
    websocket::WebSocketSide,
};

use super::{
    CallerError, CallerServices, Principal,
    http::HttpFrontend,
    logins::LoginServer,
    revocation::{ResourceAccess, RevocationSignal},
};
use crate::{dispatch::TOKEN_INVALID_DETAIL, tunnel_handshake_drain};

/// Maximum number of concurrent caller tunnels.
const MAX_TUNNELS: usize = 10_000;
/// Maximum number of concurrent tunnels per token. Each client process opens one.
const MAX_TUNNELS_PER_TOKEN: usize = 100;
/// How long a caller has to read the response on a control session.
const CONTROL_READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent echo and control sessions per tunnel.
const MAX_CONTROL_SESSIONS: usize = 4;

/// Accepts and tracks caller tunnels, and serves their sessions.
#[derive(Debug)]
pub(super) struct CallerTunnels {
    services: CallerServices,
    logins: Arc<LoginServer>,
    http: Arc<HttpFrontend>,
    bundles: Bundles,
    /// Derives bundle IDs. Its key is random, so that a caller cannot compute another caller's ID and
    /// resume that caller's sessions.
    hasher: RandomState,
    /// Identifies this gateway process to callers. It increases with each restart.
    boot_id: u64,
    connection_seq: AtomicU64,
    /// The open tunnels, by connection sequence number.
    open: Mutex<BTreeMap<u64, OpenTunnel>>,
    permits: Arc<Semaphore>,
}

#[derive(Debug)]
struct OpenTunnel {
    token_hash: [u8; 32],
    handle: TunnelHandle,
}

impl CallerTunnels {
    pub(super) fn new(
        services: CallerServices,
        logins: Arc<LoginServer>,
        http: Arc<HttpFrontend>,
        config: Config,
        budget: Budget,
    ) -> Self {
        Self {
            services,
            logins,
            http,
            bundles: Bundles::with_side(WebSocketSide::Server, TunnelRole::Agent, config, budget),
            hasher: RandomState::new(),
            boot_id: now_ms(),
            connection_seq: AtomicU64::new(0),
            open: Mutex::default(),
            permits: Arc::new(Semaphore::new(MAX_TUNNELS)),
        }
    }

    /// Refuses new sessions and waits up to `deadline` for open ones to end. Returns how many were reset.
    pub(super) async fn drain(&self, deadline: Duration) -> usize {
        tunnel_handshake_drain::drain_tunnels(&self.bundles, &self.handles(), deadline).await
    }

    pub(super) fn close(&self) {
        tunnel_handshake_drain::close_tunnels(&self.handles());
    }

    fn handles(&self) -> Vec<TunnelHandle> {
        self.open.lock().values().map(|tunnel| tunnel.handle.clone()).collect()
    }

    /// Returns the caller's S3 credentials as JSON.
    fn s3_keys_json(&self, principal: &Principal) -> String {
        let secret_key = self.services.authenticator.access_keys.secret_key_for(&principal.token_hash);
        serde_json::json!({ "access_key": access_key_id_for_hash(&principal.token_hash), "secret_key": secret_key })
            .to_string()
    }

    /// Answers an upgrade request, and spawns a task that serves the tunnel.
    pub(super) fn accept<B>(
        self: &Arc<Self>,
        request: &mut Request<B>,
        principal: Principal,
        remote_addr: SocketAddr,
    ) -> Result<Response<Body>, CallerError> {
        let open_count =
            self.open.lock().values().filter(|tunnel| tunnel.token_hash == principal.token_hash).count();
        if open_count >= MAX_TUNNELS_PER_TOKEN {
            return Err(CallerError::TunnelLimit);
        }
        let permit = self.permits.clone().try_acquire_owned().map_err(|_| CallerError::TunnelLimit)?;
        let (response, upgrading) = accept_websocket::upgrade(request)?;
        let tunnels = self.clone();
        self.services.tasks.spawn(async move {
            tunnels.serve(upgrading, principal, remote_addr).await;
            drop(permit);
        });
        Ok(response)
    }

    async fn serve(&self, upgrading: PendingUpgrade, principal: Principal, remote_addr: SocketAddr) {
        let connection_seq = self.connection_seq.fetch_add(1, Relaxed) + 1;
        let hello = Hello::new(self.boot_id, connection_seq, 0);
        let handshake =
            match tunnel_handshake_drain::upgrade_and_handshake(&self.bundles, upgrading, hello).await {
                Ok(handshake) => handshake,
                Err(error) => {
                    return debug!(
                        caller = &*principal.name,
                        error = &error as &dyn Error,
                        "caller tunnel handshake failed"
                    );
                }
            };
        // Identifies one process of one caller. Including the token prevents impersonation by another caller.
        let bundle_id = self.hasher.hash_one((principal.token_hash, handshake.peer.gateway_id));
        let (handle, driver) = self.bundles.join(bundle_id, handshake);
        let driver_task = self.services.tasks.spawn(driver.into_task());
        let tunnel = OpenTunnel { token_hash: principal.token_hash, handle: handle.clone() };
        self.open.lock().insert(connection_seq, tunnel);
        if self.services.draining.is_cancelled() {
            // The drain may have missed this tunnel.
            handle.close(CloseReason::Shutdown, "gateway is shutting down");
        }
        info!(caller = &*principal.name, %remote_addr, "caller tunnel established");
        let revocation = self.services.authenticator.revocations.track(&principal);
        tokio::select! {
            () = self.accept_sessions(&handle, &principal, remote_addr, &revocation) => {}
            () = revocation.revoked() => {
                handle.close(CloseReason::Revoked, TOKEN_INVALID_DETAIL);
                self.bundles.reset_parked_for_peer(bundle_id, TOKEN_INVALID_DETAIL);
            }
        }
        self.open.lock().remove(&connection_seq);
        let closed = handle.closed().await;
        info!(caller = &*principal.name, %remote_addr, reason = %closed.reason, detail = closed.detail, "caller tunnel closed");
        drop(driver_task.await);
    }

    /// Accepts sessions until the tunnel closes.
    async fn accept_sessions(
        &self,
        tunnel: &TunnelHandle,
        principal: &Principal,
        remote_addr: SocketAddr,
        revocation: &Arc<RevocationSignal>,
    ) {
        let control_permits = Arc::new(Semaphore::new(MAX_CONTROL_SESSIONS));
        while let Some(incoming) = tunnel.accept().await {
            let permit = control_permits.clone().try_acquire_owned();
            let permit = match (incoming.request().kind, permit) {
                (SessionKind::Resource, _) => {
                    self.serve_session(incoming, principal, remote_addr, revocation);
                    continue;
                }
                (_, Ok(permit)) => permit,
                (_, Err(_)) => {
                    incoming.reject(OpenResult::Busy, "too many concurrent requests");
                    continue;
                }
            };
            let reply =
                (incoming.request().kind == SessionKind::Control).then(|| match &*incoming.request().name {
                    KEYS_SESSION => self.s3_keys_json(principal),
                    _ => self.services.resolver.endpoints_json(principal),
                });
            self.services.tasks.spawn(async move {
                let mut session = incoming.accept();
                match reply {
                    None => serve_echo(session).await,
                    Some(reply) => {
                        // Errors here only mean that the caller has stopped reading.
                        let _ = session.write_all(reply.as_bytes()).await;
                        let _ = session.shutdown().await;
                        // Dropping the session before the other side has finished would reset it.
                        let _ = timeout(CONTROL_READ_TIMEOUT, copy(&mut session, &mut sink())).await;
                    }
                }
                drop(permit);
            });
        }
    }

    fn serve_session(
        &self,
        incoming: IncomingSession,
        principal: &Principal,
        remote_addr: SocketAddr,
        revocation: &Arc<RevocationSignal>,
    ) {
        // A target address has a port, and a resource name does not.
        let name = incoming.request().name.clone();
        let (host, port) = match name.rsplit_once(':').map(|(host, port)| (host, port.parse())) {
            Some((host, Ok(port))) => (host, Some(port)),
            _ => (&*name, None),
        };
        let services = &self.services;
        let access = match services.resolver.resolve(principal, host, port) {
            Ok(resource_key) => ResourceAccess {
                principal: principal.clone(),
                revocation: revocation.clone(),
                remote_addr,
                resource_key,
            },
            Err(error) => {
                let key = services.resolver.resolve_for_rejection_record(host);
                let context = services.rejections.report(&error, remote_addr, key.as_ref());
                incoming.reject(OpenResult::Denied, &context.compose(&error.to_string(), MAX_MESSAGE_LEN));
                return;
            }
        };
        let Some(incoming) = services.dispatcher.apply_resume_timeout(incoming, &access.resource_key) else {
            return;
        };
        match services.dispatcher.protocol(&access.resource_key) {
            Some(Protocol::Login(protocol)) => {
                services.tasks.spawn(self.logins.clone().serve_tunneled(protocol, incoming, access));
            }
            Some(Protocol::Http) => {
                services.tasks.spawn(self.http.clone().serve_tunneled(incoming, access));
            }
            None => {
                // A session may outlive the tunnel that it began on.
                let (caller_info, revocation) = (access.caller_info(), access.revocation);
                let revoked = async move { revocation.revoked().await };
                services.dispatcher.spawn_tunneled_session(
                    incoming,
                    access.resource_key,
                    caller_info,
                    revoked,
                );
            }
        }
    }
}
