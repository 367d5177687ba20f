//! Caches which agents the store has authorized, so that they can reconnect during a store outage.
//!
//! An agent that is revoked through another gateway during the outage is still accepted here, so the cache
//! expires after an hour.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;
use warren_core::id::AgentId;

/// How long the cache stays valid after the store's last response.
const CACHE_TTL: Duration = Duration::from_secs(3_600);
/// Maximum number of cached agents. The one that connected least recently is evicted.
const MAX_AGENTS: usize = 100_000;

/// The agents that the store has confirmed as enrolled and not revoked. Cheap to clone.
#[derive(Debug, Default, Clone)]
pub struct AgentAuthCache(Arc<Mutex<AuthCacheState>>);

#[derive(Debug, Default)]
struct AuthCacheState {
    /// When the store last confirmed each agent.
    agents: BTreeMap<AgentId, Instant>,
    /// When the store last responded. Later revocations may have been missed.
    last_store_response: Option<Instant>,
}

impl AgentAuthCache {
    /// Records that the store has confirmed the agent.
    pub(super) fn record_authorized(&self, agent: AgentId, now: Instant) {
        let mut inner = self.0.lock();
        inner.agents.insert(agent, now);
        inner.last_store_response = Some(now);
        if inner.agents.len() > MAX_AGENTS
            && let Some(oldest) = inner.agents.iter().min_by_key(|(_, at)| **at).map(|(agent, _)| *agent)
        {
            inner.agents.remove(&oldest);
        }
    }

    /// Records that the store has responded, and that all of its revocations have been read.
    pub(crate) fn record_store_response(&self, now: Instant) {
        self.0.lock().last_store_response = Some(now);
    }

    pub(super) fn is_authorized(&self, agent: AgentId, now: Instant) -> bool {
        let inner = self.0.lock();
        let is_fresh = inner.last_store_response.is_some_and(|at| now.duration_since(at) < CACHE_TTL);
        is_fresh && inner.agents.contains_key(&agent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_authorization_expires_after_ttl() {
        let (cache, now, agent) = (AgentAuthCache::default(), Instant::now(), AgentId::from_random(1));
        assert!(!cache.is_authorized(agent, now));
        cache.record_authorized(agent, now);
        assert!(cache.is_authorized(agent, now + CACHE_TTL / 2));
        assert!(!cache.is_authorized(agent, now + CACHE_TTL));
        cache.record_authorized(agent, now + CACHE_TTL);
        assert!(cache.is_authorized(agent, now + CACHE_TTL));
    }

    #[test]
    fn cache_ttl_starts_at_last_store_response() {
        let (cache, now, agent) = (AgentAuthCache::default(), Instant::now(), AgentId::from_random(1));
        cache.record_authorized(agent, now);
        cache.record_store_response(now + 5 * CACHE_TTL);
        assert!(
            cache.is_authorized(agent, now + 5 * CACHE_TTL + CACHE_TTL / 2),
            "it was connected all the time"
        );
        assert!(!cache.is_authorized(agent, now + 6 * CACHE_TTL));
        assert!(!cache.is_authorized(AgentId::from_random(2), now + 5 * CACHE_TTL), "never authorized");
    }
}
