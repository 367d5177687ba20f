//! Reuses an open session for later HTTP requests.
//!
//! The balancer still chooses an agent for each request. If the caller has an idle session on that
//! agent, the request uses it instead of opening a new one.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use warren_access::{Access, AccessRequest};
use warren_core::status::SessionEvent;
use warren_core::{group::state::Revision, id::AgentId};
use warren_fleet::registry::{AgentTunnel, ChosenAgent, RouteRequest, RouteResult};
use warren_net::handover::Generation;
use warren_records::SessionAttempt;
use warren_tunnel::{OpenResult, SessionMeter, SessionResetter};

use super::{Dispatcher, RequestSession, ResponseObserver, SessionSlot, sticky_routing_key};

/// A request reuses only a session that it could have opened itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SessionRoute {
    agent: AgentId,
    /// The agent's process. One that has handed over has an outdated config.
    process: Generation,
    /// The resource's revision.
    revision: Revision,
}

impl SessionRoute {
    pub(super) const fn new(tunnel: &AgentTunnel, revision: Revision) -> Self {
        Self {
            agent: tunnel.agent,
            process: tunnel.hello.process(),
            revision,
        }
    }
}

/// What a later request needs to know about an open session.
#[derive(Debug, Clone)]
pub(crate) struct ReusableSession {
    /// `None` if the session must not be reused.
    pub(crate) route: Option<SessionRoute>,
    /// The session's ID in the agent's tunnels.
    pub(crate) session_id: u64,
    pub(crate) meter: Arc<SessionMeter>,
    pub(crate) resetter: SessionResetter,
}

impl Dispatcher {
    /// Gives a request on a reused session the deadline that opening a session has. Otherwise, it
    /// would wait until the resume timeout if its agent is frozen. Never returns.
    pub(crate) async fn enforce_open_timeout(&self, request: &RequestSession) -> ! {
        let detail = "the agent did not accept the request in time";
        let resetter = &request.reusable.resetter;
        resetter
            .reset_if_stalled(self.limits.open_timeout, detail)
            .await;
        std::future::pending().await
    }

    /// Chooses the agent for a request that may reuse a session. Returns `None` if opening a new
    /// session should choose instead. The choice must be used either way, or the agent would lose
    /// its turn.
    pub(crate) fn route_request(&self, access: &Access) -> Option<Box<ChosenAgent>> {
        if self.sessions.is_tracing() {
            // Agents emit one span per session, so tracing needs a session for each request.
            return None;
        }

        // Opening a new session reports the denial.
        access.check().ok()?;

        let AccessRequest { ref key, from, .. } = access.request;
        let request = RouteRequest {
            affinity: access.affinity.as_deref(),
            may_forward: !self.peers.is_standalone(),
            ..RouteRequest::new(&key.resource, sticky_routing_key(from))
        };
        let group = self.registry.get_or_create_group(key.group);
        match group.route(request, rand::random(), Instant::now()) {
            RouteResult::Agent(chosen) if !chosen.plan.is_last_resort() => Some(chosen),
            _ => None,
        }
    }

    /// Starts a request on an idle session of the chosen agent. `take` must return an idle session
    /// for the given route, if there is one.
    ///
    /// # Errors
    ///
    /// Returns the choice if the request needs a new session.
    pub(crate) fn reuse_session<T>(
        &self,
        access: &Access,
        chosen: Box<ChosenAgent>,
        take: impl FnOnce(SessionRoute) -> Option<(T, ReusableSession)>,
    ) -> Result<(T, RequestSession), Box<ChosenAgent>> {
        let started = Instant::now();
        let AccessRequest { ref key, from, .. } = access.request;
        let member = chosen.session.agent;
        let idle = chosen
            .lease
            .tunnel
            .as_ref()
            .and_then(|tunnel| take(SessionRoute::new(tunnel, chosen.session.revision)));
        let Some((idle, reusable)) = idle else {
            return Err(chosen);
        };
        let Ok(permit) = self.acquire_permit(access) else {
            return Err(chosen);
        };

        let ChosenAgent {
            plan,
            session,
            expectation,
            lease,
            name,
            targets,
            ..
        } = *chosen;

        let meters = self.registry.session_meters(key.group);
        let recorder = self.sessions.begin(key, &meters, from, rand::random());
        recorder.set_caller_name(access.caller_name());
        recorder.treat_drop_as_disconnect();
        recorder.record_attempt_started(member, name, targets);

        let attempt = SessionAttempt {
            candidates: plan.records,
            chosen: member,
            rule: plan.rule,
            result: OpenResult::Ok.as_str(),
            after: Duration::ZERO,
            took: Duration::ZERO,
            number: Some(reusable.session_id),
        };
        recorder.record_reused(attempt, reusable.meter.clone());
        meters.record_open_duration(started.elapsed());

        let group = self.registry.get_or_create_group(key.group);
        group.record_session_event(&key.resource, SessionEvent::Opened);
        let observer = ResponseObserver {
            group,
            session,
            expectation,
            started,
            meter: reusable.meter.clone(),
        };

        // The sessions of a resource with a limit are never pooled.
        let slot = SessionSlot {
            lease: Some(lease),
            _forwarded: None,
            _resource: None,
            observer: Some(Box::new(observer)),
        };
        Ok((
            idle,
            RequestSession {
                slot,
                recorder,
                reusable,
                permit: permit.into(),
                _task: self.tasks.token(),
            },
        ))
    }
}
