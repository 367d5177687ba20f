//! Chooses the agent and tunnel for a session, by passing the registry's state to the load
//! balancer.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use warren_balance::{
    Candidate, ResponseExpectation, RoutedSession, RoutingPlan, RoutingRequest, SelectionRule,
    TunnelAvailability,
};
use warren_core::{
    config::Policy,
    group::state::{DEFAULT_WEIGHT, HealthState, MemberAdminState, Revision},
    id::{AgentId, Name},
};
use warren_tunnel::{Liveness, shaper::ShaperPair};

use super::{
    AgentTunnel, GroupEntry, RoutedResource, RoutingTable,
    agent_usage::CountedSession,
    group::{AgentEntry, GroupEntryState},
    tunnel::TunnelCondition,
};

/// The assumed revision of an agent at a peer gateway, so that it never counts as behind.
const ASSUMED_CURRENT: Revision = Revision::MAX;

/// The inputs for routing one session.
#[derive(Debug, Clone, Copy)]
pub struct RouteRequest<'a> {
    pub resource: &'a Name,
    /// Agents that have already been tried.
    pub tried: &'a [AgentId],
    /// The caller's hash key for sticky balancing.
    pub caller: u64,
    /// The agent of the client's connection, which routing prefers and updates.
    pub affinity: Option<&'a Mutex<Option<AgentId>>>,
    /// The only agent that may be chosen, if a peer gateway has asked for one.
    pub only: Option<AgentId>,
    /// Whether agents at peer gateways may be chosen, except for those that the peers have
    /// `declined` to use.
    pub may_forward: bool,
    pub declined: &'a [AgentId],
}

impl<'a> RouteRequest<'a> {
    /// Returns the request for a first attempt on a local agent.
    pub const fn new(resource: &'a Name, caller: u64) -> Self {
        Self {
            resource,
            tried: &[],
            caller,
            affinity: None,
            only: None,
            may_forward: false,
            declined: &[],
        }
    }
}

/// The result of routing a session.
#[derive(Debug)]
pub enum RouteResult {
    /// No agent of the group has reported anything yet.
    UnknownGroup,
    UnknownResource,
    /// The resource's access rule is known to be outdated.
    Suspended,
    /// The resource's agent selector matches no member.
    NoneSelected,
    /// No agent is available for the session.
    NoAgent(RoutingPlan),
    Agent(Box<ChosenAgent>),
}

/// Whether a resource can currently be served through this gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResourceAvailability {
    /// Some agent may reach the target, or the resource is not known yet.
    Available,
    /// Every available agent on this gateway reports the target as down. `everywhere` is true if
    /// all of the selected members report it as down.
    Down { everywhere: bool },
    /// No selected agent is available on this gateway.
    NoAgent,
}

/// The agent that was chosen for an attempt.
#[derive(Debug)]
pub struct ChosenAgent {
    pub plan: RoutingPlan,
    pub session: RoutedSession,
    pub expectation: ResponseExpectation,
    pub lease: AgentLease,
    /// The agent's name.
    pub name: String,
    /// The resource's targets when the agent was chosen, in order of preference.
    pub targets: Arc<[String]>,
    /// The config revision that the agent must have applied.
    pub min_revision: Revision,
    /// The resource's own resume timeout, if it has one.
    pub resume_timeout: Option<Duration>,
    pub has_compression: bool,
    /// `None` if neither the resource nor the group has an inbound bandwidth limit.
    pub shapers: Option<InboundShapers>,
}

/// The shapers that pace what a session sends to its agent.
#[derive(Debug)]
pub struct InboundShapers {
    pub resource: ShaperPair,
    pub group: ShaperPair,
}

/// Counts a session against its agent and tunnel until it is dropped. Counting starts at routing
/// time, so that callers that arrive together are spread across agents.
#[derive(Debug)]
pub struct AgentLease {
    /// `None` if the agent is reached through a peer gateway.
    pub tunnel: Option<Arc<AgentTunnel>>,
    _counted: CountedSession,
}

impl AgentLease {
    fn new(tunnel: Option<Arc<AgentTunnel>>, counted: CountedSession) -> Self {
        if let Some(tunnel) = &tunnel {
            tunnel.sessions.fetch_add(1, Relaxed);
        }
        Self {
            tunnel,
            _counted: counted,
        }
    }
}

impl Drop for AgentLease {
    fn drop(&mut self) {
        if let Some(tunnel) = &self.tunnel {
            tunnel.sessions.fetch_sub(1, Relaxed);
        }
    }
}

impl GroupEntry {
    /// Chooses an agent for a session and takes a lease on it. `random` must be a fresh random
    /// number.
    pub fn route(&self, request: RouteRequest<'_>, random: u64, now: Instant) -> RouteResult {
        let result = self.state.lock().route(request, random, now);
        self.mark_changed();
        result
    }

    pub fn resource_availability(&self, resource: &Name) -> ResourceAvailability {
        self.state.lock().resource_availability(resource)
    }
}

impl GroupEntryState {
    fn resource_availability(&self, resource: &Name) -> ResourceAvailability {
        let Some(view) = self.view() else {
            return ResourceAvailability::NoAgent;
        };
        if !view.resources.contains_key(resource) {
            return ResourceAvailability::Available;
        }

        let now = Instant::now();
        let mut has_available_agent = false;
        for (id, member) in &self.members {
            if !view.selects(*id, resource) {
                continue;
            }
            let candidate = self.local_candidate(resource, *id, member, now);
            let is_available = candidate.is_member
                && candidate.admin_state == MemberAdminState::Enabled
                && matches!(
                    candidate.tunnels,
                    TunnelAvailability::Serving | TunnelAvailability::Suspect
                );
            if !is_available {
                continue;
            }

            // One successful probe does not mark a target as up yet, but it is enough to let
            // callers try.
            if candidate.health != HealthState::Down || member.is_recovering(resource) {
                return ResourceAvailability::Available;
            }
            has_available_agent = true;
        }
        if !has_available_agent {
            return ResourceAvailability::NoAgent;
        }

        // Without quorum, the replicated results of agents that have exited are never updated.
        let everywhere = view
            .members
            .keys()
            .filter(|id| view.selects(**id, resource) && !self.has_exited(view, **id))
            .all(|id| view.resource_status(*id, resource) == HealthState::Down);
        ResourceAvailability::Down { everywhere }
    }

    /// Returns whether every connected member reports that `agent` has exited.
    fn has_exited(&self, view: &RoutingTable, agent: AgentId) -> bool {
        self.connected_agents()
            .filter(|(id, _)| view.members.contains_key(*id))
            .all(|(_, member)| {
                member
                    .snapshot()
                    .is_some_and(|own| own.exited_peers.contains(&agent))
            })
    }

    fn route(&mut self, request: RouteRequest<'_>, random: u64, now: Instant) -> RouteResult {
        let RouteRequest {
            resource,
            tried,
            caller,
            only,
            ..
        } = request;

        if self.inputs.suspended.contains(resource) {
            return RouteResult::Suspended;
        }
        let Some(view) = self.view().cloned() else {
            return RouteResult::UnknownGroup;
        };
        let Some(known) = view.resources.get(resource) else {
            return RouteResult::UnknownResource;
        };

        let policy = known.resource.effective_policy();
        let mut selected = self.routable_agents(&view, resource, known);
        if selected.is_empty() {
            return RouteResult::NoneSelected;
        }
        selected.retain(|id| only.is_none_or(|only| only == *id));
        let candidates = self.candidates(&selected, request, policy, now);

        let min_revision = known.required_revision(view.installed_revision);
        // No agent is behind for lacking a change that is still pending.
        let revision = known
            .revision
            .min(view.installed_revision)
            .max(min_revision);
        let balance_request = RoutingRequest {
            resource,
            policy,
            revision,
            tried,
            caller,
            affinity: request.affinity.and_then(|agent| *agent.lock()),
        };
        let plan = self
            .balancer
            .rank_candidates(balance_request, &candidates, random, now);

        if only.is_some() && plan.rule == SelectionRule::Panic {
            // The peer may have a healthy agent.
            return RouteResult::NoAgent(plan);
        }
        let Some(&agent) = plan.choices.first() else {
            return RouteResult::NoAgent(plan);
        };

        let (tunnel, shapers) = if self.is_tried_at_peers(agent, request, policy, now) {
            // The gateway that has the tunnel paces the session.
            (None, None)
        } else if let Some(tunnel) = self.members.get(&agent).and_then(AgentEntry::best_tunnel) {
            (Some(tunnel), self.pacing.shapers_for(resource))
        } else {
            return RouteResult::NoAgent(plan);
        };

        // A request that is diverted for a comparison does not move its connection.
        if let Some(affinity) = request.affinity
            && (plan.assignment.is_none() || balance_request.affinity.is_none())
        {
            *affinity.lock() = Some(agent);
        }

        let counted = self.usage.count_session(agent, only.is_some(), now);
        RouteResult::Agent(Box::new(ChosenAgent {
            session: RoutedSession {
                agent,
                resource: resource.clone(),
                revision,
                assignment: plan.assignment,
            },
            plan,
            expectation: self.balancer.expectation(resource),
            lease: AgentLease::new(tunnel, counted),
            name: view
                .members
                .get(&agent)
                .map(|member| member.name.clone())
                .unwrap_or_default(),
            targets: known.serving_targets(view.installed_revision),
            min_revision,
            resume_timeout: known.resource.resume_timeout,
            has_compression: known.resource.compression.is_on(),
            shapers,
        }))
    }

    /// Returns the agents that may serve a resource. If it has no selection or order of agents,
    /// those that are still joining count too.
    fn routable_agents(
        &self,
        view: &RoutingTable,
        resource: &Name,
        known: &RoutedResource,
    ) -> Vec<AgentId> {
        let serving = known.serving(view.installed_revision);
        if !serving.agents.is_all() || known.resource.effective_policy() == Policy::ActiveStandby {
            return view.selected_agents(resource, serving);
        }

        let joining = self
            .members
            .keys()
            .filter(|id| !view.members.contains_key(*id));
        view.members.keys().chain(joining).copied().collect()
    }

    /// Describes those of `agents` that are known here, or worth trying at a peer gateway.
    fn candidates(
        &self,
        agents: &[AgentId],
        request: RouteRequest<'_>,
        policy: Policy,
        now: Instant,
    ) -> Vec<Candidate> {
        let mut candidates = Vec::new();
        for &id in agents {
            if self.is_tried_at_peers(id, request, policy, now) {
                candidates.push(self.remote_candidate(request.resource, id, now));
            } else if let Some(member) = self.members.get(&id) {
                candidates.push(self.local_candidate(request.resource, id, member, now));
            }
        }
        candidates
    }

    /// Returns whether a session would reach `agent` through a peer gateway.
    fn is_tried_at_peers(
        &self,
        agent: AgentId,
        request: RouteRequest<'_>,
        policy: Policy,
        now: Instant,
    ) -> bool {
        if !request.may_forward || request.declined.contains(&agent) {
            return false;
        }
        let Some(member) = self.table.members.get(&agent) else {
            return false;
        };

        let local = self
            .members
            .get(&agent)
            .map_or(TunnelAvailability::None, AgentEntry::tunnel_availability);
        if matches!(
            local,
            TunnelAvailability::Serving | TunnelAvailability::Draining
        ) {
            return false;
        }

        // The peers' reports take a second or two, and stop during a store outage. Asking the peers
        // is the only way to know sooner, which is worth a round trip before a standby is used.
        let may_be_unreported =
            policy == Policy::ActiveStandby || !self.has_recent_peer_reports(now);
        self.remote_agent(agent, now).is_some()
            || may_be_unreported && member.health.status != HealthState::Down
    }

    /// Describes an agent to the load balancer by what it reports to this gateway.
    pub(super) fn local_candidate(
        &self,
        resource: &Name,
        agent: AgentId,
        member: &AgentEntry,
        now: Instant,
    ) -> Candidate {
        let own = member.snapshot();
        let known = self.table.members.get(&agent);
        let is_routable = self
            .inputs
            .routable
            .get(&agent)
            .is_some_and(|arrival| *arrival >= member.arrival);

        Candidate {
            agent,
            tunnels: member.tunnel_availability(),
            admin_state: known.map_or(MemberAdminState::Enabled, |known| known.admin_state),
            revision: own.map_or(0, |own| own.config.revision),
            health: own.map_or(HealthState::Up, |own| own.resource_status(agent, resource)),
            weight: known.map_or(DEFAULT_WEIGHT, |known| known.weight),
            tier: known.map_or(0, |known| known.tier),
            exhausted: own.is_some_and(|own| own.usage.is_exhausted()),
            in_flight: self.usage.sessions_for_balancing(agent, now),
            is_member: known.is_some() && is_routable,
        }
    }

    /// Describes a member that is at a peer gateway. That gateway has later news of its revision,
    /// host and admission, and declines a session that it would not give to the agent itself.
    pub(super) fn remote_candidate(
        &self,
        resource: &Name,
        agent: AgentId,
        now: Instant,
    ) -> Candidate {
        let known = self.table.members.get(&agent);
        let is_reported = self.remote_agent(agent, now).is_some();
        Candidate {
            agent,
            tunnels: TunnelAvailability::Serving,
            admin_state: known.map_or(MemberAdminState::Enabled, |known| known.admin_state),
            revision: ASSUMED_CURRENT,
            health: if is_reported {
                self.table.resource_status(agent, resource)
            } else {
                HealthState::Up
            },
            weight: known.map_or(DEFAULT_WEIGHT, |known| known.weight),
            tier: known.map_or(0, |known| known.tier),
            exhausted: false,
            in_flight: self.usage.sessions_for_balancing(agent, now),
            is_member: true,
        }
    }
}

impl AgentEntry {
    fn best_tunnel(&self) -> Option<Arc<AgentTunnel>> {
        let open = self.tunnels.iter().filter_map(|tunnel| {
            let TunnelCondition { liveness, draining } = tunnel.condition();
            if liveness == Liveness::Dead || draining {
                return None;
            }

            // A successor gets no sessions while its hot restart can still fail.
            let rank = (liveness, tunnel.hello.generation, tunnel.session_count());
            Some((rank, tunnel))
        });
        open.min_by_key(|(rank, _)| *rank)
            .map(|(_, tunnel)| tunnel.clone())
    }

    pub(super) fn tunnel_availability(&self) -> TunnelAvailability {
        let each = self.tunnels.iter().map(|tunnel| {
            let TunnelCondition { liveness, draining } = tunnel.condition();
            match liveness {
                Liveness::Dead => TunnelAvailability::None,
                _ if draining => TunnelAvailability::Draining,
                Liveness::Suspect => TunnelAvailability::Suspect,
                Liveness::Alive => TunnelAvailability::Serving,
            }
        });

        // An agent drains as a whole, but announces it on each tunnel separately.
        let precedence = [
            TunnelAvailability::Suspect,
            TunnelAvailability::Serving,
            TunnelAvailability::Draining,
        ];
        each.max_by_key(|state| precedence.iter().position(|ranked| ranked == state))
            .unwrap_or(TunnelAvailability::None)
    }

    /// Returns whether the agent has had a successful probe of a `resource` that is still down.
    fn is_recovering(&self, resource: &Name) -> bool {
        let Some(own) = self.snapshot() else {
            return false;
        };
        own.self_report
            .recovering_resources
            .iter()
            .any(|name| name == resource.as_str())
    }
}
