//! Agents that have a tunnel only to a peer gateway. Sessions reach them by forwarding, so they are not down.
//!
//! Each gateway publishes its own agents in the store. It never passes on what a peer has published, so an
//! agent that disappears cannot be kept alive by two gateways that quote each other.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use serde::{Deserialize, Serialize};
use warren_core::{
    id::{AgentId, GroupId},
    state::Revision,
    status::{Condition, ConditionKind, ConditionSet},
};

use super::{GroupEntry, GroupObservation, HealthEvaluation, Registry, group::GroupEntryState};

/// How long the peers' reports count. They are read every second while the store is available.
const MAX_REPORT_AGE: Duration = Duration::from_secs(5);

/// The agents of each group that have a working tunnel to one gateway.
pub type RemoteAgents = BTreeMap<GroupId, BTreeMap<AgentId, RemoteAgent>>;

/// What a gateway publishes about an agent that has a working tunnel to it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoteAgent {
    /// The config revision that the agent has applied.
    pub revision: Revision,
    /// The latest revision whose resources the agent has all probed, if it reports that.
    pub probed_revision: Option<Revision>,
    /// Every gateway takes part in a drill, so this is not published.
    #[serde(skip)]
    pub in_drill: bool,
    /// The details of the agent's conditions, by code.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub conditions: BTreeMap<String, String>,
}

impl RemoteAgent {
    /// Returns the agents of `group` that accept sessions from this gateway over a tunnel of their own.
    pub fn from_local_tunnels(
        group: &GroupObservation,
        health: &HealthEvaluation,
    ) -> BTreeMap<AgentId, Self> {
        let connected = group.members.iter().filter(|(_, agent)| agent.serving_tunnels() > 0);
        let described = connected.filter_map(|(id, agent)| {
            let conditions = health.members.get(id)?.conditions.iter();
            let conditions = conditions.map(|one| (one.kind.code().to_owned(), one.detail.clone())).collect();
            let report = agent.snapshot.as_ref()?;
            let (revision, probed_revision) = (report.revision, report.self_report.probed_revision);
            Some((*id, Self { revision, probed_revision, in_drill: false, conditions }))
        });
        described.collect()
    }

    /// Returns the agent's conditions, without those that only a later version knows.
    pub(super) fn known_conditions(&self) -> ConditionSet {
        let decode = |(code, detail): (&String, &String)| {
            Some(Condition::new(ConditionKind::from_code(code)?, detail))
        };
        self.conditions.iter().filter_map(decode).collect()
    }
}

impl Registry {
    /// Returns whether this gateway should handle the group's requests rather than forward them. That takes a
    /// tunnel from a member, or from any agent of the group if no peer gateway has a member.
    pub fn can_serve_locally(&self, group: GroupId) -> bool {
        self.get_group(group).is_some_and(|entry| entry.can_serve_locally())
    }

    /// Returns whether a member of the group is connected to a peer gateway.
    pub fn has_member_at_peer(&self, group: GroupId) -> bool {
        self.get_group(group).is_some_and(|entry| entry.state.lock().has_member_at_peer())
    }

    /// Replaces the agents that are connected to peer gateways. Pass only those of peers to which this gateway
    /// can forward sessions.
    pub fn set_remote_agents(&self, mut agents: RemoteAgents) {
        for entry in self.all_groups() {
            let new = agents.remove(&entry.id).unwrap_or_default();
            let mut state = entry.state.lock();
            let has_changed = state.remote_agents.as_ref().is_some_and(|(_, old)| !old.keys().eq(new.keys()));
            state.remote_agents = Some((Instant::now(), new));
            drop(state);
            if has_changed {
                // A drill ends if it has lost its last other agent.
                entry.notify_changed();
            }
        }
    }
}

impl GroupEntry {
    /// See [`Registry::can_serve_locally`].
    pub(crate) fn can_serve_locally(&self) -> bool {
        let state = self.state.lock();
        let mut connected = state.members.iter().filter(|(_, agent)| !agent.tunnels.is_empty()).peekable();
        connected.peek().is_some()
            && (connected.any(|(id, _)| state.is_member(*id)) || !state.has_member_at_peer())
    }
}

impl GroupEntryState {
    fn has_member_at_peer(&self) -> bool {
        self.agents_at_peers(Instant::now()).keys().any(|id| self.is_member(*id))
    }

    /// Returns the agents that peer gateways have recently reported, including any that are connected here too.
    pub(super) fn agents_at_peers(&self, now: Instant) -> BTreeMap<AgentId, RemoteAgent> {
        let recent = self.remote_agents.as_ref().filter(|(read_at, _)| now < *read_at + MAX_REPORT_AGE);
        let mut agents = recent.map(|(_, agents)| agents.clone()).unwrap_or_default();
        if let Some(drilled) = self.agent_in_drill(now).and_then(|id| agents.get_mut(&id)) {
            drilled.in_drill = true;
        }
        agents
    }
}
