//! Reuses an open session for later HTTP requests.
//!
//! The balancer still chooses an agent for each request. If the caller has an idle session on that agent, the
//! request uses it instead of opening a new one.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use warren_core::{balance::SelectionRule, id::AgentId, state::Revision};
use warren_tunnel::{OpenResult, SessionMeter};

use super::{Dispatcher, RequestSession, RouteSlot, SessionSlot, sticky_routing_key};
use crate::{
    access::{Access, AccessRequest},
    registry::{ChosenAgent, RouteRequest, RouteResult},
    sessions::SessionAttempt,
};

/// What a later request needs to know about an open session.
#[derive(Debug, Clone)]
pub(crate) struct ReusableSession {
    /// The agent, and the resource's revision when the session was opened. `None` if the session must
    /// not be reused.
    pub(crate) member: Option<(AgentId, Revision)>,
    /// The session's ID in the agent's tunnels.
    pub(crate) session_id: u64,
    pub(crate) meter: Arc<SessionMeter>,
}

impl Dispatcher {
    /// Starts a request on an idle session. `take` must return an idle session for the given agent and
    /// resource revision, if there is one. Returns `None` if the request needs a new session.
    pub(crate) fn reuse_session<T>(
        &self,
        access: &Access,
        take: impl FnOnce(AgentId, Revision) -> Option<(T, ReusableSession)>,
    ) -> Option<(T, RequestSession)> {
        let (inner, started) = (&self.inner, Instant::now());
        if inner.sessions.is_tracing() {
            // Agents emit one span per session, so tracing needs a session for each request.
            return None;
        }
        // Opening a new session reports the denial.
        access.check().ok()?;
        let AccessRequest { ref key, from, .. } = access.request;
        let group = inner.registry.get_or_create_group(key.group);
        let request = RouteRequest {
            resource: &key.resource,
            tried: &[],
            caller: sticky_routing_key(from),
            only: None,
        };
        let RouteResult::Agent(chosen) = group.route(request, rand::random(), started) else {
            return None;
        };
        let ChosenAgent { plan, lease, name, targets, revision, .. } = chosen;
        let member = lease.tunnel.agent;
        let prefers_peer = !self.is_standalone()
            && group.preferred_remote_agents(&key.resource).is_some_and(|agents| !agents.is_empty());
        if plan.rule == SelectionRule::Panic || prefers_peer {
            return None;
        }
        let (idle, reusable) = take(member, revision)?;
        let permit = inner.acquire_permit(access).ok()?;
        let meters = inner.group_meters(key.group);
        let recorder = inner.sessions.begin(key, &meters, from, rand::random());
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
        // The sessions of a resource with a limit are never pooled.
        let slot = SessionSlot { route: RouteSlot::Lease { lease }, _resource: None };
        Some((idle, RequestSession { slot, recorder, reusable, _permit: permit, _task: inner.tasks.token() }))
    }
}
