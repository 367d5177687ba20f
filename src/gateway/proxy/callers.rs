//! Callers with a name: programs and people that present a token at the gateway's port, and may use the
//! resources that the token allows.
//!
//! ```text
//! CONNECT site-1.orders:5432 ─ token? right? ─▶ session opened ─▶ 200, then bytes    one session    curl, ssh, drivers
//! GET /tunnel                ─ token? ─▶ 101 ─▶ tunnel: right? ─▶ sessions           any number     `warren connect`
//! ```
//!
//! The gateway checks the tokens of connected callers twice a second. When a token was deleted or replaced, or has expired, its
//! sessions are cut. Every gateway does this for itself.

use std::{
    collections::BTreeMap,
    hash::RandomState,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use axum::{
    body::Body,
    http::{HeaderMap, HeaderValue, Request, Response, header},
};
use hyper::body::Incoming;
use rustls::ServerConfig;
use tokio::{sync::Semaphore, time::timeout};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use warren_core::{domain::Domain, rate_limit::RateLimit};
use warren_identity::{AccessKeys, CookieKey, access_key::access_key_of};
use warren_net::{
    admission::{Pool, Ticket},
    limiter::KeyedLimiter,
};
use warren_store::{Store, clock::now_ms};
use warren_tunnel::{Budget, Bundles, Config, Handle, Role, websocket::Side};

use crate::{dispatch::Dispatcher, ends, registry::Registry, requester::Requester, tokens::TokenLookup};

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

use names::CallerTls;
pub(crate) use names::Named;
use passes::Passes;
use refused::Refused;
use who::Who;

/// Path where callers ask which resources they may use.
pub(crate) const ENDPOINTS_PATH: &str = "/endpoints";
/// Tunnels of callers at once.
const TUNNELS_MAX: usize = 10_000;
/// Tunnels of one caller at once. A process has one.
const TUNNELS_EACH_MAX: usize = 100;
const CLOSE_WITHIN: Duration = Duration::from_secs(2);

/// Lets callers in by their tokens. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Callers {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    store: Store,
    registry: Registry,
    dispatcher: Dispatcher,
    passes: Passes,
    /// For programs that sign, and send no token.
    access_keys: AccessKeys,
    cookie_key: CookieKey,
    tokens: TokenLookup,
    bundles: Bundles,
    /// Random for each process, so that no caller can ask for another one's sessions.
    keys: RandomState,
    /// Grows from one start of the gateway to the next.
    boot: u64,
    connections: AtomicU64,
    /// By connection, with the hash of the caller's token.
    tunnels: Mutex<BTreeMap<u64, ([u8; 32], Handle)>>,
    /// Connections that have not authenticated yet, on all of the gateway's ports.
    unauthenticated: Pool,
    greetings: logins::Greetings,
    ahead: logins::Ahead,
    answers: logins::Answers,
    cancels: Mutex<RateLimit<IpAddr>>,
    /// Connections to HTTP applications. One address gets four fifths of the places.
    visitors: KeyedLimiter<IpAddr>,
    kept: web::Kept,
    /// `None` where nobody can log in.
    tls: Option<CallerTls>,
    domain: Option<Domain>,
    /// The port of the gateway's public URL, which a load balancer may map to the listening port.
    public_port: Option<u16>,
    /// Whether callers from a resource's networks need no token at its host name.
    admits_networks: bool,
    room: Arc<Semaphore>,
    tasks: TaskTracker,
    draining: CancellationToken,
}

/// The domain of resource host names, and whether callers from a resource's allowed networks need no token there.
type HostNames = (Domain, bool);

impl Callers {
    /// `machine` and `budget` are for the callers' tunnels. `tls` is for logins. Resources have host names below `domain`, where
    /// callers from their networks need no token if the flag beside it says so. After `draining`, no caller is let in.
    pub fn new(
        (store, access_keys, cookie_key): (Store, AccessKeys, CookieKey),
        registry: Registry,
        dispatcher: Dispatcher,
        (machine, budget): (Config, Budget),
        (tls, domain, public_port): (Option<Arc<ServerConfig>>, Option<HostNames>, Option<u16>),
        unauthenticated: Pool,
        draining: CancellationToken,
    ) -> Self {
        let (domain, admits_networks) =
            domain.map_or((None, false), |(domain, admits)| (Some(domain), admits));
        let shared = Shared {
            tokens: TokenLookup::new(store.clone()),
            store,
            registry,
            dispatcher,
            passes: Passes::default(),
            access_keys,
            cookie_key,
            bundles: Bundles::on(Side::Server, Role::Agent, machine, budget),
            keys: RandomState::new(),
            boot: now_ms(),
            connections: AtomicU64::new(0),
            tunnels: Mutex::default(),
            greetings: logins::Greetings::default(),
            ahead: logins::Ahead::default(),
            answers: logins::Answers::default(),
            cancels: Mutex::new(RateLimit::per_second(logins::CANCELS_PER_SECOND)),
            // Unauthenticated connections hold these slots too, and must not use up those of valid callers.
            visitors: KeyedLimiter::fair_share(web::VISITORS_MAX + unauthenticated.capacity(), 4),
            unauthenticated,
            kept: web::Kept::default(),
            tls: tls.map(CallerTls::new),
            domain,
            public_port,
            admits_networks,
            room: Arc::new(Semaphore::new(TUNNELS_MAX)),
            tasks: TaskTracker::new(),
            draining,
        };
        Self { shared: Arc::new(shared) }
    }

    /// The pool of connections that have not authenticated yet.
    pub(crate) fn unauthenticated(&self) -> &Pool {
        &self.shared.unauthenticated
    }

    /// Admits a connection that was just accepted. It holds the ticket until it authenticates or closes.
    pub(crate) fn admit(&self, from: SocketAddr) -> Ticket {
        self.shared.unauthenticated.admit(from.ip())
    }

    /// Keeps up to `each_max` sessions ready for a program that logs in again and again.
    pub fn keep_ahead(&self, each_max: usize) {
        self.shared.ahead.keep(each_max);
    }

    /// Ends the sessions of callers whose tokens are no longer valid. Never ends by itself.
    pub async fn watch(&self) {
        self.shared.passes.watch(&self.shared.store).await;
    }

    /// Takes no new sessions, and lets open ones end until `deadline`. Returns how many were cut.
    pub async fn drain(&self, deadline: Duration) -> usize {
        ends::drain(&self.shared.bundles, &self.shared.handles(), deadline).await
    }

    /// Closes every tunnel, and waits briefly until the callers are notified.
    pub async fn close(&self) {
        ends::close(&self.shared.handles());
        self.shared.tasks.close();
        drop(timeout(CLOSE_WITHIN, self.shared.tasks.wait()).await);
    }

    /// Whether a request is a caller's. Requests of agents and gateways bring a certificate, and no token.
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
                Asks::Session => self.shared.connect(request, who, from.address).await,
                Asks::Tunnel => self.shared.clone().tunnel(request, who, from.address),
                Asks::Ways => Ok(self.shared.ways(&who)),
            },
            Err(refused) => Err(refused),
        };
        answered.unwrap_or_else(|refused| {
            let host = request.uri().host().filter(|_| asks == Asks::Session);
            let wanted = host.and_then(|host| self.shared.resource_named(host));
            self.shared.report_http(&refused, from.address, wanted.as_ref());
            refused.into_response(matches!(asks, Asks::Session))
        })
    }

    async fn let_in(&self, headers: &HeaderMap, from: &Requester) -> Result<Who, Refused> {
        if self.shared.draining.is_cancelled() {
            return Err(Refused::Stopping);
        }
        let who = self.shared.identify(headers).await?;
        from.standing.prove();
        Ok(who)
    }
}

/// What a caller asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Asks {
    Session,
    Tunnel,
    Ways,
}

impl Shared {
    fn handles(&self) -> Vec<Handle> {
        self.lock().values().map(|(_, handle)| handle.clone()).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, ([u8; 32], Handle)>> {
        self.tunnels.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn next_connection(&self) -> u64 {
        self.connections.fetch_add(1, Relaxed) + 1
    }

    /// What the caller may use, as JSON.
    fn told_ways(&self, who: &Who) -> String {
        serde_json::json!({ "caller": &*who.name, "endpoints": self.ways_of(who) }).to_string()
    }

    /// The keys by which programs of S3 sign, as JSON.
    fn told_keys(&self, who: &Who) -> String {
        let (access, secret) = (access_key_of(&who.token_hash), self.access_keys.secret_of(&who.token_hash));
        serde_json::json!({ "access_key": access, "secret_key": secret }).to_string()
    }

    fn ways(&self, who: &Who) -> Response<Body> {
        let mut response = Response::new(Body::from(self.told_ways(who) + "\n"));
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        response
    }
}
