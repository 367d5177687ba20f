//! Circuit breakers for each pair of member and resource.
//!
//! A target can be reachable from one member and not from another. The failing member is then excluded for
//! that resource only. The outcomes of real sessions take precedence over the member's health checks.

use std::{collections::BTreeMap, time::Instant};

use super::circuit_breaker::CircuitBreaker;
use crate::{
    id::{AgentId, Name},
    state::Revision,
};

/// A member's circuit breaker for a resource opens after this many consecutive sessions fail through that
/// member but succeed through another.
pub const MAX_CONSECUTIVE_MISSES: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct PathBreakers(BTreeMap<Name, ResourceBreakers>);

#[derive(Debug, Default)]
struct ResourceBreakers {
    /// The resource revision that these breakers apply to. Results from earlier revisions are ignored.
    revision: Revision,
    members: BTreeMap<AgentId, CircuitBreaker>,
}

impl PathBreakers {
    pub(super) fn is_blocking(&self, name: &Name, revision: Revision, agent: AgentId, now: Instant) -> bool {
        let current = self.0.get(name).filter(|breakers| breakers.revision == revision);
        let breaker = current.and_then(|breakers| breakers.members.get(&agent));
        breaker.is_some_and(|breaker| breaker.is_blocking(now))
    }

    pub(super) fn on_selected(&mut self, resource: &Name, agent: AgentId, now: Instant) {
        let breaker = self.0.get_mut(resource).and_then(|breakers| breakers.members.get_mut(&agent));
        if let Some(breaker) = breaker {
            breaker.on_selected(now);
        }
    }

    pub(super) fn record_success(&mut self, resource: &Name, agent: AgentId, now: Instant) {
        // Most paths never fail. Those are not stored.
        let Some(breakers) = self.0.get_mut(resource) else { return };
        if let Some(breaker) = breakers.members.get_mut(&agent) {
            breaker.record_success(now);
        }
    }

    pub(super) fn record_miss(&mut self, resource: &Name, revision: Revision, agent: AgentId, now: Instant) {
        let breakers = self.0.entry(resource.clone()).or_default();
        if breakers.revision != revision {
            *breakers = ResourceBreakers { revision, members: BTreeMap::new() };
        }
        breakers.members.entry(agent).or_default().record_failure(MAX_CONSECUTIVE_MISSES, true, now);
    }

    pub(super) fn remove_member(&mut self, agent: AgentId) {
        self.0.values_mut().for_each(|breakers| _ = breakers.members.remove(&agent));
    }

    pub(super) fn retain_resources(&mut self, exists: impl Fn(&Name) -> bool) {
        self.0.retain(|resource, breakers| exists(resource) && !breakers.members.is_empty());
    }
}
