//! Serves sessions that a peer gateway has forwarded to this one.
//!
//! They are dispatched like local sessions, but are never forwarded again and never wait for an
//! agent. The peer does the waiting, and asks again.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use tokio::{sync::watch, time::timeout};
use tokio_util::task::{AbortOnDropHandle, task_tracker::TaskTrackerToken};
use tracing::debug;
use warren_access::{Access, AccessRequest, Credential, EntryPoint, Principal};
use warren_core::{
    config::Protocol,
    id::AgentId,
    limits::retirement::{RECHECK_INTERVAL, RetirementStage},
    trace::{SpanId, TraceId},
};
use warren_records::{SessionFailure, SessionOutcome, SessionRecorder};
use warren_tunnel::{
    IncomingSession, OpenResult, ResetReason, RetirementHandle,
    relay::{RelayOutcome, relay},
};

use super::{
    DispatchError, Dispatcher, EarlyDataSource, OpenedSession, SessionOpenOptions,
    retirement::RetirementTriggers,
};
use crate::dispatch::forwarded_name::ForwardedName;

/// Spawns a task that opens and relays a forwarded session. `gateway` is the peer's numeric ID.
pub(crate) fn spawn_forwarded_session(
    dispatcher: &Arc<Dispatcher>,
    incoming: IncomingSession,
    name: ForwardedName,
    gateway: u64,
) {
    let ForwardedName {
        key,
        entry,
        protocol,
        caller,
        only_agent,
    } = name;
    let Some(incoming) = dispatcher.apply_resume_timeout(incoming, &key) else {
        return;
    };

    let request = incoming.request();
    // The peer has verified the token, and ends the session when the token does.
    let credential = if request.caller_name.is_empty() {
        None
    } else {
        Some(Credential::new(Principal {
            caller,
            ..Principal::for_resource(request.caller_name.as_str().into(), &key)
        }))
    };

    let from = request
        .caller
        .parse()
        .unwrap_or(SocketAddr::from(([0, 0, 0, 0], 0)));
    let access = dispatcher.access(
        AccessRequest {
            key,
            from,
            entry,
            protocol,
        },
        credential,
    );

    let opening = dispatcher.opening.token();
    let permit = match dispatcher.acquire_permit(&access) {
        Ok(permit) => permit,
        Err(error) => return incoming.reject(OpenResult::Busy, &error.detail),
    };

    let shared = dispatcher.clone();
    dispatcher.tasks.spawn(async move {
        serve_forwarded_session(shared, incoming, &access, only_agent, gateway, opening).await;
        drop(permit);
    });
}

async fn serve_forwarded_session(
    dispatcher: Arc<Dispatcher>,
    incoming: IncomingSession,
    access: &Access,
    only_agent: Option<AgentId>,
    gateway: u64,
    opening: TaskTrackerToken,
) {
    let request = incoming.request();
    let AccessRequest {
        ref key,
        from,
        entry,
        ..
    } = access.request;

    let trace = TraceId(request.trace);
    let parent_span = SpanId::for_attempt(trace, gateway, incoming.session());
    let label = dispatcher.registry.directory().group_label(key.group);
    let mut recorder =
        dispatcher
            .sessions
            .begin_forwarded(key, label.clone(), from, trace.0, parent_span);
    recorder.origin_id = (!request.public_id.is_empty()).then(|| request.public_id.clone());
    if !request.caller_name.is_empty() {
        recorder.set_caller_name(request.caller_name.as_str().into());
    }

    // The peer sends the preface right behind the request, so a timeout means that it has
    // failed.
    let Ok(Ok(preface)) = timeout(request.deadline, incoming.read_preface()).await else {
        return reject_incoming(incoming, recorder, agent_timeout_error());
    };

    let options = SessionOpenOptions {
        only_agent,
        takes_resource_slot: entry != EntryPoint::Internal,
        is_observed: entry != EntryPoint::Internal,
        agent_wait_timeout: Duration::ZERO,
        may_forward: false,
        open_timeout: dispatcher.limits.open_timeout.min(request.deadline),
        ..dispatcher.default_options(&preface)
    };

    let source = EarlyDataSource::Forwarded(&incoming);
    let open = Box::pin(dispatcher.open(source, &recorder, access, options, None));
    let opened = timeout(request.deadline, open)
        .await
        .unwrap_or_else(|_| Err(agent_timeout_error()));
    drop(opening);
    let opened = match opened {
        Ok(opened) => opened,
        Err(error) => return reject_incoming(incoming, recorder, error),
    };

    let origin = incoming.accept();
    let protocol = access.request.protocol;
    let requester = if protocol.is_some_and(Protocol::tracks_transactions) {
        let triggers = RetirementTriggers::new(&dispatcher, &opened, access, None);
        Some(RetirementRequester::spawn(
            triggers,
            origin.retirement_handle(),
        ))
    } else {
        None
    };

    let OpenedSession { session, slot } = opened;
    let (outcome, detail) = tokio::select! {
        end = relay(origin, session) => {
            let retirement_reason = requester.as_ref().and_then(RetirementRequester::reason);
            outcome_of_relay(end, retirement_reason)
        }
        denial = access.revoked() => (SessionOutcome::Reset(ResetReason::Revoked), denial.to_string()),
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

fn agent_timeout_error() -> DispatchError {
    DispatchError::new(
        SessionFailure::AgentTimeout,
        "timed out waiting for an agent to respond",
    )
}

fn reject_incoming(incoming: IncomingSession, recorder: SessionRecorder, error: DispatchError) {
    let DispatchError { failure, detail } = error;
    let trace = TraceId(recorder.trace());
    debug!(session = recorder.id(), trace_id = %trace, reason = failure.as_str(), detail, "failed to open forwarded session");
    incoming.reject(failure.open_result(), &detail);
    recorder.end(SessionOutcome::NotOpened(failure), detail);
}

/// `retirement_reason` is set if the first gateway has been asked to retire the session.
fn outcome_of_relay(
    end: RelayOutcome,
    retirement_reason: Option<String>,
) -> (SessionOutcome, String) {
    match (end, retirement_reason) {
        (RelayOutcome::Finished, Some(reason)) => (SessionOutcome::Retired, reason),
        (RelayOutcome::Finished, None) => (SessionOutcome::Closed, String::new()),
        // The first gateway cannot close a replication stream between transactions, so it resets
        // the session with our reason as the detail. The protocol has no reset reason that means
        // only retirement, so the echoed text is what identifies the reset as the one we requested.
        (RelayOutcome::FirstReset(reset), Some(reason)) if reset.detail == reason => {
            (SessionOutcome::Retired, reason)
        }
        (RelayOutcome::FirstReset(reset) | RelayOutcome::SecondReset(reset), _) => {
            (SessionOutcome::Reset(reset.reason), reset.detail)
        }
    }
}

/// Tells the gateway that has forwarded a session when to retire it. As a separate task, it adds no
/// work to copying.
struct RetirementRequester {
    reason: watch::Receiver<Option<String>>,
    _task: AbortOnDropHandle<()>,
}

impl RetirementRequester {
    fn spawn(triggers: RetirementTriggers, origin: RetirementHandle) -> Self {
        let (sender, reason) = watch::channel(None);
        let task = tokio::spawn(request_retirement(triggers, origin, sender));

        Self {
            reason,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Returns the reason of the last request, unless there is none or it has been canceled.
    fn reason(&self) -> Option<String> {
        self.reason.borrow().clone()
    }
}

async fn request_retirement(
    mut triggers: RetirementTriggers,
    origin: RetirementHandle,
    reason: watch::Sender<Option<String>>,
) {
    let mut plan = triggers.plan();
    while plan.stage == RetirementStage::Keep {
        triggers.changed(plan.next_check).await;
        plan = triggers.plan();
    }

    // From now on, even a cancellation is repeated, because any one frame may be lost.
    loop {
        origin.request_from_peer(plan.stage, &plan.reason);
        reason.send_replace((plan.stage != RetirementStage::Keep).then_some(plan.reason));

        let _ = timeout(RECHECK_INTERVAL, triggers.changed(plan.next_check)).await;
        plan = triggers.plan();
    }
}
