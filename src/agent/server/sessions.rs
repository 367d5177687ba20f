//! Serves the sessions that gateways open over tunnels: connections to targets, control sessions and echo
//! checks.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant, SystemTime},
};

use ::metrics::{Counter, Gauge, Histogram};
use bytes::Bytes;
use futures_util::FutureExt;
use tokio::{
    net::TcpStream,
    sync::{Semaphore, watch},
    time::timeout,
};
use warren_core::{
    config::{LoginTarget, Resource, ResourceKind},
    group_view::GroupView,
    id::Name,
    state::Revision,
    trace::{TraceId, Tracer},
};
use warren_protocols::{backend::CACHED_GREETING, backend_for, http::HttpPreface};
use warren_tunnel::{
    IncomingSession, OpenRequest, OpenResult, ResetReason, SessionKind, SessionStream,
    echo::serve_echo,
    splice::{SpliceOutcome, SpliceReport, splice},
};

use crate::{
    applications::{ApplicationClient, HttpSessionProxy},
    config::ReloadableConfig,
    control_service::ControlContext,
    enrollment_client::error_chain,
    logins::{LoginClient, LoginFailure, TargetLogin},
    metrics,
    session_spans::{DialAttempt, SessionSummary, SessionTrace},
    targets::{DialFailure, TargetDialer},
    tunnel_verified_flag::TunnelVerification,
};

mod status_page_tracker;

pub(crate) use status_page_tracker::SessionLists;
use status_page_tracker::SessionTracker;

/// How long a session waits for this agent to apply a config revision that the gateway has already seen.
const REVISION_WAIT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a caller has to read a final response and close its side of the session.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The agent's concurrency limits.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SessionLimits {
    pub(crate) sessions: usize,
    pub(crate) pending_dials: usize,
}

/// Serves the sessions of all tunnels. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct SessionHandler(Arc<SessionHandlerInner>);

#[derive(Debug)]
struct SessionHandlerInner {
    targets: TargetDialer,
    logins: LoginClient,
    applications: ApplicationClient,
    view: watch::Receiver<Arc<GroupView>>,
    config: watch::Receiver<Arc<ReloadableConfig>>,
    dial_permits: Arc<Semaphore>,
    max_sessions: usize,
    /// Number of open sessions to targets. Receivers are notified only when the number reaches zero.
    open_count: watch::Sender<usize>,
    tracker: SessionTracker,
    draining: AtomicBool,
    metrics: SessionMetrics,
    tracer: Tracer,
}

/// Metric handles that every session uses, registered once.
#[derive(Debug)]
struct SessionMetrics {
    open_count: Gauge,
    dial_duration: Histogram,
    opened: Counter,
}

impl SessionHandler {
    pub(crate) fn new(
        targets: TargetDialer,
        logins: LoginClient,
        applications: ApplicationClient,
        view: watch::Receiver<Arc<GroupView>>,
        config: watch::Receiver<Arc<ReloadableConfig>>,
        limits: SessionLimits,
        tracer: Tracer,
    ) -> Self {
        Self(Arc::new(SessionHandlerInner {
            targets,
            logins,
            applications,
            view,
            config,
            dial_permits: Arc::new(Semaphore::new(limits.pending_dials)),
            max_sessions: limits.sessions,
            open_count: watch::Sender::new(0),
            tracker: SessionTracker::default(),
            draining: AtomicBool::new(false),
            metrics: SessionMetrics::new(),
            tracer,
        }))
    }

    /// Subscribes to the number of open target sessions. The receiver is notified only when it reaches zero.
    pub(crate) fn watch_open_count(&self) -> watch::Receiver<usize> {
        self.0.open_count.subscribe()
    }

    /// Lists up to `max` open target sessions, and the most recently ended ones.
    pub(crate) fn list_open_and_recent_sessions(&self, max: usize) -> SessionLists {
        self.0.tracker.list(max)
    }

    /// Rejects all new target sessions from now on.
    pub(crate) fn start_draining(&self) {
        self.0.draining.store(true, Ordering::Relaxed);
    }

    /// Resolves when no session to a target is open.
    pub(crate) async fn wait_until_idle(&self) {
        // This cannot fail: we hold the sender.
        let _ = self.0.open_count.subscribe().wait_for(|open_count| *open_count == 0).await;
    }

    /// Spawns a task that serves one session. `gateway` is the gateway's numeric ID.
    pub(crate) fn serve(
        &self,
        incoming: IncomingSession,
        gateway: u64,
        control: &ControlContext,
        verification: &TunnelVerification,
    ) {
        let verification = verification.clone();
        match incoming.request().kind {
            SessionKind::Control => {
                let session = incoming.accept();
                tokio::spawn(control.clone().serve(session, verification));
            }
            SessionKind::Echo => {
                let session = incoming.accept();
                tokio::spawn(async move {
                    serve_echo(session).await;
                    verification.mark_verified();
                });
            }
            // The tunnel passes these to the relay endpoint if there is one.
            SessionKind::Relay => {
                incoming.reject(OpenResult::Denied, "the relay is turned off on this agent")
            }
            SessionKind::Resource => {
                // The future that opens a session is large. The box is dropped once the session is open.
                let opening = Box::pin(self.clone().accept_or_reject(incoming, gateway));
                tokio::spawn(async move {
                    if let Some(relaying) = opening.await {
                        relaying.await;
                    }
                });
            }
        }
    }

    /// Accepts or rejects a session. If it is accepted, returns the future that relays its data.
    async fn accept_or_reject(
        self,
        incoming: IncomingSession,
        gateway: u64,
    ) -> Option<impl Future<Output = ()>> {
        let id = incoming.session();
        let trace = TraceId(incoming.request().trace);
        let traced = SessionTrace::new(&self.0.tracer, incoming.request(), gateway, id);
        let logged_request =
            tracing::enabled!(tracing::Level::DEBUG).then(|| Box::new(incoming.request().clone()));
        let opened = tokio::select! {
            opened = self.open_target(&incoming, traced.as_deref()) => opened,
            () = incoming.canceled() => {
                tracing::debug!(session = id, trace_id = %trace, "caller disconnected before the target connection was established");
                sessions_counter("cancelled").increment(1);
                if let Some(traced) = traced {
                    traced.export_session_span(&SessionSummary::canceled());
                }
                self.0.tracker.record_rejected(incoming.request(), SessionSummary::canceled());
                return None;
            }
        };
        let (permit, backend) = match opened {
            Ok(opened) => opened,
            Err(OpenRejection { result, detail }) => {
                let resource = &*incoming.request().name;
                tracing::debug!(session = id, resource, trace_id = %trace, %result, error = detail, "failed to open session");
                sessions_counter(result.as_str()).increment(1);
                let summary = SessionSummary::rejected(result, &detail);
                if let Some(traced) = traced {
                    traced.export_session_span(&summary);
                }
                self.0.tracker.record_rejected(incoming.request(), summary);
                incoming.reject(result, &detail);
                return None;
            }
        };
        self.0.metrics.opened.increment(1);
        let (tracked, session) = self.0.tracker.accept(incoming);
        let relaying = match backend {
            // Plain TCP is the common case. Box the other kinds, so that they do not enlarge its future.
            SessionBackend::Socket(socket) => splice(session, socket, ResetReason::TargetReset),
            backend => backend.relay(session).boxed(),
        };
        Some(async move {
            let report = relaying.await;
            drop(permit);
            tracked.finish(SessionSummary::from_report(&report));
            if let Some(request) = logged_request {
                log_session_end(id, &request, &report);
            }
            if let Some(traced) = traced {
                traced.export_session_span(&SessionSummary::from_report(&report));
            }
        })
    }

    async fn open_target(
        &self,
        incoming: &IncomingSession,
        traced: Option<&SessionTrace>,
    ) -> Result<(SessionPermit, SessionBackend), OpenRejection> {
        let request = incoming.request();
        let busy = |detail: &str| OpenRejection { result: OpenResult::Busy, detail: detail.to_owned() };
        if self.0.draining.load(Ordering::Relaxed) {
            let detail = "the agent is draining".to_owned();
            return Err(OpenRejection { result: OpenResult::Draining, detail });
        }
        let permit = self
            .try_acquire_session_permit()
            .ok_or_else(|| busy("the agent has reached its session limit"))?;
        let _dial_permit =
            self.0.dial_permits.try_acquire().map_err(|_| busy("too many pending connection attempts"))?;
        if !self.wait_for_revision(request.min_revision).await {
            return Err(busy("the agent has not applied the latest config revision yet"));
        }
        let time_limit = request.deadline.min(self.0.config.borrow().dial_timeout);
        let name: Name =
            request.name.parse().map_err(|_| DialFailure::UnknownResource(request.name.clone()))?;
        let resource = self.0.view.borrow().state.config.resources.get(&name).cloned();
        if let Some(database) = resource.as_ref().and_then(Resource::login_target)
            && request.caller_name.is_empty()
        {
            return self.serve_cached_greeting_or_deny(incoming, database).await.map(|reply| (permit, reply));
        }
        if let Some(resource) = resource.as_ref().filter(|resource| match resource.kind {
            // The agent serves these itself, so there is no target to dial.
            ResourceKind::Folder(_) | ResourceKind::Commands(_) => true,
            ResourceKind::Http(..) => request.preface > 0,
            ResourceKind::Tcp(_) | ResourceKind::Login(_) => false,
        }) {
            let exchange = self.open_http_exchange(incoming, resource, time_limit).await;
            return exchange.map(|exchange| (permit, SessionBackend::Application(Box::new(exchange))));
        }
        let (start, started) = (SystemTime::now(), Instant::now());
        let dial_result =
            self.0.targets.connect_resource(&name, resource.as_ref(), &request.caller, time_limit).await;
        let elapsed = started.elapsed();
        if let Some(traced) = traced {
            traced.export_dial_span(&self.dial_attempt_for_trace(&name, &dial_result, start, elapsed));
        }
        let socket = dial_result?;
        self.0.metrics.dial_duration.record(elapsed);
        let Some(resource) = resource.as_ref().and_then(Resource::login_target) else {
            // A preface means that the gateway's version of this resource has a login, and this agent's does
            // not.
            if request.preface > 0 {
                return Err(config_mismatch_rejection());
            }
            return Ok((permit, SessionBackend::Socket(socket)));
        };
        let preface = incoming.read_preface().await.map_err(|reset| busy(&reset.to_string()))?;
        let remaining = time_limit.saturating_sub(started.elapsed());
        if !backend_for(resource.protocol).recognizes_preface(&preface) {
            return Err(config_mismatch_rejection());
        }
        let login = self.0.logins.log_in(socket, resource, &preface, &request.caller_name, remaining).await;
        login
            .map(|login| (permit, SessionBackend::Login(Box::new(login))))
            .map_err(|failure| OpenRejection::from_login_failure(&name, &failure))
    }

    /// Handles a database session that has no authenticated caller: replies with the server's cached greeting
    /// if the gateway asks for it, and rejects anything else. Never connects to the database.
    async fn serve_cached_greeting_or_deny(
        &self,
        incoming: &IncomingSession,
        database: &LoginTarget,
    ) -> Result<SessionBackend, OpenRejection> {
        if incoming.request().preface == 0 {
            return Err(config_mismatch_rejection());
        }
        let preface = incoming.read_preface().await;
        if !preface.is_ok_and(|preface| *preface == *CACHED_GREETING) {
            let detail = "database sessions require an authenticated caller".to_owned();
            return Err(OpenRejection { result: OpenResult::Denied, detail });
        }
        Ok(SessionBackend::Reply(self.0.logins.greetings.get(&database.target).await.unwrap_or_default()))
    }

    /// Opens a session that carries HTTP requests.
    async fn open_http_exchange(
        &self,
        incoming: &IncomingSession,
        resource: &Resource,
        time_limit: Duration,
    ) -> Result<HttpSessionProxy, OpenRejection> {
        let busy = |detail: String| OpenRejection { result: OpenResult::Busy, detail };
        let preface = incoming.read_preface().await.map_err(|reset| busy(reset.to_string()))?;
        let preface = HttpPreface::parse(&preface).ok_or_else(config_mismatch_rejection)?;
        let (applications, name) = (&self.0.applications, &incoming.request().name);
        let upstream = applications
            .upstream_for_resource(name, &resource.kind, preface.is_http2)
            .ok_or_else(config_mismatch_rejection)?;
        let (view, key, original) = (self.0.view.clone(), name.parse::<Name>().ok(), resource.clone());
        let is_current = Box::new(move || {
            key.as_ref().is_some_and(|key| view.borrow().state.config.resources.get(key) == Some(&original))
        });
        let opened = applications.open_http_session(name, upstream, preface, time_limit, is_current).await;
        opened.map_err(|failure| OpenRejection::from_login_failure(name, &failure))
    }

    /// Describes a dial for its trace span.
    fn dial_attempt_for_trace(
        &self,
        name: &Name,
        dial_result: &Result<TcpStream, DialFailure>,
        start: SystemTime,
        elapsed: Duration,
    ) -> DialAttempt {
        let view = self.0.view.borrow();
        let target = view.state.config.resources.get(name).and_then(Resource::target).cloned();
        let (peer, result, detail) = match dial_result {
            Ok(socket) => (socket.peer_addr().ok(), OpenResult::Ok, String::new()),
            Err(failure) => (None, failure.open_result(), failure.to_string()),
        };
        DialAttempt { target, peer, result, detail, start, duration: elapsed }
    }

    /// Returns whether this agent has applied `revision`, waiting briefly if it has not.
    async fn wait_for_revision(&self, revision: Revision) -> bool {
        if self.0.view.borrow().state.revision >= revision {
            return true;
        }
        let mut view = self.0.view.clone();
        let applied = view.wait_for(|view| view.state.revision >= revision);
        matches!(timeout(REVISION_WAIT_TIMEOUT, applied).await, Ok(Ok(_)))
    }

    fn try_acquire_session_permit(&self) -> Option<SessionPermit> {
        let mut is_allowed = false;
        self.0.open_count.send_if_modified(|open_count| {
            is_allowed = *open_count < self.0.max_sessions;
            *open_count += usize::from(is_allowed);
            false
        });
        is_allowed.then(|| {
            self.0.metrics.open_count.increment(1.0);
            SessionPermit(self.0.clone())
        })
    }
}

/// The agent-side endpoint of an accepted session.
#[derive(Debug)]
enum SessionBackend {
    Socket(TcpStream),
    Login(Box<TargetLogin>),
    Application(Box<HttpSessionProxy>),
    /// The agent sends this response itself and ends the session.
    Reply(Bytes),
}

impl SessionBackend {
    async fn relay(self, mut session: SessionStream) -> SpliceReport {
        match self {
            Self::Socket(socket) => splice(session, socket, ResetReason::TargetReset).await,
            Self::Login(login) => {
                let completed = Box::pin(login.complete(&mut session)).await;
                match completed {
                    Ok(Some(stream)) => stream.splice(session, ResetReason::TargetReset).await,
                    Ok(None) => close_gracefully(session).await,
                    Err(error) => {
                        SpliceReport { end: SpliceOutcome::Socket(error), ..close_gracefully(session).await }
                    }
                }
            }
            Self::Reply(reply) => {
                let _ = session.send_bytes(reply).await;
                close_gracefully(session).await
            }
            Self::Application(exchange) => Box::pin(exchange.serve(session)).await,
        }
    }
}

/// Closes a session gracefully after its final response.
async fn close_gracefully(session: SessionStream) -> SpliceReport {
    let meter = session.meter();
    session.finish();
    // Wait for the caller to close: dropping the session earlier would reset it.
    let drain_input = async { while let Ok(Some(_)) = session.recv_bytes().await {} };
    let _ = timeout(CLOSE_TIMEOUT, drain_input).await;
    SpliceReport { to_socket: 0, from_socket: meter.sent(), end: SpliceOutcome::Finished }
}

/// Counts toward the session limit until dropped.
#[derive(Debug)]
struct SessionPermit(Arc<SessionHandlerInner>);

impl Drop for SessionPermit {
    fn drop(&mut self) {
        self.0.open_count.send_if_modified(|open_count| {
            *open_count -= 1;
            *open_count == 0
        });
        self.0.metrics.open_count.decrement(1.0);
    }
}

/// The reason why a session was not opened, as sent to the gateway.
#[derive(Debug)]
struct OpenRejection {
    result: OpenResult,
    detail: String,
}

impl OpenRejection {
    fn from_login_failure(resource: &dyn fmt::Display, failure: &LoginFailure) -> Self {
        let error = error_chain(failure);
        // Log dial failures at debug level, or every session to a down target would log a warning.
        if matches!(failure, LoginFailure::Dial(_)) {
            tracing::debug!(%resource, error, "failed to connect to target");
        } else {
            warren_net::sampled!(warn, %resource, error, "target login failed");
        }
        Self { result: failure.open_result(), detail: failure.to_string() }
    }
}

/// Returns the rejection for a request that does not match this agent's version of the resource.
fn config_mismatch_rejection() -> OpenRejection {
    OpenRejection {
        result: OpenResult::Unknown,
        detail: "the agent and the gateway have different versions of this resource's config".to_owned(),
    }
}

impl From<DialFailure> for OpenRejection {
    fn from(failure: DialFailure) -> Self {
        Self { result: failure.open_result(), detail: failure.to_string() }
    }
}

impl SessionMetrics {
    fn new() -> Self {
        Self {
            open_count: ::metrics::gauge!(metrics::SESSIONS),
            dial_duration: ::metrics::histogram!(metrics::DIAL_DURATION),
            opened: sessions_counter(OpenResult::Ok.as_str()),
        }
    }
}

fn sessions_counter(result: &'static str) -> Counter {
    ::metrics::counter!(metrics::SESSIONS_TOTAL, "result" => result)
}

fn log_session_end(session: u64, request: &OpenRequest, report: &SpliceReport) {
    let summary = SessionSummary::from_report(report);
    tracing::debug!(
            session,
            resource = request.name,
            caller = request.caller,
            caller_name = request.caller_name,
            trace_id = %TraceId(request.trace),
            to_target = report.to_socket,
            from_target = report.from_socket,
            outcome = summary.outcome,
    error = (!summary.detail.is_empty()).then_some(&*summary.detail),
            "session closed"
        );
}

#[cfg(test)]
mod tests;
