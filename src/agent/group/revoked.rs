//! The list of agents that a gateway has revoked. Revocation is permanent.

use serde::{Deserialize, Serialize};
use warren_core::id::AgentId;

/// Maximum length of the list. By the time an agent is evicted, its certificate has usually expired.
const REVOKED_MAX: usize = 4_096;

/// Revoked agents, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Revoked(Vec<AgentId>);

impl Revoked {
    pub(crate) fn contains(&self, agent: AgentId) -> bool {
        self.0.contains(&agent)
    }

    /// Adds revoked agents and returns those that were not listed yet.
    ///
    /// A full list evicts its oldest non-members first. Members could do harm if they were evicted, and
    /// anyone with a registration token can fill the list with other agents.
    pub(crate) fn learn(&mut self, told: &[AgentId], seated: impl Fn(&AgentId) -> bool) -> Vec<AgentId> {
        let mut news = Vec::new();
        for agent in told.iter().take(REVOKED_MAX) {
            if !self.contains(*agent) {
                self.0.push(*agent);
                news.push(*agent);
            }
        }
        while self.0.len() > REVOKED_MAX {
            let oldest = self.0.iter().position(|agent| !seated(agent));
            self.0.remove(oldest.unwrap_or(0));
        }
        news
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revocation_is_kept_and_a_member_is_never_pushed_out() {
        let id = AgentId::from_random;
        let mut revoked = Revoked::default();
        assert_eq!(revoked.learn(&[id(1), id(2)], |_| false), [id(1), id(2)]);
        assert_eq!(revoked.learn(&[id(2)], |_| false), [], "only new revocations are returned");
        let many: Vec<_> = (10..10 + REVOKED_MAX as u64).map(id).collect();
        revoked.learn(&many, |agent| *agent == id(1));
        assert_eq!(revoked.0.len(), REVOKED_MAX);
        assert!(revoked.contains(id(1)) && !revoked.contains(id(2)));
    }
}
