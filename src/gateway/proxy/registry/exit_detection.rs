//! Determines whether an agent that has lost its tunnels is still running.
//!
//! The agent's sessions wait for it to reconnect, which is pointless if its process has exited. The
//! gateway cannot detect an exit, but the agent's peers can, because its port refuses their
//! connections. The gateway requires a majority of them to agree, and ignores them while the agent
//! has a tunnel.

use warren_core::id::AgentId;

use super::GroupEntry;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AgentLiveness {
    /// The agent has a tunnel.
    Connected,
    /// Most of the other connected voters report that the agent's process has exited.
    Exited,
    Unknown,
}

impl GroupEntry {
    pub(crate) fn agent_liveness(&self, agent: AgentId) -> AgentLiveness {
        let state = self.state.lock();
        if state
            .members
            .get(&agent)
            .is_some_and(|member| !member.tunnels.is_empty())
        {
            return AgentLiveness::Connected;
        }
        let voters = &state.inputs.voters.voters;
        let connected = state
            .members
            .iter()
            .filter(|(_, member)| !member.tunnels.is_empty());
        let snapshots = connected
            .filter(|(id, _)| voters.contains(id))
            .filter_map(|(_, member)| member.snapshot());
        let reports: Vec<bool> = snapshots
            .map(|own| own.exited_peers.contains(&agent))
            .collect();
        let majority_agrees = reports.iter().filter(|exited| **exited).count() * 2 > reports.len();
        if majority_agrees {
            AgentLiveness::Exited
        } else {
            AgentLiveness::Unknown
        }
    }
}
