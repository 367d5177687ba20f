//! The attempts to open one session, from the first choice of an agent to the last retry.

use std::{sync::Arc, time::Instant};

use tracing::debug;
use warren_access::Access;
use warren_balance::{OpenOutcome, PathFault, PathOutcome, Response};
use warren_core::status::SessionEvent;
use warren_core::{
    id::{AgentId, GatewayId, Tenant},
    net::early_data::is_replayable,
    trace::TraceId,
};
use warren_fleet::{
    metrics,
    registry::{ChosenAgent, GroupEntry, RouteRequest, report_budget::tenant_report_budget},
};
use warren_net::keyed_limiter::Permit;
use warren_records::{SessionAttempt, SessionFailure, SessionRecorder};
use warren_tunnel::{OpenRequest, OpenResult, SessionStream};

use super::{
    DispatchError, Dispatcher, OpenedSession, ResponseObserver, SessionOpenOptions, SessionSlot,
    attempt::{AttemptError, AttemptTunnel, try_open},
    caller_session::logs_in_after_greeting,
    early_data::{EarlyData, EarlyDataSource},
    forward_to_peer::{ForwardOutcome, ForwardedSession, SessionForwarder},
    greeting::wait_for_refusal,
    preface_len,
    select::{SelectedRoute, select_agent, select_route},
    sticky_routing_key,
};

/// Maximum number of retries after the first attempt.
const MAX_RETRIES: usize = 2;

/// A session that is being opened, and what its attempts have shown so far.
struct SessionOpener<'a> {
    dispatcher: &'a Dispatcher,
    group: Arc<GroupEntry>,
    caller: EarlyDataSource<'a>,
    recorder: &'a SessionRecorder,
    access: &'a Access,
    options: SessionOpenOptions<'a>,
    forwarder: SessionForwarder<'a>,
    /// On the clock of the timeouts, which tests can pause.
    arrived: tokio::time::Instant,
    early: EarlyData,
    /// The agent for the next attempt, if it has already been chosen.
    next: Option<Box<ChosenAgent>>,
    tried: Vec<AgentId>,
    /// The agents for which no peer gateway would take the session. That does not count as a retry.
    declined: Vec<AgentId>,
    /// The agents that could not reach the target, and those that its greeting turned away.
    missed: Vec<AgentId>,
    refused: Vec<AgentId>,
    last_error: Option<DispatchError>,
}

/// A session that an agent has accepted.
struct AcceptedSession {
    stream: SessionStream,
    /// The peer gateway through which it runs, and its slot on the tunnel to that peer.
    peer: Option<(GatewayId, Permit<Tenant>)>,
}

/// What came of asking an agent to open a session.
enum RequestOutcome {
    /// The request went to the agent.
    Attempted {
        result: Result<AcceptedSession, AttemptError>,
        /// The session's ID in a local tunnel, once the request has been sent on it.
        number: Option<u64>,
    },
    /// The agent is at no peer gateway that would take the session.
    Declined,
}

/// Opens the session on the best available agent, with retries.
pub(super) async fn open_with_retries(
    dispatcher: &Dispatcher,
    caller: EarlyDataSource<'_>,
    recorder: &SessionRecorder,
    access: &Access,
    options: SessionOpenOptions<'_>,
    routed: Option<Box<ChosenAgent>>,
) -> Result<OpenedSession, DispatchError> {
    let key = &access.request.key;
    // Tokio may run the most recently woken task first. Yielding lets a tunnel notice a close
    // that has already arrived, which saves a failed attempt. A tunnel that still has not
    // noticed checks its socket on open.
    tokio::task::yield_now().await;

    let group = dispatcher.registry.get_or_create_group(key.group);
    let resource_slot = if options.takes_resource_slot {
        let limit = group
            .view()
            .and_then(|view| view.resources.get(&key.resource)?.resource.max_sessions);
        let failure = SessionFailure::AgentRejected(OpenResult::MaxSessions);
        let slot = dispatcher.resource_slots.acquire_slot(key, limit).await;
        Some(slot.map_err(|error| DispatchError::new(failure, error.to_string()))?)
    } else {
        None
    };

    // Retries are paid for by new sessions, so a failing target gets a bounded share more.
    group.deposit_retry_budget(&key.resource, Instant::now());
    let arrived = tokio::time::Instant::now();
    let mut opener = SessionOpener {
        dispatcher,
        group,
        caller,
        recorder,
        access,
        options,
        forwarder: SessionForwarder::new(
            dispatcher,
            recorder,
            access,
            arrived + options.retry_window,
            options,
        ),
        arrived,
        early: EarlyData::default(),
        next: routed,
        tried: Vec::new(),
        declined: Vec::new(),
        missed: Vec::new(),
        refused: Vec::new(),
        last_error: None,
    };

    let mut opened = opener.run().await?;
    opened.slot._resource = resource_slot;
    Ok(opened)
}

impl SessionOpener<'_> {
    async fn run(&mut self) -> Result<OpenedSession, DispatchError> {
        loop {
            match self.select_route().await? {
                SelectedRoute::Agent(chosen) => {
                    if let Some(opened) = self.attempt(*chosen).await? {
                        return Ok(opened);
                    }
                }
                SelectedRoute::Forwarded(ForwardedSession {
                    session,
                    gateway,
                    permit,
                }) => {
                    self.recorder.record_forwarded(gateway, session.meter());
                    let slot = SessionSlot {
                        lease: None,
                        _forwarded: Some(permit),
                        _resource: None,
                        observer: None,
                    };
                    return Ok(OpenedSession { session, slot });
                }
            }
        }
    }

    fn route_request(&self) -> RouteRequest<'_> {
        RouteRequest {
            resource: &self.access.request.key.resource,
            tried: &self.tried,
            caller: sticky_routing_key(self.access.request.from),
            affinity: self.access.affinity.as_deref(),
            only: self.options.only_agent,
            may_forward: self.options.may_forward && !self.dispatcher.peers.is_standalone(),
            declined: &self.declined,
        }
    }

    async fn select_route(&mut self) -> Result<SelectedRoute, DispatchError> {
        if let Some(chosen) = self.next.take() {
            return Ok(SelectedRoute::Agent(chosen));
        }

        // Only the first attempt waits for an agent. A retry takes what is there, or fails.
        if self.tried.is_empty() {
            return select_route(
                self.dispatcher,
                &self.group,
                self.route_request(),
                self.options,
                &self.forwarder,
            )
            .await;
        }

        let no_agent = match select_agent(&self.group, self.route_request()) {
            Ok(chosen) => return Ok(SelectedRoute::Agent(chosen)),
            Err(no_agent) => no_agent,
        };
        // The last failure is more useful than "no agent is available".
        let error = self.last_error.take().unwrap_or(no_agent);

        // An agent may have moved to a peer that has not reported it yet. That does not help if the
        // target failed, unless a peer has declined an agent that it would use only as a last
        // resort.
        let has_target_failed = !self.missed.is_empty() || !self.refused.is_empty();
        if !self.options.may_forward || has_target_failed && self.declined.is_empty() {
            return Err(error);
        }

        match self.forwarder.try_peers(&self.early).await? {
            ForwardOutcome::Accepted(forwarded) => Ok(SelectedRoute::Forwarded(forwarded)),
            ForwardOutcome::Declined(declined) => Err(error.with_peer_rejection(declined)),
        }
    }

    /// Tries one agent. Returns `None` if another attempt should follow.
    async fn attempt(
        &mut self,
        mut chosen: ChosenAgent,
    ) -> Result<Option<OpenedSession>, DispatchError> {
        // Another thread may have changed the config since `open` last checked.
        self.access.check()?;

        let agent = chosen.session.agent;
        let started = tokio::time::Instant::now();
        let RequestOutcome::Attempted { result, number } = self.request_session(&chosen).await
        else {
            self.declined.push(agent);
            return Ok(None);
        };

        let attempt = SessionAttempt {
            candidates: std::mem::take(&mut chosen.plan.records),
            chosen: agent,
            rule: chosen.plan.rule,
            result: OpenResult::Ok.as_str(),
            after: started - self.arrived,
            took: started.elapsed(),
            number,
        };
        let accepted = match result {
            Ok(accepted) => accepted,
            Err(failed) => {
                let error = self.record_failure(&chosen, attempt, &failed);
                return self.prepare_retry(agent, &failed, error).map(|()| None);
            }
        };

        let observer = ResponseObserver {
            group: self.group.clone(),
            session: chosen.session.clone(),
            expectation: chosen.expectation,
            started: started.into_std(),
            meter: accepted.stream.meter(),
        };
        let refusal = match self.wait_for_refusal(&accepted.stream, &observer).await {
            Ok(refusal) => refusal,
            Err(error) => {
                let failed = AttemptError::CallerDisconnected(error);
                return Err(self.record_failure(&chosen, attempt, &failed));
            }
        };
        if let Some(fault) = refusal {
            self.next = self.choose_agent_after_refusal(agent);
            if self.next.is_some() {
                observer.record(Response::Failed(fault));
                self.record_retried_refusal(&chosen, attempt);
                return Ok(None);
            }

            // The caller gets the server's own words. No agent has done better than another.
            self.missed.clear();
            self.refused.clear();
        }

        Ok(Some(self.complete(chosen, attempt, accepted, observer)))
    }

    /// Asks the agent to open the session.
    async fn request_session(&mut self, chosen: &ChosenAgent) -> RequestOutcome {
        let Self {
            recorder, options, ..
        } = *self;
        let agent = chosen.session.agent;
        let Some(tunnel) = &chosen.lease.tunnel else {
            let result = match self.forwarder.try_agent_at_peers(agent, &self.early).await {
                Ok(None) => return RequestOutcome::Declined,
                Ok(Some(forwarded)) => Ok(AcceptedSession {
                    stream: forwarded.session,
                    peer: Some((forwarded.gateway, forwarded.permit)),
                }),
                Err(failed) => Err(failed),
            };
            recorder.record_attempt_started(agent, chosen.name.clone(), chosen.targets.clone());
            return RequestOutcome::Attempted {
                result,
                number: None,
            };
        };

        recorder.record_attempt_started(agent, chosen.name.clone(), chosen.targets.clone());
        let request = OpenRequest {
            deadline: options.open_timeout,
            min_revision: chosen.min_revision,
            trace: recorder.trace(),
            caller: self.access.request.from.to_string(),
            caller_name: recorder.caller_name(),
            preface: preface_len(options.preface),
            public_id: recorder.public_id(),
            offers_compression: chosen.has_compression,
            ..OpenRequest::resource(chosen.session.resource.as_str())
        };

        let tunnel = AttemptTunnel {
            handle: &tunnel.handle,
            resume_timeout: chosen.resume_timeout,
        };

        let mut number = None;
        let opened = try_open(
            tunnel,
            request,
            options.preface,
            &mut self.early,
            self.caller,
            &mut number,
        )
        .await;
        let result = opened.map(|stream| AcceptedSession { stream, peer: None });
        RequestOutcome::Attempted { result, number }
    }

    async fn wait_for_refusal(
        &mut self,
        stream: &SessionStream,
        observer: &ResponseObserver,
    ) -> std::io::Result<Option<PathFault>> {
        // The gateway that has forwarded a session retries it itself.
        if !self.options.preface.is_empty() || matches!(self.caller, EarlyDataSource::Forwarded(_))
        {
            return Ok(None);
        }
        let limit = self.dispatcher.timeouts.greeting;
        wait_for_refusal(stream, observer, &mut self.early, self.caller, limit).await
    }

    /// Returns a healthy agent to try after the server has refused `agent`, and pays for that retry.
    fn choose_agent_after_refusal(&mut self, agent: AgentId) -> Option<Box<ChosenAgent>> {
        self.tried.push(agent);
        self.refused.push(agent);
        if !self.may_retry() {
            return None;
        }

        let next = select_agent(&self.group, self.route_request()).ok()?;
        if next.plan.is_last_resort() || !self.withdraw_retry() {
            return None;
        }
        Some(next)
    }

    /// Records an attempt that the server's greeting turned away, and that another one follows.
    fn record_retried_refusal(&mut self, chosen: &ChosenAgent, attempt: SessionAttempt) {
        let failed = AttemptError::Rejected {
            result: OpenResult::Refused,
            detail: "the server turned the connection away".to_owned(),
        };
        self.last_error = Some(self.record_failure(chosen, attempt, &failed));
        metrics::count_retry(failed.as_str());
    }

    fn may_retry(&self) -> bool {
        self.tried.len() <= MAX_RETRIES && tokio::time::Instant::now() < self.forwarder.until
    }

    fn withdraw_retry(&self) -> bool {
        let resource = &self.access.request.key.resource;
        self.group
            .try_withdraw_retry_budget(resource, Instant::now())
    }

    /// Records a failed attempt, and returns the caller's error if it was the last.
    fn record_failure(
        &self,
        chosen: &ChosenAgent,
        attempt: SessionAttempt,
        failed: &AttemptError,
    ) -> DispatchError {
        let Self { recorder, .. } = *self;
        let agent = chosen.session.agent;
        let result = failed.as_str();
        recorder.record_failed_attempt(SessionAttempt { result, ..attempt });
        // Agent names go to authenticated callers only. A raw TCP caller is never sent the detail.
        let may_name =
            matches!(self.caller, EarlyDataSource::Socket(_)) || !recorder.caller_name().is_empty();
        let detail = if may_name && !chosen.name.is_empty() {
            failed.describe(&format!("agent {}", chosen.name))
        } else {
            failed.describe("the agent")
        };
        debug!(session = recorder.id(), trace_id = %TraceId(recorder.trace()), %agent, result, detail, "session attempt failed");
        DispatchError::new(failed.failure(), detail)
    }

    /// Tells the load balancer of a failed attempt. Returns `error` if no other attempt may follow.
    fn prepare_retry(
        &mut self,
        agent: AgentId,
        failed: &AttemptError,
        error: DispatchError,
    ) -> Result<(), DispatchError> {
        // No authenticated caller is waiting, so anyone could cause this. It must neither eject an
        // agent nor use the retry budget.
        if self.options.is_best_effort {
            return Err(error);
        }

        if failed.is_agent_fault() {
            self.group
                .record_open_outcome(agent, OpenOutcome::Failed, Instant::now());
        } else if failed.is_target_fault() {
            // This counts against the agent only if another one reaches the target.
            self.missed.push(agent);
        }
        self.tried.push(agent);

        // The window and the budget protect a struggling target.
        let is_free = failed.is_agent_gone();
        if is_free {
            self.forwarder.until = tokio::time::Instant::now() + self.options.retry_window;
        }

        // The target may have seen the early data. It is sent again only if that is harmless.
        let is_idempotent =
            self.options.is_idempotent || is_replayable(&self.early.chunks().concat());
        let will_retry = failed.may_retry(is_idempotent)
            && self.may_retry()
            && (is_free || self.withdraw_retry());
        if !will_retry {
            return Err(error);
        }

        self.last_error = Some(error);
        metrics::count_retry(failed.as_str());
        Ok(())
    }

    /// Records the successful attempt, and starts observing the target's response.
    fn complete(
        &self,
        chosen: ChosenAgent,
        attempt: SessionAttempt,
        accepted: AcceptedSession,
        observer: ResponseObserver,
    ) -> OpenedSession {
        let AcceptedSession { mut stream, peer } = accepted;

        self.record_target_reached(&chosen, &attempt);

        match &peer {
            Some((gateway, _)) => self.recorder.record_forwarded(*gateway, stream.meter()),
            None => self.recorder.record_opened(attempt, stream.meter()),
        }

        if chosen.has_compression {
            let group = self.access.request.key.group;
            let budget = tenant_report_budget(&self.dispatcher.registry, group);
            stream.limit_expansion(budget.expansion.clone());
        }
        if let Some(shapers) = chosen.shapers {
            stream = stream.with_shapers(shapers.resource, shapers.group);
        }

        let mut slot = SessionSlot {
            lease: Some(chosen.lease),
            _forwarded: peer.map(|(_, permit)| permit),
            _resource: None,
            observer: None,
        };

        // A peer that has chosen the agent reports the session itself.
        let is_reported = self.options.is_observed && self.options.only_agent.is_none();
        if is_reported {
            let resource = &self.access.request.key.resource;
            self.group
                .record_session_event(resource, SessionEvent::Opened);
        }

        match self.caller {
            EarlyDataSource::Request(_) => slot.observer = Some(Box::new(observer)),
            _ if self.options.is_observed => {
                let is_response = !logs_in_after_greeting(self.options.preface);
                observer.spawn_for_stream(&stream, is_reported && is_response);
            }
            _ => {}
        }

        OpenedSession {
            session: stream,
            slot,
        }
    }

    /// Tells the load balancer that the target works, so the agents that failed have a bad path to it.
    fn record_target_reached(&self, chosen: &ChosenAgent, attempt: &SessionAttempt) {
        let served_by = chosen.session.agent;
        let missed = self
            .missed
            .iter()
            .map(|agent| (*agent, PathOutcome::Missed));
        let refused = self
            .refused
            .iter()
            .map(|agent| (*agent, PathOutcome::Refused { served_by }));

        self.group.record_target_reached(
            &chosen.session,
            missed.chain(refused),
            attempt.took,
            Instant::now(),
        );
    }
}
