//! Sessions that carry one request after the other.
//!
//! The balancer chooses a member for each request, as for any session. If the caller keeps an open session on that member, the
//! request goes there, and nothing has to be opened.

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

/// An open session, as later requests need to know it.
#[derive(Debug, Clone)]
pub(crate) struct Carriage {
    /// With the resource's revision. `None` if another gateway carries the session.
    pub(crate) member: Option<(AgentId, Revision)>,
    /// The session's number in the member's tunnels.
    pub(crate) number: u64,
    pub(crate) meter: Arc<Meter>,
}

impl Dispatcher {
    /// Begins another request on an open session. `take` gives one on this member, with the resource as it is now. `None` if the
    /// request needs a session of its own.
    pub(crate) fn carry_on<T>(
        &self,
        wanted: &Wanted,
        calling: &Calling,
        take: impl FnOnce((AgentId, Revision)) -> Option<(T, Carriage)>,
    ) -> Option<(T, Lent)> {
        let (shared, began) = (&self.shared, Instant::now());
        if shared.sessions.has_spans() {
            // The agent tells of sessions, and not of requests.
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
