//! Rebalancing: how many long-lived sessions a member should give up, and where their clients go next.

use std::time::{Duration, Instant};

use super::{Balancer, Candidate, RoutingRequest};
use crate::{
    config::Policy,
    id::{AgentId, Name},
};

/// How long after a rebalance sessions go to the least loaded member. A pool may notice a closed connection only
/// when it next uses it.
const REBALANCING_DURATION: Duration = Duration::from_secs(300);

/// Returns how many of its `sessions` the member `agent` has beyond its share of `total`, which the `eligible`
/// members divide by weight. Shares are rounded down, so this returns 0 while each of them has its share and at
/// most two sessions more.
pub fn count_excess_sessions(agent: AgentId, sessions: u32, total: u32, eligible: &[Candidate]) -> u32 {
    let weight = |candidate: &Candidate| u64::from(candidate.weight.max(1));
    let weights: u64 = eligible.iter().map(weight).sum();
    let share = |candidate: &Candidate| (u64::from(total) * weight(candidate) / weights) as u32;
    let is_uneven = |one: &Candidate| one.in_flight < share(one) || one.in_flight > share(one) + 2;
    match eligible.iter().find(|candidate| candidate.agent == agent) {
        Some(own) if eligible.iter().any(is_uneven) => sessions.saturating_sub(share(own)),
        None if !eligible.is_empty() => sessions,
        _ => 0,
    }
}

impl Balancer {
    /// Sends the resource's sessions to the least loaded member for a while. The usual policies would return many of
    /// the retired sessions to the members that they came from.
    pub fn start_rebalancing(&mut self, resource: Name, now: Instant) {
        self.rebalancing_until.insert(resource, now + REBALANCING_DURATION);
    }

    pub(super) fn is_rebalancing(&self, request: RoutingRequest<'_>, now: Instant) -> bool {
        matches!(request.policy, Policy::P2c | Policy::RoundRobin | Policy::LeastSessions)
            && self.rebalancing_until.get(request.resource).is_some_and(|until| now < *until)
    }
}
