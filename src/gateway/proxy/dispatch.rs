//! Routes each caller's session to an agent or a peer gateway, retries failed attempts and proxies
//! the data.
//!
//! ```text
//! caller ─▶ route ─▶ attempt on the best agent ── ok ─▶ proxy until both directions finish
//!             │  ▲             │ failed, and no caller data can have reached a target
//!    no agent │  └─────────────┘ retry at most twice, within the group's retry budget
//!             ▼
//! forward to a peer gateway, or wait for an agent to connect
//!             │ timeout
//!             ▼
//! reset the caller's connection, and log, count and record the reason
//! ```
//!
//! [`Dispatcher::serve_tcp_caller`] shows these steps in one function.
//!
//! The caller's first bytes (early data) are sent right behind the open request. The gateway keeps
//! a copy until the target is reached, so that it can replay them to the next agent. An agent that
//! rejects the request guarantees that it has not passed them to a target.
//!
//! The load balancer ranks all agents of the group. One that has no tunnel to this gateway is tried
//! through a peer gateway.

use std::{
    net::{IpAddr, SocketAddr},
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use bytes::Bytes;
use tokio::{net::TcpStream, sync::watch};
use tokio_util::{
    sync::CancellationToken,
    task::{TaskTracker, task_tracker::TaskTrackerToken},
};
use tracing::debug;
use warren_access::{Access, AccessRequest, Credential, Denial, Port};
use warren_balance::caller_key;
use warren_core::{
    group::state::Revision,
    id::{AgentId, Tenant},
    limits::quota::Quota,
    trace::TraceId,
};
use warren_fleet::{
    peering::PeerGateways,
    registry::{AgentLease, ChosenAgent, Registry, session_meters::SessionMeters},
    resource_key::ResourceKey,
};
use warren_net::keyed_limiter::{KeyedLimiter, Permit};
use warren_records::{SessionFailure, SessionLog, SessionOutcome, SessionRecorder};
use warren_tunnel::{
    IncomingSession, OpenResult, ResetReason, SessionStream,
    splice::{SpliceOutcome, splice},
};

use crate::{tcp_check::is_tcp_check, timeouts::DispatchTimeouts};
use open::open_with_retries;

mod attempt;
mod caller_session;
pub(crate) mod cancel_keys;
mod early_data;
mod early_write_stream;
mod forward_to_peer;
pub(crate) mod forwarded_name;
mod greeting;
pub mod lingering;
mod open;
mod response_observer;
mod retirement;
mod reuse;
mod select;
pub(crate) mod serve_forwarded;
mod session_limits;
#[cfg(test)]
mod tests;

use attempt::AttemptError;
pub(crate) use caller_session::{CallerSession, OpenFailure, RequestSession, SessionPurpose};
use cancel_keys::CancelKeys;
use early_data::EarlyDataSource;
pub(crate) use early_write_stream::PendingStream;
pub(crate) use response_observer::ResponseObserver;
pub(crate) use reuse::{ReusableSession, SessionRoute};
use session_limits::{SessionLimiter, SessionPermit};

static NO_PREFACE: Bytes = Bytes::new();

/// Timeouts and limits for opening sessions.
#[derive(Debug, Clone)]
pub struct DispatchLimits {
    /// How long a caller waits when no agent is available. Default 5 s.
    pub agent_wait_timeout: Duration,
    /// How long an agent may take to connect to the target. Default 5 s.
    pub open_timeout: Duration,
    /// Maximum number of concurrent sessions. Further callers are reset. One tenant or source
    /// address may use at most four fifths of them.
    pub max_sessions: usize,
}

impl Default for DispatchLimits {
    fn default() -> Self {
        Self {
            agent_wait_timeout: Duration::from_secs(5),
            open_timeout: Duration::from_secs(5),

            max_sessions: 100_000,
        }
    }
}

/// Connects callers to their targets.
#[derive(Debug)]
pub struct Dispatcher {
    pub(crate) registry: Registry,
    pub(crate) peers: PeerGateways,
    pub(crate) sessions: SessionLog,
    pub(crate) limits: DispatchLimits,
    limiter: SessionLimiter,
    resource_slots: KeyedLimiter<ResourceKey>,
    cancel_keys: Arc<CancelKeys>,
    tasks: TaskTracker,
    /// Tracks sessions that are still being opened.
    opening: TaskTracker,
    /// Counts the sessions of this process's predecessors.
    lingering: TaskTracker,
    /// Until when agents may still be on their way from a predecessor.
    agents_expected_by: OnceLock<Instant>,
    shutdown: ShutdownPhases,
    timeouts: DispatchTimeouts,
}

/// The two phases of gateway shutdown, as they affect callers.
#[derive(Debug, Clone, Default)]
pub struct ShutdownPhases {
    /// Canceled when draining starts. Callers then stop waiting for an agent, because agents are
    /// moving to other gateways.
    pub drain: CancellationToken,
    /// Canceled when draining ends. Callers that have not reached their target are then reset.
    pub stop: CancellationToken,
}

/// Why a session could not be opened.
#[derive(Debug)]
struct DispatchError {
    failure: SessionFailure,
    detail: String,
}

/// A session that has reached its target.
struct OpenedSession {
    session: SessionStream,
    slot: SessionSlot,
}

/// The capacity that a session occupies until it ends.
struct SessionSlot {
    /// `None` if a peer gateway has chosen the agent.
    lease: Option<AgentLease>,
    /// A slot on the tunnel to a peer gateway.
    _forwarded: Option<Permit<Tenant>>,
    /// Counts toward the resource's `max_sessions`.
    _resource: Option<Permit<ResourceKey>>,
    /// For the response to an HTTP request.
    observer: Option<Box<ResponseObserver>>,
}

/// Options for opening one session.
#[derive(Clone, Copy)]
struct SessionOpenOptions<'a> {
    /// How long to wait for an agent if none is available.
    agent_wait_timeout: Duration,
    /// Whether the session may be forwarded to a peer gateway.
    may_forward: bool,
    /// How long an agent may take to connect to the target.
    open_timeout: Duration,
    /// No retry starts later than this after the caller connected.
    retry_window: Duration,
    /// Whether the session is opened without an authenticated caller waiting for it. Such a session
    /// is not retried, and its failure does not count toward ejecting the agent.
    is_best_effort: bool,
    /// Whether the caller's early data may safely be sent to a target twice.
    is_idempotent: bool,
    /// Whether the session counts toward the resource's `max_sessions`.
    takes_resource_slot: bool,
    /// Whether the response shows how the target serves callers.
    is_observed: bool,
    /// The only agent that may serve the session, if a peer gateway has asked for one.
    only_agent: Option<AgentId>,
    /// Data for the agent that precedes the caller's bytes, such as login parameters. May be empty.
    /// It never reaches a target, so it can always be replayed.
    preface: &'a Bytes,
}

impl DispatchError {
    fn new(failure: SessionFailure, detail: impl Into<String>) -> Self {
        Self {
            failure,
            detail: detail.into(),
        }
    }

    fn stopping() -> Self {
        Self::new(SessionFailure::Stopping, "gateway is shutting down")
    }
}

impl From<Denial> for DispatchError {
    fn from(denial: Denial) -> Self {
        Self::new(denial.failure(), denial.to_string())
    }
}

impl Dispatcher {
    pub fn new(
        registry: Registry,
        peers: PeerGateways,
        sessions: SessionLog,
        limits: DispatchLimits,
        shutdown: ShutdownPhases,
    ) -> Arc<Self> {
        Arc::new(Self {
            registry,
            peers,
            sessions,
            limiter: SessionLimiter::new(limits.max_sessions),
            limits,
            resource_slots: KeyedLimiter::default(),
            cancel_keys: CancelKeys::new(),
            tasks: TaskTracker::new(),
            opening: TaskTracker::new(),
            lingering: TaskTracker::new(),
            agents_expected_by: OnceLock::new(),
            shutdown,
            timeouts: DispatchTimeouts::DEFAULT,
        })
    }

    /// Returns the access of a caller, which is anonymous unless it has a `credential`.
    pub(crate) fn access(
        &self,
        request: AccessRequest,
        credential: Option<Arc<Credential>>,
    ) -> Access {
        let policy = self
            .registry
            .get_or_create_group(request.key.group)
            .watch_policy();
        Access::new(request, credential, policy, self.peers.watch_store_state())
    }

    /// Returns the access that a connection has because of its port alone.
    pub(crate) fn port_access(&self, port: &Port, from: SocketAddr) -> Access {
        let request = AccessRequest {
            key: port.key.clone(),
            from,
            entry: port.entry,
            protocol: port.protocol,
        };
        self.access(request, port.credential())
    }

    /// Spawns a task that opens a session for a raw TCP caller and proxies it.
    pub(crate) fn spawn_tcp_session(self: &Arc<Self>, caller: TcpStream, access: Access) {
        // Taken before the task starts, or a drain could miss this session.
        let opening = self.opening.token();
        let meters = self.registry.session_meters(access.request.key.group);
        let recorder = self.begin_tcp_record(&access, &meters);
        let permit = match self.acquire_permit(&access) {
            Ok(permit) => permit,
            Err(error) => return Self::reset_caller(caller, recorder, error),
        };
        let dispatcher = self.clone();
        self.tasks.spawn(async move {
            dispatcher
                .serve_tcp_caller(caller, &access, recorder, meters, opening)
                .await;
            drop(permit);
        });
    }

    /// Records and resets a connection that is denied.
    pub(crate) fn reset_denied_caller(&self, caller: TcpStream, access: &Access, denial: Denial) {
        let meters = self.registry.session_meters(access.request.key.group);
        Self::reset_caller(
            caller,
            self.begin_tcp_record(access, &meters),
            denial.into(),
        );
    }

    fn begin_tcp_record(&self, access: &Access, meters: &Arc<SessionMeters>) -> SessionRecorder {
        let recorder = self.sessions.begin(
            &access.request.key,
            meters,
            access.request.from,
            rand::random(),
        );
        if access.credential.is_some() {
            recorder.set_caller_name(access.caller_name());
        }
        recorder
    }

    /// Applies the resource's resume timeout to a session that arrives on a caller's or a peer
    /// gateway's tunnel. Returns `None` after rejecting a session that has already been delayed for
    /// too long.
    pub(crate) fn apply_resume_timeout(
        &self,
        incoming: IncomingSession,
        key: &ResourceKey,
    ) -> Option<IncomingSession> {
        let timeout = self
            .registry
            .with_resource(key, |resource| resource.resume_timeout)
            .flatten();
        if let Some(Err(error)) = timeout.map(|timeout| incoming.set_resume_timeout(timeout)) {
            incoming.reject(OpenResult::Busy, &error.to_string());
            return None;
        }
        Some(incoming)
    }

    /// Returns the resource's current revision, and a receiver that is notified of every change in
    /// its group.
    pub(crate) fn watch_resource(
        &self,
        key: &ResourceKey,
    ) -> Option<(Revision, watch::Receiver<u64>)> {
        let group = self.registry.get_or_create_group(key.group);
        let changes = group.watch();
        Some((
            group.view()?.resources.get(&key.resource)?.revision,
            changes,
        ))
    }

    /// Waits until no session is still being opened. Call this after the listeners have stopped.
    pub async fn wait_for_pending_opens(&self) {
        self.opening.close();
        self.opening.wait().await;
    }

    /// Waits until all sessions have ended.
    pub async fn wait_for_sessions(&self) {
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Counts a session against the gateway's limits.
    fn acquire_permit(&self, access: &Access) -> Result<SessionPermit, DispatchError> {
        let tenant = access.tenant();
        let quota = self.registry.quotas().limit(tenant, Quota::Sessions);
        let permit = self
            .limiter
            .try_acquire(tenant, quota, access.request.from.ip());
        permit.map_err(|error| DispatchError::new(SessionFailure::SessionLimit, error.to_string()))
    }

    fn default_options<'a>(&self, preface: &'a Bytes) -> SessionOpenOptions<'a> {
        let reconnecting = self
            .agents_expected_by
            .get()
            .map(|by| by.saturating_duration_since(Instant::now()));
        SessionOpenOptions {
            agent_wait_timeout: self
                .limits
                .agent_wait_timeout
                .max(reconnecting.unwrap_or_default()),
            may_forward: true,
            open_timeout: self.limits.open_timeout,
            retry_window: self.timeouts.retry_window,
            is_best_effort: false,
            is_idempotent: false,
            takes_resource_slot: true,
            is_observed: true,
            only_agent: None,
            preface,
        }
    }

    /// The whole path of a session, after its port has admitted the caller. Sessions of the other
    /// protocols take the same steps once their client has authenticated.
    async fn serve_tcp_caller(
        self: Arc<Self>,
        caller: TcpStream,
        access: &Access,
        recorder: SessionRecorder,
        meters: Arc<SessionMeters>,
        opening: TaskTrackerToken,
    ) {
        let started = Instant::now();

        // 1. Choose an agent (`select`), here or at a peer gateway (`forward_to_peer`), and ask it
        //    to connect to the target (`attempt`). After a failure, try another (`open`).
        let opened = self.open_for_socket(&caller, &recorder, access).await;
        // A drain waits for the sessions that are being opened before it closes the tunnels.
        drop(opening);

        // 2. Without a target, record why and reset the caller.
        let opened = match opened {
            Ok(opened) => opened,
            Err(error) => return Self::reset_caller(caller, recorder, error),
        };
        meters.record_open_duration(started.elapsed());

        // 3. Copy bytes until both directions end or the access does, and record the outcome.
        Self::splice_tcp_caller(caller, opened, recorder, access, &meters).await;
    }

    /// Opens a session, unless the caller resets its connection first.
    async fn open_for_socket(
        &self,
        caller: &TcpStream,
        recorder: &SessionRecorder,
        access: &Access,
    ) -> Result<OpenedSession, DispatchError> {
        let options = self.default_options(&NO_PREFACE);
        let mut is_check = false;
        let watch_caller = async {
            match is_tcp_check(caller).await {
                Ok(has_closed) => is_check = has_closed,
                Err(error) => return AttemptError::CallerDisconnected(error),
            }
            // A caller that has only closed its sending side may still want the target's greeting.
            std::future::pending().await
        };

        // Box the large open future, so that an established session does not hold on to its memory.
        let opened = tokio::select! {
            // `watch_caller` must see the caller's data before the open consumes it.
            biased;
            reset = Box::pin(watch_caller) => Err(DispatchError::new(reset.failure(), reset.describe(""))),
            opened = Box::pin(self.open(EarlyDataSource::Socket(caller), recorder, access, options, None)) => opened,
        };

        opened.map_err(|mut error| {
            // A load balancer's port check must not count as a failed session.
            if is_check {
                error.failure = SessionFailure::CallerDisconnected;
            }
            error
        })
    }

    async fn splice_tcp_caller(
        caller: TcpStream,
        opened: OpenedSession,
        recorder: SessionRecorder,
        access: &Access,
        meters: &SessionMeters,
    ) {
        let report = tokio::select! {
            report = splice(opened.session, caller, ResetReason::CallerDisconnected) => report,
            // Dropping the splice resets both sides.
            denial = access.revoked() => {
                return recorder.end(SessionOutcome::Reset(ResetReason::Revoked), denial.to_string());
            }
        };

        let (outcome, detail) = session_outcome_of_splice(report.end);
        debug!(
            session = recorder.id(),
            group = &*meters.label,
            resource = %access.request.key.resource,
            trace_id = %TraceId(recorder.trace()),
            outcome = outcome.as_str(),
            detail,
            bytes_to_target = report.from_socket,
            bytes_to_caller = report.to_socket,
            "session closed"
        );

        recorder.end(outcome, detail);
        drop(opened.slot);
    }

    /// Opens the session, unless the caller is denied or the gateway stops first. `routed` is the
    /// agent for the first attempt, if the load balancer has already chosen it.
    async fn open(
        &self,
        caller: EarlyDataSource<'_>,
        recorder: &SessionRecorder,
        access: &Access,
        options: SessionOpenOptions<'_>,
        routed: Option<Box<ChosenAgent>>,
    ) -> Result<OpenedSession, DispatchError> {
        tokio::select! {
            biased;
            // Checked first, so that a denied caller never reaches an agent.
            denial = access.denied() => Err(denial.into()),
            opened = open_with_retries(self, caller, recorder, access, options, routed) => opened,
            () = self.shutdown.stop.cancelled() => Err(DispatchError::stopping()),
        }
    }

    /// Records the failure and resets the caller's connection, so that the caller does not mistake
    /// it for an empty response.
    fn reset_caller(caller: TcpStream, recorder: SessionRecorder, error: DispatchError) {
        recorder.end(SessionOutcome::NotOpened(error.failure), error.detail);
        // This fails only if the caller has already disconnected.
        let _ = caller.set_zero_linger();
        drop(caller);
    }
}

fn session_outcome_of_splice(end: SpliceOutcome) -> (SessionOutcome, String) {
    match end {
        SpliceOutcome::Finished => (SessionOutcome::Closed, String::new()),
        SpliceOutcome::Session(reset) => (SessionOutcome::Reset(reset.reason), reset.detail),
        SpliceOutcome::Socket(error) => (
            SessionOutcome::Reset(ResetReason::CallerDisconnected),
            error.to_string(),
        ),
    }
}

/// Returns the preface's length. A preface is at most one startup packet, so it fits in a `u16`.
fn preface_len(preface: &Bytes) -> u16 {
    u16::try_from(preface.len()).unwrap_or(u16::MAX)
}

/// Returns the hash key for sticky balancing. It ignores the port, which changes with every
/// connection.
fn sticky_routing_key(from: SocketAddr) -> u64 {
    match from.ip().to_canonical() {
        IpAddr::V4(ip) => caller_key(&ip.octets()),
        IpAddr::V6(ip) => caller_key(&ip.octets()),
    }
}

/// Returns the access of a caller at the loopback port of the TCP resource `db`. It is anonymous if
/// `caller` is empty.
#[cfg(test)]
pub(crate) fn loopback_access(dispatcher: &Dispatcher, from: SocketAddr, caller: &str) -> Access {
    use warren_access::{EntryPoint, Principal};
    use warren_fleet::testing::{name, test_group_id};

    let key = ResourceKey {
        group: test_group_id(),
        resource: name("db"),
    };
    let credential =
        (!caller.is_empty()).then(|| Credential::new(Principal::for_resource(caller.into(), &key)));
    dispatcher.access(
        AccessRequest {
            key,
            from,
            entry: EntryPoint::LoopbackPort,
            protocol: None,
        },
        credential,
    )
}
