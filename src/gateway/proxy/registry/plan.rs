//! Chooses the agent and tunnel for a session, by passing the registry's state to the load balancer.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Instant,
};

use warren_api::convert::Snapshot;
use warren_core::{
    balance::{Candidate, Plan, Tunnels, Wanted},
    id::{AgentId, Name},
    state::{Intent, Revision, Verdict, WEIGHT_DEFAULT},
};
use warren_tunnel::Liveness;

use super::{
    Group, Tunnel,
    group::{Member, State},
};

/// The inputs for routing one session.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Asked<'a> {
    pub(crate) resource: &'a Name,
    /// Agents that have already been tried.
    pub(crate) tried: &'a [AgentId],
    /// The caller's hash key for sticky balancing.
    pub(crate) caller: u64,
}

/// The result of routing a session.
#[derive(Debug)]
pub(crate) enum Planned {
    /// No agent of the group has reported anything yet.
    UnknownGroup,
    UnknownResource,
    /// No agent is available for the session.
    Nobody(Plan),
    Chosen(Chosen),
}

/// Whether a resource can currently be served through this gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outlook {
    /// Some agent may reach the target, or the resource is not known yet.
    Good,
    /// Every available local agent reports the target as down. `everywhere` is true if all of the group's
    /// members do.
    Down { everywhere: bool },
    /// No agent is available on this gateway.
    Nobody,
}

/// The agent that was chosen for an attempt.
#[derive(Debug)]
pub(crate) struct Chosen {
    pub(crate) plan: Plan,
    pub(crate) lease: Lease,
    /// The agent's name.
    pub(crate) name: String,
    /// The config revision that the agent must have applied.
    pub(crate) revision: Revision,
}

/// Counts a session against its agent and tunnel until it is dropped. Counting starts at routing time, so
/// that callers that arrive together are spread across agents.
#[derive(Debug)]
pub(crate) struct Lease {
    pub(crate) tunnel: Arc<Tunnel>,
    member: Arc<AtomicU32>,
}

impl Lease {
    fn new(tunnel: Arc<Tunnel>, member: Arc<AtomicU32>) -> Self {
        tunnel.sessions.fetch_add(1, Relaxed);
        member.fetch_add(1, Relaxed);
        Self { tunnel, member }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.tunnel.sessions.fetch_sub(1, Relaxed);
        self.member.fetch_sub(1, Relaxed);
    }
}

impl Group {
    /// Chooses an agent for a session and takes a lease on it. `random` must be a fresh random number.
    pub(crate) fn plan(&self, asked: Asked<'_>, random: u64, now: Instant) -> Planned {
        self.state.lock().plan(asked, random, now)
    }

    pub(crate) fn outlook(&self, resource: &Name) -> Outlook {
        self.state.lock().outlook(resource)
    }

    /// Returns whether the agent is healthy and enabled for the resource, and the resource is still at
    /// `revision`.
    pub(crate) fn serves(&self, agent: AgentId, resource: &Name, revision: Revision) -> bool {
        let state = self.state.lock();
        let (Some(view), Some(member)) = (&state.view, state.members.get(&agent)) else { return false };
        let candidate = candidate(view, resource, agent, member, state.drilled(Instant::now()));
        view.resources.get(resource).is_some_and(|known| known.revision == revision)
            && candidate.member
            && candidate.intent == Intent::Enabled
            && candidate.tunnels == Tunnels::Serving
            && candidate.verdict == Verdict::Up
            && state.balancer.ejected_until(agent, Instant::now()).is_none()
    }
}

impl State {
    fn outlook(&self, resource: &Name) -> Outlook {
        let Some(view) = &self.view else { return Outlook::Nobody };
        if !view.resources.contains_key(resource) {
            return Outlook::Good;
        }
        let drilled = self.drilled(Instant::now());
        let here = self.members.iter();
        let here = here.map(|(id, member)| (member, candidate(view, resource, *id, member, drilled)));
        let takes = |candidate: &Candidate| {
            let may = candidate.member && candidate.intent == Intent::Enabled;
            may && matches!(candidate.tunnels, Tunnels::Serving | Tunnels::Suspect)
        };
        let mut here = here.filter(|(_, candidate)| takes(candidate)).peekable();
        if here.peek().is_none() {
            return Outlook::Nobody;
        }
        // One successful probe does not mark a target as up yet, but it is enough to let callers try.
        let hopes = |member: &Member| {
            let own = member.snapshot();
            own.is_some_and(|own| own.own.recovering_resources.iter().any(|name| name == resource.as_str()))
        };
        if here.any(|(member, candidate)| candidate.verdict != Verdict::Down || hopes(member)) {
            return Outlook::Good;
        }
        let everywhere = view.members.keys().all(|id| view.resource_verdict(*id, resource) == Verdict::Down);
        Outlook::Down { everywhere }
    }

    fn plan(&mut self, asked: Asked<'_>, random: u64, now: Instant) -> Planned {
        let Asked { resource, tried, caller } = asked;
        let Some(view) = self.view.clone() else { return Planned::UnknownGroup };
        let Some(known) = view.resources.get(resource) else { return Planned::UnknownResource };
        let drilled = self.drilled(now);
        let candidates = self.members.iter();
        let candidates: Vec<_> =
            candidates.map(|(id, member)| candidate(&view, resource, *id, member, drilled)).collect();
        let policy = known.resource.policy;
        let wanted = Wanted { resource, policy, revision: known.revision, tried, caller };
        let plan = self.balancer.order(wanted, &candidates, random, now);
        let first = plan.choices.first().and_then(|id| Some((*id, self.members.get(id)?)));
        let Some((id, tunnel, sessions)) =
            first.and_then(|(id, member)| Some((id, member.best_tunnel()?, member.sessions.clone())))
        else {
            return Planned::Nobody(plan);
        };
        let name = view.members.get(&id).map(|member| member.name.clone()).unwrap_or_default();
        Planned::Chosen(Chosen { plan, lease: Lease::new(tunnel, sessions), name, revision: known.revision })
    }
}

impl Member {
    fn best_tunnel(&self) -> Option<Arc<Tunnel>> {
        let open = self.tunnels.iter().filter_map(|tunnel| match tunnel.state() {
            (Liveness::Dead, _) | (_, true) => None,
            (liveness, false) => Some((liveness, tunnel.sessions(), tunnel)),
        });
        open.min_by_key(|(liveness, sessions, _)| (*liveness, *sessions)).map(|(_, _, tunnel)| tunnel.clone())
    }

    pub(super) fn tunnels_state(&self) -> Tunnels {
        let each = self.tunnels.iter().map(|tunnel| match tunnel.state() {
            (Liveness::Dead, _) => Tunnels::None,
            (_, true) => Tunnels::Draining,
            (Liveness::Suspect, false) => Tunnels::Suspect,
            (Liveness::Alive, false) => Tunnels::Serving,
        });
        // An agent drains as a whole, but announces it on each tunnel separately.
        each.fold(Tunnels::None, |sum, one| match (sum, one) {
            (Tunnels::Draining, _) | (_, Tunnels::Draining) => Tunnels::Draining,
            (Tunnels::Serving, _) | (_, Tunnels::Serving) => Tunnels::Serving,
            (Tunnels::Suspect, _) | (_, Tunnels::Suspect) => Tunnels::Suspect,
            (Tunnels::None, Tunnels::None) => Tunnels::None,
        })
    }
}

/// Describes an agent to the load balancer. `drilled` is the agent that is in a drill, if any.
fn candidate(
    view: &Snapshot,
    resource: &Name,
    agent: AgentId,
    member: &Member,
    drilled: Option<AgentId>,
) -> Candidate {
    let known = view.members.get(&agent);
    let own = member.snapshot();
    Candidate {
        agent,
        tunnels: member.tunnels_state(),
        intent: match known {
            Some(known) if drilled != Some(agent) => known.intent,
            Some(_) => Intent::Draining,
            None => Intent::Enabled,
        },
        revision: own.map_or(0, |own| own.revision),
        // Resource health comes from the agent's own snapshot.
        verdict: own.map_or(Verdict::Up, |own| own.resource_verdict(agent, resource)),
        weight: known.map_or(WEIGHT_DEFAULT, |known| known.weight),
        tier: known.map_or(0, |known| known.tier),
        exhausted: own.is_some_and(|own| own.vitals.is_exhausted()),
        in_flight: member.sessions.load(Relaxed),
        member: known.is_some(),
    }
}
