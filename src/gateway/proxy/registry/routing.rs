//! Chooses the agent and tunnel for a session, by passing the registry's state to the load balancer.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use warren_core::{
    balance::{Candidate, RoutingPlan, RoutingRequest, SelectionRule, TunnelAvailability},
    config::Policy,
    id::{AgentId, Name},
    state::{DEFAULT_WEIGHT, HealthState, MemberAdminState, Revision},
};
use warren_tunnel::{Liveness, shaper::ShaperPair};

use super::{
    AgentTunnel, GroupEntry,
    group::{AgentEntry, GroupEntryState},
};

/// The inputs for routing one session.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RouteRequest<'a> {
    pub(crate) resource: &'a Name,
    /// Agents that have already been tried.
    pub(crate) tried: &'a [AgentId],
    /// The caller's hash key for sticky balancing.
    pub(crate) caller: u64,
    /// The only agent that may be chosen, if a peer gateway has asked for one.
    pub(crate) only: Option<AgentId>,
}

/// The result of routing a session.
#[derive(Debug)]
pub(crate) enum RouteResult {
    /// No agent of the group has reported anything yet.
    UnknownGroup,
    UnknownResource,
    /// The resource's access rule is known to be outdated.
    Suspended,
    /// The resource's agent selector matches no member.
    NoneSelected,
    /// No agent is available for the session.
    NoAgent(RoutingPlan),
    Agent(ChosenAgent),
}

/// Whether a resource can currently be served through this gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResourceAvailability {
    /// Some agent may reach the target, or the resource is not known yet.
    Available,
    /// Every available agent on this gateway reports the target as down. `everywhere` is true if all of the
    /// selected members report it as down.
    Down { everywhere: bool },
    /// No selected agent is available on this gateway.
    NoAgent,
}

/// The agent that was chosen for an attempt.
#[derive(Debug)]
pub(crate) struct ChosenAgent {
    pub(crate) plan: RoutingPlan,
    pub(crate) lease: AgentLease,
    /// The agent's name.
    pub(crate) name: String,
    /// See [`SessionRecord::targets`](crate::sessions::SessionRecord::targets).
    pub(crate) targets: Arc<[String]>,
    /// The revision of the resource that is in effect.
    pub(crate) revision: Revision,
    /// The config revision that the agent must have applied.
    pub(crate) min_revision: Revision,
    /// The resource's own resume timeout, if it has one.
    pub(crate) resume_timeout: Option<Duration>,
    /// The resource's and the group's shapers, if either has an inbound bandwidth limit.
    pub(crate) shapers: Option<(ShaperPair, ShaperPair)>,
}

/// Counts a session against its agent and tunnel until it is dropped. Counting starts at routing time, so
/// that callers that arrive together are spread across agents.
#[derive(Debug)]
pub(crate) struct AgentLease {
    pub(crate) tunnel: Arc<AgentTunnel>,
    agent_sessions: Arc<AtomicU32>,
}

impl AgentLease {
    fn new(tunnel: Arc<AgentTunnel>, agent_sessions: Arc<AtomicU32>) -> Self {
        tunnel.sessions.fetch_add(1, Relaxed);
        agent_sessions.fetch_add(1, Relaxed);
        Self { tunnel, agent_sessions }
    }
}

impl Drop for AgentLease {
    fn drop(&mut self) {
        self.tunnel.sessions.fetch_sub(1, Relaxed);
        self.agent_sessions.fetch_sub(1, Relaxed);
    }
}

impl GroupEntry {
    /// Chooses an agent for a session and takes a lease on it. `random` must be a fresh random number.
    pub(crate) fn route(&self, request: RouteRequest<'_>, random: u64, now: Instant) -> RouteResult {
        self.state.lock().route(request, random, now)
    }

    pub(crate) fn resource_availability(&self, resource: &Name) -> ResourceAvailability {
        self.state.lock().resource_availability(resource)
    }

    /// Returns the agents that an active/standby resource prefers to every agent that this gateway can use
    /// itself, most preferred first. Peer gateways may have tunnels to them. Empty for other resources, and
    /// `None` if the resource is not known yet.
    pub(crate) fn preferred_remote_agents(&self, resource: &Name) -> Option<Vec<AgentId>> {
        let state = self.state.lock();
        let view = state.view()?;
        let known = view.resources.get(resource)?;
        if known.resource.effective_policy() != Policy::ActiveStandby
            || state.inputs.suspended.contains(resource)
        {
            return Some(Vec::new());
        }
        let (drilled, mut remote) = (state.agent_in_drill(Instant::now()), Vec::new());
        for id in view.selected_agents(resource, &known.resource) {
            let is_enabled =
                view.members.get(&id).is_some_and(|member| member.admin_state == MemberAdminState::Enabled);
            if !is_enabled || drilled == Some(id) {
                continue;
            }
            match state.members.get(&id).map_or(TunnelAvailability::None, AgentEntry::tunnel_availability) {
                // Only the gateway that has a tunnel knows the agent's current health.
                TunnelAvailability::None | TunnelAvailability::Suspect => remote.push(id),
                TunnelAvailability::Serving if view.resource_status(id, resource) != HealthState::Down => {
                    break;
                }
                TunnelAvailability::Serving | TunnelAvailability::Draining => {}
            }
        }
        Some(remote)
    }
}

impl GroupEntryState {
    fn resource_availability(&self, resource: &Name) -> ResourceAvailability {
        let Some(view) = self.view() else { return ResourceAvailability::NoAgent };
        if !view.resources.contains_key(resource) {
            return ResourceAvailability::Available;
        }
        let drilled = self.agent_in_drill(Instant::now());
        let local = self.members.iter().filter(|(id, _)| view.selects(**id, resource));
        let local =
            local.map(|(id, member)| (member, balancer_candidate(self, resource, *id, member, drilled)));
        let is_available = |candidate: &Candidate| {
            let may = candidate.is_member && candidate.admin_state == MemberAdminState::Enabled;
            may && matches!(candidate.tunnels, TunnelAvailability::Serving | TunnelAvailability::Suspect)
        };
        let mut local = local.filter(|(_, candidate)| is_available(candidate)).peekable();
        if local.peek().is_none() {
            return ResourceAvailability::NoAgent;
        }
        // One successful probe does not mark a target as up yet, but it is enough to let callers try.
        let is_recovering = |member: &AgentEntry| {
            let own = member.snapshot();
            own.is_some_and(|own| {
                own.self_report.recovering_resources.iter().any(|name| name == resource.as_str())
            })
        };
        if local.any(|(member, candidate)| candidate.health != HealthState::Down || is_recovering(member)) {
            return ResourceAvailability::Available;
        }
        // Without quorum, the replicated results of agents that have exited are never updated.
        let connected = || {
            self.members
                .iter()
                .filter(|(id, member)| !member.tunnels.is_empty() && view.members.contains_key(*id))
        };
        let has_exited = |id: &AgentId| {
            connected().all(|(_, member)| member.snapshot().is_some_and(|own| own.exited_peers.contains(id)))
        };
        let mut selected = view.members.keys().filter(|id| view.selects(**id, resource) && !has_exited(id));
        let everywhere = selected.all(|id| view.resource_status(*id, resource) == HealthState::Down);
        ResourceAvailability::Down { everywhere }
    }

    fn route(&mut self, request: RouteRequest<'_>, random: u64, now: Instant) -> RouteResult {
        let RouteRequest { resource, tried, caller, only } = request;
        if self.inputs.suspended.contains(resource) {
            return RouteResult::Suspended;
        }
        let Some(view) = self.view().cloned() else { return RouteResult::UnknownGroup };
        let Some(known) = view.resources.get(resource) else { return RouteResult::UnknownResource };
        let drilled = self.agent_in_drill(now);
        let serving = known.serving(view.installed_revision);
        let policy = known.resource.effective_policy();
        let candidate = |(id, member): (&AgentId, &AgentEntry)| {
            only.is_none_or(|only| only == *id)
                .then(|| balancer_candidate(self, resource, *id, member, drilled))
        };
        let candidates: Vec<_> = if serving.agents.is_all() && policy != Policy::ActiveStandby {
            self.members.iter().filter_map(candidate).collect()
        } else {
            let selected = view.selected_agents(resource, serving);
            if selected.is_empty() {
                return RouteResult::NoneSelected;
            }
            selected.iter().filter_map(|id| self.members.get_key_value(id)).filter_map(candidate).collect()
        };
        let min_revision = known.required_revision(view.installed_revision);
        // No agent is behind for lacking a change that is still pending.
        let revision = known.revision.min(view.installed_revision).max(min_revision);
        let balance_request = RoutingRequest { resource, policy, revision, tried, caller };
        let plan = self.balancer.rank_candidates(balance_request, &candidates, random, now);
        if only.is_some() && plan.rule == SelectionRule::Panic {
            // The peer may have a healthy standby.
            return RouteResult::NoAgent(plan);
        }
        let first = plan.choices.first().and_then(|id| Some((*id, self.members.get(id)?)));
        let Some((id, tunnel, sessions)) =
            first.and_then(|(id, member)| Some((id, member.best_tunnel()?, member.sessions.clone())))
        else {
            return RouteResult::NoAgent(plan);
        };
        let name = view.members.get(&id).map(|member| member.name.clone()).unwrap_or_default();
        let lease = AgentLease::new(tunnel, sessions);
        let resume_timeout = known.resource.resume_timeout;
        let shapers = self.pacing.shapers_for(resource);
        let targets = known.serving_targets(view.installed_revision);
        RouteResult::Agent(ChosenAgent {
            plan,
            lease,
            name,
            targets,
            revision,
            min_revision,
            resume_timeout,
            shapers,
        })
    }
}

impl AgentEntry {
    fn best_tunnel(&self) -> Option<Arc<AgentTunnel>> {
        let open = self.tunnels.iter().filter_map(|tunnel| match tunnel.liveness_and_draining() {
            (Liveness::Dead, _) | (_, true) => None,
            (liveness, false) => Some((liveness, tunnel.session_count(), tunnel)),
        });
        open.min_by_key(|(liveness, sessions, _)| (*liveness, *sessions)).map(|(_, _, tunnel)| tunnel.clone())
    }

    pub(super) fn tunnel_availability(&self) -> TunnelAvailability {
        let each = self.tunnels.iter().map(|tunnel| match tunnel.liveness_and_draining() {
            (Liveness::Dead, _) => TunnelAvailability::None,
            (_, true) => TunnelAvailability::Draining,
            (Liveness::Suspect, false) => TunnelAvailability::Suspect,
            (Liveness::Alive, false) => TunnelAvailability::Serving,
        });
        // An agent drains as a whole, but announces it on each tunnel separately.
        let precedence =
            [TunnelAvailability::Suspect, TunnelAvailability::Serving, TunnelAvailability::Draining];
        let rank = |state: &TunnelAvailability| precedence.iter().position(|other| other == state);
        each.max_by_key(rank).unwrap_or(TunnelAvailability::None)
    }
}

/// Describes an agent to the load balancer. `drilled` is the agent that is in a drill, if any.
fn balancer_candidate(
    state: &GroupEntryState,
    resource: &Name,
    agent: AgentId,
    member: &AgentEntry,
    drilled: Option<AgentId>,
) -> Candidate {
    let known = state.table.members.get(&agent);
    let own = member.snapshot();
    Candidate {
        agent,
        tunnels: member.tunnel_availability(),
        admin_state: match known {
            Some(known) if drilled != Some(agent) => known.admin_state,
            Some(_) => MemberAdminState::Draining,
            None => MemberAdminState::Enabled,
        },
        revision: own.map_or(0, |own| own.config.revision),
        // Resource health comes from the agent's own snapshot.
        health: own.map_or(HealthState::Up, |own| own.resource_status(agent, resource)),
        weight: known.map_or(DEFAULT_WEIGHT, |known| known.weight),
        tier: known.map_or(0, |known| known.tier),
        exhausted: own.is_some_and(|own| own.usage.is_exhausted()),
        in_flight: member.sessions.load(Relaxed),
        is_member: known.is_some() && state.inputs.routable.get(&agent) >= Some(&member.arrival),
    }
}
