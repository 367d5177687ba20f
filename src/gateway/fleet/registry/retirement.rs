//! What the registry knows about moving database sessions to other agents.
//!
//! In a rebalance, every gateway computes each agent's excess from the shared session counts, and
//! retires its own part of it.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use tokio::time::sleep;
use warren_balance::{Candidate, RoutingRequest, TunnelAvailability, count_excess_sessions};
use warren_core::{
    config::{Policy, Protocol, Resource},
    group::state::MemberAdminState,
    id::{AgentId, GroupId, Name},
    limits::retirement::delay_for_request,
};

use super::{
    AgentUsage, CarriedSession, GroupEntry, Registry, RoutingTable, agent_usage::total_usage,
    group::GroupEntryState,
};

/// How often a session on a draining agent checks whether another agent has become available.
const SUBSTITUTE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Returns whether no agent of the group has more than its share of any resource that can be
/// rebalanced.
pub fn is_balanced(registry: &Registry, group: GroupId) -> bool {
    let Some(group) = registry.get_group(group) else {
        return true;
    };
    let state = group.state.lock();
    let now = Instant::now();
    let usage = total_usage(&state, now);
    let has_excess = |resource: &Name, known: &Resource| {
        let mut agents = state.table.selected_agents(resource, known).into_iter();
        agents.any(|agent| excess_fraction(&state, agent, resource, &usage, now) > 0.0)
    };
    !state
        .table
        .resources
        .iter()
        .any(|(name, known)| has_excess(name, &known.resource))
}

/// Retires the database sessions by which the group's agents exceed their shares, and returns
/// their number.
///
/// `open` holds this gateway's open sessions of the group, newest first. Those are retired
/// first, because old sessions are more likely to be streams or to hold state. Every gateway
/// must do the same for its own.
pub fn rebalance(
    registry: &Registry,
    group: GroupId,
    open: &[CarriedSession],
    dry_run: bool,
) -> u32 {
    let Some(group) = registry.get_group(group) else {
        return 0;
    };
    let now = Instant::now();
    let state = group.state.lock();
    let excess = match registry.is_lingering() {
        // This process no longer knows the agents' loads. Its clients reconnect to the
        // successor, which does.
        true => open
            .iter()
            .filter(|session| can_move(&state, session))
            .collect(),
        false => select_excess_sessions(&state, open, now),
    };
    drop(state);
    if dry_run {
        return excess.len() as u32;
    }
    start_rebalancing(&mut group.state.lock(), now);
    let tunnels = group.all_tunnels();
    let mut retired = 0;
    for session in excess {
        let Some((chosen, number)) = session.last_attempt else {
            continue;
        };
        let delay = delay_for_request(rand::random());
        let mut tunnels = tunnels.iter().filter(|tunnel| tunnel.agent == chosen);
        retired += u32::from(tunnels.any(|tunnel| {
            tunnel
                .handle
                .retire(number, delay, "group is being rebalanced")
        }));
    }
    retired
}

impl GroupEntry {
    /// Waits until an operator drains `agent`, and another agent can serve `resource`. Without one,
    /// the client could not reconnect. `jitter` is from 0 to 1.
    pub async fn wait_until_drained_by_operator(
        &self,
        registry: &Registry,
        agent: AgentId,
        resource: &Name,
        jitter: f64,
    ) {
        loop {
            let announced = self.drain_announced.notified();
            if !self.is_drained_by_operator(agent) {
                announced.await;
                continue;
            }
            sleep(delay_for_request(jitter)).await;
            if self.is_drained_by_operator(agent)
                && self.has_substitute(resource, registry.is_lingering())
            {
                return;
            }
            sleep(SUBSTITUTE_CHECK_INTERVAL).await;
        }
    }

    /// Wakes the database sessions if the new `table` has an agent that an operator is draining.
    pub(super) fn announce_drain(&self, table: &RoutingTable) {
        let mut members = table.members.values();
        if members.any(|member| member.admin_state == MemberAdminState::Draining) {
            self.drain_announced.notify_waiters();
        }
    }

    fn is_drained_by_operator(&self, agent: AgentId) -> bool {
        let state = self.state.lock();
        let member = state.table.members.get(&agent);
        member.is_some_and(|member| member.admin_state == MemberAdminState::Draining)
    }

    fn has_substitute(&self, resource: &Name, is_lingering: bool) -> bool {
        let state = self.state.lock();
        if is_lingering {
            // Only the successor knows which agents are healthy.
            return has_enabled_agent(&state, resource);
        }
        !eligible_agents(&state, resource, Instant::now()).is_empty()
    }
}

/// Selects this gateway's part of each agent's excess, in proportion to the agent's sessions
/// that it carries.
fn select_excess_sessions<'a>(
    state: &GroupEntryState,
    open: &'a [CarriedSession],
    now: Instant,
) -> Vec<&'a CarriedSession> {
    let usage = total_usage(state, now);
    let mut by_agent = BTreeMap::<AgentId, Vec<&CarriedSession>>::new();
    for session in open {
        // A forwarded session belongs to the gateway that knows its agent.
        if let Some(agent) = session.member {
            by_agent.entry(agent).or_default().push(session);
        }
    }
    let mut selected = Vec::new();
    for (agent, carried) in by_agent {
        let mut excess_by_resource = BTreeMap::new();
        let mut count = 0;
        for session in &carried {
            let excess = excess_by_resource
                .entry(&session.resource)
                .or_insert_with(|| excess_fraction(state, agent, &session.resource, &usage, now));
            if f64::from(count) < (*excess * carried.len() as f64).round() {
                selected.push(*session);
                count += 1;
            }
        }
    }
    selected
}

/// Returns the part of the agent's sessions, from 0 to 1, that the other agents of `resource`
/// should have.
fn excess_fraction(
    state: &GroupEntryState,
    agent: AgentId,
    resource: &Name,
    usage: &BTreeMap<AgentId, AgentUsage>,
    now: Instant,
) -> f64 {
    let Some(known) = state
        .table
        .resources
        .get(resource)
        .filter(|known| can_rebalance(&known.resource))
    else {
        return 0.0;
    };
    let sessions_of = |agent: AgentId| usage.get(&agent).map_or(0, |usage| usage.sessions);
    let selected = state.table.selected_agents(resource, &known.resource);
    let total = selected
        .into_iter()
        .map(sessions_of)
        .fold(0, u32::saturating_add);
    let mut eligible = eligible_agents(state, resource, now);
    for candidate in &mut eligible {
        candidate.in_flight = sessions_of(candidate.agent);
    }
    let sessions = sessions_of(agent);
    f64::from(count_excess_sessions(agent, sessions, total, &eligible)) / f64::from(sessions.max(1))
}

fn can_move(state: &GroupEntryState, session: &CarriedSession) -> bool {
    let known = state.table.resources.get(&session.resource);
    session.member.is_some() && known.is_some_and(|known| can_rebalance(&known.resource))
}

fn has_enabled_agent(state: &GroupEntryState, resource: &Name) -> bool {
    let Some(known) = state.table.resources.get(resource) else {
        return false;
    };
    let selected = state.table.selected_agents(resource, &known.resource);
    let mut members = selected
        .into_iter()
        .filter_map(|agent| state.table.members.get(&agent));
    members.any(|member| member.admin_state == MemberAdminState::Enabled)
}

fn start_rebalancing(state: &mut GroupEntryState, now: Instant) {
    for (name, _) in state
        .table
        .resources
        .iter()
        .filter(|(_, known)| can_rebalance(&known.resource))
    {
        state.balancer.start_rebalancing(name.clone(), now);
    }
}

/// Returns the healthy agents, at any gateway, among which new sessions to `resource` are
/// distributed.
fn eligible_agents(state: &GroupEntryState, resource: &Name, now: Instant) -> Vec<Candidate> {
    let Some(known) = state.table.resources.get(resource) else {
        return Vec::new();
    };
    let selected = state
        .table
        .selected_agents(resource, known.serving(state.table.installed_revision));
    let candidates: Vec<_> = selected
        .into_iter()
        .filter_map(|agent| connected_candidate(state, resource, agent, now))
        .collect();
    let policy = known.resource.effective_policy();
    let request = RoutingRequest {
        resource,
        policy,
        revision: 0,
        tried: &[],
        caller: 0,
        affinity: None,
    };
    state
        .balancer
        .eligible_candidates(request, &candidates, now)
}

fn connected_candidate(
    state: &GroupEntryState,
    resource: &Name,
    agent: AgentId,
    now: Instant,
) -> Option<Candidate> {
    match state.members.get(&agent) {
        Some(member) if member.tunnel_availability() != TunnelAvailability::None => {
            Some(state.local_candidate(resource, agent, member, now))
        }
        _ => state
            .remote_agent(agent, now)
            .map(|_| state.remote_candidate(resource, agent, now)),
    }
}

/// A sticky caller would return to the same agent.
fn can_rebalance(resource: &Resource) -> bool {
    resource
        .protocol()
        .is_some_and(Protocol::tracks_transactions)
        && resource.effective_policy() != Policy::Sticky
}
