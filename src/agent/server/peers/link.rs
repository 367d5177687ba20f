//! Sends the requests for one peer over the path that its [`PathSelector`] chooses, and maintains
//! the relay connection and the probes that the selector asks for.

use std::{
    io,
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::{
    Method, Request, Response, Uri,
    client::conn::http2::{self, SendRequest},
    http::request::Parts,
};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::{
    sync::{Notify, watch},
    time::{sleep, timeout},
};
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status, body::Body};
use tower::{ServiceExt, service_fn};
use warren_agent_records::metrics;
use warren_core::{id::AgentId, limits::backoff::Backoff};
use warren_group::PeerChannel;
use warren_identity::ca::agent_server_name;
use warren_tunnel::{SessionError, peer_relay};

use super::{
    path_selector::{PathSelector, PeerPath},
    relay_endpoint::RelayEndpoint,
    site_key_binding::Side,
};
use crate::{identity::enrollment_client::error_chain, timeouts::PeerLinkTimeouts};

const PING_METHOD: &str = "/warren.v1.Peer/Ping";
const APPEND_METHOD: &str = "/warren.v1.Peer/Append";
/// The methods that may be sent over both paths at once. Raft tolerates duplicated and delayed
/// messages.
const IDEMPOTENT_METHODS: [&str; 3] = [PING_METHOD, APPEND_METHOD, "/warren.v1.Peer/Vote"];
/// A method that does not exist. The peer's error proves that the path works, and costs it no work.
const PROBE_METHOD: &str = "/warren.v1.Peer/ProbePath";
/// Larger requests are not duplicated, because their size alone can delay the response. In bytes.
const MAX_HEDGED_BYTES: usize = 64 << 10;
/// The ping gets this many round trips in addition, because it crosses two uplinks that may be full.
const KEEPALIVE_RTTS: u32 = 12;

type PeerResult = Result<Response<Body>, Status>;

/// Both paths to a peer at one address.
#[derive(Debug)]
pub(super) struct PeerLink {
    peer: AgentId,
    address: String,
    state: Mutex<LinkState>,
    /// The HTTP/2 connection through the relay, while it is up.
    relay: watch::Sender<Option<SendRequest<Body>>>,
    /// Notified when the direct path becomes suspect, or the relay comes up.
    changed: Notify,
    timeouts: PeerLinkTimeouts,
}

#[derive(Debug)]
struct LinkState {
    selector: PathSelector,
    /// The channel of the latest request. Probes use it too, so that traffic returns to a warm
    /// connection.
    direct: PeerChannel,
    last_used: Instant,
    direct_error: String,
    /// Why the latest attempt to connect through the relay failed. Cleared when one succeeds.
    relay_failure: Option<RelayFailure>,
}

#[derive(Debug)]
struct RelayFailure {
    message: String,
    /// The gateway rejected the relay for lack of an approval.
    needs_approval: bool,
}

/// What status reports about a link.
#[derive(Debug)]
pub(super) struct LinkStatus {
    /// The link is in use, and its requests go through the relay.
    pub(super) is_relayed: bool,
    /// Why the direct path last failed.
    pub(super) direct_error: String,
    /// The direct path does not work, and the gateway has rejected the relay for lack of an
    /// approval.
    pub(super) needs_approval: bool,
}

/// Reports how long a relayed append was pending, also if its timeout cancels it.
struct AppendTimer<'a> {
    link: &'a PeerLink,
    start: Instant,
}

impl Drop for AppendTimer<'_> {
    fn drop(&mut self) {
        self.link
            .update_selector(|selector| selector.record_relay_wait(self.start.elapsed()));
    }
}

/// A request whose body is in memory, so that it can be sent on both paths.
struct BufferedRequest {
    head: Parts,
    body: Bytes,
}

impl BufferedRequest {
    fn copy(&self) -> Request<Body> {
        Request::from_parts(self.head.clone(), Body::new(Full::new(self.body.clone())))
    }
}

impl PeerLink {
    pub(super) fn new(peer: AgentId, address: &str, direct: PeerChannel) -> Self {
        let state = LinkState {
            selector: PathSelector::default(),
            direct,
            last_used: Instant::now(),
            direct_error: String::new(),
            relay_failure: None,
        };
        let address = address.to_owned();
        let relay = watch::Sender::new(None);
        Self {
            peer,
            address,
            state: Mutex::new(state),
            relay,
            changed: Notify::new(),
            timeouts: PeerLinkTimeouts::DEFAULT,
        }
    }

    /// Returns a channel that prefers `direct`, and keeps this link from closing.
    pub(super) fn channel(self: &Arc<Self>, direct: PeerChannel) -> PeerChannel {
        let mut state = self.state.lock();
        state.direct = direct.clone();
        state.last_used = Instant::now();
        let link = self.clone();
        PeerChannel::new(service_fn(move |request| {
            link.clone().send(direct.clone(), request)
        }))
    }

    pub(super) fn relay_delay(&self) -> Duration {
        self.state.lock().selector.relay_delay()
    }

    pub(super) fn status(&self) -> LinkStatus {
        let state = self.state.lock();
        let is_relay_unapproved = state
            .relay_failure
            .as_ref()
            .is_some_and(|failure| failure.needs_approval);

        LinkStatus {
            is_relayed: state.selector.active_path() == PeerPath::Relay
                && state.last_used.elapsed() < self.timeouts.in_use_window,
            direct_error: state.direct_error.clone(),
            needs_approval: is_relay_unapproved && state.selector.hedge_delay().is_zero(),
        }
    }

    /// Maintains the relay connection and probes the direct path, until the link is idle.
    pub(super) async fn run(&self, endpoint: &RelayEndpoint, tls: &Arc<ClientConfig>) {
        let idle = async {
            while self.idle_time() < self.timeouts.idle {
                sleep(self.timeouts.idle / 4).await;
            }
        };
        tokio::select! {
            () = self.maintain_relay(endpoint, tls) => {}
            () = self.probe_direct() => {}
            () = idle => {}
        }
        self.mark_relay_down();
    }

    fn idle_time(&self) -> Duration {
        self.state.lock().last_used.elapsed()
    }

    async fn send(self: Arc<Self>, direct: PeerChannel, request: Request<Body>) -> PeerResult {
        let (path, hedge_delay) = {
            let state = self.state.lock();
            (state.selector.active_path(), state.selector.hedge_delay())
        };
        if path == PeerPath::Relay {
            return self.send_relayed(request).await;
        }

        // Only a request that is safe to deliver twice may take both paths.
        if !IDEMPOTENT_METHODS.contains(&request.uri().path()) {
            return self.send_direct(&direct, request).await;
        }

        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let is_small = body.len() <= MAX_HEDGED_BYTES;
        let request = BufferedRequest { head, body };
        let mut first = pin!(self.send_direct(&direct, request.copy()));
        if !is_small {
            return first.await;
        }

        let early = timeout(hedge_delay, first.as_mut()).await.ok();
        // Never wait for the relay to connect after an error: a dead LAN peer must fail fast.
        match early {
            Some(Err(_)) if self.is_relay_up() => return self.send_relayed(request.copy()).await,
            Some(result) => return result,
            None => self.record_stall(None),
        }

        // The copy outlives this request's timeout, because a late heartbeat still prevents an
        // election.
        let mut second = tokio::spawn(self.clone().send_when_relay_is_up(request.copy()));
        let result = tokio::select! {
            result = first => result,
            Ok(Some(response)) = &mut second => return Ok(response),
        };

        if result.is_err()
            && self.is_relay_up()
            && !second.is_finished()
            && let Ok(Some(response)) = (&mut second).await
        {
            return Ok(response);
        }
        second.abort();
        result
    }

    async fn send_direct(&self, direct: &PeerChannel, request: Request<Body>) -> PeerResult {
        let started = Instant::now();
        let is_hedgeable = IDEMPOTENT_METHODS.contains(&request.uri().path());
        let status = match direct.clone().oneshot(request).await {
            Ok(response) => {
                let rtt = is_hedgeable.then(|| started.elapsed());
                self.update_selector(|selector| {
                    selector.record_direct_response(rtt, Instant::now())
                });
                return Ok(response);
            }
            Err(status) => status,
        };

        // A request's own deadline can be shorter than this peer's usual response time.
        if status.code() != Code::Cancelled {
            self.record_stall(Some(status.message()));
        }

        let state = self.state.lock();
        if state.selector.is_refusal_an_exit() {
            return Err(status);
        }
        // A new status hides a refused connection from exit detection.
        Err(Status::unavailable(match &state.relay_failure {
            Some(relay) => format!("{}; relay: {}", status.message(), relay.message),
            None => status.message().to_owned(),
        }))
    }

    async fn send_when_relay_is_up(
        self: Arc<Self>,
        request: Request<Body>,
    ) -> Option<Response<Body>> {
        let mut relay = self.relay.subscribe();
        let connected = async { relay.wait_for(Option::is_some).await.is_ok() };
        timeout(self.timeouts.hedge_connect, connected).await.ok()?;
        timeout(self.timeouts.hedge_response, self.send_relayed(request))
            .await
            .ok()?
            .ok()
    }

    async fn send_relayed(&self, mut request: Request<Body>) -> PeerResult {
        let connection = self.relay.borrow().clone();
        let mut connection = connection.ok_or_else(|| self.relay_status("not connected"))?;

        let ping_start = (request.uri().path() == PING_METHOD).then(Instant::now);
        let _timer = (request.uri().path() == APPEND_METHOD).then(|| AppendTimer {
            link: self,
            start: Instant::now(),
        });

        // HTTP/2 requires a scheme and an authority, which a gRPC client leaves to its channel.
        let uri = format!("http://peer.warren.internal{}", request.uri().path());
        *request.uri_mut() = uri
            .parse::<Uri>()
            .map_err(|_| self.relay_status("invalid method name"))?;

        let response = connection
            .send_request(request)
            .await
            .map_err(|error| self.relay_status(&error_chain(&error)))?;

        let rtt = ping_start.map(|start| start.elapsed());
        self.update_selector(|selector| selector.record_relay_response(rtt));
        Ok(response.map(Body::new))
    }

    fn relay_status(&self, cause: &str) -> Status {
        Status::unavailable(format!("relay to {} failed: {cause}", self.peer))
    }

    fn is_relay_up(&self) -> bool {
        self.relay.borrow().is_some()
    }

    fn wants_relay(&self) -> bool {
        self.state.lock().selector.wants_relay(Instant::now())
    }

    fn record_stall(&self, error: Option<&str>) {
        let mut state = self.state.lock();
        state.selector.record_direct_stall();
        if let Some(error) = error {
            error.clone_into(&mut state.direct_error);
        }
        drop(state);
        self.changed.notify_waiters();
    }

    fn update_selector(&self, update: impl FnOnce(&mut PathSelector)) {
        update(&mut self.state.lock().selector);
    }

    fn mark_relay_down(&self) {
        self.update_selector(PathSelector::record_relay_down);
        self.relay.send_replace(None);
    }

    /// Keeps the relay connected while the selector wants it. Never returns.
    async fn maintain_relay(&self, endpoint: &RelayEndpoint, tls: &Arc<ClientConfig>) {
        let mut backoff = Backoff::FAST;
        loop {
            let changed = self.changed.notified();
            if !self.wants_relay() {
                changed.await;
                continue;
            }

            let connected = timeout(
                self.timeouts.relay_connect,
                self.connect_relay(endpoint, tls),
            )
            .await
            .map_err(|_| {
                io::Error::new(
                    io::ErrorKind::TimedOut,
                    "no response from a gateway or the peer",
                )
            })
            .flatten();
            match connected {
                Ok(connection) => {
                    let since = Instant::now();
                    self.hold_while_wanted(connection).await;
                    self.mark_relay_down();

                    // A connection that ends at once backs off like a failure, or this would be a
                    // busy loop.
                    if since.elapsed() > self.timeouts.poll_interval {
                        backoff = Backoff::FAST;
                        continue;
                    }
                }
                Err(error) => self.record_relay_error(&error),
            }

            sleep(backoff.next_delay(rand::random())).await;
        }
    }

    /// Connects through the relay, and returns the task that drives the connection.
    async fn connect_relay(
        &self,
        endpoint: &RelayEndpoint,
        tls: &Arc<ClientConfig>,
    ) -> io::Result<AbortOnDropHandle<()>> {
        let stream = endpoint.open(self.peer).await?;
        let started = Instant::now();
        let mut stream = TlsConnector::from(tls.clone())
            .connect(agent_server_name(self.peer), stream)
            .await
            .map_err(warren_net::tls::describe_tls_error)?;
        let rtt = started.elapsed();

        let proofs = endpoint.binding.proofs(stream.get_ref().1, Side::Client)?;
        proofs.exchange(&mut stream).await?;

        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder
            .timer(TokioTimer::new())
            .keep_alive_interval(self.timeouts.keepalive_interval)
            .keep_alive_timeout(self.timeouts.keepalive + rtt * KEEPALIVE_RTTS);
        let (sender, connection) = builder
            .handshake::<_, Body>(TokioIo::new(stream))
            .await
            .map_err(io::Error::other)?;

        self.relay.send_replace(Some(sender));
        let mut state = self.state.lock();
        state.selector.record_relay_up(rtt);
        state.relay_failure = None;
        drop(state);
        self.changed.notify_waiters();

        let peer = self.peer;
        Ok(AbortOnDropHandle::new(tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(%peer, error = error_chain(&error), "relay connection lost");
            }
        })))
    }

    async fn hold_while_wanted(&self, mut connection: AbortOnDropHandle<()>) {
        loop {
            let has_ended = timeout(self.timeouts.poll_interval, &mut connection)
                .await
                .is_ok();
            if has_ended || !self.wants_relay() {
                return;
            }
        }
    }

    fn record_relay_error(&self, error: &io::Error) {
        ::metrics::counter!(metrics::RELAY_FAILURES_TOTAL).increment(1);
        let message = SessionError::from_io_error(error)
            .map_or_else(|| error_chain(error), |reset| reset.detail.clone());

        let mut state = self.state.lock();
        let is_new = state
            .relay_failure
            .as_ref()
            .is_none_or(|previous| previous.message != message);
        if is_new {
            tracing::info!(peer = %self.peer, error = message, "failed to reach peer through the relay, retrying");
        }

        state.relay_failure = Some(RelayFailure {
            message,
            needs_approval: peer_relay::is_approval_required(error),
        });
    }

    /// Probes the direct path whenever the selector asks for it. Never returns.
    async fn probe_direct(&self) {
        loop {
            let changed = self.changed.notified();
            let wait = self.state.lock().selector.time_until_probe(Instant::now());
            match wait {
                None => changed.await,
                Some(wait) if !wait.is_zero() => sleep(wait).await,
                Some(_) => self.probe_once().await,
            }
        }
    }

    async fn probe_once(&self) {
        let mut request = Request::new(Body::empty());
        *request.method_mut() = Method::POST;
        *request.uri_mut() = Uri::from_static(PROBE_METHOD);

        let direct = self.state.lock().direct.clone();
        let started = Instant::now();
        let error = match timeout(self.timeouts.probe, direct.oneshot(request)).await {
            Ok(Ok(_)) => None,
            Ok(Err(status)) => Some(status.message().to_owned()),
            Err(_) => Some(format!("no response from {}", self.address)),
        };

        let peer = self.peer;
        let address = self.address.as_str();
        let mut state = self.state.lock();
        let before = state.selector.active_path();
        state
            .selector
            .record_probe(error.is_none().then(|| started.elapsed()), Instant::now());
        if let Some(error) = error {
            state.direct_error = error;
        }

        match (before, state.selector.active_path()) {
            (PeerPath::Direct, PeerPath::Relay) => {
                let error = state.direct_error.as_str();
                tracing::info!(%peer, address, error, "peer traffic switched to the gateway's relay");
            }
            (PeerPath::Relay, PeerPath::Direct) => {
                tracing::info!(%peer, address, "peer traffic returned to the direct path");
            }
            (PeerPath::Direct, PeerPath::Direct) | (PeerPath::Relay, PeerPath::Relay) => {}
        }
    }
}
