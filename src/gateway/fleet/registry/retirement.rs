//! What the registry knows about moving database sessions to other agents.
//!
//! In a rebalance, every gateway computes each agent's excess from the shared session counts, and
//! retires its own part of it.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::time::timeout;
use tracing::info;
use warren_balance::{Candidate, RoutingRequest, TunnelAvailability, count_excess_sessions};
use warren_core::{
    config::{Policy, Protocol, Resource},
    group::state::MemberAdminState,
    id::{AgentId, GroupId, Name},
    limits::retirement::{DrainSchedule, delay_for_request},
};
pub use warren_store::clock::now_ms as store_time_ms;
use warren_tunnel::ResetReason;

use super::{
    AgentTunnel, AgentUsage, CarriedSession, GroupEntry, Registry, RoutingTable,
    agent_usage::total_usage, group::GroupEntryState,
};

/// For each agent that an operator is draining, the resources that no other healthy agent serves.
pub(crate) type StrandedResources = BTreeMap<AgentId, BTreeSet<Name>>;

/// Returns whether no agent of the group has more than its share of any resource that can be
/// rebalanced.
pub fn is_balanced(registry: &Registry, group: GroupId) -> bool {
    let Some(group) = registry.get_group(group) else {
        return true;
    };

    let state = group.state.lock();
    let now = Instant::now();
    let usage = total_usage(&state, now);

    for (name, known) in state.table.resources.iter() {
        for agent in state.table.selected_agents(name, &known.resource) {
            if excess_fraction(&state, agent, name, &usage, now) > 0.0 {
                return false;
            }
        }
    }
    true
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
    let excess = if registry.is_lingering() {
        // This process no longer knows the agents' loads. Its clients reconnect to the
        // successor, which does.
        open.iter()
            .filter(|session| can_move(&state, session))
            .collect()
    } else {
        select_excess_sessions(&state, open, now)
    };
    drop(state);

    if dry_run {
        return excess.len() as u32;
    }

    start_rebalancing(&mut group.state.lock(), now);
    let tunnels = group.all_tunnels();
    let mut retired = 0;
    for session in excess {
        if retire_session(&tunnels, session) {
            retired += 1;
        }
    }
    retired
}

/// Retires `session` on whichever tunnel of its agent has it. Returns `false` if none does.
fn retire_session(tunnels: &[Arc<AgentTunnel>], session: &CarriedSession) -> bool {
    let Some((agent, number)) = session.last_attempt else {
        return false;
    };

    let delay = delay_for_request(rand::random());
    for tunnel in tunnels.iter().filter(|tunnel| tunnel.agent == agent) {
        if tunnel
            .handle
            .retire(number, delay, "group is being rebalanced")
        {
            return true;
        }
    }
    false
}

impl Registry {
    pub(crate) fn list_stranded_resources(&self) -> StrandedResources {
        let groups = Vec::from_iter(self.inner.groups.read().values().cloned());

        let mut stranded = StrandedResources::new();
        for group in groups {
            let table = group.state.lock().table.clone();
            for (agent, member) in &table.members {
                if member.drain.is_none() {
                    continue;
                }

                let resources = table.resources.keys();
                let resources = resources.filter(|name| group.is_stranded(self, name, *agent));
                stranded.insert(*agent, resources.cloned().collect());
            }
        }
        stranded
    }

    /// Records the result of [`Self::list_stranded_resources`] at this process's successor.
    pub(crate) fn set_drains_at_successor(&self, stranded: StrandedResources) {
        *self.inner.drains_at_successor.write() = stranded;
    }
}

impl GroupEntry {
    /// Returns the schedule of `agent`, if an operator is draining it.
    pub fn operator_drain(&self, agent: AgentId) -> Option<DrainSchedule> {
        self.state.lock().table.members.get(&agent)?.drain
    }

    /// Waits until [`Self::operator_drain`] differs from `seen`.
    pub async fn operator_drain_changed(&self, agent: AgentId, seen: Option<DrainSchedule>) {
        loop {
            let announced = self.drain_announced.notified();
            if self.operator_drain(agent) != seen {
                return;
            }
            announced.await;
        }
    }

    /// Returns whether a client of `resource` would have nowhere to go if the operator's drain of
    /// `agent` closed its session.
    pub fn is_stranded(&self, registry: &Registry, resource: &Name, agent: AgentId) -> bool {
        if !registry.is_lingering() {
            return !self.has_substitute(registry, resource, Some(agent));
        }

        // Until the successor has reported this drain, the other agents may all be down.
        let drains = registry.inner.drains_at_successor.read();
        drains
            .get(&agent)
            .is_none_or(|stranded| stranded.contains(resource))
    }

    /// Returns whether a client that reconnects to `resource` would find a healthy agent, other than
    /// the `excluded` one.
    pub fn has_substitute(
        &self,
        registry: &Registry,
        resource: &Name,
        excluded: Option<AgentId>,
    ) -> bool {
        let state = self.state.lock();
        let agents: Vec<_> = if registry.is_lingering() {
            // Only the successor knows which agents are healthy. A wrong guess costs a reconnect to
            // the same agent, except in an operator's drain: see `is_stranded`.
            enabled_agents(&state, resource)
        } else {
            let eligible = eligible_agents(&state, resource, Instant::now());
            eligible.iter().map(|candidate| candidate.agent).collect()
        };
        agents.into_iter().any(|agent| Some(agent) != excluded)
    }

    /// Resets the sessions on `tunnel` at the end of each drain of its agent for which an operator has
    /// asked for that.
    pub(crate) async fn reset_at_end_of_drain(&self, tunnel: &AgentTunnel) -> ! {
        loop {
            let drain = self.operator_drain(tunnel.agent);
            let mut changed = pin!(self.operator_drain_changed(tunnel.agent, drain));

            if let Some(drain) = drain
                && drain.resets_busy
            {
                let remaining = Duration::from_millis(drain.end_ms.saturating_sub(store_time_ms()));
                if timeout(remaining, &mut changed).await.is_ok() {
                    continue;
                }

                let detail = "session was still open at the end of the agent's drain";
                let sessions = tunnel
                    .handle
                    .reset_resource_sessions(ResetReason::Draining, detail);
                info!(agent = %tunnel.agent, sessions, "drain ended, resetting the remaining sessions");
            }
            changed.await;
        }
    }

    /// Wakes the sessions if an operator has started, changed or canceled a drain.
    pub(super) fn announce_drains(&self, old: &RoutingTable, new: &RoutingTable) {
        let has_changed = new.members.iter().any(|(agent, member)| {
            old.members.get(agent).and_then(|before| before.drain) != member.drain
        });
        if has_changed {
            self.drain_announced.notify_waiters();
        }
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
    let Some(known) = state.table.resources.get(resource) else {
        return 0.0;
    };
    if !can_rebalance(&known.resource) {
        return 0.0;
    }

    let selected = state.table.selected_agents(resource, &known.resource);
    let total = selected
        .into_iter()
        .map(|agent| sessions_of(usage, agent))
        .fold(0, u32::saturating_add);

    let mut eligible = eligible_agents(state, resource, now);
    for candidate in &mut eligible {
        candidate.in_flight = sessions_of(usage, candidate.agent);
    }

    let sessions = sessions_of(usage, agent);
    f64::from(count_excess_sessions(agent, sessions, total, &eligible)) / f64::from(sessions.max(1))
}

fn sessions_of(usage: &BTreeMap<AgentId, AgentUsage>, agent: AgentId) -> u32 {
    usage.get(&agent).map_or(0, |usage| usage.sessions)
}

fn can_move(state: &GroupEntryState, session: &CarriedSession) -> bool {
    let known = state.table.resources.get(&session.resource);
    session.member.is_some() && known.is_some_and(|known| can_rebalance(&known.resource))
}

fn enabled_agents(state: &GroupEntryState, resource: &Name) -> Vec<AgentId> {
    let Some(known) = state.table.resources.get(resource) else {
        return Vec::new();
    };

    let mut agents = state.table.selected_agents(resource, &known.resource);
    agents.retain(|agent| {
        let member = state.table.members.get(agent);
        member.is_some_and(|member| member.admin_state == MemberAdminState::Enabled)
    });
    agents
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

    let request = request_for_any_session(resource, known.resource.effective_policy());
    state
        .balancer
        .eligible_candidates(request, &candidates, now)
}

/// Returns a request that stands for any new session: it has no caller or affinity, has tried no
/// agent, and needs no particular revision.
const fn request_for_any_session(resource: &Name, policy: Policy) -> RoutingRequest<'_> {
    RoutingRequest {
        resource,
        policy,
        revision: 0,
        tried: &[],
        caller: 0,
        affinity: None,
    }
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
