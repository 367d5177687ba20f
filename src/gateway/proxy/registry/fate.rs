//! Whether an agent that has lost its tunnels still lives.
//!
//! The agent's sessions wait for it, since a tunnel may break while the agent lives. When its process has
//! ended, they wait in vain. The gateway cannot tell these cases apart, but the other members can: the
//! agent's port refuses them. A minority of them is not believed, and none is while the agent has a tunnel.

use warren_core::id::AgentId;

use super::{Group, group::State};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fate {
    /// The agent has a tunnel.
    Here,
    /// Most of the other voters connected here say that its process has ended.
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
