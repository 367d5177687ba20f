//! Circuit breakers for each pair of member and resource.
//!
//! A target can be reachable from one member and not from another. The failing member is then excluded for
//! that resource only. The outcomes of real sessions take precedence over the member's health checks.

use std::{collections::BTreeMap, time::Instant};

use super::breaker::Breaker;
use crate::{
    id::{AgentId, Name},
    state::Revision,
};

/// A path's breaker opens after this many consecutive sessions reached the target only through another
/// member.
pub const MISSES_MAX: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct Paths(BTreeMap<Name, Ways>);

#[derive(Debug, Default)]
struct Ways {
    /// Results from an earlier revision of the resource do not count.
    revision: Revision,
    members: BTreeMap<AgentId, Breaker>,
}

impl Paths {
    pub(super) fn holds(&self, resource: &Name, revision: Revision, agent: AgentId, now: Instant) -> bool {
        let ways = self.0.get(resource).filter(|ways| ways.revision == revision);
        ways.and_then(|ways| ways.members.get(&agent)).is_some_and(|way| way.holds(now))
    }

    pub(super) fn chosen(&mut self, resource: &Name, agent: AgentId, now: Instant) {
        let way = self.0.get_mut(resource).and_then(|ways| ways.members.get_mut(&agent));
        if let Some(way) = way {
            way.chosen(now);
        }
    }

    pub(super) fn reached(&mut self, resource: &Name, agent: AgentId, now: Instant) {
        // Most paths never fail. Those are not stored.
        let Some(ways) = self.0.get_mut(resource) else { return };
        if let Some(way) = ways.members.get_mut(&agent) {
            way.succeeded(now);
        }
    }

    pub(super) fn missed(&mut self, resource: &Name, revision: Revision, agent: AgentId, now: Instant) {
        let ways = self.0.entry(resource.clone()).or_default();
        if ways.revision != revision {
            *ways = Ways { revision, members: BTreeMap::new() };
        }
        ways.members.entry(agent).or_default().failed(MISSES_MAX, true, now);
    }

    pub(super) fn forget(&mut self, agent: AgentId) {
        self.0.values_mut().for_each(|ways| _ = ways.members.remove(&agent));
    }

    pub(super) fn retain(&mut self, exists: impl Fn(&Name) -> bool) {
        self.0.retain(|resource, ways| exists(resource) && !ways.members.is_empty());
    }
}
