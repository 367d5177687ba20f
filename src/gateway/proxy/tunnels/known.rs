//! Agents that the store knew, for use while the store does not answer.
//!
//! An agent that was revoked meanwhile, through another gateway, gets in until the store is back. That is why
//! this lasts only a short while.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;
use warren_core::id::AgentId;

/// How long after the store's last answer.
const WHILE: Duration = Duration::from_secs(3_600);
/// With more agents, the one that connected longest ago is forgotten.
const AGENTS_MAX: usize = 100_000;

/// Agents that the store knew. Cheap to clone.
#[derive(Debug, Default, Clone)]
pub struct Known(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    /// Agents that the store confirmed, and when.
    agents: BTreeMap<AgentId, Instant>,
    /// The store's last answer to any query. Later revocations may have been missed.
    answered: Option<Instant>,
}

impl Known {
    /// Notes that the store knows the agent, and has not revoked it.
    pub(super) fn saw(&self, agent: AgentId, now: Instant) {
        let mut inner = self.0.lock();
        inner.agents.insert(agent, now);
        inner.answered = Some(now);
        if inner.agents.len() > AGENTS_MAX
            && let Some(oldest) = inner.agents.iter().min_by_key(|(_, at)| **at).map(|(agent, _)| *agent)
        {
            inner.agents.remove(&oldest);
        }
    }

    /// Notes that the store has answered, and that all its revocations were read.
    pub(crate) fn answered(&self, now: Instant) {
        self.0.lock().answered = Some(now);
    }

    pub(super) fn vouches(&self, agent: AgentId, now: Instant) -> bool {
        let inner = self.0.lock();
        let lately = inner.answered.is_some_and(|at| now.duration_since(at) < WHILE);
        lately && inner.agents.contains_key(&agent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_is_vouched_for_a_while_and_no_longer() {
        let (known, now, agent) = (Known::default(), Instant::now(), AgentId::from_random(1));
        assert!(!known.vouches(agent, now));
        known.saw(agent, now);
        assert!(known.vouches(agent, now + WHILE / 2));
        assert!(!known.vouches(agent, now + WHILE));
        known.saw(agent, now + WHILE);
        assert!(known.vouches(agent, now + WHILE));
    }

    #[test]
    fn the_while_begins_with_the_last_answer_of_the_store() {
        let (known, now, agent) = (Known::default(), Instant::now(), AgentId::from_random(1));
        known.saw(agent, now);
        known.answered(now + 5 * WHILE);
        assert!(known.vouches(agent, now + 5 * WHILE + WHILE / 2), "it was connected all the time");
        assert!(!known.vouches(agent, now + 6 * WHILE));
        assert!(!known.vouches(AgentId::from_random(2), now + 5 * WHILE), "never let in");
    }
}
