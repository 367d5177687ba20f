//! The list of agents that a gateway has revoked. It lasts as long as the signing key.

use serde::{Deserialize, Serialize};
use warren_core::id::AgentId;

/// Maximum number of revoked agents that are remembered. By the time an agent is evicted from the
/// list, its certificate has usually expired.
const MAX_REVOKED: usize = 4_096;

/// Revoked agents, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct RevocationList(Vec<AgentId>);

impl RevocationList {
    pub(crate) fn contains(&self, agent: AgentId) -> bool {
        self.0.contains(&agent)
    }

    pub(crate) fn agents(&self) -> &[AgentId] {
        &self.0
    }

    /// Adds revoked agents and returns those that were not listed yet.
    ///
    /// A full list evicts its oldest non-members first. Otherwise, anyone with a registration token
    /// could flood the list until a revoked member is evicted and trusted again.
    pub(crate) fn add(
        &mut self,
        agents: &[AgentId],
        is_member: impl Fn(&AgentId) -> bool,
    ) -> Vec<AgentId> {
        let mut added = Vec::new();
        for agent in agents.iter().take(MAX_REVOKED) {
            if !self.contains(*agent) {
                self.0.push(*agent);
                added.push(*agent);
            }
        }
        while self.0.len() > MAX_REVOKED {
            let oldest = self.0.iter().position(|agent| !is_member(agent));
            self.0.remove(oldest.unwrap_or(0));
        }
        added
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_list_never_evicts_members() {
        let id = AgentId::from_random;
        let mut revoked = RevocationList::default();
        assert_eq!(revoked.add(&[id(1), id(2)], |_| false), [id(1), id(2)]);
        assert_eq!(
            revoked.add(&[id(2)], |_| false),
            [],
            "only new revocations are returned"
        );
        let many: Vec<_> = (10..10 + MAX_REVOKED as u64).map(id).collect();
        revoked.add(&many, |agent| *agent == id(1));
        assert_eq!(revoked.0.len(), MAX_REVOKED);
        assert!(revoked.contains(id(1)) && !revoked.contains(id(2)));
    }
}
