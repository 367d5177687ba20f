//! Sessions for callers that select a resource by name, instead of connecting to the resource's
//! port.

use std::{io, sync::Arc, time::Instant};

use bytes::Bytes;
use futures_util::FutureExt;
use tokio::io::copy_bidirectional;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tracing::debug;
use warren_access::{Access, Denial};
use warren_core::{
    status::{ResponseClass, SessionEvent},
    trace::TraceId,
};
use warren_fleet::{
    registry::{ChosenAgent, Registry, session_meters::SessionMeters},
    resource_key::ResourceKey,
};
use warren_protocols::{
    activity::ActivityTracker,
    backend,
    idle_gate::{GatedSession, GatedStream, IdleGate},
    mysql,
    rejection::{FailureContext, FailureHop, MAX_MESSAGE_LEN},
    stream::{ByteStream, ProxyStream},
};
use warren_records::{SessionFailure, SessionOutcome, SessionRecorder};
use warren_tunnel::{
    IncomingSession, OpenResult, ResetReason, RetirementHandle, SessionError, SessionStream,
    relay::{RelayOutcome, relay},
};

use super::{
    DispatchError, Dispatcher, EarlyDataSource, NO_PREFACE, OpenedSession, PendingStream,
    ResponseObserver, ReusableSession, SessionOpenOptions, SessionRoute, SessionSlot,
    attempt::AttemptError,
    cancel_keys::CancelKeyGuard,
    retirement::{Retirement, RetirementTriggers},
    session_limits::SessionPermit,
    session_outcome_of_splice,
};

static CACHED_GREETING: Bytes = Bytes::from_static(backend::CACHED_GREETING);

/// What a session is for, which determines its preface and retry behavior.
#[derive(Debug)]
pub(crate) enum SessionPurpose {
    /// A plain byte stream.
    Plain,
    /// A login. The preface holds what the agent needs to log in to the target.
    Login(Bytes),
    /// A query cancellation. It is tried once and quickly, because a late one could hit a later
    /// statement.
    Cancel(Bytes),
    /// One HTTP request. `routed` is its agent, if that has already been chosen.
    Request {
        preface: Bytes,
        is_idempotent: bool,
        routed: Option<Box<ChosenAgent>>,
    },
    /// A request for the server greeting that an agent has cached. The session reaches no target
    /// and does not appear in the session list.
    CachedGreeting,
}

/// Why a caller's session could not be opened.
#[derive(Debug)]
pub(crate) struct OpenFailure {
    pub(crate) failure: SessionFailure,
    pub(crate) detail: String,
    pub(crate) context: Box<FailureContext>,
}

/// A session that has reached its target and is ready to be joined with the caller's stream.
pub(crate) struct CallerSession {
    opened: OpenedSession,
    pub(crate) access: Access,
    recorder: SessionRecorder,
    pub(super) cancel_key: Option<CancelKeyGuard>,
    /// Set if the session can be closed between transactions.
    retirement: Option<Retirement>,
    /// Where to report the result of a login that is still in progress.
    pending_login: Option<Registry>,
    _permit: SessionPermit,
    /// Makes gateway shutdown wait for this session.
    _task: TaskTrackerToken,
}

/// The record and permits of one HTTP request, whose stream the HTTP client owns.
pub(crate) struct RequestSession {
    pub(super) slot: SessionSlot,
    pub(crate) recorder: SessionRecorder,
    /// What a later request needs to reuse this session.
    pub(crate) reusable: ReusableSession,
    pub(super) permit: Arc<SessionPermit>,
    pub(super) _task: TaskTrackerToken,
}

impl SessionPurpose {
    /// Returns whether the gateway opens the session for itself, and not for a caller.
    const fn is_internal(&self) -> bool {
        matches!(self, Self::CachedGreeting)
    }

    fn open_options<'a>(&'a self, dispatcher: &Dispatcher) -> SessionOpenOptions<'a> {
        match self {
            Self::Plain => dispatcher.default_options(&NO_PREFACE),
            Self::Login(preface) => dispatcher.default_options(preface),
            Self::CachedGreeting => SessionOpenOptions {
                takes_resource_slot: false,
                is_observed: false,
                ..dispatcher.default_options(&CACHED_GREETING)
            },
            Self::Request {
                preface,
                is_idempotent,
                ..
            } => SessionOpenOptions {
                is_idempotent: *is_idempotent,
                ..dispatcher.default_options(preface)
            },
            Self::Cancel(preface) => SessionOpenOptions {
                agent_wait_timeout: dispatcher.timeouts.cancel_open,
                open_timeout: dispatcher.timeouts.cancel_open,
                retry_window: dispatcher.timeouts.cancel_open,
                takes_resource_slot: false,
                is_best_effort: true,
                is_observed: false,
                ..dispatcher.default_options(preface)
            },
        }
    }
}

impl Dispatcher {
    /// Opens a session for a caller that sends no early data.
    pub(crate) async fn open_session(
        &self,
        access: Access,
        purpose: SessionPurpose,
    ) -> Result<CallerSession, OpenFailure> {
        self.open_with_permit(EarlyDataSource::Silent, access, purpose)
            .await
    }

    /// Opens a session for the HTTP request that is being written to a [`PendingStream`]. The
    /// request's first bytes are sent as early data.
    pub(crate) async fn open_request_session(
        &self,
        stream: &PendingStream,
        access: Access,
        purpose: SessionPurpose,
    ) -> Result<RequestSession, OpenFailure> {
        let revision = self
            .watch_resource(&access.request.key)
            .map(|(revision, _)| revision);
        // An idle session would keep other requests from getting the resource's slots.
        let may_pool = self
            .registry
            .with_resource(&access.request.key, |resource| {
                resource.max_sessions.is_none()
            })
            .unwrap_or(false);

        let session = self
            .open_with_permit(EarlyDataSource::Request(stream), access, purpose)
            .await?;
        let tunnel = session
            .opened
            .slot
            .lease
            .as_ref()
            .and_then(|lease| lease.tunnel.as_deref());
        let route = match (tunnel, revision) {
            (Some(tunnel), Some(revision)) if may_pool => Some(SessionRoute::new(tunnel, revision)),
            _ => None,
        };

        let CallerSession {
            opened: OpenedSession { session, slot },
            recorder,
            _permit: permit,
            _task,
            ..
        } = session;
        let reusable = ReusableSession {
            route,
            session_id: session.id(),
            meter: session.meter(),
            resetter: session.resetter(),
        };
        stream.attach_session(session);

        Ok(RequestSession {
            slot,
            recorder,
            reusable,
            permit: Arc::new(permit),
            _task,
        })
    }

    async fn open_with_permit(
        &self,
        source: EarlyDataSource<'_>,
        access: Access,
        purpose: SessionPurpose,
    ) -> Result<CallerSession, OpenFailure> {
        let task = self.tasks.token();
        let opening = self.opening.token();
        let is_login_pending =
            matches!(&purpose, SessionPurpose::Login(preface) if logs_in_after_greeting(preface));

        let started = Instant::now();
        let meters = self.registry.session_meters(access.request.key.group);
        let recorder = self.begin_record(&access, &meters, &purpose);
        let is_internal = purpose.is_internal();

        let opened = self.open_counted(source, &recorder, &access, purpose).await;
        if opened.is_ok() && !is_internal {
            meters.record_open_duration(started.elapsed());
        }
        drop(opening);

        match opened {
            Ok((opened, permit)) => Ok(CallerSession {
                opened,
                access,
                recorder,
                cancel_key: None,
                retirement: None,
                pending_login: is_login_pending.then(|| self.registry.clone()),
                _permit: permit,
                _task: task,
            }),
            Err(error) => Err(self.record_open_failure(&recorder, &access.request.key, error)),
        }
    }

    /// Makes it possible to close `session` between transactions. `downstream` is set for a caller
    /// on a tunnel.
    pub(crate) fn track_activity(
        &self,
        session: &mut CallerSession,
        tracker: Box<dyn ActivityTracker>,
        downstream: Option<RetirementHandle>,
    ) {
        let triggers = RetirementTriggers::new(self, &session.opened, &session.access, downstream);
        let retirement = Retirement::spawn(tracker, triggers, session.opened.session.resetter());
        session.recorder.set_gate(retirement.gate.clone());
        session.retirement = Some(retirement);
    }

    /// Records that `session` has ended with `error` before the result of its login arrived.
    pub(crate) fn fail_login(&self, session: &CallerSession, error: &io::Error) -> OpenFailure {
        let agent = session.recorder.agent_label();
        let error = match SessionError::from_io_error(error).and_then(backend::parse_aborted_login)
        {
            Some((result, cause)) => {
                let failed = AttemptError::Rejected {
                    result,
                    detail: cause.to_owned(),
                };
                DispatchError::new(failed.failure(), failed.describe(&agent))
            }
            None => {
                let detail = format!(
                    "lost the connection to the site during login through {agent}: {error}"
                );
                DispatchError::new(SessionFailure::TunnelLost, detail)
            }
        };

        self.record_open_failure(&session.recorder, &session.access.request.key, error)
    }

    /// Returns the context for an error message to the caller of a session. The names of the
    /// customer, the group and the resource go to authenticated callers only.
    pub(crate) fn failure_context(
        &self,
        hop: FailureHop,
        reason: &'static str,
        key: &ResourceKey,
        recorder: &SessionRecorder,
    ) -> FailureContext {
        let is_anonymous = recorder.caller_name().is_empty();
        let resource = if is_anonymous {
            String::new()
        } else {
            let group = self.registry.directory().group_label(key.group);
            format!("{group}/{}", key.resource)
        };

        FailureContext {
            hop,
            reason,
            resource,
            session: recorder.public_id(),
        }
    }

    fn record_open_failure(
        &self,
        recorder: &SessionRecorder,
        key: &ResourceKey,
        error: DispatchError,
    ) -> OpenFailure {
        let DispatchError { failure, detail } = error;
        let hop = match failure {
            // The gateway enforces this limit before any agent does.
            SessionFailure::AgentRejected(OpenResult::MaxSessions) => FailureHop::Gateway,
            // The agent has never seen the session.
            SessionFailure::AgentRejected(OpenResult::TunnelLost) => FailureHop::Gateway,
            SessionFailure::AgentRejected(_) => FailureHop::Agent,
            _ => FailureHop::Gateway,
        };
        let context = Box::new(self.failure_context(hop, failure.as_str(), key, recorder));
        recorder.close(SessionOutcome::NotOpened(failure), detail.clone());
        OpenFailure {
            failure,
            detail,
            context,
        }
    }

    /// Spawns a task that opens and relays a session requested over a caller's own tunnel.
    pub(crate) fn spawn_tunneled_session(
        self: &Arc<Self>,
        incoming: IncomingSession,
        access: Access,
    ) {
        let dispatcher = self.clone();
        let opening = self.opening.token();
        self.tasks.spawn(async move {
            let source = EarlyDataSource::CallerTunnel(&incoming);
            let opened = dispatcher
                .open_with_permit(source, access, SessionPurpose::Plain)
                .await;
            drop(opening);

            match opened {
                Ok(session) => session.relay(incoming.accept()).await,
                Err(OpenFailure {
                    failure,
                    detail,
                    context,
                }) => {
                    incoming.reject(
                        failure.open_result(),
                        &context.compose(&detail, MAX_MESSAGE_LEN),
                    );
                }
            }
        });
    }

    fn begin_record(
        &self,
        access: &Access,
        meters: &Arc<SessionMeters>,
        purpose: &SessionPurpose,
    ) -> SessionRecorder {
        let key = &access.request.key;
        let from = access.request.from;
        let recorder = if purpose.is_internal() {
            self.sessions.begin_internal(key, meters, from)
        } else {
            self.sessions.begin(key, meters, from, rand::random())
        };

        recorder.set_caller_name(access.caller_name());
        recorder.treat_drop_as_disconnect();
        recorder
    }

    /// Counts the session toward the limits, and opens it.
    async fn open_counted(
        &self,
        source: EarlyDataSource<'_>,
        recorder: &SessionRecorder,
        access: &Access,
        mut purpose: SessionPurpose,
    ) -> Result<(OpenedSession, SessionPermit), DispatchError> {
        let permit = self.acquire_permit(access)?;

        let routed = match &mut purpose {
            SessionPurpose::Request { routed, .. } => routed.take(),
            _ => None,
        };
        let options = purpose.open_options(self);
        let opened = Box::pin(self.open(source, recorder, access, options, routed)).await?;
        Ok((opened, permit))
    }
}

impl CallerSession {
    /// Proxies between the caller's stream and the session until both directions finish or the
    /// caller loses access. `early` holds bytes that were already read from the stream.
    pub(crate) async fn splice(self, stream: ProxyStream, early: Bytes) {
        self.report_login(ResponseClass::Success);
        let gate = self.gate();
        let session = self.opened.session;
        if !early.is_empty() {
            // If this fails, the splice below fails too.
            let _ = session.send_bytes(early).await;
        }

        let ended = tokio::select! {
            report = stream.splice_client(session, gate) => session_outcome_of_splice(report.end),
            // Dropping the splice resets both sides.
            denial = self.access.revoked() => revoked_outcome(denial),
        };

        let (outcome, detail) = final_outcome(self.retirement.as_ref(), ended);
        debug!(session = self.recorder.id(), trace_id = %TraceId(self.recorder.trace()), outcome = outcome.as_str(), detail, "caller session closed");
        self.recorder.end(outcome, detail);
    }

    /// Like [`Self::splice`], for a caller that has its own tunnel.
    pub(crate) async fn relay(self, caller: SessionStream) {
        self.report_login(ResponseClass::Success);
        let gate = self.gate();
        let session = self.opened.session;
        let ended = tokio::select! {
            end = relay(GatedSession::new(caller, gate), session) => session_outcome_of_relay(end),
            // Dropping the relay resets both sides.
            denial = self.access.revoked() => revoked_outcome(denial),
        };

        let (outcome, detail) = final_outcome(self.retirement.as_ref(), ended);
        self.recorder.end(outcome, detail);
    }

    /// Like [`Self::splice`], for any kind of stream.
    pub(crate) async fn copy(self, caller: &mut (dyn ByteStream + '_)) {
        self.report_login(ResponseClass::Success);
        let mut caller = GatedStream::new(caller, self.gate());
        let mut session = self.opened.session;

        let copied = tokio::select! {
            copied = copy_bidirectional(&mut caller, &mut session) => copied,
            denial = self.access.revoked() => {
                let (outcome, detail) = revoked_outcome(denial);
                return self.recorder.end(outcome, detail);
            }
        };

        let ended = match (copied, session.wait_for_reset().now_or_never()) {
            (Ok(_), _) => (SessionOutcome::Closed, String::new()),
            (Err(_), Some(reset)) => (SessionOutcome::Reset(reset.reason), reset.detail),
            (Err(error), None) => (
                SessionOutcome::Reset(ResetReason::CallerDisconnected),
                error.to_string(),
            ),
        };

        let (outcome, detail) = final_outcome(self.retirement.as_ref(), ended);
        self.recorder.end(outcome, detail);
    }

    fn report_login(&self, class: ResponseClass) {
        if let Some(registry) = &self.pending_login {
            let key = &self.access.request.key;
            let event = SessionEvent::Responded(class, "");
            registry.record_session_event(key.group, &key.resource, event);
        }
    }

    fn gate(&self) -> Option<IdleGate> {
        self.retirement
            .as_ref()
            .map(|retirement| retirement.gate.clone())
    }

    /// Returns the stream to the agent, for the exchange that precedes the caller's data.
    pub(crate) fn agent_stream(&mut self) -> &mut SessionStream {
        &mut self.opened.session
    }

    /// Closes a session that has no more data to exchange.
    pub(crate) fn finish(self) {
        self.report_login(ResponseClass::Unused);
        self.opened.session.finish();
        self.recorder.end(SessionOutcome::Closed, String::new());
    }
}

impl RequestSession {
    /// Returns the observer of the response, unless a peer gateway has chosen the agent.
    pub(crate) fn observer(&self) -> Option<&ResponseObserver> {
        self.slot.observer.as_deref()
    }

    pub(crate) fn end(self, outcome: SessionOutcome, detail: String) {
        self.recorder.end(outcome, detail);
        drop(self.slot);
    }

    /// Returns a value that keeps the session counted toward the limits, for an upload that outlasts
    /// its response.
    pub(crate) fn share_permit(&self) -> impl Send + use<> {
        self.permit.clone()
    }
}

/// Returns whether the agent logs in only after it has sent the server's greeting. The session's
/// first bytes then do not show that the resource works.
pub(super) fn logs_in_after_greeting(preface: &[u8]) -> bool {
    preface == mysql::CONNECT_PREFACE
}

/// Returns the outcome to record. If the session was retired, that is why it `ended`.
fn final_outcome(
    retirement: Option<&Retirement>,
    ended: (SessionOutcome, String),
) -> (SessionOutcome, String) {
    retirement.and_then(Retirement::outcome).unwrap_or(ended)
}

fn revoked_outcome(denial: Denial) -> (SessionOutcome, String) {
    (
        SessionOutcome::Reset(ResetReason::Revoked),
        denial.to_string(),
    )
}

/// Returns the outcome of a relay between a caller's session (first) and an agent's session
/// (second).
fn session_outcome_of_relay(end: RelayOutcome) -> (SessionOutcome, String) {
    match end {
        RelayOutcome::Finished => (SessionOutcome::Closed, String::new()),
        // The caller's own tunnel ended, which says nothing about the agent's tunnel.
        RelayOutcome::FirstReset(reset)
            if matches!(
                reset.reason,
                ResetReason::TunnelLost | ResetReason::PeerRestarted
            ) =>
        {
            (
                SessionOutcome::Reset(ResetReason::CallerDisconnected),
                reset.detail,
            )
        }
        RelayOutcome::FirstReset(reset) | RelayOutcome::SecondReset(reset) => {
            (SessionOutcome::Reset(reset.reason), reset.detail)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_caller_tunnel_is_caller_disconnect() {
        let lost = || SessionError {
            reason: ResetReason::TunnelLost,
            detail: String::new(),
            by_peer: false,
        };
        assert_eq!(
            session_outcome_of_relay(RelayOutcome::FirstReset(lost())).0,
            SessionOutcome::Reset(ResetReason::CallerDisconnected)
        );
        assert_eq!(
            session_outcome_of_relay(RelayOutcome::SecondReset(lost())).0,
            SessionOutcome::Reset(ResetReason::TunnelLost)
        );
    }
}
