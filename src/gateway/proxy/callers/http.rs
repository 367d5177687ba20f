//! The HTTP frontend. Each request is authenticated, routed and recorded as a session of its own.
//!
//! Tokens are accepted only over TLS. The [`browser`] module has the rules for browsers.

use std::{
    error::Error,
    net::{IpAddr, SocketAddr},
    pin::pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use axum::{
    body::Body,
    http::{
        HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version, header,
        uri::Authority,
    },
};
use bytes::Bytes;
use futures_util::future::OptionFuture;
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
};
use parking_lot::Mutex;
use request_policy::find_request_policy;
use rustls::ServerConfig;
use s3::{reject_signature_for_other_port, verify_signature};
use tokio::{
    net::TcpStream,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::{debug, trace};
use warren_access::{
    Access, AccessRequest, Credential, Denial, EntryPoint, Port, PortLease, token_owner::AuthError,
};
use warren_core::{
    config::Protocol,
    id::{AgentId, Tenant},
    limits::{preauth_admission::client_source_address, quota::Quota},
};
use warren_fleet::{
    client::{
        address::{peek_first_byte, request_address},
        error_response::rejection_response,
    },
    metrics::count_rejected_request,
    resource_key::ResourceKey,
};
use warren_identity::{CookieKey, bearer_secret, tls};
use warren_net::{
    keyed_limiter::{KeyedLimiter, Permit},
    poll_on_wake::poll_on_wake,
    preauth_pool::Ticket,
    tls::TlsStream,
};
use warren_protocols::{
    frontend::{ClientConnection, TLS_HANDSHAKE},
    http::{
        ALPN, CredentialKind, find_method_override, has_unsupported_transfer_coding,
        is_refused_method, sandbox_response,
    },
    s3::{headers_from_query, is_signed},
};
use warren_tunnel::RetirementHandle;

use self::request_policy::RequestPolicy;
use super::{CallerError, CallerServices};
use crate::timeouts::HttpTimeouts;

mod agent_error;
mod agent_request;
mod browser;
mod command_outcome;
mod disconnect_monitor;
mod draining_body;
mod pool;
mod preauthenticated;
mod prefetched_body;
mod request_policy;
mod response_body;
mod s3;
#[cfg(test)]
mod tests;
mod token;
mod upload;
mod webdav;

use disconnect_monitor::{DownstreamStream, GracefulClose};
use draining_body::DrainingBody;
use pool::HttpSessionPool;
use token::PresentedToken;

/// Maximum number of concurrent connections, in addition to the unauthenticated ones.
const MAX_CONNECTIONS: usize = 50_000;
/// Maximum number of unsent bytes in a caller's socket buffer.
#[cfg(target_os = "linux")]
const MAX_UNSENT_BYTES: u32 = 256 << 10;
/// How long a transfer may make no visible progress. A slow reader shows none until it has emptied
/// a sixteenth of its receive buffer, which at 1 KiB/s takes up to 35 minutes on Linux.
const STALL_TIMEOUT: Duration = Duration::from_secs(3_600);
const MAX_PAUSED_RESPONSES: usize = 1_024;
/// Maximum size of a request head, in bytes. Applications can have large cookies.
const MAX_HEAD_LEN: usize = 64 << 10;
const MAX_CONCURRENT_STREAMS: u32 = 128;
/// The share factor of a limiter with which one key can take four fifths of the permits.
const FOUR_FIFTHS_SHARE: usize = 4;
/// A connection is idle once this many checks in a row have found no request.
const IDLE_CHECKS: u32 = 3;

/// Serves the connections of HTTP resources, folders and commands.
#[derive(Debug)]
pub(super) struct HttpFrontend {
    services: Arc<CallerServices>,
    tls: Arc<ServerConfig>,
    cookie_key: CookieKey,
    /// The port of the gateway's public URL.
    public_port: Option<u16>,
    /// Limits connections. One source address can take at most four fifths of the permits.
    connection_limiter: KeyedLimiter<IpAddr>,
    /// Counts the connections that have had a request authorized. One tenant can have at most four
    /// fifths of them.
    tenant_limiter: KeyedLimiter<Tenant>,
    /// Counts the responses whose callers have taken nothing for minutes.
    pause_limiter: KeyedLimiter<Tenant>,
    session_pool: HttpSessionPool,
    timeouts: HttpTimeouts,
}

/// The state of one caller's HTTP connection. Clones share it.
#[derive(Clone)]
struct HttpConnection {
    frontend: Arc<HttpFrontend>,
    resource_key: ResourceKey,
    remote_addr: SocketAddr,
    is_tls: bool,
    /// The SNI host name if the caller connected to the main port, and otherwise `None`.
    server_name: Option<String>,
    /// The ports that a request's `Host` header may name. Empty if the caller authenticated
    /// earlier, with a caller tunnel or `CONNECT`.
    ports: Vec<u16>,
    entry: EntryPoint,
    /// Set on a dedicated port.
    lease: Option<Arc<PortLease>>,
    /// Whether other customers' resources share this connection's host name. That is the case on a
    /// resource's own port if the gateway has several customers.
    shares_host_with_customers: bool,
    /// Whether the caller authenticated before this connection began, with a caller tunnel or
    /// `CONNECT`.
    is_preauthenticated: bool,
    /// Set for a connection on a caller tunnel.
    downstream: Option<RetirementHandle>,
    /// The caller that last authenticated on this connection.
    last_caller: Arc<Mutex<Option<Arc<Credential>>>>,
    /// The agent that serves this connection. Applications may tie a login to its address.
    affinity: Arc<Mutex<Option<AgentId>>>,
    /// Canceled when the first request is authorized.
    authorized: CancellationToken,
    tenant_permit: Arc<OnceLock<Permit<Tenant>>>,
    /// Cloned by each request in progress, so the reference count shows whether the connection is
    /// idle.
    busy: Arc<()>,
    /// The number of requests so far.
    request_count: Arc<AtomicU64>,
    last_policy: Arc<Mutex<Option<Arc<RequestPolicy>>>>,
}

/// Where a request's credential comes from. Of several, the first in this order counts.
enum CredentialSource {
    /// An S3 signature, which has not been verified yet.
    Signature,
    Token(PresentedToken),
    /// A verified session cookie.
    Cookie {
        token_hash: [u8; 32],
    },
    Missing,
}

impl CredentialSource {
    /// Returns whether the client chose to send its credential, or a browser may have attached it.
    fn kind(&self) -> CredentialKind {
        match self {
            Self::Token(token) if token.is_basic_auth => CredentialKind::Ambient,
            Self::Cookie { .. } => CredentialKind::Ambient,
            Self::Signature | Self::Token(_) => CredentialKind::Explicit,
            Self::Missing => CredentialKind::Missing,
        }
    }
}

/// The credential with which a request authenticates.
enum RequestProof<'a> {
    Token(&'a str),
    /// The hash of the token, from a verified signature or session cookie.
    Signed([u8; 32]),
}

impl HttpFrontend {
    pub(super) fn new(
        services: Arc<CallerServices>,
        base_tls: &ServerConfig,
        cookie_key: CookieKey,
        public_port: Option<u16>,
        max_unauthenticated: usize,
    ) -> Self {
        // Unauthenticated connections hold these permits too, and must not use up those of valid
        // callers.
        let connection_limiter =
            KeyedLimiter::fair_share(MAX_CONNECTIONS + max_unauthenticated, FOUR_FIFTHS_SHARE);
        Self {
            services,
            tls: tls::resumable_config(base_tls, &ALPN),
            cookie_key,
            public_port,
            connection_limiter,
            tenant_limiter: KeyedLimiter::fair_share(MAX_CONNECTIONS, FOUR_FIFTHS_SHARE),
            pause_limiter: KeyedLimiter::fair_share(MAX_PAUSED_RESPONSES, 1),
            session_pool: HttpSessionPool::default(),
            timeouts: HttpTimeouts::DEFAULT,
        }
    }

    pub(super) fn tls_config(&self) -> Arc<ServerConfig> {
        self.tls.clone()
    }

    /// Serves a connection to the resource's own port or to a dedicated port, with or without TLS.
    pub(super) async fn serve_port(
        self: Arc<Self>,
        socket: TcpStream,
        remote_addr: SocketAddr,
        port: Port,
        mut ticket: Ticket,
    ) {
        let Some(permit) = self.admit_connection(remote_addr) else {
            return;
        };
        let Ok(local) = socket.local_addr() else {
            return count_rejected_request("handshake_failed");
        };

        let accepted = tokio::select! {
            accepted = timeout(self.timeouts.handshake, self.accept_tls_or_plaintext(socket, remote_addr)) => accepted,
            () = ticket.evicted() => return count_rejected_request("login_evicted"),
        };

        match accepted {
            Ok(Ok(client)) => {
                let is_tls = matches!(client, ClientConnection::Tls(_));
                let state = Arc::new(HttpConnection {
                    ports: vec![local.port()],
                    entry: port.entry,
                    lease: port.lease,
                    shares_host_with_customers: self
                        .services
                        .resolver
                        .registry
                        .directory()
                        .has_multiple_customers(),
                    ..HttpConnection::new(&self, port.key, remote_addr, is_tls, None)
                });

                match client {
                    ClientConnection::Tls(stream) => {
                        let downstream = DownstreamStream::new(*stream, Bytes::new());
                        state.serve(downstream, Some(ticket)).await;
                    }
                    ClientConnection::Tcp(socket) => {
                        let downstream = DownstreamStream::new(socket, Bytes::new());
                        state.serve(downstream, Some(ticket)).await;
                    }
                }
            }
            Ok(Err(error)) => {
                if !warren_net::listen::is_disconnect(&error) {
                    count_rejected_request("handshake_failed");
                }
                debug!(%remote_addr, error = &error as &dyn Error, "TLS handshake with caller failed");
            }
            Err(_) => count_rejected_request("login_timeout"),
        }

        drop(permit);
    }

    /// Serves a connection to the main port that was routed by SNI.
    pub(super) async fn serve_sni(
        self: Arc<Self>,
        stream: TlsStream,
        remote_addr: SocketAddr,
        host: String,
        resource_key: ResourceKey,
        ticket: Ticket,
    ) {
        let Some(permit) = self.admit_connection(remote_addr) else {
            return;
        };

        limit_unsent_socket_bytes(stream.socket());
        let entry = self.services.resolver.host_name_entry();
        let Ok(local) = stream.socket().local_addr() else {
            return count_rejected_request("handshake_failed");
        };

        let state = Arc::new(HttpConnection {
            server_name: Some(host),
            ports: std::iter::once(local.port())
                .chain(self.public_port)
                .collect(),
            entry,
            ..HttpConnection::new(&self, resource_key, remote_addr, true, None)
        });
        state
            .serve(DownstreamStream::new(stream, Bytes::new()), Some(ticket))
            .await;
        drop(permit);
    }

    /// Counts a connection toward its source's share. If that is used up, counts a rejection instead.
    fn admit_connection(&self, remote_addr: SocketAddr) -> Option<Permit<IpAddr>> {
        let source = client_source_address(remote_addr.ip());
        let permit = self.connection_limiter.try_acquire(source).ok();
        if permit.is_none() {
            count_rejected_request("http_connection_limit");
        }
        permit
    }

    async fn accept_tls_or_plaintext(
        &self,
        socket: TcpStream,
        remote_addr: SocketAddr,
    ) -> std::io::Result<ClientConnection> {
        limit_unsent_socket_bytes(&socket);
        if peek_first_byte(&socket, remote_addr).await? == Some(TLS_HANDSHAKE) {
            return Ok(ClientConnection::Tls(Box::new(
                TlsStream::accept(self.tls_config(), socket).await?,
            )));
        }
        Ok(ClientConnection::Tcp(socket))
    }
}

/// Sets `TCP_NOTSENT_LOWAT`. With a large send buffer, a slow caller would appear to be stalled for
/// minutes.
fn limit_unsent_socket_bytes(socket: &TcpStream) {
    #[cfg(target_os = "linux")]
    if let Err(error) = socket2::SockRef::from(socket).set_tcp_notsent_lowat(MAX_UNSENT_BYTES) {
        debug!(
            error = &error as &dyn Error,
            "failed to set TCP_NOTSENT_LOWAT on caller socket"
        );
    }
    #[cfg(not(target_os = "linux"))]
    let _ = socket;
}

impl HttpConnection {
    /// Creates the connection's state. `authenticated` is set if the caller already presented its
    /// token, to open a caller tunnel or in a `CONNECT` request.
    fn new(
        frontend: &Arc<HttpFrontend>,
        resource_key: ResourceKey,
        remote_addr: SocketAddr,
        is_tls: bool,
        authenticated: Option<Arc<Credential>>,
    ) -> Self {
        Self {
            frontend: frontend.clone(),
            resource_key,
            remote_addr,
            is_tls,
            server_name: None,
            ports: Vec::new(),
            entry: EntryPoint::Authenticated,
            lease: None,
            shares_host_with_customers: false,
            is_preauthenticated: authenticated.is_some(),
            downstream: None,
            last_caller: Arc::new(Mutex::new(authenticated)),
            affinity: Arc::default(),
            authorized: CancellationToken::new(),
            tenant_permit: Arc::default(),
            busy: Arc::default(),
            request_count: Arc::default(),
            last_policy: Arc::default(),
        }
    }

    /// Returns this state with the address of one request's client, which a trusted proxy may name.
    fn for_request(self: &Arc<Self>, headers: &HeaderMap) -> Arc<Self> {
        let remote_addr =
            request_address(&self.services().trusted_proxies, self.remote_addr, headers);
        // Inside a caller's tunnel, the headers are the caller's own.
        if remote_addr == self.remote_addr || self.is_preauthenticated {
            return self.clone();
        }
        Arc::new(Self {
            remote_addr,
            // A proxy's connection carries the requests of many clients.
            affinity: Arc::default(),
            ..Self::clone(self)
        })
    }

    fn services(&self) -> &CallerServices {
        &self.frontend.services
    }

    fn access(&self, credential: Option<Arc<Credential>>) -> Access {
        let key = self.resource_key.clone();
        let request = AccessRequest {
            key,
            from: self.remote_addr,
            entry: self.entry,
            protocol: Some(Protocol::Http),
        };
        self.services().dispatcher.access(request, credential)
    }

    /// Serves requests until the connection closes. `ticket` is held until the first request is
    /// authorized.
    async fn serve<S: GracefulClose>(
        self: Arc<Self>,
        downstream: DownstreamStream<S>,
        ticket: Option<Ticket>,
    ) {
        let mut builder = auto::Builder::new(TokioExecutor::new());
        // hyper's header and ping timeouts would run while a response is still in socket buffers.
        builder
            .http1()
            .header_read_timeout(None)
            .max_buf_size(MAX_HEAD_LEN)
            .preserve_header_case(true);
        builder
            .http2()
            .max_header_list_size(MAX_HEAD_LEN as u32)
            .max_send_buf_size(MAX_HEAD_LEN)
            .max_concurrent_streams(MAX_CONCURRENT_STREAMS);

        let state = self.clone();
        let monitor = downstream.monitor.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            let state = state.for_request(request.headers());
            async move {
                let is_http1 = request.version() < Version::HTTP_2;
                let mut response = state.handle_request(DrainingBody::wrap(request)).await;
                let is_upgrade = response.status() == StatusCode::SWITCHING_PROTOCOLS;
                if is_http1 && !is_upgrade && state.services().keep_alive_ended.is_cancelled() {
                    response
                        .headers_mut()
                        .insert(header::CONNECTION, HeaderValue::from_static("close"));
                }
                Ok::<_, !>(response)
            }
        });

        let mut connection =
            pin!(builder.serve_connection_with_upgrades(TokioIo::new(downstream), service));
        let mut deadline = pin!(self.enforce_authentication_deadline(ticket));
        let disconnected = pin!(monitor.wait_for_disconnect());
        let closing = pin!(self.wait_until_idle_or_draining());
        let ended = tokio::select! {
            ended = connection.as_mut() => ended,
            () = poll_on_wake(disconnected) => return,
            reason = &mut deadline => return count_rejected_request(reason),
            () = poll_on_wake(closing) => {
                connection.as_mut().graceful_shutdown();
                tokio::select! {
                    ended = connection.as_mut() => ended,
                    () = monitor.wait_for_disconnect() => return,
                    reason = &mut deadline => return count_rejected_request(reason),
                    () = self.wait_until_idle(STALL_TIMEOUT) => return,
                }
            }
        };

        match ended {
            Ok(()) if self.is_preauthenticated || self.authorized.is_cancelled() => {
                monitor.close_on_drop(self.tenant_permit.clone())
            }
            // An unauthenticated connection stays evictable until its socket is closed.
            Ok(()) => tokio::select! {
                () = monitor.close_gracefully() => {}
                reason = deadline => count_rejected_request(reason),
            },
            Err(error) => {
                trace!(remote_addr = %self.remote_addr, error = &*error, "connection closed with an error");
                // hyper has answered a malformed request, and a reset would discard that response.
                let is_malformed = error
                    .downcast_ref::<hyper::Error>()
                    .is_some_and(hyper::Error::is_parse);
                if is_malformed && self.is_preauthenticated {
                    monitor.close_on_drop(self.tenant_permit.clone());
                }
            }
        }
    }

    /// Resolves when the connection should shut down gracefully, because it is idle, its dedicated
    /// port has closed, or the gateway or the caller's tunnel is draining.
    async fn wait_until_idle_or_draining(&self) {
        tokio::select! {
            () = self.services().draining.cancelled() => {}
            () = self.services().dispatcher.peers.isolated() => {}
            Some(()) = OptionFuture::from(self.downstream.as_ref().map(RetirementHandle::draining)) => {}
            Some(()) = OptionFuture::from(self.lease.as_ref().map(|lease| lease.credential.ended())) => {}
            () = self.wait_until_idle(self.frontend.timeouts.idle) => {}
        }
    }

    /// Resolves once no request has been in progress for about `period`.
    async fn wait_until_idle(&self, period: Duration) {
        let mut idle_checks = 0;
        let mut last = 0;
        while idle_checks < IDLE_CHECKS {
            sleep(period / IDLE_CHECKS).await;
            let request_count = self.request_count.load(Relaxed);
            let is_idle = request_count == last && Arc::strong_count(&self.busy) == 1;
            idle_checks = if is_idle { idle_checks + 1 } else { 0 };
            last = request_count;
        }
    }

    /// Resolves with a metric label if the connection times out or is evicted before any request is
    /// authorized.
    async fn enforce_authentication_deadline(&self, ticket: Option<Ticket>) -> &'static str {
        let Some(mut ticket) = ticket else {
            return std::future::pending().await;
        };
        tokio::select! {
            biased;
            () = self.authorized.cancelled() => {}
            () = ticket.evicted() => return "login_evicted",
            () = sleep(self.frontend.timeouts.authentication) => return "login_timeout",
        }
        drop(ticket);
        std::future::pending().await
    }

    async fn handle_request(&self, request: Request<DrainingBody>) -> Response<Body> {
        // hyper omits the body of a response to `HEAD` only in HTTP/1. In HTTP/2, it is a protocol
        // error.
        let omits_body = request.method() == Method::HEAD && request.version() == Version::HTTP_2;
        let s3_path =
            is_signed(request.uri(), request.headers()).then(|| request.uri().path().to_owned());
        let mut response = self.proxy_request(request, s3_path.is_some()).await;
        if let Some(path) = s3_path {
            response = s3::to_s3_error(response, &path).await;
        }
        if omits_body {
            response.map(|_| Body::empty())
        } else {
            response
        }
    }

    async fn proxy_request(
        &self,
        mut request: Request<DrainingBody>,
        is_signed: bool,
    ) -> Response<Body> {
        let _busy = self.busy.clone();
        self.request_count.fetch_add(1, Relaxed);
        let presented = PresentedToken::extract(request.headers_mut());

        let mut access = self.access(None);
        let anonymous = access.check();
        let refuses_anonymous = anonymous == Err(Denial::TokenRequired);
        let Some(policy) =
            find_request_policy(self, request_authority(&request), refuses_anonymous)
        else {
            return rejection_response(
                StatusCode::BAD_GATEWAY,
                "unknown_resource",
                "this HTTP resource no longer exists",
            );
        };
        if let Some(response) = self.reject_host_or_source(&request, &policy, anonymous) {
            return response;
        }
        let RequestPolicy { host, origin, .. } = &*policy;

        let has_login = request.headers().contains_key(header::AUTHORIZATION);
        let is_s3 = is_signed && policy.is_folder();
        // Any page can send something that looks like a signature, and the browser would add its
        // cookie.
        let is_by_signature = is_s3 && !self.is_preauthenticated;
        if is_by_signature && let Some(response) = reject_signature_for_other_port(self, host) {
            return response;
        }

        let session = self.read_session_cookie(request.headers(), origin);
        let source = match (presented, session) {
            _ if is_by_signature => CredentialSource::Signature,
            (Some(token), _) => CredentialSource::Token(token),
            (None, Some(session)) => CredentialSource::Cookie {
                token_hash: session.token_hash,
            },
            (None, None) => CredentialSource::Missing,
        };
        if let Some(response) = self.enforce_browser_policy(&request, &policy, source.kind()) {
            return response;
        }

        let proof = match &source {
            CredentialSource::Signature => {
                verify_signature(self, &request).map(|hash| Some(RequestProof::Signed(hash)))
            }
            CredentialSource::Token(presented) => Ok(Some(RequestProof::Token(&presented.token))),
            CredentialSource::Cookie { token_hash } => Ok(Some(RequestProof::Signed(*token_hash))),
            CredentialSource::Missing => Ok(None),
        };
        let authenticated = match proof {
            Ok(proof) => self.authenticate(proof, policy.requires_token).await,
            Err(error) => Err(error),
        };
        let authenticated = match authenticated {
            Ok(authenticated) => authenticated,
            Err(error) => return self.reject_caller(error, has_login),
        };

        if let Some(response) = self.enforce_tenant_limit() {
            return response;
        }
        self.authorized.cancel();

        if let Some(response) = self.reject_unsupported_request(&request) {
            return response;
        }
        if policy.is_folder()
            && let Some(response) = self.prepare_folder_request(&mut request, host, is_s3)
        {
            return response;
        }

        let cookie = match (&authenticated, &source) {
            (Some(caller), CredentialSource::Token(token)) if token.is_basic_auth => {
                self.issue_session_cookie(caller.principal().token_hash, session, origin)
            }
            _ => None,
        };
        let is_index = policy.is_folder() && !is_s3 && request.uri().path().ends_with('/');

        access.credential = authenticated;
        let command_access = policy.has_commands().then(|| access.clone());
        access.affinity = Some(self.affinity.clone());
        let mut response = self.forward_request(request, &policy, access).await;
        if let Some(access) = command_access {
            let dispatcher = &self.services().dispatcher;
            response = Box::pin(command_outcome::apply_cancel_headers(
                dispatcher, &access, response,
            ))
            .await;
        }

        self.finish_response_headers(response.headers_mut(), &policy, is_index, cookie);
        response
    }

    /// Rejects a request for its host, its source address or its lack of TLS. `anonymous` is the
    /// access decision for a caller without a credential.
    fn reject_host_or_source(
        &self,
        request: &Request<DrainingBody>,
        policy: &RequestPolicy,
        anonymous: Result<(), Denial>,
    ) -> Option<Response<Body>> {
        let RequestPolicy { host, origin, .. } = policy;
        if let Some(name) = self.server_name.as_deref()
            && !matches_server_name(name, host)
        {
            // Browsers coalesce connections to hosts that share a certificate, and open a new one
            // after a 421.
            let text = format!("this connection was established for a different host ({name})");
            return Some(rejection_response(
                StatusCode::MISDIRECTED_REQUEST,
                "host_mismatch",
                &text,
            ));
        }
        if let Some(response) = self.reject_other_resource_host(origin) {
            return Some(response);
        }

        if policy.requires_token && !self.is_tls && !self.is_preauthenticated {
            return Some(tls_required_response(request, host));
        }

        if let Err(denial @ Denial::SourceNotAllowed) = anonymous {
            let reason = denial.failure().as_str();
            let text = denial.to_string();
            self.services().dispatcher.sessions.record_rejection(
                Some(&self.resource_key),
                self.remote_addr,
                reason,
                &text,
            );
            return Some(rejection_response(StatusCode::FORBIDDEN, reason, &text));
        }

        if self.is_preauthenticated && !policy.is_trusted_host {
            count_rejected_request("host_not_allowed");
            let text = "the Host header was rejected to prevent DNS rebinding; use 127.0.0.1, localhost or the application's own hostname";
            return Some(rejection_response(
                StatusCode::MISDIRECTED_REQUEST,
                "host_not_allowed",
                text,
            ));
        }

        None
    }

    /// Reports a caller that was not authorized, and returns its response. `has_login` is whether the
    /// request has an `Authorization` header that is not a token.
    fn reject_caller(&self, mut error: CallerError, has_login: bool) -> Response<Body> {
        // `Authorization` can hold the application's own login. Without a token elsewhere, it was
        // meant as one.
        if has_login && matches!(error, CallerError::Auth(AuthError::MissingToken)) {
            error = CallerError::NotAToken;
        }

        let context = self.services().report_http_rejection(
            &error,
            self.remote_addr,
            Some(&self.resource_key),
        );
        error.into_response(&context, false)
    }

    /// Counts this connection toward its tenant's share, once. Returns a rejection if that is used up.
    fn enforce_tenant_limit(&self) -> Option<Response<Body>> {
        if self.tenant_permit.get().is_some() {
            return None;
        }

        let registry = &self.services().resolver.registry;
        let tenant = registry.directory().tenant(self.resource_key.group);
        let limit = registry
            .quotas()
            .share_of(MAX_CONNECTIONS, tenant, Quota::Sessions);
        let Ok(permit) = self
            .frontend
            .tenant_limiter
            .try_acquire_up_to(tenant, limit)
        else {
            let text = "this customer's resources have reached their share of the gateway's HTTP connections";
            return Some(self.reject(
                StatusCode::SERVICE_UNAVAILABLE,
                "http_connection_limit",
                text,
            ));
        };

        self.tenant_permit.get_or_init(|| permit);
        None
    }

    /// Rejects a request whose method or transfer coding is never forwarded.
    fn reject_unsupported_request(
        &self,
        request: &Request<DrainingBody>,
    ) -> Option<Response<Body>> {
        if is_refused_method(request.method()) {
            return Some(rejection_response(
                StatusCode::METHOD_NOT_ALLOWED,
                "method_not_allowed",
                "CONNECT, TRACE and TRACK are not allowed on an HTTP resource",
            ));
        }

        if let Some(name) = find_method_override(request.method(), request.headers()) {
            let text = format!(
                "the `{name}` header is allowed only on a POST that names a common method; send the request with that method instead"
            );
            return Some(self.reject(StatusCode::BAD_REQUEST, "method_override", &text));
        }

        if has_unsupported_transfer_coding(request.headers()) {
            let text = "the only supported Transfer-Encoding is chunked; use Content-Encoding to compress a body";
            return Some(self.reject(
                StatusCode::NOT_IMPLEMENTED,
                "unsupported_transfer_coding",
                text,
            ));
        }

        None
    }

    /// Rewrites a request to a folder for the agent. Returns a rejection if it cannot be forwarded.
    fn prepare_folder_request(
        &self,
        request: &mut Request<DrainingBody>,
        host: &str,
        is_s3: bool,
    ) -> Option<Response<Body>> {
        if is_s3 {
            let Some(headers) = headers_from_query(request.uri()) else {
                let text = "an x-amz- query parameter is not a valid header";
                return Some(rejection_response(
                    StatusCode::BAD_REQUEST,
                    "invalid_request",
                    text,
                ));
            };
            request.headers_mut().extend(headers);

            if !s3::rewrite_request_for_agent(request, &self.resource_key.resource) {
                return Some(rejection_response(
                    StatusCode::URI_TOO_LONG,
                    "uri_too_long",
                    "the request URI is too long",
                ));
            }
        }

        if webdav::has_foreign_destination(request.headers(), host) {
            let text = "the Destination header names another server; files can be copied and moved only within a folder";
            return Some(rejection_response(
                StatusCode::BAD_GATEWAY,
                "invalid_request",
                text,
            ));
        }

        None
    }

    /// Restricts what a response may do in a browser, and adds the gateway's session `cookie`.
    fn finish_response_headers(
        &self,
        headers: &mut HeaderMap,
        policy: &RequestPolicy,
        is_index: bool,
        cookie: Option<HeaderValue>,
    ) {
        if policy.is_served_by_agent() {
            headers.remove(header::SET_COOKIE);
        }
        if policy.is_served_by_agent() || self.shares_host_with_customers {
            sandbox_response(headers, is_index);
        }

        if let Some(cookie) = cookie {
            headers.append(header::SET_COOKIE, cookie);
        }
    }

    /// Authenticates and authorizes a request. Returns `None` if it has no credential and needs
    /// none.
    async fn authenticate(
        &self,
        proof: Option<RequestProof<'_>>,
        requires_token: bool,
    ) -> Result<Option<Arc<Credential>>, CallerError> {
        let last = self
            .last_caller
            .lock()
            .clone()
            .filter(|credential| !credential.has_ended());
        if self.is_preauthenticated {
            return match last {
                Some(credential) => Ok(Some(credential)),
                None => Err(CallerError::Auth(AuthError::UnknownToken)),
            };
        }

        let hash = match (&proof, &self.lease) {
            (None, _) if requires_token => return Err(CallerError::Auth(AuthError::MissingToken)),
            (None, None) => return Ok(None),
            (None, Some(lease)) => lease.token_hash(),
            (Some(RequestProof::Token(token)), _) => bearer_secret::hash_secret(token),
            (Some(RequestProof::Signed(hash)), _) => *hash,
        };

        if let Some(lease) = &self.lease {
            if hash != lease.token_hash() || lease.credential.has_ended() {
                return Err(CallerError::Auth(AuthError::UnknownToken));
            }
            return Ok(Some(lease.credential.clone()));
        }
        if let Some(credential) = last
            && credential.principal().token_hash == hash
        {
            return Ok(Some(credential));
        }

        let CallerServices {
            authenticator,
            resolver,
            ..
        } = self.services();
        let principal = match proof {
            Some(RequestProof::Token(token)) => {
                Box::pin(authenticator.authenticate_token(token)).await?
            }
            _ => Box::pin(authenticator.authenticate_token_hash(hash)).await?,
        };
        if !resolver.is_allowed(&principal, &self.resource_key) {
            return Err(resolver.not_allowed_error(&principal, &self.resource_key));
        }

        let credential = authenticator.revocations.track(principal);
        *self.last_caller.lock() = Some(credential.clone());
        Ok(Some(credential))
    }
}

/// Returns whether a request's `host`, which may have a port, matches the TLS server name.
fn matches_server_name(name: &str, host: &str) -> bool {
    let host = host.rsplit_once(':').map_or(host, |(host, _)| host);
    // HTTP/1.0 names no host.
    host.is_empty() || host.eq_ignore_ascii_case(name)
}

/// Returns the request's authority, which is in `Host` for HTTP/1.1 and in the URI for HTTP/2.
fn request_authority<B>(request: &Request<B>) -> &str {
    let header = request
        .headers()
        .get(header::HOST)
        .and_then(|host| host.to_str().ok());
    request
        .uri()
        .authority()
        .map(Authority::as_str)
        .or(header)
        .unwrap_or_default()
}

/// Responds to a cleartext request that needs a token. `GET` and `HEAD` are redirected to HTTPS,
/// and others are rejected.
fn tls_required_response<B>(request: &Request<B>, host: &str) -> Response<Body> {
    count_rejected_request("tls_required");
    let text = "this port requires TLS; use https://";
    if !matches!(*request.method(), Method::GET | Method::HEAD) || host.is_empty() {
        return rejection_response(StatusCode::FORBIDDEN, "tls_required", text);
    }

    let path = request
        .uri()
        .path_and_query()
        .map_or("/", |path| path.as_str());
    // curl does not escape a path that is not ASCII.
    let Ok(location) = HeaderValue::from_bytes(format!("https://{host}{path}").as_bytes()) else {
        return rejection_response(StatusCode::FORBIDDEN, "tls_required", text);
    };

    let mut response = rejection_response(StatusCode::TEMPORARY_REDIRECT, "tls_required", text);
    response.headers_mut().insert(header::LOCATION, location);
    response
}
