//! Determines whether an agent that has lost its tunnels is still running.
//!
//! The agent's sessions wait for it to reconnect, which is pointless if its process has exited. The gateway
//! cannot detect an exit, but the agent's peers can, because its port refuses their connections. The gateway
//! requires a majority of them to agree, and ignores them while the agent has a tunnel.

use warren_core::id::AgentId;

use super::{Group, group::State};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fate {
    /// The agent has a tunnel.
    Here,
    /// Most of the other connected voters report that the agent's process has exited.
    Ended,
    Unknown,
}

impl Group {
    pub(crate) fn fate(&self, agent: AgentId) -> Fate {
        self.state.lock().fate(agent)
    }
}

impl State {
    fn fate(&self, agent: AgentId) -> Fate {
        if self.members.get(&agent).is_some_and(|member| !member.tunnels.is_empty()) {
            return Fate::Here;
        }
        let voters = &self.belief.electorate().voters;
        let others = self
            .members
            .iter()
            .filter(|(id, member)| **id != agent && voters.contains(id) && !member.tunnels.is_empty());
        let words: Vec<bool> = others
            .filter_map(|(_, member)| member.snapshot())
            .map(|own| own.ended.contains(&agent))
            .collect();
        let most = words.iter().filter(|ended| **ended).count() * 2 > words.len();
        if most { Fate::Ended } else { Fate::Unknown }
    }
}
