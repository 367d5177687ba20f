//! Serves sessions that a peer gateway has forwarded to this one.
//!
//! They are dispatched like local sessions, but are never forwarded again and never wait for an agent. The
//! peer does the waiting, and asks again.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use tokio::time::timeout;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tracing::debug;
use warren_core::{
    config::Resource,
    id::AgentId,
    trace::{SpanId, TraceId},
};
use warren_protocols::{backend::CACHED_GREETING, backend_for};
use warren_tunnel::{
    IncomingSession, OpenResult,
    relay::{RelayOutcome, relay},
};

use super::{
    DispatchError, Dispatcher, DispatcherInner, EarlyDataSource, OpenedSession, SOURCE_DENIED_DETAIL,
    SessionOpenOptions,
};
use crate::{
    port_access::{PortAccess, allows_forwarded},
    sessions::{ResourceKey, SessionFailure, SessionOutcome, SessionRecorder},
};

impl Dispatcher {
    /// Spawns a task that opens and relays a forwarded session. `from` is the peer gateway's numeric ID,
    /// and `only_agent` the agent that it has asked for, if any.
    pub(crate) fn spawn_forwarded_session(
        &self,
        incoming: IncomingSession,
        key: ResourceKey,
        only_agent: Option<AgentId>,
        from: u64,
    ) {
        let Some(incoming) = self.apply_resume_timeout(incoming, &key) else { return };
        let inner = self.inner.clone();
        let opening = inner.opening.token();
        // The peer may not know the resource's allowed networks yet. They do not apply to a named caller,
        // which has a token or a dedicated port.
        if incoming.request().caller_name.is_empty()
            && !inner.allows_source(&key, &PortAccess::Shared, caller_address(&incoming).ip())
        {
            return incoming.reject(OpenResult::Denied, SOURCE_DENIED_DETAIL);
        }
        let (name, source) = (&incoming.request().name, caller_address(&incoming).ip());
        if self.with_resource(&key, |resource| allows_forwarded(name, resource, source)) == Some(false) {
            return incoming.reject(OpenResult::Denied, SOURCE_DENIED_DETAIL);
        }
        let permit = match inner.limiter.try_acquire(key.group, caller_address(&incoming).ip()) {
            Ok(permit) => permit,
            Err(error) => return incoming.reject(OpenResult::Busy, &error.to_string()),
        };
        self.inner.tasks.spawn(async move {
            inner.serve_forwarded_session(incoming, key, only_agent, from, opening).await;
            drop(permit);
        });
    }
}

/// Returns the caller's address as the peer gateway saw it, or the unspecified address if it is invalid.
fn caller_address(incoming: &IncomingSession) -> SocketAddr {
    incoming.request().caller.parse().unwrap_or(SocketAddr::from(([0, 0, 0, 0], 0)))
}

/// Returns whether a session with this preface only fetches a cached greeting or cancels a query.
fn is_exempt_from_limit(resource: &Resource, preface: &[u8]) -> bool {
    resource.login_target().is_some_and(|login| {
        preface == CACHED_GREETING || backend_for(login.protocol).is_cancel_request(preface)
    })
}

impl DispatcherInner {
    async fn serve_forwarded_session(
        self: Arc<Self>,
        incoming: IncomingSession,
        key: ResourceKey,
        only_agent: Option<AgentId>,
        gateway: u64,
        opening: TaskTrackerToken,
    ) {
        let request = incoming.request();
        let from = caller_address(&incoming);
        let trace = TraceId(request.trace);
        let parent_span = SpanId::for_attempt(trace, gateway, incoming.session());
        let label = self.registry.directory().group_label(key.group);
        let mut recorder = self.sessions.begin_forwarded(&key, label.clone(), from, trace.0, parent_span);
        recorder.origin_id = Some(request.public_id.clone()).filter(|id| !id.is_empty());
        if !request.caller_name.is_empty() {
            recorder.set_caller_name(request.caller_name.as_str().into());
        }
        let timed_out =
            || DispatchError::new(SessionFailure::AgentTimeout, "timed out waiting for an agent to respond");
        // The peer sends the preface right behind the request, so a timeout means that it has failed.
        let Ok(Ok(preface)) = timeout(request.deadline, incoming.read_preface()).await else {
            return Self::reject_incoming(incoming, recorder, timed_out());
        };
        let view = self.registry.get_or_create_group(key.group).view();
        let known = view.as_ref().and_then(|view| view.resources.get(&key.resource));
        let is_exempt = known.is_some_and(|known| is_exempt_from_limit(&known.resource, &preface));
        // The peer may have admitted a caller without a token under an earlier access rule.
        let needs_token = known.is_some_and(|known| {
            known.resource.requires_token() || (1..known.access_revision).contains(&request.min_revision)
        });
        if needs_token && request.caller_name.is_empty() && !is_exempt {
            let error = DispatchError::new(SessionFailure::CallerDenied, SOURCE_DENIED_DETAIL);
            return Self::reject_incoming(incoming, recorder, error);
        }
        let options = SessionOpenOptions {
            only_agent,
            takes_resource_slot: !is_exempt,
            agent_wait_timeout: Duration::ZERO,
            may_forward: false,
            open_timeout: self.limits.open_timeout.min(request.deadline),
            ..self.default_options(&preface)
        };
        let source = EarlyDataSource::Forwarded(&incoming);
        let open = Box::pin(self.open_with_retries(source, &recorder, &key, from, options));
        let open = timeout(request.deadline, open);
        let opened = tokio::select! {
            opened = open => opened.unwrap_or_else(|_| Err(timed_out())),
            () = self.shutdown.stop.cancelled() => Err(DispatchError::stopping()),
        };
        drop(opening);
        match opened {
            Ok(OpenedSession { session, slot }) => {
                let (outcome, detail) = match relay(incoming.accept(), session).await {
                    RelayOutcome::Finished => (SessionOutcome::Closed, String::new()),
                    RelayOutcome::FirstReset(reset) | RelayOutcome::SecondReset(reset) => {
                        (SessionOutcome::Reset(reset.reason), reset.detail)
                    }
                };
                debug!(
                    session = recorder.id(),
                    group = &*label,
                    resource = %key.resource,
                    trace_id = %trace,
                    outcome = outcome.as_str(),
                    detail,
                    "forwarded session closed"
                );
                recorder.end(outcome, detail);
                drop(slot);
            }
            Err(error) => Self::reject_incoming(incoming, recorder, error),
        }
    }

    fn reject_incoming(incoming: IncomingSession, recorder: SessionRecorder, error: DispatchError) {
        let DispatchError { failure, detail } = error;
        let trace = TraceId(recorder.trace());
        debug!(session = recorder.id(), trace_id = %trace, reason = failure.as_str(), detail, "failed to open forwarded session");
        incoming.reject(failure.open_result(), &detail);
        recorder.end(SessionOutcome::NotOpened(failure), detail);
    }
}
