//! Authenticates callers by their tokens and connects them to the resources that they may use.
//!
//! | A caller connects with | Served by |
//! |---|---|
//! | A login protocol, on a resource's port, by SNI or on the main port | [`LoginServer`] |
//! | HTTP, on a resource's port or by SNI | [`HttpFrontend`] |
//! | `CONNECT site-1.orders:5432`, for one session | [`connect`] |
//! | `GET /tunnel` (`warren connect`), for any number of sessions | [`CallerTunnels`] |
//!
//! All of them use the [`Authenticator`] and the [`ResourceResolver`]. Each gateway revalidates the tokens of its
//! connected callers twice a second, and closes the sessions of any that were deleted, replaced or have expired.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use axum::{
    body::Body,
    http::{HeaderMap, HeaderValue, Request, Response, header},
};
use hyper::body::Incoming;
use rustls::ServerConfig;
use tokio::{net::TcpStream, time::timeout};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use warren_core::{
    config::{Engine, Speaks},
    domain::Domain,
};
use warren_identity::{AccessKeys, CookieKey};
use warren_net::admission::{Pool, Ticket};
use warren_protocols::frontend::ClientConnection;
use warren_store::Store;
use warren_tunnel::{Budget, Config};

use crate::{dispatch::Dispatcher, ends, registry::Registry, requester::Requester, sessions::Wanted};

mod authn;
mod connect;
mod logins;
mod names;
mod passes;
mod places;
mod refused;
mod rejections;
#[cfg(test)]
mod tests;
mod tunnel;
mod web;
mod who;

use authn::Authenticator;
use logins::LoginServer;
pub(crate) use names::Named;
use places::ResourceResolver;
use refused::Refused;
use rejections::RejectionReporter;
use tunnel::CallerTunnels;
use web::HttpFrontend;
use who::Who;

/// The path at which callers list the resources that they may use.
pub(crate) const ENDPOINTS_PATH: &str = "/endpoints";
/// How long shutdown waits for the callers' tasks to end.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Routes each caller's connection to the component that serves it. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Callers {
    services: Services,
    logins: Arc<LoginServer>,
    http: Arc<HttpFrontend>,
    tunnels: Arc<CallerTunnels>,
    /// For TCP resources that are selected by SNI.
    tcp_tls: Arc<ServerConfig>,
    /// Connections that have not authenticated yet, on all of the gateway's ports.
    unauthenticated: Pool,
}

/// The settings of [`Callers`].
#[derive(Debug)]
pub struct CallersConfig {
    /// Derives S3 secret keys from token hashes.
    pub access_keys: AccessKeys,
    /// Encrypts browser session cookies.
    pub cookie_key: CookieKey,
    /// Must have no ALPN IDs and request no client certificates. Each protocol derives its own from it.
    pub tls: Arc<ServerConfig>,
    /// The protocol settings of caller tunnels.
    pub tunnel: Config,
    /// The memory that all caller tunnels share.
    pub tunnel_budget: Budget,
    /// The parent domain of the resources' host names.
    pub domain: Option<Domain>,
    /// Whether clients from a resource's allowed networks need no token at its host name.
    pub trust_source_networks: bool,
    /// The port of the gateway's public URL, which a load balancer may map to the listening port.
    pub public_port: Option<u16>,
    /// Limits the connections that have not authenticated yet.
    pub unauthenticated: Pool,
    /// Maximum number of preconnected sessions per caller and set of login parameters. 0 disables them.
    pub max_preconnected: usize,
}

/// What the login server, the HTTP frontend and caller tunnels all depend on. Cheap to clone.
#[derive(Debug, Clone)]
struct Services {
    authenticator: Arc<Authenticator>,
    resolver: Arc<ResourceResolver>,
    rejections: Arc<RejectionReporter>,
    dispatcher: Dispatcher,
    tasks: TaskTracker,
    draining: CancellationToken,
}

impl Callers {
    /// Creates the components. After `draining` is canceled, new tunnels and `CONNECT` requests are rejected.
    pub fn new(
        config: CallersConfig,
        store: Store,
        registry: Registry,
        dispatcher: Dispatcher,
        draining: CancellationToken,
    ) -> Self {
        let authenticator = Arc::new(Authenticator::new(store, config.access_keys));
        let resolver = Arc::new(ResourceResolver {
            registry: registry.clone(),
            dispatcher: dispatcher.clone(),
            passes: authenticator.passes.clone(),
            domain: config.domain,
            trust_source_networks: config.trust_source_networks,
        });
        let rejections = Arc::new(RejectionReporter { registry, sessions: dispatcher.sessions().clone() });
        let services =
            Services { authenticator, resolver, rejections, dispatcher, tasks: TaskTracker::new(), draining };
        let logins = Arc::new(LoginServer::new(services.clone(), &config.tls, config.max_preconnected));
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
            config.tunnel,
            config.tunnel_budget,
        ));
        Self { services, logins, http, tunnels, tcp_tls: config.tls, unauthenticated: config.unauthenticated }
    }

    /// The pool of connections that have not authenticated yet.
    pub(crate) fn unauthenticated(&self) -> &Pool {
        &self.unauthenticated
    }

    /// Admits a connection that was just accepted. It holds the ticket until it authenticates or closes.
    pub(crate) fn admit(&self, from: SocketAddr) -> Ticket {
        self.unauthenticated.admit(from.ip())
    }

    /// Returns the login protocol of a connection to the main port that starts with `first_byte`.
    pub(crate) fn detect(&self, first_byte: u8) -> Option<Engine> {
        self.logins.detect(first_byte)
    }

    /// Spawns a task to serve a connection to the main port whose protocol was [detected](Self::detect).
    pub(crate) fn serve_detected(
        &self,
        socket: TcpStream,
        from: SocketAddr,
        protocol: Engine,
        ticket: Ticket,
    ) {
        let client = ClientConnection::Tcp(socket);
        self.services.tasks.spawn(self.logins.clone().serve(protocol, client, from, None, ticket));
    }

    /// Spawns a task to serve a connection to the port of a login or HTTP resource.
    pub(crate) fn log_in(&self, socket: TcpStream, from: SocketAddr, wanted: Wanted, ticket: Ticket) {
        let tasks = &self.services.tasks;
        match self.services.dispatcher.speaks(&wanted) {
            Some(Speaks::Login(protocol)) => {
                let client = ClientConnection::Tcp(socket);
                tasks.spawn(self.logins.clone().serve(protocol, client, from, Some(wanted), ticket));
            }
            Some(Speaks::Http) => {
                tasks.spawn(self.http.clone().serve_port(socket, from, wanted, ticket));
            }
            // The resource has just been changed or deleted.
            None => {}
        }
    }

    /// Closes the sessions of callers whose tokens become invalid. Never returns.
    pub async fn watch(&self) {
        self.services.authenticator.run_revocation().await;
    }

    /// Refuses new sessions on caller tunnels and waits up to `deadline` for open ones to end. Returns how
    /// many were reset.
    pub async fn drain(&self, deadline: Duration) -> usize {
        self.tunnels.drain(deadline).await
    }

    /// Closes every tunnel, and waits briefly until the callers are notified.
    pub async fn close(&self) {
        self.tunnels.close();
        self.services.tasks.close();
        drop(timeout(CLOSE_TIMEOUT, self.services.tasks.wait()).await);
    }

    /// Returns whether a request has an authorization header. Agents and peer gateways use client
    /// certificates instead.
    pub(crate) fn brings_token(headers: &HeaderMap) -> bool {
        headers.contains_key(header::AUTHORIZATION) || headers.contains_key(header::PROXY_AUTHORIZATION)
    }

    /// Answers a request for a session, for a tunnel, or for the list of usable resources.
    pub(crate) async fn answer(
        &self,
        request: &mut Request<Incoming>,
        from: &Requester,
        asks: Asks,
    ) -> Response<Body> {
        // Any page can open a WebSocket to this port, and the browser would attach cached Basic credentials.
        if request.headers().contains_key(header::ORIGIN) {
            let refusal = warren_protocols::http::BrowserRefusal::CrossOrigin;
            crate::metrics::refused_call(refusal.reason());
            return ends::refused(refusal.status(), refusal.reason(), "web pages cannot use this endpoint");
        }
        let answered = match self.let_in(request.headers(), from).await {
            Ok(who) => match asks {
                Asks::Session => self.connect(request, who, from.address).await,
                Asks::Tunnel => self.tunnels.accept(request, who, from.address),
                Asks::Ways => Ok(self.endpoints_response(&who)),
            },
            Err(refused) => Err(refused),
        };
        answered.unwrap_or_else(|refused| {
            let host = request.uri().host().filter(|_| asks == Asks::Session);
            let wanted = host.and_then(|host| self.services.resolver.resource_named(host));
            self.services.rejections.report_http(&refused, from.address, wanted.as_ref());
            refused.into_response(matches!(asks, Asks::Session))
        })
    }

    async fn let_in(&self, headers: &HeaderMap, from: &Requester) -> Result<Who, Refused> {
        if self.services.draining.is_cancelled() {
            return Err(Refused::Stopping);
        }
        let who = self.services.authenticator.identify(headers).await?;
        from.standing.prove();
        Ok(who)
    }

    fn endpoints_response(&self, who: &Who) -> Response<Body> {
        let mut response = Response::new(Body::from(self.services.resolver.endpoints_json(who) + "\n"));
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        response
    }
}

/// The type of a caller's request to the main port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Asks {
    Session,
    Tunnel,
    Ways,
}
