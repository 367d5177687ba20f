//! Caches which agents the store has authorized, so that they can reconnect during a store outage.
//!
//! An agent that is revoked through another gateway during the outage is still accepted here, so the cache
//! expires after an hour.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;
use warren_core::id::AgentId;

/// How long the cache stays valid after the store's last response.
const WHILE: Duration = Duration::from_secs(3_600);
/// Maximum number of cached agents. The one that connected least recently is evicted.
const AGENTS_MAX: usize = 100_000;

/// The agents that the store has confirmed as enrolled and not revoked. Cheap to clone.
#[derive(Debug, Default, Clone)]
pub struct Known(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    /// When the store last confirmed each agent.
    agents: BTreeMap<AgentId, Instant>,
    /// When the store last responded. Later revocations may have been missed.
    answered: Option<Instant>,
}

impl Known {
    /// Records that the store has confirmed the agent.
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

    /// Records that the store has responded, and that all of its revocations have been read.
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
        assert!(!known.vouches(AgentId::from_random(2), now + 5 * WHILE), "never authorized");
    }
}
