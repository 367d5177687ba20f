//! Serves the sessions that gateways open over tunnels: connections to targets, control sessions
//! and echo checks.

use std::{
    borrow::Cow,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant, SystemTime},
};

use ::metrics::{Counter, Gauge, Histogram};
use bytes::Bytes;
use futures_util::{FutureExt, future::join_all};
use open_sessions::SessionTracker;
use tokio::{
    net::TcpStream,
    sync::{Semaphore, SemaphorePermit, watch},
    time::timeout,
};
use warren_agent_config::ReloadableConfig;
use warren_agent_records::{
    audit_log::{
        AuditLog, AuditSource,
        session_summary::{SessionOutcome, SessionSummary},
    },
    metrics,
};
use warren_agent_targets::{
    DialFailure, ProxySource, TargetDialer,
    application_check::ApplicationChecker,
    applications::{ApplicationClient, HttpSessionProxy},
    failover::TargetFailover,
    logins::{LoginCaller, LoginClient, LoginFailure, TargetLogin},
};
use warren_core::{
    config::{ApplicationCheck, HealthCheckMode, Resource, ResourceKind},
    group::{state::Revision, view::GroupView},
    id::Name,
    net::destination::ResolvedNames,
    trace::{TraceId, Tracer},
};
use warren_net::{
    descriptors,
    keyed_limiter::{KeyedLimiter, Permit},
    log_sampling::failed_session_sampler,
    sampled,
};
use warren_protocols::{
    backend::CACHED_GREETING,
    backend_for,
    http::{HttpPreface, OriginRewriter},
};
use warren_tunnel::{
    IncomingSession, OpenRequest, OpenResult, ResetReason, SessionKind, SessionStream,
    echo::serve_echo,
    splice::{SpliceOutcome, SpliceReport, splice},
};

use crate::control_service::{ControlContext, tunnel_verified_flag::TunnelVerification};
use bandwidth::SessionShapers;
use spans::SessionTrace;

pub(crate) mod bandwidth;
mod grant;
mod lingering;
pub(crate) mod open_sessions;
pub(crate) mod spans;

use grant::{CurrentRules, SessionGrant};
pub(crate) use open_sessions::SessionLists;

/// How long a session waits for this agent to apply a config revision that the gateway has already
/// seen.
const REVISION_WAIT_TIMEOUT: Duration = Duration::from_millis(500);

/// Maximum number of concurrent attempts to connect to targets. Further sessions are rejected as
/// busy.
pub(crate) const MAX_PENDING_DIALS: usize = 1_024;

/// The agent's concurrency limits.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SessionLimits {
    pub(crate) sessions: usize,
    pub(crate) pending_dials: usize,
}

/// Where sessions are recorded.
#[derive(Debug)]
pub(crate) struct SessionRecorders {
    pub(crate) tracer: Tracer,
    pub(crate) audit_log: AuditLog,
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
    resource_slots: KeyedLimiter<Name>,
    shapers: Arc<SessionShapers>,
    /// Number of open sessions to targets. Receivers are notified only when the number reaches
    /// zero.
    open_count: watch::Sender<usize>,
    tracker: SessionTracker,
    /// Notified whenever open sessions must be checked again.
    rules_changed: watch::Sender<()>,
    /// New sessions wait while this is set, because the hot restart that has started this process
    /// may still fail.
    is_on_hold: watch::Sender<bool>,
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
        recorders: SessionRecorders,
    ) -> Self {
        Self(Arc::new(SessionHandlerInner {
            targets,
            logins,
            applications,
            view,
            config,
            dial_permits: Arc::new(Semaphore::new(limits.pending_dials)),
            max_sessions: limits.sessions,
            resource_slots: KeyedLimiter::default(),
            shapers: Arc::default(),
            open_count: watch::Sender::new(0),
            tracker: SessionTracker::new(recorders.audit_log),
            rules_changed: watch::Sender::new(()),
            is_on_hold: watch::Sender::new(false),
            draining: AtomicBool::new(false),
            metrics: SessionMetrics::new(),
            tracer: recorders.tracer,
        }))
    }

    /// Returns the shapers that limit the bandwidth of this handler's sessions.
    pub(crate) fn shapers(&self) -> Arc<SessionShapers> {
        self.0.shapers.clone()
    }

    /// Subscribes to the number of open target sessions. The receiver is notified only when it
    /// reaches zero.
    pub(crate) fn watch_open_count(&self) -> watch::Receiver<usize> {
        self.0.open_count.subscribe()
    }

    /// Lists up to `max` open target sessions, and the most recently ended ones.
    pub(crate) fn list_open_and_recent_sessions(&self, max: usize) -> SessionLists {
        self.0.tracker.list(max)
    }

    /// Returns the addresses of the host names that the egress policy denies.
    pub(crate) fn denied_names(&self) -> ResolvedNames {
        ResolvedNames::clone(&self.0.targets.watch_denied_names().borrow())
    }

    /// Returns the number of the latest session, as the status page and the audit log show it.
    pub(crate) fn last_session_number(&self) -> u64 {
        self.0.tracker.last_id()
    }

    pub(crate) fn number_sessions_from(&self, first: u64) {
        self.0.tracker.skip_to(first);
    }

    /// Makes new sessions wait, or lets them go on.
    pub(crate) fn set_on_hold(&self, is_on_hold: bool) {
        self.0.is_on_hold.send_replace(is_on_hold);
    }

    /// Rejects all new target sessions from now on.
    pub(crate) fn start_draining(&self) {
        self.0.draining.store(true, Ordering::Relaxed);
    }

    /// Resolves when no session to a target is open.
    pub(crate) async fn wait_until_idle(&self) {
        // This cannot fail: we hold the sender.
        let _ = self
            .0
            .open_count
            .subscribe()
            .wait_for(|open_count| *open_count == 0)
            .await;
    }

    /// Ends each open session as soon as the rules no longer allow it.
    pub(crate) async fn enforce_rules(self) {
        let mut view = self.0.view.clone();
        let mut config = self.0.config.clone();
        let mut denied_names = self.0.targets.watch_denied_names();
        let mut is_paused = self.0.targets.watch_pause();

        loop {
            let version = view.borrow_and_update().state.signed_config.version();
            self.0.rules_changed.send_replace(());

            let open = self.0.tracker.list_grants();
            self.with_rules(|rules| {
                for (grant, resetter) in open {
                    if let Err(error) = grant.check(rules) {
                        resetter.reset(ResetReason::Revoked, &error.to_string());
                    }
                }
            });

            tokio::select! {
                Ok(_) = view.wait_for(|view| view.state.signed_config.version() != version) => {}
                Ok(()) = config.changed() => {}
                Ok(()) = is_paused.changed() => {}
                Ok(()) = denied_names.changed() => {}
                else => return,
            }
        }
    }

    fn with_rules<T>(&self, decide: impl FnOnce(CurrentRules<'_>) -> T) -> T {
        let group = self.0.view.borrow().state.config.clone();
        let site = self.0.config.borrow().clone();
        let denied_names = self.0.targets.watch_denied_names().borrow().clone();
        let secret_policy = &|name: &Name| self.0.logins.secrets.unverified_policy(name);
        let is_paused = self.0.targets.is_paused();
        decide(CurrentRules {
            is_paused,
            group: &group,
            site: &site,
            denied_names: &denied_names,
            secret_policy,
        })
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
                let session = self.0.shapers.attach(incoming.accept(), None);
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
                // The future that opens a session is large. The box is dropped once the session is
                // open.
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
        let trace = TraceId(incoming.request().trace);
        let traced = SessionTrace::new(&self.0.tracer, &incoming, gateway);
        let public_id: Arc<str> = incoming.request().public_id.as_str().into();
        let sampler = failed_session_sampler(!incoming.request().caller_name.is_empty());
        let logged_request =
            tracing::enabled!(tracing::Level::DEBUG).then(|| Box::new(incoming.request().clone()));

        let opened = tokio::select! {
            opened = self.open_target(&incoming, traced.as_deref()) => opened,
            () = incoming.canceled() => {
                self.record_canceled(incoming.request(), traced.as_deref());
                return None;
            }
        };
        let (permit, opened) = match opened {
            Ok(opened) => opened,
            Err(rejection) => {
                self.reject(incoming, rejection, traced.as_deref());
                return None;
            }
        };
        let OpenedBackend {
            mut backend,
            kind,
            grant,
        } = opened;

        self.0.metrics.opened.increment(1);
        let grant = Arc::new(grant);
        let (tracked, session) = self.0.tracker.accept(incoming, &kind, grant.clone());

        // The rules may have changed while the session was opening, when it was not listed yet.
        if let Err(error) = self.with_rules(|rules| grant.check(rules)) {
            session.reset(ResetReason::Revoked, &error.to_string());
        }

        let session = self.0.shapers.attach(session, Some(&grant.resource));
        let connection = grant.occupied_target().map(|target| {
            self.0
                .targets
                .connections
                .track(target.clone(), session.meter())
        });
        if let SessionBackend::Application(exchange) = &mut backend {
            exchange.audit = tracked.audit();
        }
        // A login completes first.
        if grant.is_compressed && !matches!(backend, SessionBackend::Login(_)) {
            session.start_compression();
        }

        let relaying = match backend {
            // Plain TCP is the common case. Box the other kinds, so that they do not enlarge its
            // future.
            SessionBackend::Socket(socket) => splice(session, socket, ResetReason::TargetReset),
            backend => backend
                .relay(session, public_id.clone(), grant.is_compressed)
                .boxed(),
        };

        Some(async move {
            let report = relaying.await;
            // Before the permit, which a shutdown waits for.
            tracked.finish(SessionSummary::from_report(&report));
            drop((permit, connection));

            if let SpliceOutcome::Socket(error) = &report.end {
                sampled!(in sampler, info, session = %public_id, trace_id = %trace, %error, "session failed");
            }
            if let Some(request) = logged_request {
                log_session_end(&request, &report);
            }
            if let Some(traced) = traced {
                traced.export_session_span(&SessionSummary::from_report(&report));
            }
        })
    }

    /// Records a session whose caller left while it was opening.
    fn record_canceled(&self, request: &OpenRequest, traced: Option<&SessionTrace>) {
        let session = request.public_id.as_str();
        let trace_id = TraceId(request.trace);
        tracing::debug!(%session, %trace_id, "caller disconnected before the target connection was established");
        sessions_counter(SessionOutcome::Canceled.as_str()).increment(1);

        if let Some(traced) = traced {
            traced.export_session_span(&SessionSummary::canceled());
        }
        self.0
            .tracker
            .record_rejected(request, SessionSummary::canceled());
    }

    /// Records why a session was not opened, and sends the reason to the gateway.
    fn reject(
        &self,
        incoming: IncomingSession,
        rejection: OpenRejection,
        traced: Option<&SessionTrace>,
    ) {
        let OpenRejection { result, detail } = rejection;
        let request = incoming.request();
        let sampler = failed_session_sampler(!request.caller_name.is_empty());
        sampled!(
            in sampler,
            info,
            session = %request.public_id.as_str(),
            resource = &*request.name,
            trace_id = %TraceId(request.trace),
            %result,
            error = detail,
            "failed to open session"
        );
        sessions_counter(result.as_str()).increment(1);

        let summary = SessionSummary::rejected(result, &detail);
        if let Some(traced) = traced {
            traced.export_session_span(&summary);
        }
        self.0.tracker.record_rejected(request, summary);

        incoming.reject(result, &detail);
    }

    async fn open_target(
        &self,
        incoming: &IncomingSession,
        traced: Option<&SessionTrace>,
    ) -> Result<(SessionPermit, OpenedBackend), OpenRejection> {
        let request = incoming.request();
        self.wait_while_on_hold().await;

        let (mut permit, _dial_permit) = self.acquire_permits()?;
        if !self.wait_for_revision(request.min_revision).await {
            return Err(OpenRejection::busy(
                "the agent has not applied the latest config revision yet",
            ));
        }

        let time_limit = request.deadline.min(self.0.config.borrow().dial_timeout);
        let name: Name = request
            .name
            .parse()
            .map_err(|_| DialFailure::UnknownResource(request.name.clone()))?;

        self.wait_for_unlock(&name).await;

        let resource = &self.0.targets.selected_resource(&name)?;
        self.0
            .targets
            .check_auditable(AuditSource::Resource(name.as_str()))?;
        let name = &name;

        if let Some(resume_timeout) = resource.resume_timeout {
            incoming
                .set_resume_timeout(resume_timeout)
                .map_err(|error| OpenRejection::busy(error.to_string()))?;
        }

        if resource.login_target().is_some() && request.caller_name.is_empty() {
            let backend = self
                .serve_cached_greeting_or_deny(incoming, name, resource)
                .await?;
            let kind = resource.kind.clone();
            let grant = self.with_rules(|rules| SessionGrant::new(name.clone(), &kind, rules));
            return Ok((
                permit,
                OpenedBackend {
                    backend,
                    kind,
                    grant,
                },
            ));
        }

        let preface = read_preface(incoming, resource).await?;
        let is_cancel = preface.is_cancel();

        // A cancel request needs no slot, because the query that it cancels may hold the last one.
        if !is_cancel {
            permit.resource_slot = Some(self.acquire_resource_slot(name, resource).await?);
        }

        let request = &TargetRequest {
            open: request,
            name,
            resource,
            preface,
            traced,
        };
        let mut opened = if is_cancel {
            self.cancel_on_all_targets(request, time_limit).await?
        } else {
            self.open_with_failover(request, time_limit).await?
        };

        opened.grant.is_compressed = request.open.offers_compression
            && resource.compression.is_on()
            && self.0.config.borrow().allow_compression;
        Ok((permit, opened))
    }

    async fn wait_while_on_hold(&self) {
        if *self.0.is_on_hold.borrow() {
            // This cannot fail: we hold the sender.
            let mut is_on_hold = self.0.is_on_hold.subscribe();
            let _ = is_on_hold.wait_for(|is_on_hold| !is_on_hold).await;
        }
    }

    /// Waits briefly for a slot under the resource's `max_sessions`.
    async fn acquire_resource_slot(
        &self,
        name: &Name,
        resource: &Resource,
    ) -> Result<Permit<Name>, OpenRejection> {
        let slot = self
            .0
            .resource_slots
            .acquire_slot(name, resource.max_sessions);
        slot.await.map_err(|error| OpenRejection {
            result: OpenResult::MaxSessions,
            detail: error.to_string(),
        })
    }

    /// Admits a session under the agent's limits. The second permit is for its connection attempt.
    fn acquire_permits(&self) -> Result<(SessionPermit, SemaphorePermit<'_>), OpenRejection> {
        if self.0.draining.load(Ordering::Relaxed) {
            return Err(OpenRejection {
                result: OpenResult::Draining,
                detail: "the agent is draining".to_owned(),
            });
        }

        let permit = self
            .try_acquire_session_permit()
            .ok_or_else(|| OpenRejection::busy("the agent has reached its session limit"))?;
        descriptors::check_available()
            .map_err(|error| OpenRejection::busy(format!("the agent is {error}")))?;
        let dial_permit = self
            .0
            .dial_permits
            .try_acquire()
            .map_err(|_| OpenRejection::busy("too many pending connection attempts"))?;
        Ok((permit, dial_permit))
    }

    /// Waits briefly for a lock on the resource to end. A gateway that opens a session knows of no
    /// lock, so its removal may be on the way.
    async fn wait_for_unlock(&self, name: &Name) {
        let mut locks = self.0.targets.locks().current.subscribe();
        let unlocked = locks.wait_for(|locks| !locks.covers(name));
        drop(timeout(REVISION_WAIT_TIMEOUT, unlocked).await);
    }

    /// Tries the resource's targets in the order of its failover.
    async fn open_with_failover(
        &self,
        request: &TargetRequest<'_>,
        time_limit: Duration,
    ) -> Result<OpenedBackend, LoginFailure> {
        let failover = TargetFailover {
            states: &self.0.targets.states,
            name: request.name,
            resource: request.resource,
        };
        failover
            .open(time_limit, |one, time_limit| {
                Box::pin(self.check_and_open(request, failover, one, time_limit))
            })
            .await
    }

    /// Like [`Self::open_backend`], but first runs the application check unless the target is known
    /// to pass it. A standby thus gets no session before an agent's first periodic check, and a
    /// promoted one need not wait for the next.
    async fn check_and_open(
        &self,
        request: &TargetRequest<'_>,
        failover: TargetFailover<'_>,
        one: Cow<'_, Resource>,
        mut time_limit: Duration,
    ) -> Result<OpenedBackend, LoginFailure> {
        if let Some(check) = &one.application_check
            && let Some(target) = one.target()
            && failover.needs_check(target)
        {
            let SessionHandlerInner {
                targets,
                logins,
                applications,
                ..
            } = &*self.0;
            let checker = ApplicationChecker {
                targets,
                logins,
                applications,
            };
            let started = Instant::now();
            Box::pin(checker.run(&one, check, time_limit)).await?;
            failover.record_pass(target);
            time_limit = time_limit.saturating_sub(started.elapsed());
        }

        self.open_backend(request, one, time_limit).await
    }

    /// Connects to the only target of `one`, which is the requested resource with one of its
    /// targets.
    async fn open_backend(
        &self,
        request: &TargetRequest<'_>,
        one: Cow<'_, Resource>,
        time_limit: Duration,
    ) -> Result<OpenedBackend, LoginFailure> {
        let kind = one.kind.clone();
        let mut grant =
            self.with_rules(|rules| SessionGrant::new(request.name.clone(), &kind, rules));

        if let SessionPreface::Http(preface) = request.preface {
            let exchange = self
                .open_http_exchange(request, &one, preface, time_limit)
                .await?;
            grant.address = exchange.peer_address();
            return Ok(OpenedBackend {
                backend: SessionBackend::Application(Box::new(exchange)),
                kind,
                grant,
            });
        }

        let mut login = None;
        if let Some(target) = one.login_target() {
            let proxy_source = one
                .proxy_protocol
                .then(|| ProxySource::Caller(request.open.caller.clone()));
            let caller = LoginCaller {
                name: request.open.caller_name.clone(),
                proxy_source,
                requires_writable: one.application_check == Some(ApplicationCheck::Writable),
                requires_session: true,
            };
            login = Some(self.0.logins.prepare(target, caller, time_limit).await?);
        }

        let start = SystemTime::now();
        let started = Instant::now();
        let dial_result = self
            .0
            .targets
            .connect_resource(request.name, Some(&*one), &request.open.caller, time_limit)
            .await;
        let elapsed = started.elapsed();

        if let Some(traced) = request.traced {
            let peer = dial_result.as_ref().map(|socket| socket.peer_addr().ok());
            traced.export_dial_span(one.target(), peer, start..start + elapsed);
        }

        let socket = dial_result?;
        grant.address = socket.peer_addr().ok().map(|peer| peer.ip());
        self.0.metrics.dial_duration.record(elapsed);

        let (Some(login), SessionPreface::Login { bytes, .. }) = (login, &request.preface) else {
            return Ok(OpenedBackend {
                backend: SessionBackend::Socket(socket),
                kind,
                grant,
            });
        };

        let remaining = time_limit.saturating_sub(elapsed);
        let login = LoginClient::log_in(socket, *login, bytes, remaining).await?;
        Ok(OpenedBackend {
            backend: SessionBackend::Login(Box::new(login)),
            kind,
            grant,
        })
    }

    /// Sends a cancel request to every target, since any of them may run the query. The others
    /// ignore the key.
    async fn cancel_on_all_targets(
        &self,
        request: &TargetRequest<'_>,
        time_limit: Duration,
    ) -> Result<OpenedBackend, LoginFailure> {
        let mut attempts = Vec::new();
        for target in request.resource.targets() {
            let one = Cow::Owned(request.resource.with_only_target(target));
            attempts.push(self.open_backend(request, one, time_limit));
        }

        let first_success = join_all(attempts).await.into_iter().reduce(Result::or);
        first_success
            .unwrap_or_else(|| Err(DialFailure::UnknownResource(request.name.to_string()).into()))
    }

    /// Handles a database session that has no authenticated caller: replies with the server's
    /// cached greeting if the gateway asks for it, and rejects anything else. Never connects to the
    /// database.
    async fn serve_cached_greeting_or_deny(
        &self,
        incoming: &IncomingSession,
        name: &Name,
        resource: &Resource,
    ) -> Result<SessionBackend, OpenRejection> {
        if incoming.request().preface == 0 {
            return Err(config_mismatch_rejection());
        }

        let preface = incoming.read_preface().await;
        if !preface.is_ok_and(|preface| *preface == *CACHED_GREETING) {
            let detail = "database sessions require an authenticated caller".to_owned();
            return Err(OpenRejection {
                result: OpenResult::Denied,
                detail,
            });
        }

        let greeting = match self.0.targets.states.current(name, resource) {
            Some(target) => {
                self.0
                    .logins
                    .greetings
                    .get(target, resource.probe != HealthCheckMode::Off)
                    .await
            }
            None => None,
        };
        Ok(SessionBackend::Reply(greeting.unwrap_or_default()))
    }

    /// Opens a session that carries HTTP requests to the only target of `one`.
    async fn open_http_exchange(
        &self,
        request: &TargetRequest<'_>,
        one: &Resource,
        preface: HttpPreface,
        time_limit: Duration,
    ) -> Result<HttpSessionProxy, LoginFailure> {
        let applications = &self.0.applications;
        let name = request.name.as_str();
        let upstream = applications
            .upstream_for_resource(request.name, one, preface.is_http2)
            .ok_or_else(|| DialFailure::UnknownResource(name.to_owned()))?;

        let targets = self.0.targets.clone();
        let key = request.name.clone();
        let original = request.resource.clone();
        let target = one.target().cloned();
        let is_current = Box::new(move || {
            targets
                .with_selected_resource(&key, |resource| *resource == original)
                .unwrap_or(false)
                && targets.states.current(&key, &original) == target.as_ref()
                && targets
                    .check_auditable(AuditSource::Resource(key.as_str()))
                    .is_ok()
        });

        let mut exchange = applications
            .open_http_session(name, upstream, preface, time_limit, is_current)
            .await?;

        // An idle connection would occupy one of the target's slots.
        exchange.may_pool = one.max_sessions.is_none();
        if let (Some(first), ResourceKind::Http(target, http)) =
            (request.resource.target(), &one.kind)
            && first != target
        {
            exchange.fallback_rewriter = Some(OriginRewriter::for_fallback(first, target, http));
        }

        Ok(exchange)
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
            if *open_count < self.0.max_sessions {
                *open_count += 1;
                is_allowed = true;
            }

            // Receivers are notified only when the number reaches zero.
            false
        });
        if !is_allowed {
            return None;
        }

        self.0.metrics.open_count.increment(1.0);
        Some(SessionPermit {
            handler: self.0.clone(),
            resource_slot: None,
            is_in_metrics: true,
        })
    }
}

/// A validated request to open a session.
#[derive(Debug)]
struct TargetRequest<'a> {
    open: &'a OpenRequest,
    name: &'a Name,
    /// The resource with all of its targets.
    resource: &'a Resource,
    preface: SessionPreface,
    traced: Option<&'a SessionTrace>,
}

/// What the gateway has sent ahead of the caller's data.
#[derive(Debug)]
enum SessionPreface {
    None,
    Login { bytes: Bytes, is_cancel: bool },
    Http(HttpPreface),
}

impl SessionPreface {
    const fn is_cancel(&self) -> bool {
        matches!(
            self,
            Self::Login {
                is_cancel: true,
                ..
            }
        )
    }
}

#[derive(Debug)]
struct OpenedBackend {
    backend: SessionBackend,
    /// The resource's settings, with the target that the session reached.
    kind: ResourceKind,
    grant: SessionGrant,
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
    async fn relay(
        self,
        mut session: SessionStream,
        public_id: Arc<str>,
        is_compressed: bool,
    ) -> SpliceReport {
        match self {
            Self::Socket(socket) => splice(session, socket, ResetReason::TargetReset).await,
            Self::Login(login) => {
                let completed = Box::pin(login.complete(&mut session)).await;
                match completed {
                    Ok(Some(stream)) => {
                        if is_compressed {
                            session.start_compression();
                        }
                        stream.splice(session, ResetReason::TargetReset).await
                    }
                    Ok(None) => close_gracefully(session).await,
                    Err(error) => SpliceReport {
                        end: SpliceOutcome::Socket(error),
                        ..close_gracefully(session).await
                    },
                }
            }
            Self::Reply(reply) => {
                let _ = session.send_bytes(reply).await;
                close_gracefully(session).await
            }
            Self::Application(exchange) => Box::pin(exchange.serve(session, public_id)).await,
        }
    }
}

/// Reads the session's preface, and checks that it belongs to this agent's version of the resource.
async fn read_preface(
    incoming: &IncomingSession,
    resource: &Resource,
) -> Result<SessionPreface, OpenRejection> {
    let has_preface = incoming.request().preface > 0;
    if !has_preface && matches!(resource.kind, ResourceKind::Tcp(_) | ResourceKind::Http(..)) {
        return Ok(SessionPreface::None);
    }

    let bytes = incoming
        .read_preface()
        .await
        .map_err(|reset| OpenRejection::busy(reset.to_string()))?;

    let preface = match &resource.kind {
        ResourceKind::Tcp(_) => None,
        ResourceKind::Login(server) => {
            let backend = backend_for(server.protocol);
            let is_cancel = backend.is_cancel_request(&bytes);
            backend
                .recognizes_preface(&bytes)
                .then_some(SessionPreface::Login { bytes, is_cancel })
        }
        ResourceKind::Http(..) | ResourceKind::Folder(_) | ResourceKind::Commands(_) => {
            HttpPreface::parse(&bytes).map(SessionPreface::Http)
        }
    };
    preface.ok_or_else(config_mismatch_rejection)
}

/// Closes a session gracefully after its final response.
async fn close_gracefully(session: SessionStream) -> SpliceReport {
    let meter = session.meter();
    session.close_gracefully().await;
    SpliceReport {
        to_socket: 0,
        from_socket: meter.sent(),
        end: SpliceOutcome::Finished,
    }
}

/// Counts toward the session limit until dropped.
#[derive(Debug)]
struct SessionPermit {
    handler: Arc<SessionHandlerInner>,
    resource_slot: Option<Permit<Name>>,
    /// `false` for a predecessor's session, which is in the metrics of that process.
    is_in_metrics: bool,
}

impl Drop for SessionPermit {
    fn drop(&mut self) {
        drop(self.resource_slot.take());
        self.handler.open_count.send_if_modified(|open_count| {
            *open_count -= 1;
            *open_count == 0
        });
        if self.is_in_metrics {
            self.handler.metrics.open_count.decrement(1.0);
        }
    }
}

/// The reason why a session was not opened, as sent to the gateway.
#[derive(Debug)]
struct OpenRejection {
    result: OpenResult,
    detail: String,
}

impl OpenRejection {
    fn busy(detail: impl Into<String>) -> Self {
        Self {
            result: OpenResult::Busy,
            detail: detail.into(),
        }
    }
}

impl From<LoginFailure> for OpenRejection {
    fn from(failure: LoginFailure) -> Self {
        Self {
            result: failure.open_result(),
            detail: failure.to_string(),
        }
    }
}

/// Returns the rejection for a request that does not match this agent's version of the resource.
fn config_mismatch_rejection() -> OpenRejection {
    OpenRejection {
        result: OpenResult::Unknown,
        detail: "the agent and the gateway have different versions of this resource's config"
            .to_owned(),
    }
}

impl From<DialFailure> for OpenRejection {
    fn from(failure: DialFailure) -> Self {
        Self {
            result: failure.open_result(),
            detail: failure.to_string(),
        }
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

fn log_session_end(request: &OpenRequest, report: &SpliceReport) {
    let summary = SessionSummary::from_report(report);
    tracing::debug!(
            session = %request.public_id,
            resource = request.name,
            caller = request.caller,
            caller_name = request.caller_name,
            trace_id = %TraceId(request.trace),
            to_target = report.to_socket,
            from_target = report.from_socket,
            outcome = summary.outcome.as_str(),
    error = (!summary.detail.is_empty()).then_some(&*summary.detail),
            "session closed"
        );
}

#[cfg(test)]
mod tests;
