//! Reuses an open session for later HTTP requests.
//!
//! The balancer still chooses an agent for each request. If the caller has an idle session on that agent, the
//! request uses it instead of opening a new one.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use warren_core::{balance::Rule, id::AgentId, state::Revision};
use warren_tunnel::{Meter, OpenResult};

use super::{Calling, Dispatcher, Held, Lent, caller_key_of};
use crate::{
    registry::{Asked, Chosen, Planned},
    sessions::{Attempt, Wanted},
};

/// What a later request needs to know about an open session.
#[derive(Debug, Clone)]
pub(crate) struct Carriage {
    /// The agent, and the resource's revision when the session was opened. `None` if the session was
    /// forwarded.
    pub(crate) member: Option<(AgentId, Revision)>,
    /// The session's ID in the agent's tunnels.
    pub(crate) number: u64,
    pub(crate) meter: Arc<Meter>,
}

impl Dispatcher {
    /// Starts a request on an idle session. `take` must return an idle session for the given agent and
    /// resource revision, if there is one. Returns `None` if the request needs a new session.
    pub(crate) fn carry_on<T>(
        &self,
        wanted: &Wanted,
        calling: &Calling,
        take: impl FnOnce((AgentId, Revision)) -> Option<(T, Carriage)>,
    ) -> Option<(T, Lent)> {
        let (shared, began) = (&self.shared, Instant::now());
        if shared.sessions.has_spans() {
            // Agents emit one span per session, so tracing needs a session for each request.
            return None;
        }
        let group = shared.registry.entry(wanted.group);
        let asked = Asked { resource: &wanted.resource, tried: &[], caller: caller_key_of(calling.from) };
        let Planned::Chosen(chosen) = group.plan(asked, rand::random(), began) else { return None };
        let Chosen { plan, lease, name, revision } = chosen;
        let member = lease.tunnel.agent;
        if plan.rule == Rule::Panic {
            return None;
        }
        let (taken, carriage) = take((member, revision))?;
        let place = shared.room.take(wanted.group, calling.from.ip()).ok()?;
        let meters = shared.meters_of(wanted.group);
        let entry = shared.sessions.begin(wanted, &meters, calling.from, rand::random());
        entry.called_by(calling.name.clone());
        entry.ends_with_its_caller();
        entry.tries(member, name);
        let attempt = Attempt {
            candidates: plan.records,
            chosen: member,
            rule: plan.rule,
            result: OpenResult::Ok.as_str(),
            after: Duration::ZERO,
            took: Duration::ZERO,
            number: Some(carriage.number),
        };
        entry.carried_on(attempt, carriage.meter.clone());
        meters.opened(began.elapsed());
        let held = Held::Lease { lease };
        Some((taken, Lent { held, entry, carriage, _place: place, _task: shared.tasks.token() }))
    }
}
