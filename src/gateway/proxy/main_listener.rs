//! The gateway's main port: TLS 1.3 with an optional client certificate, serving tunnels,
//! enrollment and the admin API.
//!
//! Anyone on the network can reach this port, so no client may hold up another. The accept loop
//! only accepts. Every connection holds a ticket in the gateway's pool of unauthenticated
//! connections until its client presents a valid token or its connection becomes a tunnel. A full
//! pool evicts from the heaviest source and never refuses a newcomer. Each step before
//! authentication also has a deadline.

use std::{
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
    response::IntoResponse,
};
use http_body_util::Limited;
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto,
};
use parking_lot::Mutex;
use rustls::{ServerConfig, pki_types::CertificateDer, server::ClientHello};
use tokio::{
    net::TcpStream,
    time::{sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::Code;
use tower::ServiceExt;
use tracing::{debug, trace};
use warren_core::config::LoginProtocol;
use warren_fleet::{
    client::{
        address::{HEADER_TIMEOUT, peek_first_byte, read_client_address, request_address},
        info::{ClientInfo, REASON_HEADER},
    },
    metrics::count_rejected_request,
    tunnels::AgentTunnels,
};
use warren_identity::{GatewayIdentity, PeerIdentity, tls::failure_reason};
use warren_net::{
    descriptors, listen::is_disconnect, listener::Listener, preauth_pool::Ticket, tls::TlsStream,
};
use warren_ports::accept;
use warren_tunnel::{
    accept_websocket::{self, PendingUpgrade},
    dial::websocket_transport,
};

use crate::{
    callers::{CallerRequestKind, Callers, ENDPOINTS_PATH, SniRoute},
    peer_listener::PeerListener,
    timeouts::MainPortTimeouts,
};

mod connection_limits;
mod tunnel_routing;
mod websocket;

use connection_limits::{
    ConnectionPermits, DisconnectReason, enforce_connection_limits, wait_for_eviction,
};

/// The ALPN protocols of the main port.
pub const ALPN: &[&str] = &["h2", "http/1.1"];

const MAX_CONCURRENT_STREAMS: u32 = 128;
const MAX_REQUEST_BYTES: usize = 8 << 20;
/// Maximum size of a request's headers, in bytes. Nothing else is buffered before authentication.
const MAX_HEADER_BYTES: usize = 16 << 10;
/// Path prefixes of the gRPC services: Warren's APIs, health checking and reflection.
const GRPC_PATH_PREFIXES: [&str; 3] = ["/warren.v1.", "/grpc.health.v1.", "/grpc.reflection."];
/// The REST API and the console, each with all paths below it.
const WEB_PATH_ROOTS: [&str; 2] = ["/v1", "/console"];

/// Limits for the main port.
#[derive(Debug, Clone)]
pub struct ListenerLimits {
    /// Maximum number of authenticated connections, not counting tunnels. Further ones are closed
    /// after their first request.
    pub max_connections: usize,
    /// Timeout for the TLS handshake.
    pub handshake_timeout: Duration,
    /// Whether a client may open a second TLS connection inside a WebSocket.
    pub allows_websocket_transport: bool,
}

/// The server for the gateway's main port.
pub struct MainListener {
    tls: Arc<ServerConfig>,
    router: Router,
    tunnels: Arc<AgentTunnels>,
    peer_listener: Arc<PeerListener>,
    callers: Callers,
    limits: ListenerLimits,
    connection_permits: ConnectionPermits,
    stop: CancellationToken,
    timeouts: MainPortTimeouts,
}

impl fmt::Debug for MainListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MainListener")
            .field("limits", &self.limits)
            .finish_non_exhaustive()
    }
}

/// The client of a connection.
struct MainPortClient {
    info: ClientInfo,
    /// Set if the client presented a peer gateway's certificate.
    gateway: Option<GatewayIdentity>,
    /// The client's certificate, which goes with a tunnel that is forwarded.
    certificate: Option<CertificateDer<'static>>,
    /// The client has sent a request.
    has_sent_request: AtomicBool,
    /// The connection is inside a WebSocket, so no load balancer has seen its requests.
    is_in_websocket: bool,
    /// The socket has a reserved file descriptor, which a caller may not keep.
    is_in_reserve: bool,
    /// The WebSocket that this connection is about to become, and the address of its client.
    accepted_websocket: Mutex<Option<(PendingUpgrade, SocketAddr)>>,
}

impl MainPortClient {
    fn new(certificates: Option<&[CertificateDer<'static>]>, address: SocketAddr) -> Self {
        let identity = PeerIdentity::from_chain(certificates, SystemTime::now());
        Self {
            info: ClientInfo {
                address,
                auth_state: Default::default(),
                identity,
            },
            gateway: GatewayIdentity::from_chain(certificates),
            certificate: certificates.and_then(<[_]>::first).cloned(),
            has_sent_request: AtomicBool::new(false),
            is_in_websocket: false,
            is_in_reserve: false,
            accepted_websocket: Mutex::new(None),
        }
    }
}

impl MainListener {
    pub fn new(
        tls: Arc<ServerConfig>,
        router: Router,
        tunnels: Arc<AgentTunnels>,
        peer_listener: Arc<PeerListener>,
        callers: Callers,
        limits: ListenerLimits,
        stop: CancellationToken,
    ) -> Arc<Self> {
        let connection_permits =
            ConnectionPermits::new(limits.max_connections, peer_listener.registry.clone());
        Arc::new(Self {
            tls,
            router,
            tunnels,
            peer_listener,
            callers,
            limits,
            connection_permits,
            stop,
            timeouts: MainPortTimeouts::DEFAULT,
        })
    }

    /// Accepts connections until `stop` is canceled, then waits for pending requests.
    pub async fn run(self: Arc<Self>, listener: Listener) {
        let tasks = TaskTracker::new();
        let stop = self.stop.clone();
        accept::accept_loop(
            &listener,
            |socket: TcpStream, from| {
                let ticket = self.callers.admit_unauthenticated(from);
                tasks.spawn(self.clone().serve_accepted(socket, from, ticket));
            },
            Some(self.callers.unauthenticated_pool()),
            &stop,
        )
        .await;

        drop(listener);
        tasks.close();
        tasks.wait().await;
    }

    /// Serves a connection, after reading its PROXY header if it comes from a trusted proxy.
    async fn serve_accepted(
        self: Arc<Self>,
        mut socket: TcpStream,
        mut from: SocketAddr,
        mut ticket: Ticket,
    ) {
        let trusted = self.callers.trusted_proxies();
        if trusted.contains(from.ip()) {
            let reading = read_client_address(&mut socket, from, trusted, HEADER_TIMEOUT, ticket);
            let Some(client) = self.stop.run_until_cancelled(reading).await.flatten() else {
                return;
            };
            from = client;
            ticket = self.callers.admit_unauthenticated(client);
        }
        self.serve_connection(socket, from, ticket).await;
    }

    async fn serve_connection(
        self: Arc<Self>,
        socket: TcpStream,
        from: SocketAddr,
        mut ticket: Ticket,
    ) {
        let is_in_reserve = descriptors::check_socket(&socket).is_err();
        let handshake = Box::pin(self.detect_and_handshake(socket, from));
        let stream = match self.limit_handshake(handshake, from, &mut ticket).await {
            Some(AcceptedConnection::Tls(stream)) => *stream,
            Some(_) if is_in_reserve => return count_rejected_request("out_of_descriptors"),
            Some(AcceptedConnection::Login(socket, protocol)) => {
                return self
                    .callers
                    .serve_detected_login(socket, from, protocol, ticket);
            }
            Some(AcceptedConnection::Sni(stream, route)) => {
                return self.callers.serve_sni(*stream, from, route, ticket);
            }
            None => return,
        };

        let client = Arc::new(MainPortClient {
            is_in_reserve,
            ..MainPortClient::new(stream.peer_certificates(), from)
        });
        self.clone()
            .serve_http(stream, client.clone(), ticket)
            .await;

        let accepted = client.accepted_websocket.lock().take();
        if let Some((upgrade, from)) = accepted {
            Box::pin(self.serve_websocket(upgrade, from, is_in_reserve)).await;
        }
    }

    /// Runs a handshake until it times out or is evicted. Counts a failure, and returns `None` for
    /// it.
    async fn limit_handshake<T>(
        &self,
        handshake: impl Future<Output = io::Result<T>>,
        from: SocketAddr,
        ticket: &mut Ticket,
    ) -> Option<T> {
        let result = tokio::select! {
            done = timeout(self.limits.handshake_timeout, handshake) => {
                done.map_err(|_| "handshake_timeout")
            }
            () = ticket.evicted() => Err("handshake_evicted"),
            () = self.stop.cancelled() => return None,
        };

        match result {
            Ok(Ok(accepted)) => return Some(accepted),
            Ok(Err(error)) => {
                if !is_disconnect(&error) {
                    count_rejected_request(failure_reason(&error));
                }
                debug!(remote_addr = %from, error = &error as &dyn Error, "TLS handshake failed");
            }
            Err(reason) => count_rejected_request(reason),
        }
        None
    }

    async fn detect_and_handshake(
        &self,
        socket: TcpStream,
        from: SocketAddr,
    ) -> io::Result<AcceptedConnection> {
        if let Some(first) = peek_first_byte(&socket, from).await?
            && let Some(protocol) = self.callers.detect_login_protocol(first)
        {
            return Ok(AcceptedConnection::Login(socket, protocol));
        }

        let mut route = None;
        let select_config =
            |hello: &ClientHello<'_>| match self.callers.route_by_sni(hello, from.ip()) {
                Some((resource, tls)) => {
                    route = Some(resource);
                    tls
                }
                None => self.tls.clone(),
            };
        let stream = Box::new(TlsStream::accept_with_selector(select_config, socket).await?);

        Ok(match route {
            Some(route) => AcceptedConnection::Sni(stream, route),
            None => AcceptedConnection::Tls(stream),
        })
    }

    /// Returns the builder for the HTTP version that `stream` has negotiated.
    fn http_builder(&self, stream: &TlsStream) -> auto::Builder<TokioExecutor> {
        let mut builder = auto::Builder::new(TokioExecutor::new());
        builder
            .http1()
            .timer(TokioTimer::new())
            .header_read_timeout(self.timeouts.request_header)
            .max_buf_size(MAX_HEADER_BYTES);
        builder
            .http2()
            .timer(TokioTimer::new())
            .keep_alive_interval(self.timeouts.keepalive_interval)
            .keep_alive_timeout(self.timeouts.request_header)
            .max_header_list_size(MAX_HEADER_BYTES as u32)
            .max_concurrent_streams(MAX_CONCURRENT_STREAMS);

        if stream.alpn_protocol() == Some(b"h2") {
            builder.http2_only()
        } else {
            builder.http1_only()
        }
    }

    async fn serve_http(
        self: Arc<Self>,
        stream: TlsStream,
        client: Arc<MainPortClient>,
        ticket: Ticket,
    ) {
        let builder = self.http_builder(&stream);
        let server = self.clone();
        let service_client = client.clone();
        let service = service_fn(move |request| {
            service_client.has_sent_request.store(true, Relaxed);
            let server = server.clone();
            let client = service_client.clone();
            async move { Ok::<_, !>(server.route_request(request, &client).await) }
        });

        let mut connection =
            pin!(builder.serve_connection_with_upgrades(TokioIo::new(stream), service));
        let mut ticket = Some(ticket);
        let ended = tokio::select! {
            ended = connection.as_mut() => Some(ended),
            reason = enforce_connection_limits(&mut ticket, &self.connection_permits, &client, self.timeouts) => {
                count_rejected_request(reason.metric_label());
                if matches!(reason, DisconnectReason::NoRequest | DisconnectReason::Evicted) {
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
                    () = sleep(self.timeouts.request_header) => return,
                    () = wait_for_eviction(&mut ticket) => return,
                }
            }
        };

        if let Err(error) = ended {
            if error
                .downcast_ref()
                .is_some_and(hyper::Error::is_parse_too_large)
            {
                record_rejection("headers_too_large", &client);
            }
            trace!(remote_addr = %client.info.address, error = &*error, "connection closed with an error");
        }
    }

    /// Returns an error response if the request is not meant for one of the gateway's own
    /// endpoints.
    fn reject_misdirected(&self, request: &Request<Incoming>) -> Option<Response<Body>> {
        let uri = request.uri();
        let is_gateway_path = is_gateway_path(request.uri().path());
        if is_grpc_path(uri.path()) {
            return None;
        }

        // A request meant for an HTTP resource may use the same paths as the gateway.
        if let Some(response) = self.callers.reject_misdirected(request) {
            return Some(response);
        }

        // A client that treats this port as a plain HTTP proxy sends an absolute URL.
        if request.version() == Version::HTTP_11 && uri.scheme().is_some() {
            return Some(plain_response(
                StatusCode::METHOD_NOT_ALLOWED,
                "this proxy only supports CONNECT (with curl, use --proxytunnel)\n",
            ));
        }

        // A client whose SNI named a resource that it may not use must not get the gateway's own
        // pages instead.
        let names_host = uri.host().is_some() || request.headers().contains_key(HOST);
        if !is_gateway_path || !names_host {
            return Some(plain_response(StatusCode::NOT_FOUND, "not found\n"));
        }

        None
    }

    async fn route_request(
        &self,
        mut request: Request<Incoming>,
        client: &MainPortClient,
    ) -> Response<Body> {
        let address = if client.is_in_websocket {
            // The client itself wrote any `X-Forwarded-For` here.
            client.info.address
        } else {
            request_address(
                self.callers.trusted_proxies(),
                client.info.address,
                request.headers(),
            )
        };
        let info = ClientInfo {
            address,
            ..client.info.clone()
        };

        let route = RequestRoute::of(&request, client);
        let is_caller = match route {
            RequestRoute::Connect => true,
            RequestRoute::Tunnel => Callers::has_authorization_header(request.headers()),
            _ => false,
        };
        if is_caller && client.is_in_reserve {
            record_rejection("out_of_descriptors", client);
            let text = "the gateway is out of file descriptors\n";
            return (
                StatusCode::SERVICE_UNAVAILABLE,
                [("connection", "close")],
                text,
            )
                .into_response();
        }

        match route {
            RequestRoute::Connect => {
                self.callers
                    .handle_request(&mut request, &info, CallerRequestKind::Connect)
                    .await
            }
            RequestRoute::Endpoints => {
                self.callers
                    .handle_request(&mut request, &info, CallerRequestKind::Endpoints)
                    .await
            }
            RequestRoute::Tunnel => Box::pin(self.route_tunnel(&mut request, client, info)).await,
            RequestRoute::WebSocketTransport => {
                self.accept_websocket(&mut request, client, address)
            }
            RequestRoute::Api => self.serve_api(request, client, info).await,
        }
    }

    /// Serves a request for enrollment, the admin API or the console.
    async fn serve_api(
        &self,
        mut request: Request<Incoming>,
        client: &MainPortClient,
        info: ClientInfo,
    ) -> Response<Body> {
        if let Some(response) = self.reject_misdirected(&request) {
            record_rejection("unknown_path", client);
            return response;
        }

        request.extensions_mut().insert(info);
        let request = request.map(|body| Body::new(Limited::new(body, MAX_REQUEST_BYTES)));
        let response = self.router.clone().oneshot(request);
        match timeout(self.timeouts.api_response, response).await {
            Ok(Ok(response)) => {
                if is_size_rejection(&response) {
                    record_rejection("request_too_large", client);
                }
                response
            }
            Ok(Err(never)) => match never {},
            Err(_) => plain_response(StatusCode::GATEWAY_TIMEOUT, "request timed out\n"),
        }
    }
}

/// What a request to the main port asks for.
#[derive(Debug, Clone, Copy)]
enum RequestRoute {
    /// A caller's session through the HTTP proxy.
    Connect,
    /// The list of a caller's resources.
    Endpoints,
    Tunnel,
    /// A TLS connection inside a WebSocket.
    WebSocketTransport,
    Api,
}

impl RequestRoute {
    fn of(request: &Request<Incoming>, client: &MainPortClient) -> Self {
        if request.method() == Method::CONNECT {
            return Self::Connect;
        }

        match request.uri().path() {
            ENDPOINTS_PATH => Self::Endpoints,
            accept_websocket::PATH => Self::Tunnel,
            websocket_transport::PATH if !client.is_in_websocket => Self::WebSocketTransport,
            _ => Self::Api,
        }
    }
}

/// Returns whether the path belongs to enrollment, the admin API or the console.
fn is_gateway_path(path: &str) -> bool {
    if path == "/" || is_grpc_path(path) {
        return true;
    }

    WEB_PATH_ROOTS.iter().any(|root| {
        path.strip_prefix(*root)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    })
}

fn is_grpc_path(path: &str) -> bool {
    GRPC_PATH_PREFIXES
        .iter()
        .any(|prefix| path.starts_with(prefix))
}

/// The kind of connection, as determined by its first bytes.
enum AcceptedConnection {
    Tls(Box<TlsStream>),
    /// A TLS connection whose SNI names a resource, or whose ALPN ID names a login protocol.
    Sni(Box<TlsStream>, SniRoute),
    /// A client of a login protocol that was detected by its first byte.
    Login(TcpStream, LoginProtocol),
}

fn record_rejection(reason: &'static str, client: &MainPortClient) {
    count_rejected_request(reason);
    debug!(remote_addr = %client.info.address, reason, "request rejected");
}

fn plain_response(status: StatusCode, text: &'static str) -> Response<Body> {
    (status, Body::from(text)).into_response()
}

/// Returns whether tonic rejected the request for its size. Warren's own rejections carry a reason
/// header.
fn is_size_rejection(response: &Response<Body>) -> bool {
    let status = response
        .headers()
        .get("grpc-status")
        .map(|code| Code::from_bytes(code.as_bytes()));
    status == Some(Code::OutOfRange) && !response.headers().contains_key(REASON_HEADER)
}

#[cfg(test)]
mod tests {
    use warren_fleet::registry::Registry;
    use warren_net::preauth_pool::Pool;

    use super::*;

    fn client(has_sent_request: bool) -> MainPortClient {
        MainPortClient {
            has_sent_request: has_sent_request.into(),
            ..MainPortClient::new(None, ([192, 0, 2, 1], 1).into())
        }
    }

    fn authenticated_client() -> MainPortClient {
        let client = client(true);
        client.info.auth_state.mark_authenticated(None);
        client
    }

    /// `None` if the connection is still open after ten minutes.
    async fn disconnect_reason(
        pool: &Pool,
        connection_permits: &ConnectionPermits,
        client: MainPortClient,
    ) -> Option<DisconnectReason> {
        let mut ticket = Some(pool.admit(client.info.address.ip()));
        timeout(
            Duration::from_secs(600),
            enforce_connection_limits(
                &mut ticket,
                connection_permits,
                &client,
                MainPortTimeouts::DEFAULT,
            ),
        )
        .await
        .ok()
    }

    #[tokio::test(start_paused = true)]
    async fn only_unauthenticated_connections_time_out() {
        let pool = Pool::new(9);
        let connection_permits = ConnectionPermits::new(9, Registry::default());
        let started = tokio::time::Instant::now();
        assert_eq!(
            disconnect_reason(&pool, &connection_permits, client(false)).await,
            Some(DisconnectReason::NoRequest)
        );
        assert_eq!(started.elapsed().as_secs(), 5);
        assert_eq!(
            disconnect_reason(&pool, &connection_permits, client(true)).await,
            Some(DisconnectReason::AuthenticationTimeout)
        );
        assert_eq!(started.elapsed().as_secs(), 20);
        assert_eq!(
            disconnect_reason(&pool, &connection_permits, authenticated_client()).await,
            None
        );
    }

    #[tokio::test(start_paused = true)]
    async fn authenticated_and_unauthenticated_connections_have_separate_limits() {
        let pool = Pool::new(1);
        let connection_permits = ConnectionPermits::new(1, Registry::default());
        let outcomes = tokio::join!(
            disconnect_reason(&pool, &connection_permits, client(true)),
            disconnect_reason(&pool, &connection_permits, authenticated_client()),
            disconnect_reason(&pool, &connection_permits, authenticated_client()),
            disconnect_reason(&pool, &connection_permits, client(true)),
        );
        assert_eq!(
            outcomes,
            (
                Some(DisconnectReason::Evicted),
                None,
                Some(DisconnectReason::ConnectionLimit),
                Some(DisconnectReason::AuthenticationTimeout)
            )
        );
    }
}
