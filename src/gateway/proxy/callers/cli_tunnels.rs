//! Caller tunnels, which `warren connect` uses to multiplex sessions over one connection. When a
//! tunnel breaks, its sessions resume on the next one. A client can replace its token without
//! interrupting them.

use std::{
    collections::BTreeMap,
    error::Error,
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
    io::{AsyncReadExt, AsyncWriteExt, copy, sink},
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};
use tracing::{debug, info};
use warren_access::{Denial, token_auth::MAX_TOKEN_LEN, token_owner::AuthError};
use warren_core::{
    config::Protocol,
    id::{GatewayId, Tenant},
    limits::quota::Quota,
};
use warren_fleet::{
    handshake::{self, SHUTDOWN_DETAIL},
    metrics::count_rejected_request,
};
use warren_identity::s3_access_key::access_key_id_for_hash;
use warren_net::{
    keyed_limiter::{KeyedLimiter, Permit},
    tls::TlsStream,
};
use warren_protocols::{
    caller_tunnel::RENEW_TOKEN_SESSION, rejection::MAX_MESSAGE_LEN, s3::KEYS_SESSION,
};
use warren_tunnel::{
    Budget, Bundles, CloseReason, Config, Hello, IncomingSession, NegotiatedTunnel, OpenResult,
    SessionKind, SessionStream, TunnelHandle, TunnelRole,
    accept_websocket::{self, PendingUpgrade},
    echo::serve_echo,
    websocket::WebSocketSide,
};

use super::{CallerError, CallerServices, Principal, http::HttpFrontend, logins::LoginServer};

mod client;

use client::TunnelClient;

/// Maximum number of concurrent caller tunnels.
const MAX_TUNNELS: usize = 10_000;
/// Maximum number of concurrent tunnels per token. Each client process opens one.
const MAX_TUNNELS_PER_TOKEN: usize = 100;
/// Maximum number of concurrent bulk connections of all callers. One tenant or token gets at most
/// half of them.
const MAX_BULK_CONNECTIONS: usize = 1024;
/// How long a caller has to send its request, and to read the response, on a control session.
const CONTROL_READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent echo and control sessions per tunnel.
const MAX_CONTROL_SESSIONS: usize = 4;

/// Accepts and tracks caller tunnels, and serves their sessions.
#[derive(Debug)]
pub(super) struct CallerTunnels {
    services: Arc<CallerServices>,
    logins: Arc<LoginServer>,
    http: Arc<HttpFrontend>,
    bundles: Bundles,
    gateway: GatewayId,
    connection_seq: AtomicU64,
    /// The open tunnels, and closed ones whose sessions wait to resume, by connection sequence
    /// number.
    tunnels: Mutex<BTreeMap<u64, CallerTunnel>>,
    permits: Arc<Semaphore>,
    /// Keeps one tenant's tokens from taking all of `permits`.
    tenant_limiter: KeyedLimiter<Tenant>,
    bulk_limiter: KeyedLimiter<BulkOwner>,
}

/// Whom a bulk connection counts against.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum BulkOwner {
    Tenant(Tenant),
    /// A token with global scope, by its hash.
    Token([u8; 32]),
}

#[derive(Debug)]
struct CallerTunnel {
    client: Arc<TunnelClient>,
    handle: TunnelHandle,
    is_open: bool,
}

/// What a tunnel counts against, for as long as it is served.
#[derive(Debug)]
struct TunnelPermit {
    _total: OwnedSemaphorePermit,
    /// `None` for a token with global scope.
    _tenant: Option<Permit<Tenant>>,
}

impl CallerTunnels {
    pub(super) fn new(
        services: Arc<CallerServices>,
        logins: Arc<LoginServer>,
        http: Arc<HttpFrontend>,
        gateway: GatewayId,
        config: Config,
        budget: Budget,
    ) -> Self {
        Self {
            services,
            logins,
            http,
            bundles: Bundles::with_side(WebSocketSide::Server, TunnelRole::Agent, config, budget),
            gateway,
            connection_seq: AtomicU64::new(0),
            tunnels: Mutex::default(),
            permits: Arc::new(Semaphore::new(MAX_TUNNELS)),
            tenant_limiter: KeyedLimiter::fair_share(MAX_TUNNELS, 1),
            bulk_limiter: KeyedLimiter::fair_share(MAX_BULK_CONNECTIONS, 1),
        }
    }

    /// Refuses new sessions and waits up to `deadline` for open ones to end. Returns how many were
    /// reset.
    pub(super) async fn drain(&self, deadline: Duration) -> usize {
        self.bundles.drain(deadline, SHUTDOWN_DETAIL).await
    }

    pub(super) fn announce_handover(&self) {
        self.bundles.announce_handover();
    }

    /// A process that has handed over still accepts the tunnels on which its sessions resume.
    pub(super) fn is_stopping(&self) -> bool {
        self.services.draining.is_cancelled() && !self.bundles.has_handed_over()
            || self.services.dispatcher.peers.is_isolated()
    }

    pub(super) fn close(&self) {
        self.bundles.close(SHUTDOWN_DETAIL);
    }

    fn check_tunnel_limit(&self, principal: &Principal) -> Result<(), CallerError> {
        let open_count = self
            .tunnels
            .lock()
            .values()
            .filter(|tunnel| tunnel.is_open && tunnel.client.has_token(&principal.token_hash))
            .count();
        if open_count >= MAX_TUNNELS_PER_TOKEN {
            Err(CallerError::TunnelLimit)
        } else {
            Ok(())
        }
    }

    fn acquire_permit(&self, principal: &Principal) -> Result<TunnelPermit, CallerError> {
        self.check_tunnel_limit(principal)?;
        let total = self
            .permits
            .clone()
            .try_acquire_owned()
            .map_err(|_| CallerError::TunnelLimit)?;

        let quotas = self.services.dispatcher.registry.quotas();
        let tenant = principal.tenant.map(|tenant| {
            let limit = quotas.share_of(MAX_TUNNELS, tenant, Quota::Sessions);
            self.tenant_limiter.try_acquire_up_to(tenant, limit)
        });

        Ok(TunnelPermit {
            _total: total,
            _tenant: tenant.transpose().map_err(|_| CallerError::TunnelLimit)?,
        })
    }

    /// Returns the caller's S3 credentials as JSON.
    fn s3_keys_json(&self, principal: &Principal) -> String {
        let secret_key = self
            .services
            .authenticator
            .access_keys
            .secret_key_for(&principal.token_hash);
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
        let permit = self.acquire_permit(&principal)?;
        let (response, upgrading) = accept_websocket::upgrade(request)?;
        self.services.tasks.spawn(
            self.clone()
                .serve(upgrading, principal, remote_addr, permit),
        );
        Ok(response)
    }

    async fn serve(
        self: Arc<Self>,
        upgrading: PendingUpgrade,
        principal: Principal,
        remote_addr: SocketAddr,
        permit: TunnelPermit,
    ) {
        let connection_seq = self.connection_seq.fetch_add(1, Relaxed) + 1;
        let generation = self.services.resolver.registry.generation();
        let hello = Hello {
            gateway_id: self.gateway.number(),
            ..Hello::for_generation(generation, connection_seq, 0)
        };

        let handshake =
            match handshake::upgrade_and_handshake(&self.bundles, upgrading, hello).await {
                Ok(handshake) => handshake,
                Err(error) => {
                    return debug!(
                        caller = &*principal.name,
                        error = &error as &dyn Error,
                        "caller tunnel handshake failed"
                    );
                }
            };

        if handshake.peer.is_bulk_connection() {
            drop(permit);
            return Box::pin(self.serve_bulk_connection(handshake, &principal)).await;
        }

        let (client, handle, driver) = {
            let mut tunnels = self.tunnels.lock();
            let process_id = handshake.peer.gateway_id;
            let existing = tunnels
                .values()
                .find(|tunnel| tunnel.client.owns_tunnel(process_id, &principal.token_hash));
            let client = match existing {
                Some(tunnel) => tunnel.client.clone(),
                None => {
                    let tracker = self.services.authenticator.revocations.clone();
                    Arc::new(TunnelClient::new(
                        tracker,
                        principal,
                        process_id,
                        connection_seq,
                    ))
                }
            };

            let (handle, driver) = self.bundles.join(client.bundle_id, handshake);
            tunnels.retain(|_, tunnel| tunnel.is_open || !Arc::ptr_eq(&tunnel.client, &client));
            let tunnel = CallerTunnel {
                client: client.clone(),
                handle: handle.clone(),
                is_open: true,
            };
            tunnels.insert(connection_seq, tunnel);
            (client, handle, driver)
        };

        let driver_task = self.services.tasks.spawn(driver.into_task());
        info!(caller = &*client.principal().name, %remote_addr, "caller tunnel established");
        tokio::select! {
            () = self.accept_sessions(&handle, &client, remote_addr) => {}
            () = self.redirect_when_isolated(&handle) => {}
            () = client.credential.ended() => {
                let detail = Denial::TokenRevoked.to_string();
                handle.close(CloseReason::Revoked, &detail);
                self.bundles.reset_parked_for_peer(client.bundle_id, &detail);
            }
        }

        let closed = handle.closed().await;
        info!(caller = &*client.principal().name, %remote_addr, reason = %closed.reason, detail = closed.detail, "caller tunnel closed");
        drop(driver_task.await);
        self.mark_closed(connection_seq);
    }

    /// Marks a tunnel as closed, and forgets every closed one that has no session waiting to resume.
    fn mark_closed(&self, connection_seq: u64) {
        let mut tunnels = self.tunnels.lock();
        if let Some(tunnel) = tunnels.get_mut(&connection_seq) {
            tunnel.is_open = false;
        }
        tunnels.retain(|_, tunnel| tunnel.is_open || tunnel.handle.stats().parked > 0);
    }

    /// Sends the client's new sessions to another gateway. Unlike a drain, that leaves the open ones
    /// alone if this gateway recovers. Never returns.
    async fn redirect_when_isolated(&self, tunnel: &TunnelHandle) {
        self.services.dispatcher.peers.isolated().await;
        tunnel.announce_handover();
        std::future::pending().await
    }

    /// Adds a bulk connection to the tunnel that its hello names, which must belong to the same
    /// client.
    async fn serve_bulk_connection(
        &self,
        connection: NegotiatedTunnel<TlsStream>,
        principal: &Principal,
    ) {
        let hello = connection.peer;
        let client = self
            .tunnels
            .lock()
            .get(&hello.connection_seq)
            .map(|tunnel| tunnel.client.clone());
        let Some(client) =
            client.filter(|client| client.owns_tunnel(hello.gateway_id, &principal.token_hash))
        else {
            return debug!(
                caller = &*principal.name,
                "bulk connection rejected: the caller has no such tunnel"
            );
        };

        let owner = principal
            .tenant
            .map_or(BulkOwner::Token(principal.token_hash), BulkOwner::Tenant);
        let quotas = self.services.dispatcher.registry.quotas();
        let limit = principal.tenant.map_or(usize::MAX, |tenant| {
            quotas.share_of(MAX_BULK_CONNECTIONS, tenant, Quota::Sessions)
        });
        let Ok(_permit) = self.bulk_limiter.try_acquire_up_to(owner, limit) else {
            count_rejected_request("bulk_connection_limit");
            return debug!(
                caller = &*principal.name,
                "bulk connection rejected: limit reached"
            );
        };

        self.bundles
            .serve_bulk_connection(client.bundle_id, connection)
            .await;
    }

    /// Accepts sessions until the tunnel closes.
    async fn accept_sessions(
        self: &Arc<Self>,
        tunnel: &TunnelHandle,
        client: &Arc<TunnelClient>,
        remote_addr: SocketAddr,
    ) {
        let control_permits = Arc::new(Semaphore::new(MAX_CONTROL_SESSIONS));
        while let Some(incoming) = tunnel.accept().await {
            if incoming.request().kind == SessionKind::Resource {
                self.serve_session(incoming, client, remote_addr);
                continue;
            }

            let Ok(permit) = control_permits.clone().try_acquire_owned() else {
                incoming.reject(OpenResult::Busy, "too many concurrent requests");
                continue;
            };

            let tunnels = self.clone();
            let client = client.clone();
            self.services.tasks.spawn(async move {
                if incoming.request().kind == SessionKind::Control {
                    tunnels.serve_control(incoming, &client, remote_addr).await;
                } else {
                    serve_echo(incoming.accept()).await;
                }
                drop(permit);
            });
        }
    }

    async fn serve_control(
        &self,
        incoming: IncomingSession,
        client: &TunnelClient,
        remote_addr: SocketAddr,
    ) {
        let name = incoming.request().name.clone();
        let mut session = incoming.accept();
        let reply = match &*name {
            KEYS_SESSION => self.s3_keys_json(&client.principal()),
            RENEW_TOKEN_SESSION => {
                let error = self
                    .renew_token(&mut session, client, remote_addr)
                    .await
                    .err();
                if let Some(error) = &error {
                    self.services.report_rejection(error, remote_addr, None);
                }
                serde_json::json!({ "error": error.map(|error| error.to_string()) }).to_string()
            }
            _ => self.services.resolver.endpoints_json(&client.principal()),
        };

        // Errors here only mean that the caller has stopped reading.
        let _ = session.write_all(reply.as_bytes()).await;
        let _ = session.shutdown().await;
        // Dropping the session before the other side has finished would reset it.
        let _ = timeout(CONTROL_READ_TIMEOUT, copy(&mut session, &mut sink())).await;
    }

    /// Reads a token from `session` and makes it the client's. After an error, the client keeps its
    /// old one.
    async fn renew_token(
        &self,
        session: &mut SessionStream,
        client: &TunnelClient,
        remote_addr: SocketAddr,
    ) -> Result<(), CallerError> {
        let mut request = session.take(MAX_TOKEN_LEN as u64 + 1);
        let mut token = String::new();
        let received = timeout(CONTROL_READ_TIMEOUT, request.read_to_string(&mut token)).await;
        if !matches!(received, Ok(Ok(_))) {
            return Err(CallerError::Auth(AuthError::MissingToken));
        }

        let principal = self
            .services
            .authenticator
            .authenticate_token(&token)
            .await?;
        if !client.has_token(&principal.token_hash) {
            self.check_tunnel_limit(&principal)?;
        }

        let previous = client.principal().name.clone();
        info!(caller = &*principal.name, previous_caller = &*previous, %remote_addr, "caller tunnel switched to a new token");
        client.renew(principal, |principal, key| {
            self.services.resolver.is_allowed(principal, key)
        });
        Ok(())
    }

    fn serve_session(
        &self,
        incoming: IncomingSession,
        client: &TunnelClient,
        remote_addr: SocketAddr,
    ) {
        let name = incoming.request().name.clone();
        let (host, port) = split_port(&name);

        let services = &self.services;
        let access = match client
            .authorize(|principal: &Principal| services.resolver.resolve(principal, host, port))
        {
            Ok((key, credential)) => services.named_access(key, remote_addr, credential),
            Err(error) => {
                let key = services.resolver.resolve_for_rejection_record(host);
                let context = services.report_rejection(&error, remote_addr, key.as_ref());
                incoming.reject(
                    OpenResult::Denied,
                    &context.compose(&error.to_string(), MAX_MESSAGE_LEN),
                );
                return;
            }
        };

        let Some(incoming) = services
            .dispatcher
            .apply_resume_timeout(incoming, &access.request.key)
        else {
            return;
        };

        match access.request.protocol {
            Some(Protocol::Login(protocol)) => {
                services.tasks.spawn(
                    self.logins
                        .clone()
                        .serve_tunneled(protocol, incoming, access),
                );
            }
            Some(Protocol::Http) => {
                services
                    .tasks
                    .spawn(self.http.clone().serve_tunneled(incoming, access));
            }
            None => services.dispatcher.spawn_tunneled_session(incoming, access),
        }
    }
}

/// Splits the name of a requested session. A target address has a port, and a resource name does not.
fn split_port(name: &str) -> (&str, Option<u16>) {
    if let Some((host, port)) = name.rsplit_once(':')
        && let Ok(port) = port.parse()
    {
        return (host, Some(port));
    }
    (name, None)
}
