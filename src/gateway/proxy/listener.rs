//! The gateway's main port: TLS 1.3 with an optional client certificate, serving tunnels, enrollment and the
//! admin API.
//!
//! Anyone on the network can reach this port, so no client may hold up another. The accept loop only accepts.
//! Every connection holds a ticket in the gateway's pool of unauthenticated connections until its client
//! presents a valid token or its connection becomes a tunnel. A full pool evicts from the heaviest source and
//! never refuses a newcomer. Each step before authentication also has a deadline.

use std::{
    convert::Infallible,
    error::Error,
    fmt, io,
    net::SocketAddr,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use axum::{
    Router,
    body::Body,
    http::{Method, Request, Response, StatusCode, Version, header::HOST},
};
use http_body_util::Limited;
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto,
};
use rustls::{ServerConfig, server::ClientHello};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Semaphore,
    time::{sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::Code;
use tower::ServiceExt;
use tracing::{debug, trace};
use warren_core::config::Engine;
use warren_identity::{GatewayIdentity, IdentityError, PeerIdentity, tls::failure_reason};
use warren_net::{admission::Ticket, tls::TlsStream};
use warren_tunnel::upgrade;

use crate::{
    callers::{Asks, Callers, ENDPOINTS_PATH, Named},
    ingress::accept,
    metrics::{Rejected, rejected},
    peer_listener::Guests,
    requester::{REASON, Requester},
    tunnels::Tunnels,
};

/// The ALPN protocols of the main port.
pub const ALPN: &[&str] = &["h2", "http/1.1"];

/// Timeout for a connection's first request, and for the headers of each request.
const ASK_WITHIN: Duration = Duration::from_secs(5);
/// A connection that has not authenticated by then is closed after its pending requests. Long enough for an
/// enrollment.
const STRANGER_WITHIN: Duration = Duration::from_secs(15);
/// Timeout for the response to an API request.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);
/// Interval of HTTP/2 keepalive pings.
const PING_EVERY: Duration = Duration::from_secs(20);
const CALLS_PER_CONNECTION_MAX: u32 = 128;
const REQUEST_BYTES_MAX: usize = 8 << 20;
/// Maximum size of a request's headers, in bytes. Nothing else is buffered before authentication.
const HEAD_BYTES_MAX: usize = 16 << 10;
/// Path prefixes of the gRPC services: Warren's APIs, health checking and reflection.
const GRPC: [&str; 3] = ["/warren.v1.", "/grpc.health.v1.", "/grpc.reflection."];
/// Path prefixes of the REST API and the console.
const OURS: [&str; 2] = ["/v1/", "/console/"];

/// Limits for the main port.
#[derive(Debug, Clone)]
pub struct ListenerLimits {
    /// Maximum number of authenticated connections, not counting tunnels. Further ones are closed after their
    /// first request.
    pub connections_max: usize,
    /// Timeout for the TLS handshake.
    pub handshake_within: Duration,
}

/// The server for the gateway's main port.
pub struct Front {
    tls: Arc<ServerConfig>,
    router: Router,
    tunnels: Tunnels,
    guests: Guests,
    callers: Callers,
    limits: ListenerLimits,
    room: Semaphore,
    stop: CancellationToken,
}

impl fmt::Debug for Front {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Front").field("limits", &self.limits).finish_non_exhaustive()
    }
}

/// The client of a connection.
struct Peer {
    caller: Requester,
    /// Set if the client presented a peer gateway's certificate.
    gateway: Option<GatewayIdentity>,
    /// The client has sent a request.
    asked: AtomicBool,
}

impl Front {
    pub fn new(
        tls: Arc<ServerConfig>,
        router: Router,
        tunnels: Tunnels,
        guests: Guests,
        callers: Callers,
        limits: ListenerLimits,
        stop: CancellationToken,
    ) -> Arc<Self> {
        let room = Semaphore::new(limits.connections_max);
        Arc::new(Self { tls, router, tunnels, guests, callers, limits, room, stop })
    }

    /// Accepts connections until `stop` is canceled, then waits for pending requests.
    pub async fn run(self: Arc<Self>, listener: TcpListener) {
        let tasks = TaskTracker::new();
        let stop = self.stop.clone();
        let take = |socket: TcpStream, from| {
            tasks.spawn(self.clone().serve(socket, from, self.callers.admit(from)));
        };
        accept::run(&listener, take, Some(self.callers.unauthenticated()), &stop).await;
        drop(listener);
        tasks.close();
        tasks.wait().await;
    }

    async fn serve(self: Arc<Self>, socket: TcpStream, from: SocketAddr, mut ticket: Ticket) {
        let handshake = tokio::select! {
            done = timeout(self.limits.handshake_within, self.greet(socket, from)) => done,
            () = ticket.evicted() => return rejected(Rejected::HandshakeEvicted),
            () = self.stop.cancelled() => return,
        };
        let stream = match handshake {
            Ok(Ok(Greeted::Tls(stream))) => *stream,
            Ok(Ok(Greeted::Login(socket, protocol))) => {
                return self.callers.serve_detected(socket, from, protocol, ticket);
            }
            Ok(Ok(Greeted::Named(stream, named))) => {
                return self.callers.take_named(*stream, from, named, ticket);
            }
            Ok(Err(error)) => {
                rejected(Rejected::HandshakeFailed(failure_reason(&error)));
                return debug!(remote_addr = %from, error = &error as &dyn Error, "TLS handshake failed");
            }
            Err(_) => return rejected(Rejected::HandshakeTimeout),
        };
        let certificates = stream.peer_certificates();
        let identity = PeerIdentity::from_chain(certificates, SystemTime::now());
        let caller = Requester { address: from, standing: Default::default(), identity };
        let gateway = GatewayIdentity::from_chain(certificates);
        self.speak(stream, Peer { caller, gateway, asked: AtomicBool::new(false) }, ticket).await;
    }

    async fn greet(&self, socket: TcpStream, from: SocketAddr) -> io::Result<Greeted> {
        let mut first = [u8::MAX];
        if socket.peek(&mut first).await? == 1
            && let Some(protocol) = self.callers.detect(first[0])
        {
            return Ok(Greeted::Login(socket, protocol));
        }
        if !self.callers.has_names() {
            return Ok(Greeted::Tls(Box::new(TlsStream::accept(self.tls.clone(), socket).await?)));
        }
        let mut named = None;
        let choose = |hello: &ClientHello<'_>| match self.callers.named(hello, from.ip()) {
            Some((resource, tls)) => {
                named = Some(resource);
                tls
            }
            None => self.tls.clone(),
        };
        let stream = Box::new(TlsStream::accept_by(choose, socket).await?);
        Ok(match named {
            Some(named) => Greeted::Named(stream, named),
            None => Greeted::Tls(stream),
        })
    }

    async fn speak(self: Arc<Self>, stream: TlsStream, peer: Peer, ticket: Ticket) {
        let is_h2 = stream.alpn_protocol() == Some(b"h2");
        let mut builder = auto::Builder::new(TokioExecutor::new());
        builder.http1().timer(TokioTimer::new()).header_read_timeout(ASK_WITHIN).max_buf_size(HEAD_BYTES_MAX);
        builder
            .http2()
            .timer(TokioTimer::new())
            .keep_alive_interval(PING_EVERY)
            .keep_alive_timeout(ASK_WITHIN)
            .max_header_list_size(HEAD_BYTES_MAX as u32)
            .max_concurrent_streams(CALLS_PER_CONNECTION_MAX);
        let builder = if is_h2 { builder.http2_only() } else { builder.http1_only() };
        let peer = Arc::new(peer);
        let (front, asking) = (self.clone(), peer.clone());
        let service = service_fn(move |request| {
            asking.asked.store(true, Relaxed);
            let (front, peer) = (front.clone(), asking.clone());
            async move { Ok::<_, Infallible>(front.answer(request, &peer).await) }
        });
        let mut connection = pin!(builder.serve_connection_with_upgrades(TokioIo::new(stream), service));
        let mut ticket = Some(ticket);
        let ended = tokio::select! {
            ended = connection.as_mut() => Some(ended),
            expulsion = supervise(&mut ticket, &self.room, &peer) => {
                rejected(expulsion.rejected());
                if matches!(expulsion, Expulsion::Silent | Expulsion::Evicted) {
                    return;
                }
                None
            }
            () = self.stop.cancelled() => None,
        };
        let ended = match ended {
            Some(ended) => ended,
            None => {
                connection.as_mut().graceful_shutdown();
                tokio::select! {
                    ended = connection => ended,
                    () = sleep(ASK_WITHIN) => return,
                    () = evicted(&mut ticket) => return,
                }
            }
        };
        if let Err(error) = ended {
            if error.downcast_ref().is_some_and(hyper::Error::is_parse_too_large) {
                refuse(Rejected::HeadTooLarge, &peer);
            }
            trace!(remote_addr = %peer.caller.address, error = &*error, "connection closed with an error");
        }
    }

    /// Returns an error response if the request is not meant for one of the gateway's own endpoints.
    fn elsewhere(&self, request: &Request<Incoming>) -> Option<Response<Body>> {
        let (uri, is_ours) = (request.uri(), is_ours(request.uri().path()));
        if is_grpc(uri.path()) {
            return None;
        }
        // A request meant for an HTTP resource may use the same paths as the gateway.
        if let Some(response) = self.callers.misdirected(request) {
            return Some(response);
        }
        // A client that treats this port as a plain HTTP proxy sends an absolute URL.
        if request.version() == Version::HTTP_11 && uri.scheme().is_some() {
            return Some(plain(
                StatusCode::METHOD_NOT_ALLOWED,
                "this proxy only supports CONNECT (with curl, use --proxytunnel)\n",
            ));
        }
        // A client whose SNI named a resource that it may not use must not get the gateway's own pages
        // instead.
        let names_host = uri.host().is_some() || request.headers().contains_key(HOST);
        (!is_ours || !names_host).then(|| plain(StatusCode::NOT_FOUND, "not found\n"))
    }

    async fn answer(&self, mut request: Request<Incoming>, peer: &Peer) -> Response<Body> {
        let path = request.uri().path();
        let asks = match request.method() {
            &Method::CONNECT => Some(Asks::Session),
            _ if path == upgrade::PATH && Callers::brings_token(request.headers()) => Some(Asks::Tunnel),
            _ if path == ENDPOINTS_PATH => Some(Asks::Ways),
            _ => None,
        };
        if let Some(asks) = asks {
            return self.callers.answer(&mut request, &peer.caller, asks).await;
        }
        if request.uri().path() == upgrade::PATH {
            if let Some(gateway) = &peer.gateway {
                return self.guests.answer(&mut request, gateway, self.router.clone()).await;
            }
            let identity = peer.caller.identity.as_ref().map_err(IdentityError::clone);
            return self.tunnels.answer(&mut request, identity).await;
        }
        if let Some(response) = self.elsewhere(&request) {
            refuse(Rejected::UnknownPath, peer);
            return response;
        }
        request.extensions_mut().insert(peer.caller.clone());
        let request = request.map(|body| Body::new(Limited::new(body, REQUEST_BYTES_MAX)));
        match timeout(ANSWER_WITHIN, self.router.clone().oneshot(request)).await {
            Ok(Ok(response)) => {
                if is_too_large(&response) {
                    refuse(Rejected::RequestTooLarge, peer);
                }
                response
            }
            Ok(Err(never)) => match never {},
            Err(_) => plain(StatusCode::GATEWAY_TIMEOUT, "request timed out\n"),
        }
    }
}

/// Returns whether the path belongs to enrollment, the admin API or the console.
fn is_ours(path: &str) -> bool {
    path == "/" || is_grpc(path) || OURS.iter().any(|prefix| path.starts_with(prefix))
}

fn is_grpc(path: &str) -> bool {
    GRPC.iter().any(|prefix| path.starts_with(prefix))
}

/// The kind of connection, as determined by its first bytes.
enum Greeted {
    Tls(Box<TlsStream>),
    /// A TLS connection whose SNI names a resource.
    Named(Box<TlsStream>, Named),
    /// A client of a login protocol that was detected by its first byte.
    Login(TcpStream, Engine),
}

fn refuse(reason: Rejected, peer: &Peer) {
    rejected(reason);
    debug!(remote_addr = %peer.caller.address, reason = reason.as_str(), "request rejected");
}

fn plain(status: StatusCode, text: &'static str) -> Response<Body> {
    let mut response = Response::new(Body::from(text));
    *response.status_mut() = status;
    response
}

/// Returns whether tonic rejected the request for its size. Warren's own rejections carry a reason header.
fn is_too_large(response: &Response<Body>) -> bool {
    let status = response.headers().get("grpc-status").map(|code| Code::from_bytes(code.as_bytes()));
    status == Some(Code::OutOfRange) && !response.headers().contains_key(REASON)
}

/// Enforces the deadlines and limits of one connection.
///
/// Resolves when the gateway must close the connection. Once the client authenticates, exchanges its ticket
/// for a permit of `room`.
async fn supervise(ticket: &mut Option<Ticket>, room: &Semaphore, peer: &Peer) -> Expulsion {
    let too_long = async {
        sleep(ASK_WITHIN).await;
        if !peer.asked.load(Relaxed) {
            return Expulsion::Silent;
        }
        sleep(STRANGER_WITHIN - ASK_WITHIN).await;
        Expulsion::Late
    };
    tokio::select! {
        biased;
        () = peer.caller.standing.known() => {}
        () = evicted(ticket) => return Expulsion::Evicted,
        expulsion = too_long => return expulsion,
    }
    let Ok(_permit) = room.try_acquire() else { return Expulsion::Full };
    *ticket = None;
    std::future::pending().await
}

async fn evicted(ticket: &mut Option<Ticket>) {
    match ticket {
        Some(ticket) => ticket.evicted().await,
        None => std::future::pending().await,
    }
}

/// Why the gateway closes a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Expulsion {
    /// The client sent no request in time.
    Silent,
    Evicted,
    /// The client did not authenticate in time.
    Late,
    /// There are too many authenticated connections.
    Full,
}

impl Expulsion {
    fn rejected(self) -> Rejected {
        match self {
            Self::Silent => Rejected::Silent,
            Self::Evicted | Self::Late => Rejected::Stranger,
            Self::Full => Rejected::ConnectionsFull,
        }
    }
}

#[cfg(test)]
mod tests {
    use warren_net::admission::Pool;

    use super::*;

    fn peer(asked: bool) -> Peer {
        let caller = Requester {
            address: ([192, 0, 2, 1], 1).into(),
            standing: Default::default(),
            identity: Err(IdentityError::NoCertificate),
        };
        Peer { caller, gateway: None, asked: asked.into() }
    }

    fn authenticated() -> Peer {
        let peer = peer(true);
        peer.caller.standing.prove();
        peer
    }

    /// `None` if the connection is still open after ten minutes.
    async fn expulsion(pool: &Pool, room: &Semaphore, peer: Peer) -> Option<Expulsion> {
        let mut ticket = Some(pool.admit(peer.caller.address.ip()));
        timeout(Duration::from_secs(600), supervise(&mut ticket, room, &peer)).await.ok()
    }

    #[tokio::test(start_paused = true)]
    async fn only_unauthenticated_connections_time_out() {
        let (pool, room) = (Pool::new(9), Semaphore::new(9));
        let begun = tokio::time::Instant::now();
        assert_eq!(expulsion(&pool, &room, peer(false)).await, Some(Expulsion::Silent));
        assert_eq!(begun.elapsed().as_secs(), 5);
        assert_eq!(expulsion(&pool, &room, peer(true)).await, Some(Expulsion::Late));
        assert_eq!(begun.elapsed().as_secs(), 20);
        assert_eq!(expulsion(&pool, &room, authenticated()).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn authenticated_and_unauthenticated_connections_have_separate_limits() {
        let (pool, room) = (Pool::new(1), Semaphore::new(1));
        let outcomes = tokio::join!(
            expulsion(&pool, &room, peer(true)),
            expulsion(&pool, &room, authenticated()),
            expulsion(&pool, &room, authenticated()),
            expulsion(&pool, &room, peer(true)),
        );
        assert_eq!(outcomes, (Some(Expulsion::Evicted), None, Some(Expulsion::Full), Some(Expulsion::Late)));
    }
}
