//! The HTTP frontend. Each request is authenticated, load balanced and recorded as a session of its own.
//!
//! Tokens are accepted only over TLS. The [`browser`] module has the rules for browsers.

use std::{
    convert::Infallible,
    error::Error,
    net::{IpAddr, SocketAddr},
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use axum::{
    body::Body,
    http::{HeaderValue, Method, Request, Response, StatusCode, header, uri::Authority},
};
use bytes::Bytes;
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto,
};
use parking_lot::Mutex;
use rustls::ServerConfig;
use tokio::{
    net::TcpStream,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::{debug, trace};
use warren_core::{
    admission::source_of,
    config::{Resource, ResourceKind},
};
use warren_identity::{CookieKey, secret, tls};
use warren_net::{admission::Ticket, limiter::KeyedLimiter, tls::TlsStream};
use warren_protocols::{
    frontend::TLS_HANDSHAKE,
    http::{ALPN, Credential, Faces, Origin, is_refused_method, sandbox_response},
    s3::is_signed,
};

use super::{Refused, Services, Who, passes::Pass};
use crate::{dispatch::DENIED, ends, metrics::refused_call, sessions::Wanted};

mod browser;
mod commands;
mod door;
mod exchange;
mod kept;
mod known;
mod passing;
mod s3;
mod token;
mod upload;

use door::{Door, Leaves};
use kept::Kept;
use token::Shown;
use upload::Upload;

/// Maximum number of concurrent connections, in addition to the unauthenticated ones.
const VISITORS_MAX: usize = 50_000;
/// Timeout for the TLS handshake.
const HANDSHAKE_WITHIN: Duration = Duration::from_secs(5);
/// A connection is closed after this time unless one of its requests has been authorized.
const WELCOME_WITHIN: Duration = Duration::from_secs(30);
/// Maximum number of unsent bytes in a caller's socket buffer.
#[cfg(target_os = "linux")]
const NOT_SENT_MAX: u32 = 256 << 10;
/// How long a connection may be idle between requests.
const IDLE: Duration = Duration::from_secs(75);
const PING_EVERY: Duration = Duration::from_secs(20);
const PING_WITHIN: Duration = Duration::from_secs(20);
/// Maximum size of a request head, in bytes. Applications can have large cookies.
const HEAD_BYTES_MAX: usize = 64 << 10;
const REQUESTS_AT_ONCE_MAX: u32 = 128;

/// Serves the connections of HTTP resources, folders and commands.
#[derive(Debug)]
pub(super) struct HttpFrontend {
    services: Services,
    tls: Arc<ServerConfig>,
    cookie_key: CookieKey,
    /// The port of the gateway's public URL.
    public_port: Option<u16>,
    /// Limits connections. One source address can take at most four fifths of the permits.
    visitors: KeyedLimiter<IpAddr>,
    kept: Kept,
}

/// The state of one caller's HTTP connection.
struct Visit {
    frontend: Arc<HttpFrontend>,
    wanted: Wanted,
    from: SocketAddr,
    is_tls: bool,
    /// The SNI host name if the caller connected to the main port, and otherwise `None`.
    name: Option<String>,
    /// The ports that a browser's `Host` may name. Empty for a caller that was authenticated before this connection.
    ports: Vec<u16>,
    /// Whether this is a resource's port on a gateway with several customers.
    shares_host_with_customers: bool,
    /// Whether the caller authenticated before this connection began, with a caller tunnel or `CONNECT`.
    is_known: bool,
    /// The caller that last authenticated on this connection.
    last: Mutex<Option<Known>>,
    /// Canceled when the first request is authorized.
    welcome: CancellationToken,
    /// Cloned by each request in progress, so the reference count shows whether the connection is idle.
    busy: Arc<()>,
    /// The number of requests so far.
    asked: AtomicU64,
}

/// An authenticated caller whose token is being watched for revocation.
#[derive(Clone)]
struct Known {
    who: Who,
    pass: Arc<Pass>,
}

/// The settings of the resource as they apply to one request.
struct Aim {
    faces: Faces,
    wants_token: bool,
    /// Whether requests use the site's credentials, files or commands.
    is_privileged: bool,
    /// Whether the request's `Host` is safe from DNS rebinding.
    is_own_host: bool,
    /// Folders also accept S3 requests.
    is_folder: bool,
    has_commands: bool,
}

/// The credential with which a request authenticates.
enum Proof<'a> {
    Token(&'a str),
    /// The hash of the token, from a verified signature or session cookie.
    Signed([u8; 32]),
}

impl HttpFrontend {
    pub(super) fn new(
        services: Services,
        base_tls: &ServerConfig,
        cookie_key: CookieKey,
        public_port: Option<u16>,
        max_unauthenticated: usize,
    ) -> Self {
        // Unauthenticated connections hold these permits too, and must not use up those of valid callers.
        let visitors = KeyedLimiter::fair_share(VISITORS_MAX + max_unauthenticated, 4);
        Self {
            services,
            tls: tls::resumable(base_tls, &ALPN),
            cookie_key,
            public_port,
            visitors,
            kept: Kept::default(),
        }
    }

    pub(super) fn tls_config(&self) -> Arc<ServerConfig> {
        self.tls.clone()
    }

    /// Serves a connection to the resource's own port, with or without TLS.
    pub(super) async fn serve_port(
        self: Arc<Self>,
        socket: TcpStream,
        from: SocketAddr,
        wanted: Wanted,
        mut ticket: Ticket,
    ) {
        let Ok(stays) = self.visitors.try_acquire(source_of(from.ip())) else {
            return refused_call("http_connection_limit");
        };
        let Ok(local) = socket.local_addr() else { return refused_call("handshake_failed") };
        let greeted = tokio::select! {
            greeted = timeout(HANDSHAKE_WITHIN, self.greet_web(socket)) => greeted,
            () = ticket.evicted() => return refused_call("login_evicted"),
        };
        let visit = |is_tls| Visit {
            ports: vec![local.port()],
            shares_host_with_customers: self.services.resolver.registry.has_multiple_customers(),
            ..Visit::new(&self, wanted, from, is_tls, None)
        };
        match greeted {
            Ok(Ok(Greeted::Tls(stream))) => {
                let door = Door::new(*stream, Bytes::new());
                Arc::new(visit(true)).serve(door, Some(ticket)).await;
            }
            Ok(Ok(Greeted::Plain(socket))) => {
                let door = Door::new(socket, Bytes::new());
                Arc::new(visit(false)).serve(door, Some(ticket)).await;
            }
            Ok(Err(error)) => {
                refused_call("handshake_failed");
                debug!(remote_addr = %from, error = &error as &dyn Error, "TLS handshake with caller failed");
            }
            Err(_) => refused_call("login_timeout"),
        }
        drop(stays);
    }

    /// Serves a connection to the main port that was routed by SNI.
    pub(super) async fn serve_sni(
        self: Arc<Self>,
        stream: TlsStream,
        from: SocketAddr,
        host: String,
        wanted: Wanted,
        ticket: Ticket,
    ) {
        let Ok(stays) = self.visitors.try_acquire(source_of(from.ip())) else {
            return refused_call("http_connection_limit");
        };
        limit_unsent(stream.socket());
        let mut visit = Visit::new(&self, wanted, from, true, None);
        visit.name = Some(host);
        let Ok(local) = stream.socket().local_addr() else { return refused_call("handshake_failed") };
        visit.ports = std::iter::once(local.port()).chain(self.public_port).collect();
        Arc::new(visit).serve(Door::new(stream, Bytes::new()), Some(ticket)).await;
        drop(stays);
    }

    async fn greet_web(&self, socket: TcpStream) -> std::io::Result<Greeted> {
        limit_unsent(&socket);
        let mut first = [0];
        socket.peek(&mut first).await?;
        if first == [TLS_HANDSHAKE] {
            return Ok(Greeted::Tls(Box::new(TlsStream::accept(self.tls_config(), socket).await?)));
        }
        Ok(Greeted::Plain(socket))
    }
}

/// Sets `TCP_NOTSENT_LOWAT`. With a large send buffer, a slow caller would appear to be stalled for minutes.
fn limit_unsent(socket: &TcpStream) {
    #[cfg(target_os = "linux")]
    if let Err(error) = socket2::SockRef::from(socket).set_tcp_notsent_lowat(NOT_SENT_MAX) {
        debug!(error = &error as &dyn Error, "failed to set TCP_NOTSENT_LOWAT on caller socket");
    }
    #[cfg(not(target_os = "linux"))]
    let _ = socket;
}

enum Greeted {
    Tls(Box<TlsStream>),
    Plain(TcpStream),
}

impl Visit {
    /// `authenticated` is set for a caller that authenticated before this connection.
    fn new(
        frontend: &Arc<HttpFrontend>,
        wanted: Wanted,
        from: SocketAddr,
        is_tls: bool,
        known: Option<Known>,
    ) -> Self {
        let (frontend, is_known, last) = (frontend.clone(), known.is_some(), Mutex::new(known));
        let (welcome, busy) = (CancellationToken::new(), Arc::default());
        Self {
            frontend,
            wanted,
            from,
            is_tls,
            name: None,
            ports: Vec::new(),
            shares_host_with_customers: false,
            is_known,
            last,
            welcome,
            busy,
            asked: AtomicU64::new(0),
        }
    }

    fn services(&self) -> &Services {
        &self.frontend.services
    }

    /// Serves requests until the connection closes. `ticket` is held until the first request is authorized.
    async fn serve<S: Leaves>(self: Arc<Self>, door: Door<S>, ticket: Option<Ticket>) {
        let mut builder = auto::Builder::new(TokioExecutor::new());
        builder
            .http1()
            .timer(TokioTimer::new())
            .header_read_timeout(IDLE)
            .max_buf_size(HEAD_BYTES_MAX)
            .preserve_header_case(true);
        builder
            .http2()
            .timer(TokioTimer::new())
            .keep_alive_interval(PING_EVERY)
            .keep_alive_timeout(PING_WITHIN)
            .max_header_list_size(HEAD_BYTES_MAX as u32)
            .max_send_buf_size(HEAD_BYTES_MAX)
            .max_concurrent_streams(REQUESTS_AT_ONCE_MAX);
        let (visit, watch) = (self.clone(), door.watch());
        let service = service_fn(move |request: Request<Incoming>| {
            let visit = visit.clone();
            async move { Ok::<_, Infallible>(visit.answer(request.map(Upload::new)).await) }
        });
        let mut connection = pin!(builder.serve_connection_with_upgrades(TokioIo::new(door), service));
        let mut unwelcome = pin!(self.unwelcome(ticket));
        let ended = tokio::select! {
            ended = connection.as_mut() => ended,
            () = watch.hung_up() => return,
            reason = &mut unwelcome => return refused_call(reason),
            () = self.rests() => {
                connection.as_mut().graceful_shutdown();
                tokio::select! {
                    ended = connection.as_mut() => ended,
                    () = watch.hung_up() => return,
                }
            }
        };
        match ended {
            Ok(()) if self.is_known || self.welcome.is_cancelled() => watch.part(),
            // An unauthenticated connection stays evictable until its socket is closed.
            Ok(()) => tokio::select! {
                () = watch.leave() => {}
                reason = unwelcome => refused_call(reason),
            },
            Err(error) => {
                trace!(remote_addr = %self.from, error = &*error, "connection closed with an error")
            }
        }
    }

    /// Resolves when the connection should shut down gracefully, because it is idle or the gateway is
    /// draining.
    async fn rests(&self) {
        let idle = async {
            let (mut looks, mut last) = (0, 0);
            while looks < 3 {
                sleep(IDLE / 3).await;
                let asked = self.asked.load(Relaxed);
                let is_idle = asked == last && Arc::strong_count(&self.busy) == 1;
                looks = if is_idle { looks + 1 } else { 0 };
                last = asked;
            }
        };
        tokio::select! {
            () = self.services().draining.cancelled() => {}
            () = idle => {}
        }
    }

    /// Resolves with a metric label if the connection times out or is evicted before any request is
    /// authorized.
    async fn unwelcome(&self, ticket: Option<Ticket>) -> &'static str {
        let Some(mut ticket) = ticket else { return std::future::pending().await };
        tokio::select! {
            biased;
            () = self.welcome.cancelled() => {}
            () = ticket.evicted() => return "login_evicted",
            () = sleep(WELCOME_WITHIN) => return "login_timeout",
        }
        drop(ticket);
        std::future::pending().await
    }

    async fn answer(&self, request: Request<Upload>) -> Response<Body> {
        if !is_signed(request.uri(), request.headers()) {
            return self.answer_to(request, false).await;
        }
        let path = request.uri().path().to_owned();
        s3::told(self.answer_to(request, true).await, &path).await
    }

    async fn answer_to(&self, mut request: Request<Upload>, is_signed: bool) -> Response<Body> {
        let _busy = self.busy.clone();
        self.asked.fetch_add(1, Relaxed);
        let shown = Shown::take(request.headers_mut());
        let host = host_of(&request);
        let origin = Origin::new(self.is_tls, &host);
        let aim =
            self.services().dispatcher.with_resource(&self.wanted, |resource| self.aim(resource, &origin));
        let Some(Some(aim)) = aim else {
            return ends::refused(
                StatusCode::BAD_GATEWAY,
                "unknown_resource",
                "this HTTP resource no longer exists",
            );
        };
        if let Some(name) = self.name.as_deref().filter(|name| !is_for(name, &host)) {
            // Browsers coalesce connections to hosts that share a certificate, and open a new one after a
            // 421.
            let text = format!("this connection was established for a different host ({name})");
            return ends::refused(StatusCode::MISDIRECTED_REQUEST, "host_mismatch", &text);
        }
        if let Some(response) = self.refuse_foreign_host(&origin) {
            return response;
        }
        if aim.wants_token && !self.is_tls && !self.is_known {
            return over_tls(&request, &host);
        }
        // The resource may have been changed since the caller connected.
        let is_at_port = !self.is_known && self.name.is_none();
        if is_at_port && !self.services().dispatcher.lets_in(&self.wanted, self.from.ip()) {
            self.services().dispatcher.sessions().reject(
                Some(&self.wanted),
                self.from,
                "caller_denied",
                DENIED,
            );
            return ends::refused(StatusCode::FORBIDDEN, "caller_denied", DENIED);
        }
        if self.is_known && !aim.is_own_host {
            refused_call("host_not_allowed");
            let text = "the Host header was rejected to prevent DNS rebinding; use 127.0.0.1, localhost or the application's own hostname";
            return ends::refused(StatusCode::MISDIRECTED_REQUEST, "host_not_allowed", text);
        }
        let has_login = request.headers().contains_key(header::AUTHORIZATION);
        let is_s3 = is_signed && aim.is_folder;
        // Any page can send something that looks like a signature, and the browser would add its cookie.
        let is_by_signature = is_s3 && !self.is_known;
        if is_by_signature && let Some(response) = self.refuse_foreign_signature(&host) {
            return response;
        }
        let shown = shown.filter(|_| !is_by_signature);
        let session = self.read_session(request.headers(), &origin);
        let is_basic = shown.as_ref().is_some_and(|shown| shown.is_kept_by_browsers);
        let credential = if is_by_signature || shown.is_some() && !is_basic {
            Credential::Explicit
        } else if is_basic || session.is_some() {
            Credential::Ambient
        } else {
            Credential::Missing
        };
        if let Some(response) = self.refuse_browser(&request, &aim, credential) {
            return response;
        }
        let by_cookie = session.map(|session| Proof::Signed(session.token_hash));
        let proof = match is_by_signature {
            true => self.signer(&request).map(|hash| Some(Proof::Signed(hash))),
            false => Ok(shown.as_ref().map(|shown| Proof::Token(&shown.token)).or(by_cookie)),
        };
        let known = match proof {
            Ok(proof) => self.identify(proof, aim.wants_token).await,
            Err(refused) => Err(refused),
        };
        let known = match known {
            // `Authorization` can hold the application's own login. Without a token elsewhere, it was meant
            // as one.
            Err(Refused::NoToken) if has_login => Err(Refused::NotAToken),
            known => known,
        };
        let known = match known {
            Ok(known) => known,
            Err(refused) => {
                self.services().rejections.report_http(&refused, self.from, Some(&self.wanted));
                return refused.into_response(false);
            }
        };
        self.welcome.cancel();
        if is_refused_method(request.method()) {
            return ends::refused(
                StatusCode::METHOD_NOT_ALLOWED,
                "method_not_allowed",
                "CONNECT, TRACE and TRACK are not allowed on an HTTP resource",
            );
        }
        if is_s3 && !s3::hand_over(&mut request, &self.wanted.resource) {
            return ends::refused(StatusCode::URI_TOO_LONG, "uri_too_long", "the request URI is too long");
        }
        let signed_in = known.as_ref().filter(|_| is_basic);
        let cookie = signed_in.and_then(|caller| self.issue_session(caller.who.token_hash, session, &origin));
        let is_served_by_agent = aim.is_folder || aim.has_commands;
        let is_index = aim.is_folder && !is_s3 && request.uri().path().ends_with('/');
        let mut response = self.exchange(request, aim, known).await;
        if is_served_by_agent {
            response.headers_mut().remove(header::SET_COOKIE);
        }
        if is_served_by_agent || self.shares_host_with_customers {
            sandbox_response(response.headers_mut(), is_index);
        }
        if let Some(cookie) = cookie {
            response.headers_mut().append(header::SET_COOKIE, cookie);
        }
        response
    }

    fn aim(&self, resource: &Resource, origin: &Origin) -> Option<Aim> {
        let outside = origin.clone();
        let faces = match &resource.kind {
            ResourceKind::Http(target, http) => Faces::new(target, http, outside),
            ResourceKind::Folder(_) | ResourceKind::Commands(_) => Faces::served_by_agent(outside),
            ResourceKind::Tcp(_) | ResourceKind::Database(_) => return None,
        };
        let faces = faces.with_cookie_scope(self.cookie_scope(origin));
        let label = self.services().resolver.registry.label(self.wanted.group);
        let full_name = format!("{}.{}", label.replace('/', "."), self.wanted.resource);
        let name = format!("{}.{}", label.rsplit('/').next().unwrap_or_default(), self.wanted.resource);
        let is_own_host =
            faces.is_own_host(&[&name, &full_name, resource.target().map_or(&name, |target| target.host())]);
        let is_welcome = self.services().resolver.trusts_source(resource, self.from.ip());
        let is_stranger = self.name.is_some() && !is_welcome;
        let is_folder = matches!(resource.kind, ResourceKind::Folder(_));
        let has_commands = matches!(resource.kind, ResourceKind::Commands(_));
        let wants_token = resource.wants_token() || is_stranger;
        Some(Aim {
            faces,
            wants_token,
            is_privileged: resource.is_privileged(),
            is_own_host,
            is_folder,
            has_commands,
        })
    }

    /// Authenticates and authorizes a request. Returns `None` if it has no credential and needs none.
    async fn identify(&self, proof: Option<Proof<'_>>, wants_token: bool) -> Result<Option<Known>, Refused> {
        let last = self.last.lock().clone();
        let last = last.filter(|caller| !caller.pass.has_ended());
        if self.is_known {
            return last.map(Some).ok_or(Refused::UnknownToken);
        }
        let hash = match proof {
            None => return if wants_token { Err(Refused::NoToken) } else { Ok(None) },
            Some(Proof::Token(token)) => secret::hash_secret(token),
            Some(Proof::Signed(hash)) => hash,
        };
        if let Some(known) = last.filter(|caller| caller.who.token_hash == hash) {
            return Ok(Some(known));
        }
        let who = match proof {
            Some(Proof::Token(token)) => self.services().authenticator.identify_token(token).await?,
            _ => self.services().authenticator.identify_signer(hash).await?,
        };
        if !self.services().resolver.covers(&who, &self.wanted) {
            return Err(self.services().resolver.no_right(&who, &self.wanted));
        }
        let known = Known { pass: self.services().authenticator.passes.enter(&who), who };
        *self.last.lock() = Some(known.clone());
        Ok(Some(known))
    }
}

/// Returns whether a request's `host`, which may have a port, matches the TLS server name.
fn is_for(name: &str, host: &str) -> bool {
    let host = host.rsplit_once(':').map_or(host, |(host, _)| host);
    // HTTP/1.0 names no host.
    host.is_empty() || host.eq_ignore_ascii_case(name)
}

/// Returns the request's authority, which is in `Host` for HTTP/1.1 and in the URI for HTTP/2.
fn host_of<B>(request: &Request<B>) -> String {
    let header = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    let host = request.uri().authority().map(Authority::as_str).or(header).unwrap_or_default();
    host.parse::<Authority>().map(|host| host.to_string()).unwrap_or_default()
}

/// Responds to a cleartext request that needs a token. `GET` and `HEAD` are redirected to HTTPS, and others
/// are rejected.
fn over_tls<B>(request: &Request<B>, host: &str) -> Response<Body> {
    refused_call("tls_required");
    let path = request.uri().path_and_query().map_or("/", |path| path.as_str());
    let text = "this port requires TLS; use https://";
    let is_plain_look = matches!(*request.method(), Method::GET | Method::HEAD) && !host.is_empty();
    let Some(Ok(place)) = is_plain_look.then(|| HeaderValue::from_str(&format!("https://{host}{path}")))
    else {
        return ends::refused(StatusCode::FORBIDDEN, "tls_required", text);
    };
    let mut response = ends::refused(StatusCode::TEMPORARY_REDIRECT, "tls_required", text);
    response.headers_mut().insert(header::LOCATION, place);
    response
}
