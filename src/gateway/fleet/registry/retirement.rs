//! What the registry knows about moving database sessions to other agents.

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
    AgentUsage, CarriedSession, GroupEntry, Registry, RoutingTable, group::GroupEntryState,
};

/// How often a session on a draining agent checks whether another agent has become available.
const SUBSTITUTE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

impl Registry {
    /// Returns whether no agent of the group has more than its share of any resource that can be
    /// rebalanced.
    pub fn is_balanced(&self, group: GroupId) -> bool {
        let Some(group) = self.get_group(group) else {
            return true;
        };
        let state = group.state.lock();
        let now = Instant::now();
        let usage = state.total_usage(now);
        let has_excess = |resource: &Name, known: &Resource| {
            let mut agents = state.table.selected_agents(resource, known).into_iter();
            agents.any(|agent| state.excess_fraction(agent, resource, &usage, now) > 0.0)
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
    pub fn rebalance(&self, group: GroupId, open: &[CarriedSession], dry_run: bool) -> u32 {
        let Some(group) = self.get_group(group) else {
            return 0;
        };
        let now = Instant::now();
        let state = group.state.lock();
        let excess = match self.is_lingering() {
            // This process no longer knows the agents' loads. Its clients reconnect to the
            // successor, which does.
            true => open
                .iter()
                .filter(|session| state.can_move(session))
                .collect(),
            false => state.select_excess_sessions(open, now),
        };
        drop(state);
        if dry_run {
            return excess.len() as u32;
        }
        group.state.lock().start_rebalancing(now);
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
            return state.has_enabled_agent(resource);
        }
        !state.eligible_agents(resource, Instant::now()).is_empty()
    }
}

impl GroupEntryState {
    /// Selects this gateway's part of each agent's excess, in proportion to the agent's sessions
    /// that it carries.
    fn select_excess_sessions<'a>(
        &self,
        open: &'a [CarriedSession],
        now: Instant,
    ) -> Vec<&'a CarriedSession> {
        let usage = self.total_usage(now);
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
                    .or_insert_with(|| self.excess_fraction(agent, &session.resource, &usage, now));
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
        &self,
        agent: AgentId,
        resource: &Name,
        usage: &BTreeMap<AgentId, AgentUsage>,
        now: Instant,
    ) -> f64 {
        let Some(known) = self
            .table
            .resources
            .get(resource)
            .filter(|known| can_rebalance(&known.resource))
        else {
            return 0.0;
        };
        let sessions_of = |agent: AgentId| usage.get(&agent).map_or(0, |usage| usage.sessions);
        let selected = self.table.selected_agents(resource, &known.resource);
        let total = selected
            .into_iter()
            .map(sessions_of)
            .fold(0, u32::saturating_add);
        let mut eligible = self.eligible_agents(resource, now);
        for candidate in &mut eligible {
            candidate.in_flight = sessions_of(candidate.agent);
        }
        let sessions = sessions_of(agent);
        f64::from(count_excess_sessions(agent, sessions, total, &eligible))
            / f64::from(sessions.max(1))
    }

    fn can_move(&self, session: &CarriedSession) -> bool {
        let known = self.table.resources.get(&session.resource);
        session.member.is_some() && known.is_some_and(|known| can_rebalance(&known.resource))
    }

    fn has_enabled_agent(&self, resource: &Name) -> bool {
        let Some(known) = self.table.resources.get(resource) else {
            return false;
        };
        let selected = self.table.selected_agents(resource, &known.resource);
        let mut members = selected
            .into_iter()
            .filter_map(|agent| self.table.members.get(&agent));
        members.any(|member| member.admin_state == MemberAdminState::Enabled)
    }

    fn start_rebalancing(&mut self, now: Instant) {
        for (name, _) in self
            .table
            .resources
            .iter()
            .filter(|(_, known)| can_rebalance(&known.resource))
        {
            self.balancer.start_rebalancing(name.clone(), now);
        }
    }

    /// Returns the healthy agents, at any gateway, among which new sessions to `resource` are
    /// distributed.
    fn eligible_agents(&self, resource: &Name, now: Instant) -> Vec<Candidate> {
        let Some(known) = self.table.resources.get(resource) else {
            return Vec::new();
        };
        let selected = self
            .table
            .selected_agents(resource, known.serving(self.table.installed_revision));
        let candidates: Vec<_> = selected
            .into_iter()
            .filter_map(|agent| self.connected_candidate(resource, agent, now))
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
        self.balancer.eligible_candidates(request, &candidates, now)
    }

    fn connected_candidate(
        &self,
        resource: &Name,
        agent: AgentId,
        now: Instant,
    ) -> Option<Candidate> {
        match self.members.get(&agent) {
            Some(member) if member.tunnel_availability() != TunnelAvailability::None => {
                Some(self.local_candidate(resource, agent, member, now))
            }
            _ => self
                .remote_agent(agent, now)
                .map(|_| self.remote_candidate(resource, agent, now)),
        }
    }
}

/// A sticky caller would return to the same agent.
fn can_rebalance(resource: &Resource) -> bool {
    resource
        .protocol()
        .is_some_and(Protocol::tracks_transactions)
        && resource.effective_policy() != Policy::Sticky
}
