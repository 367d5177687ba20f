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
    config::{Database, Resource, ResourceKind},
    id::Name,
    state::Revision,
    trace::{TraceId, Tracer},
    view::GroupView,
};
use warren_protocols::{backend::CACHED_GREETING, backend_for, http::Preface};
use warren_tunnel::{
    Incoming, OpenRequest, OpenResult, ResetReason, SessionKind, SessionStream,
    echo::serve_echo,
    splice::{SpliceEnd, SpliceReport, splice},
};

use crate::{
    applications::{Applications, Exchange},
    cloud::causes,
    config::Live,
    control::Desk,
    logins::{LoginFailure, Logins, TargetLogin},
    metrics,
    proof::Proof,
    spans::{Dial, End, Followed},
    targets::{DialFailure, Targets},
};

mod open;

pub(crate) use open::Latest;
use open::Open;

/// How long a session waits for this agent to apply a config revision that the gateway has already seen.
const REVISION_WITHIN: Duration = Duration::from_millis(500);
/// How long a caller has to read a final response and close its side of the session.
const ANSWERED_WITHIN: Duration = Duration::from_secs(10);

/// The agent's concurrency limits.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    pub(crate) sessions: usize,
    pub(crate) pending_dials: usize,
}

/// Serves the sessions of all tunnels. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Sessions(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    targets: Targets,
    logins: Logins,
    applications: Applications,
    view: watch::Receiver<Arc<GroupView>>,
    live: watch::Receiver<Arc<Live>>,
    pending: Arc<Semaphore>,
    sessions_max: usize,
    /// Number of open sessions to targets. Receivers are notified only when the number reaches zero.
    carried: watch::Sender<usize>,
    open: Open,
    draining: AtomicBool,
    meters: Meters,
    tracer: Tracer,
}

/// Metric handles that every session uses, registered once.
struct Meters {
    carried: Gauge,
    dial: Histogram,
    opened: Counter,
}

impl Sessions {
    pub(crate) fn new(
        targets: Targets,
        logins: Logins,
        applications: Applications,
        view: watch::Receiver<Arc<GroupView>>,
        live: watch::Receiver<Arc<Live>>,
        limits: Limits,
        tracer: Tracer,
    ) -> Self {
        Self(Arc::new(Inner {
            targets,
            logins,
            applications,
            view,
            live,
            pending: Arc::new(Semaphore::new(limits.pending_dials)),
            sessions_max: limits.sessions,
            carried: watch::Sender::new(0),
            open: Open::default(),
            draining: AtomicBool::new(false),
            meters: Meters::new(),
            tracer,
        }))
    }

    /// Subscribes to the number of open target sessions. The receiver is notified only when it reaches zero.
    pub(crate) fn carried(&self) -> watch::Receiver<usize> {
        self.0.carried.subscribe()
    }

    /// Lists up to `max` open target sessions, and the most recently ended ones.
    pub(crate) fn newest(&self, max: usize) -> Latest {
        self.0.open.newest(max)
    }

    /// Rejects all new target sessions from now on.
    pub(crate) fn drain(&self) {
        self.0.draining.store(true, Ordering::Relaxed);
    }

    /// Resolves when no session to a target is open.
    pub(crate) async fn idle(&self) {
        // This cannot fail: we hold the sender.
        let _ = self.0.carried.subscribe().wait_for(|carried| *carried == 0).await;
    }

    /// Spawns a task that serves one session. `gateway` is the gateway's numeric ID.
    pub(crate) fn serve(&self, incoming: Incoming, gateway: u64, desk: &Desk, proof: &Proof) {
        let proof = proof.clone();
        match incoming.request().kind {
            SessionKind::Control => {
                let session = incoming.accept();
                tokio::spawn(desk.clone().serve(session, proof));
            }
            SessionKind::Echo => {
                let session = incoming.accept();
                tokio::spawn(async move {
                    serve_echo(session).await;
                    proof.give();
                });
            }
            SessionKind::Resource => {
                // The future that opens a session is large. The box is dropped once the session is open.
                let opening = Box::pin(self.clone().begin(incoming, gateway));
                tokio::spawn(async move {
                    if let Some(carrying) = opening.await {
                        carrying.await;
                    }
                });
            }
        }
    }

    /// Accepts or rejects a session. If it is accepted, returns the future that relays its data.
    async fn begin(self, incoming: Incoming, gateway: u64) -> Option<impl Future<Output = ()>> {
        let id = incoming.session();
        let trace = TraceId(incoming.request().trace);
        let followed = Followed::new(&self.0.tracer, incoming.request(), gateway, id);
        let told = tracing::enabled!(tracing::Level::DEBUG).then(|| Box::new(incoming.request().clone()));
        let opened = tokio::select! {
            opened = self.open(&incoming, followed.as_deref()) => opened,
            () = incoming.cancelled() => {
                tracing::debug!(session = id, trace_id = %trace, "caller disconnected before the target connection was established");
                opens("cancelled").increment(1);
                if let Some(followed) = followed {
                    followed.ended(&End::cancelled());
                }
                self.0.open.refused(incoming.request(), End::cancelled());
                return None;
            }
        };
        let (seat, reached) = match opened {
            Ok(opened) => opened,
            Err(No { result, detail }) => {
                let resource = &*incoming.request().name;
                tracing::debug!(session = id, resource, trace_id = %trace, %result, error = detail, "failed to open session");
                opens(result.as_str()).increment(1);
                let end = End::refused(result, &detail);
                if let Some(followed) = followed {
                    followed.ended(&end);
                }
                self.0.open.refused(incoming.request(), end);
                incoming.refuse(result, &detail);
                return None;
            }
        };
        self.0.meters.opened.increment(1);
        let (entry, session) = self.0.open.accept(incoming);
        let carrying = match reached {
            // Plain TCP is the common case. Box the other kinds, so that they do not enlarge its future.
            Target::Socket(socket) => splice(session, socket, ResetReason::TargetReset),
            reached => reached.carry(session).boxed(),
        };
        Some(async move {
            let report = carrying.await;
            drop(seat);
            entry.ended(End::of(&report));
            if let Some(request) = told {
                tell_end(id, &request, &report);
            }
            if let Some(followed) = followed {
                followed.ended(&End::of(&report));
            }
        })
    }

    async fn open(&self, incoming: &Incoming, followed: Option<&Followed>) -> Result<(Seat, Target), No> {
        let request = incoming.request();
        let busy = |detail: &str| No { result: OpenResult::Busy, detail: detail.to_owned() };
        if self.0.draining.load(Ordering::Relaxed) {
            let detail = "the agent is draining".to_owned();
            return Err(No { result: OpenResult::Draining, detail });
        }
        let seat = self.take_seat().ok_or_else(|| busy("the agent has reached its session limit"))?;
        let _dialling =
            self.0.pending.try_acquire().map_err(|_| busy("too many pending connection attempts"))?;
        if !self.reach(request.min_revision).await {
            return Err(busy("the agent has not applied the latest config revision yet"));
        }
        let within = request.deadline.min(self.0.live.borrow().dial_timeout);
        let name: Name = request.name.parse().map_err(|_| DialFailure::Unknown(request.name.clone()))?;
        let resource = self.0.view.borrow().state.config.resources.get(&name).cloned();
        if let Some(database) = resource.as_ref().and_then(Resource::database)
            && request.caller_name.is_empty()
        {
            return self.answer_unauthenticated(incoming, database).await.map(|answer| (seat, answer));
        }
        if let Some(resource) = resource.as_ref().filter(|resource| match resource.kind {
            // The agent serves these itself, so there is no target to dial.
            ResourceKind::Folder(_) | ResourceKind::Commands(_) => true,
            ResourceKind::Http(..) => request.preface > 0,
            ResourceKind::Tcp(_) | ResourceKind::Database(_) => false,
        }) {
            let exchange = self.exchange(incoming, resource, within).await;
            return exchange.map(|exchange| (seat, Target::Application(Box::new(exchange))));
        }
        let (start, begun) = (SystemTime::now(), Instant::now());
        let dialled = self.0.targets.connect(&name, resource.as_ref(), &request.caller, within).await;
        let took = begun.elapsed();
        if let Some(followed) = followed {
            followed.dialled(&self.dial(&name, &dialled, start, took));
        }
        let socket = dialled?;
        self.0.meters.dial.record(took);
        let Some(resource) = resource.as_ref().and_then(Resource::database) else {
            // A preface means that the gateway's version of this resource has a login, and this agent's does
            // not.
            return if request.preface == 0 { Ok((seat, Target::Socket(socket))) } else { Err(differs()) };
        };
        let preface = incoming.preface().await.map_err(|cut| busy(&cut.to_string()))?;
        let left = within.saturating_sub(begun.elapsed());
        if !backend_for(resource.engine).accepts(&preface) {
            return Err(differs());
        }
        let login = self.0.logins.log_in(socket, resource, &preface, &request.caller_name, left).await;
        login.map(|login| (seat, Target::Login(Box::new(login)))).map_err(|failure| No::of(&name, &failure))
    }

    /// Handles a request for a database that names no authenticated caller. Never connects to the database.
    async fn answer_unauthenticated(&self, incoming: &Incoming, database: &Database) -> Result<Target, No> {
        if incoming.request().preface == 0 {
            return Err(differs());
        }
        let preface = incoming.preface().await;
        if !preface.is_ok_and(|preface| *preface == *CACHED_GREETING) {
            let detail = "database sessions require an authenticated caller".to_owned();
            return Err(No { result: OpenResult::Denied, detail });
        }
        Ok(Target::Reply(self.0.logins.greetings.get(&database.target).await.unwrap_or_default()))
    }

    /// Opens a session that carries HTTP requests.
    async fn exchange(
        &self,
        incoming: &Incoming,
        resource: &Resource,
        within: Duration,
    ) -> Result<Exchange, No> {
        let busy = |detail: String| No { result: OpenResult::Busy, detail };
        let preface = incoming.preface().await.map_err(|cut| busy(cut.to_string()))?;
        let preface = Preface::parse(&preface).ok_or_else(differs)?;
        let upstream = self
            .0
            .applications
            .upstream(&incoming.request().name, &resource.kind, preface.is_http2)
            .ok_or_else(differs)?;
        let (view, name, first) = (self.0.view.clone(), incoming.request().name.clone(), resource.clone());
        let is_current = Box::new(move || {
            let name: Result<Name, _> = name.parse();
            name.is_ok_and(|name| view.borrow().state.config.resources.get(&name) == Some(&first))
        });
        let opened =
            self.0.applications.open(&incoming.request().name, upstream, preface, within, is_current).await;
        opened.map_err(|failure| No::of(&incoming.request().name, &failure))
    }

    /// Describes a dial for its trace span.
    fn dial(
        &self,
        name: &Name,
        dialled: &Result<TcpStream, DialFailure>,
        start: SystemTime,
        took: Duration,
    ) -> Dial {
        let view = self.0.view.borrow();
        let target = view.state.config.resources.get(name).and_then(Resource::target).cloned();
        let (peer, result, detail) = match dialled {
            Ok(socket) => (socket.peer_addr().ok(), OpenResult::Ok, String::new()),
            Err(failure) => (None, failure.result(), failure.to_string()),
        };
        Dial { target, peer, result, detail, start, took }
    }

    /// Returns whether this agent has applied `revision`, waiting briefly if it has not.
    async fn reach(&self, revision: Revision) -> bool {
        if self.0.view.borrow().state.revision >= revision {
            return true;
        }
        let mut view = self.0.view.clone();
        let reached = view.wait_for(|view| view.state.revision >= revision);
        matches!(timeout(REVISION_WITHIN, reached).await, Ok(Ok(_)))
    }

    fn take_seat(&self) -> Option<Seat> {
        let mut room = false;
        self.0.carried.send_if_modified(|carried| {
            room = *carried < self.0.sessions_max;
            *carried += usize::from(room);
            false
        });
        room.then(|| {
            self.0.meters.carried.increment(1.0);
            Seat(self.0.clone())
        })
    }
}

/// The agent-side endpoint of an accepted session.
#[derive(Debug)]
enum Target {
    Socket(TcpStream),
    Login(Box<TargetLogin>),
    Application(Box<Exchange>),
    /// The agent sends this response itself and ends the session.
    Reply(Bytes),
}

impl Target {
    async fn carry(self, mut session: SessionStream) -> SpliceReport {
        match self {
            Self::Socket(socket) => splice(session, socket, ResetReason::TargetReset).await,
            Self::Login(login) => {
                let completed = Box::pin(login.complete(&mut session)).await;
                match completed {
                    Ok(Some(stream)) => stream.splice(session, ResetReason::TargetReset).await,
                    Ok(None) => end(session).await,
                    Err(error) => SpliceReport { end: SpliceEnd::Socket(error), ..end(session).await },
                }
            }
            Self::Reply(reply) => {
                let _ = session.send_bytes(reply).await;
                end(session).await
            }
            Self::Application(exchange) => Box::pin(exchange.serve(session)).await,
        }
    }
}

/// Closes a session gracefully after its final response.
async fn end(session: SessionStream) -> SpliceReport {
    let meter = session.meter();
    session.finish();
    // Wait for the caller to close: dropping the session earlier would reset it.
    let rest = async { while let Ok(Some(_)) = session.recv_bytes().await {} };
    let _ = timeout(ANSWERED_WITHIN, rest).await;
    SpliceReport { to_socket: 0, from_socket: meter.sent(), end: SpliceEnd::Finished }
}

/// Counts toward the session limit until dropped.
#[derive(Debug)]
struct Seat(Arc<Inner>);

impl Drop for Seat {
    fn drop(&mut self) {
        self.0.carried.send_if_modified(|carried| {
            *carried -= 1;
            *carried == 0
        });
        self.0.meters.carried.decrement(1.0);
    }
}

/// The reason why a session was not opened, as sent to the gateway.
#[derive(Debug)]
struct No {
    result: OpenResult,
    detail: String,
}

impl No {
    fn of(resource: &dyn fmt::Display, failure: &LoginFailure) -> Self {
        let error = causes(failure);
        // Log dial failures at debug level, or every session to a down target would log a warning.
        if matches!(failure, LoginFailure::Dial(_)) {
            tracing::debug!(%resource, error, "failed to connect to target");
        } else {
            warren_net::sampled!(warn, %resource, error, "target login failed");
        }
        Self { result: failure.result(), detail: failure.to_string() }
    }
}

/// Returns the rejection for a request that does not match this agent's version of the resource.
fn differs() -> No {
    No {
        result: OpenResult::Unknown,
        detail: "the agent and the gateway have different versions of this resource's config".to_owned(),
    }
}

impl From<DialFailure> for No {
    fn from(failure: DialFailure) -> Self {
        Self { result: failure.result(), detail: failure.to_string() }
    }
}

impl Meters {
    fn new() -> Self {
        Self {
            carried: ::metrics::gauge!(metrics::SESSIONS),
            dial: ::metrics::histogram!(metrics::DIAL_DURATION),
            opened: opens(OpenResult::Ok.as_str()),
        }
    }
}

impl fmt::Debug for Meters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Meters").finish_non_exhaustive()
    }
}

fn opens(result: &'static str) -> Counter {
    ::metrics::counter!(metrics::SESSIONS_TOTAL, "result" => result)
}

fn tell_end(session: u64, request: &OpenRequest, report: &SpliceReport) {
    let end = End::of(report);
    tracing::debug!(
            session,
            resource = request.name,
            caller = request.caller,
            caller_name = request.caller_name,
            trace_id = %TraceId(request.trace),
            to_target = report.to_socket,
            from_target = report.from_socket,
            outcome = end.outcome,
    error = (!end.detail.is_empty()).then_some(&*end.detail),
            "session closed"
        );
}

#[cfg(test)]
mod tests;
