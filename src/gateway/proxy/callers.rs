//! Authenticates callers by their tokens and connects them to the resources that they may use.
//!
//! | A caller connects with | Served by |
//! |---|---|
//! | A login protocol, on a resource's port, by SNI or on the main port | [`LoginServer`] |
//! | HTTP, on a resource's port or by SNI | [`HttpFrontend`] |
//! | `CONNECT site-1.orders:5432`, for one session | [`Callers`] |
//! | `GET /tunnel` (`warren connect`), for any number of sessions | [`CallerTunnels`] |
//!
//! All of them use the [`Authenticator`] and the [`ResourceResolver`]. Each gateway revalidates the
//! tokens of its connected callers twice a second, and passes any change on to their sessions.

use std::{error::Error, net::SocketAddr, sync::Arc, time::Duration};

use axum::{
    body::Body,
    http::{HeaderMap, Request, Response, Version, header},
    response::IntoResponse,
};
use hyper::body::Incoming;
use rustls::ServerConfig;
use tokio::{net::TcpStream, time::timeout};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::debug;
use warren_access::{
    Access, AccessRequest, Credential, Denial, EntryPoint, Port, Principal,
    token_auth::Authenticator,
};
use warren_core::{
    config::{LoginProtocol, Protocol, resource_hostname::Domain},
    id::GatewayId,
    net::trusted_proxies::TrustedProxies,
    timeouts,
};
use warren_fleet::{
    client::{error_response::rejection_response, info::ClientInfo},
    registry::Registry,
    resource_key::ResourceKey,
};
use warren_identity::CookieKey;
use warren_net::{
    preauth_pool::{Pool, Ticket},
    tls::TlsStream,
};
use warren_protocols::{frontend::ClientConnection, stream::ProxyStream};
use warren_tunnel::{Budget, Config, accept_websocket::PendingUpgrade};

use crate::{
    dispatch::{Dispatcher, SessionPurpose},
    tcp_check::{TCP_CHECK_WINDOW, is_tcp_check},
};
use cli_tunnels::CallerTunnels;
use error::CallerError;
use http::HttpFrontend;
use logins::{LoginRoute, LoginServer};
use resolve::ResourceResolver;

mod cli_tunnels;
mod error;
mod http;
mod logins;
mod port_handler;
mod rejections;
mod resolve;
mod sni;
#[cfg(test)]
mod tests;

pub(crate) use sni::SniRoute;

/// The path at which callers list the resources that they may use.
pub(crate) const ENDPOINTS_PATH: &str = "/endpoints";

/// Routes each caller's connection to the component that serves it. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Callers {
    services: Arc<CallerServices>,
    logins: Arc<LoginServer>,
    http: Arc<HttpFrontend>,
    tunnels: Arc<CallerTunnels>,
    /// The TLS config for TCP resources that are selected by SNI.
    tcp_tls: Arc<ServerConfig>,
    /// Connections that have not authenticated yet, on all of the gateway's ports.
    unauthenticated: Pool,
}

/// The settings of [`Callers`].
#[derive(Debug)]
pub struct CallersConfig {
    /// This gateway's ID.
    pub gateway: GatewayId,
    /// Encrypts browser session cookies.
    pub cookie_key: CookieKey,
    /// The base TLS config, from which each protocol derives its own. It must have no ALPN IDs and
    /// must not request client certificates.
    pub tls: Arc<ServerConfig>,
    /// The protocol settings of caller tunnels.
    pub tunnel: Config,
    /// The memory that all caller tunnels share.
    pub tunnel_budget: Budget,
    /// The parent domain of the resources' host names.
    pub domain: Option<Domain>,
    /// Whether clients in a resource's allowed networks may connect to the resource's host name
    /// without a token.
    pub trust_source_networks: bool,
    /// The load balancers that may report a client's address.
    pub trusted_proxies: TrustedProxies,
    /// The port of the gateway's public URL, which a load balancer may map to the listening port.
    pub public_port: Option<u16>,
    /// Limits the connections that have not authenticated yet.
    pub unauthenticated: Pool,
}

/// What the login server, the HTTP frontend and caller tunnels all depend on.
#[derive(Debug)]
struct CallerServices {
    authenticator: Authenticator,
    resolver: ResourceResolver,
    trusted_proxies: TrustedProxies,
    dispatcher: Arc<Dispatcher>,
    tasks: TaskTracker,
    draining: CancellationToken,
    /// Canceled once each HTTP response should be the last on its connection.
    keep_alive_ended: CancellationToken,
}

impl CallerServices {
    /// Returns the access of a caller that has selected a resource by name.
    fn named_access(
        &self,
        key: ResourceKey,
        from: SocketAddr,
        credential: Arc<Credential>,
    ) -> Access {
        let protocol = self.dispatcher.registry.protocol(&key);
        self.dispatcher.access(
            AccessRequest {
                key,
                from,
                entry: EntryPoint::Authenticated,
                protocol,
            },
            Some(credential),
        )
    }
}

impl Callers {
    /// Creates the components. After `draining` is canceled, new tunnels and `CONNECT` requests are
    /// rejected.
    pub fn new(
        config: CallersConfig,
        authenticator: Authenticator,
        registry: Registry,
        dispatcher: Arc<Dispatcher>,
        draining: CancellationToken,
    ) -> Self {
        let resolver = ResourceResolver {
            registry,
            dispatcher: dispatcher.clone(),
            revocations: authenticator.revocations.clone(),
            domain: config.domain,
            trust_source_networks: config.trust_source_networks,
        };
        let services = Arc::new(CallerServices {
            authenticator,
            resolver,
            trusted_proxies: config.trusted_proxies,
            dispatcher,
            tasks: TaskTracker::new(),
            keep_alive_ended: draining.child_token(),
            draining,
        });

        let logins = Arc::new(LoginServer::new(services.clone(), &config.tls));
        let http = Arc::new(HttpFrontend::new(
            services.clone(),
            &config.tls,
            config.cookie_key,
            config.public_port,
            config.unauthenticated.capacity(),
        ));
        let tunnels = Arc::new(CallerTunnels::new(
            services.clone(),
            logins.clone(),
            http.clone(),
            config.gateway,
            config.tunnel,
            config.tunnel_budget,
        ));

        Self {
            services,
            logins,
            http,
            tunnels,
            tcp_tls: config.tls,
            unauthenticated: config.unauthenticated,
        }
    }

    pub(crate) fn trusted_proxies(&self) -> &TrustedProxies {
        &self.services.trusted_proxies
    }

    /// The pool of connections that have not authenticated yet.
    pub(crate) fn unauthenticated_pool(&self) -> &Pool {
        &self.unauthenticated
    }

    /// Adds a newly accepted connection to the pool of unauthenticated connections. The connection
    /// holds the returned ticket until it authenticates or closes.
    pub(crate) fn admit_unauthenticated(&self, remote_addr: SocketAddr) -> Ticket {
        self.unauthenticated.admit(remote_addr.ip())
    }

    /// Returns the login protocol of a connection to the main port that starts with `first_byte`.
    pub(crate) fn detect_login_protocol(&self, first_byte: u8) -> Option<LoginProtocol> {
        self.logins.detect_protocol(first_byte)
    }

    /// Spawns a task to serve a connection to the main port whose login protocol was detected from
    /// its first byte.
    pub(crate) fn serve_detected_login(
        &self,
        socket: TcpStream,
        remote_addr: SocketAddr,
        protocol: LoginProtocol,
        ticket: Ticket,
    ) {
        let client = ClientConnection::Tcp(socket);
        self.services.tasks.spawn(self.logins.clone().serve(
            protocol,
            client,
            remote_addr,
            LoginRoute::default(),
            ticket,
        ));
    }

    /// Spawns a task to serve a connection to the port of a login or HTTP resource.
    pub(crate) fn serve_resource_port(
        &self,
        socket: TcpStream,
        remote_addr: SocketAddr,
        protocol: Protocol,
        port: Port,
    ) {
        let ticket = self.admit_unauthenticated(remote_addr);
        let tasks = &self.services.tasks;

        match protocol {
            Protocol::Login(protocol) => {
                let route = LoginRoute {
                    resource: Some(port.key),
                    server_name: None,
                    lease: port.lease,
                };
                tasks.spawn(self.logins.clone().serve(
                    protocol,
                    ClientConnection::Tcp(socket),
                    remote_addr,
                    route,
                    ticket,
                ));
            }
            Protocol::Http => {
                tasks.spawn(
                    self.http
                        .clone()
                        .serve_port(socket, remote_addr, port, ticket),
                );
            }
        }
    }

    /// Spawns a task to reject a connection to a resource's port. A load balancer is often outside
    /// the allowed networks, so its health checks are not recorded.
    pub(crate) fn deny(&self, socket: TcpStream, access: Access, denial: Denial) {
        let mut ticket = self.admit_unauthenticated(access.request.from);
        let dispatcher = self.services.dispatcher.clone();
        self.services.tasks.spawn(async move {
            let is_check = tokio::select! {
                is_check = timeout(TCP_CHECK_WINDOW, is_tcp_check(&socket)) => matches!(is_check, Ok(Ok(true) | Err(_))),
                () = ticket.evicted() => false,
            };
            if is_check {
                // This fails only if the client has already reset the connection.
                let _ = socket.set_zero_linger();
            } else {
                dispatcher.reset_denied_caller(socket, &access, denial);
            }
        });
    }

    /// Closes the sessions of callers whose tokens become invalid. Never returns.
    pub async fn revalidate_tokens_forever(&self) {
        self.services
            .authenticator
            .revalidate_tokens_forever()
            .await;
    }

    /// Tells the clients of caller tunnels to dial this process's successor.
    pub fn announce_handover(&self) {
        self.tunnels.announce_handover();
    }

    /// Has busy HTTP clients reconnect ahead of a drain. Closing an idle connection can race with
    /// its next request (RFC 9112, section 9.5), which a response with `Connection: close` cannot.
    pub fn end_keep_alive(&self) {
        self.services.keep_alive_ended.cancel();
    }

    /// Returns whether any connection has yet to authenticate.
    pub fn has_unauthenticated_connections(&self) -> bool {
        !self.unauthenticated.is_empty()
    }

    /// Refuses new sessions on caller tunnels and waits up to `deadline` for open ones to end.
    /// Returns how many were reset.
    pub async fn drain(&self, deadline: Duration) -> usize {
        self.tunnels.drain(deadline).await
    }

    /// Closes every tunnel, and waits briefly until the callers are notified.
    pub async fn close(&self) {
        self.tunnels.close();
        self.services.tasks.close();
        drop(timeout(timeouts::CLOSE, self.services.tasks.wait()).await);
    }

    /// Returns whether a request has an authorization header. Agents and peer gateways use client
    /// certificates instead.
    pub(crate) fn has_authorization_header(headers: &HeaderMap) -> bool {
        headers.contains_key(header::AUTHORIZATION)
            || headers.contains_key(header::PROXY_AUTHORIZATION)
    }

    /// Answers a request for a session, for a tunnel, or for the list of usable resources.
    pub(crate) async fn handle_request(
        &self,
        request: &mut Request<Incoming>,
        client: &ClientInfo,
        kind: CallerRequestKind,
    ) -> Response<Body> {
        // Any page can open a WebSocket to this port, and the browser would attach cached Basic
        // credentials.
        if request.headers().contains_key(header::ORIGIN) {
            let refusal = warren_protocols::http::BrowserRefusal::CrossOrigin;
            warren_fleet::metrics::count_rejected_request(refusal.reason());
            return rejection_response(
                refusal.status(),
                refusal.reason(),
                "web pages cannot use this endpoint",
            );
        }

        let result = match self.authenticate(request.headers(), client).await {
            Ok(principal) => match kind {
                CallerRequestKind::Connect => {
                    self.handle_connect(request, principal, client.address)
                        .await
                }
                CallerRequestKind::Tunnel => {
                    self.tunnels.accept(request, principal, client.address)
                }
                CallerRequestKind::Endpoints => Ok(self.endpoints_response(&principal)),
            },
            Err(error) => Err(error),
        };

        result.unwrap_or_else(|error| {
            let key = match request.uri().host() {
                Some(host) if kind == CallerRequestKind::Connect => {
                    self.services.resolver.resolve_for_rejection_record(host)
                }
                _ => None,
            };

            let context = self
                .services
                .report_http_rejection(&error, client.address, key.as_ref());
            error.into_response(&context, matches!(kind, CallerRequestKind::Connect))
        })
    }

    /// Whether a request for a tunnel has a valid token.
    pub(crate) async fn is_authenticated(&self, headers: &HeaderMap, client: &ClientInfo) -> bool {
        !headers.contains_key(header::ORIGIN) && self.authenticate(headers, client).await.is_ok()
    }

    async fn authenticate(
        &self,
        headers: &HeaderMap,
        client: &ClientInfo,
    ) -> Result<Principal, CallerError> {
        if self.tunnels.is_stopping() {
            return Err(CallerError::Stopping);
        }
        let principal = self
            .services
            .authenticator
            .authenticate_headers(headers)
            .await?;
        client.auth_state.mark_authenticated(principal.tenant);
        Ok(principal)
    }

    fn endpoints_response(&self, principal: &Principal) -> Response<Body> {
        let json = self.services.resolver.endpoints_json(principal) + "\n";
        ([(header::CONTENT_TYPE, "application/json")], json).into_response()
    }
}

/// The type of a caller's request to the main port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallerRequestKind {
    Connect,
    Tunnel,
    Endpoints,
}

/// Serves HTTP `CONNECT` requests (RFC 9110, section 9.3.6), each of which opens one session.
///
/// For a TCP resource, the gateway responds after the agent has reached the target, so the response
/// can report a failure. Other resources report failures in their own protocol.
impl Callers {
    async fn handle_connect(
        &self,
        request: &mut Request<Incoming>,
        principal: Principal,
        remote_addr: SocketAddr,
    ) -> Result<Response<Body>, CallerError> {
        if request.version() != Version::HTTP_11 {
            return Err(CallerError::HttpVersion);
        }

        let authority = request.uri().authority();
        let host = authority.map_or("", |authority| authority.host());
        let port = authority.and_then(|authority| authority.port_u16());

        let services = &self.services;
        let resource_key = services.resolver.resolve(&principal, host, port)?;
        let access = services.named_access(
            resource_key,
            remote_addr,
            services.authenticator.revocations.track(principal),
        );

        let dispatcher = &services.dispatcher;
        let tasks = &services.tasks;
        match access.request.protocol {
            Some(Protocol::Login(protocol)) => {
                let upgrading = PendingUpgrade::from_request(request);
                tasks.spawn(
                    self.logins
                        .clone()
                        .serve_connect(protocol, upgrading, access),
                );
            }
            Some(Protocol::Http) => {
                tasks.spawn(
                    self.http
                        .clone()
                        .serve_connect(PendingUpgrade::from_request(request), access),
                );
            }
            None => {
                let session = dispatcher
                    .open_session(access, SessionPurpose::Plain)
                    .await
                    .map_err(CallerError::OpenFailed)?;

                let upgrading = PendingUpgrade::from_request(request);
                tasks.spawn(async move {
                    match upgrading.into_stream::<TlsStream>().await {
                        Ok(upgraded) => {
                            let client = ProxyStream::new(upgraded.stream);
                            session.splice(client, upgraded.read_buf).await;
                        }
                        Err(error) => debug!(
                            %remote_addr,
                            error = &error as &dyn Error,
                            "caller disconnected before the CONNECT response was sent"
                        ),
                    }
                });
            }
        }

        Ok(Response::new(Body::empty()))
    }
}
