//! What the registry knows about moving database sessions to other agents.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use tokio::time::sleep;
use warren_core::{
    balance::{Candidate, RoutingRequest, TunnelAvailability},
    id::{AgentId, Name},
    retirement::delay_for_request,
    state::MemberAdminState,
};

use super::{GroupEntry, RoutingTable, group::GroupEntryState};

/// How often a session on a draining agent checks whether another agent has become available.
const SUBSTITUTE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

impl GroupEntry {
    /// Waits until an operator drains `agent`, and another agent can serve `resource`. Without one, the client
    /// could not reconnect. A drill does not count. `jitter` is from 0 to 1.
    pub(crate) async fn wait_until_drained_by_operator(&self, agent: AgentId, resource: &Name, jitter: f64) {
        let mut draining = self.draining_agents.subscribe();
        loop {
            // This cannot fail, because `self` holds the sender.
            drop(draining.wait_for(|agents| agents.contains(&agent)).await);
            sleep(delay_for_request(jitter)).await;
            if draining.borrow().contains(&agent) && self.has_eligible_agent(resource) {
                return;
            }
            sleep(SUBSTITUTE_CHECK_INTERVAL).await;
        }
    }

    pub(super) fn publish_draining_agents(&self, table: &RoutingTable) {
        let members = table.members.iter();
        let draining = members.filter(|(_, member)| member.admin_state == MemberAdminState::Draining);
        let draining: BTreeSet<_> = draining.map(|(id, _)| *id).collect();
        if *self.draining_agents.borrow() != draining {
            self.draining_agents.send_replace(draining);
        }
    }

    fn has_eligible_agent(&self, resource: &Name) -> bool {
        !self.state.lock().eligible_agents(resource, Instant::now()).is_empty()
    }
}

impl GroupEntryState {
    /// Returns the healthy agents, at any gateway, among which new sessions to `resource` are distributed.
    fn eligible_agents(&self, resource: &Name, now: Instant) -> Vec<Candidate> {
        let Some(known) = self.table.resources.get(resource) else { return Vec::new() };
        let selected = self.table.selected_agents(resource, known.serving(self.table.installed_revision));
        let candidates: Vec<_> =
            selected.into_iter().filter_map(|agent| self.connected_candidate(resource, agent, now)).collect();
        let policy = known.resource.effective_policy();
        let request = RoutingRequest { resource, policy, revision: 0, tried: &[], caller: 0 };
        self.balancer.eligible_candidates(request, &candidates, now)
    }

    fn connected_candidate(&self, resource: &Name, agent: AgentId, now: Instant) -> Option<Candidate> {
        match self.members.get(&agent) {
            Some(member) if member.tunnel_availability() != TunnelAvailability::None => {
                Some(self.local_candidate(resource, agent, member, now))
            }
            _ => self.remote_agent(agent, now).map(|_| self.remote_candidate(resource, agent, now)),
        }
    }
}
