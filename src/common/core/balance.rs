//! Load balancing: chooses the agent for each new session.
//!
//! Each group has one [`Balancer`]. [`Balancer::rank_candidates`] sorts the eligible members, best first, and
//! the gateway tries them in that order. It then reports the outcome with [`Balancer::record_open`] and
//! [`Balancer::record_path`]. For each member, the balancer tracks open latency (a peak EWMA), consecutive
//! failures and recent disconnects.
//!
//! ```text
//!            5 failures in a row, unless half of the group is out
//!   serving ───────────────────────────────────────────────▶ ejected (10 s × n, at most 300 s) ◀─ fails ─┐
//!      ▲                                                        │                                         │
//!      └── 30 s ── slow start: a tenth of the weight, ◀─ passes ┴──────── one session as a test ──────────┘
//!                  growing ◀── new member in a group that runs already
//! ```
//!
//! A member in a standby tier gets sessions only if every member of the higher-priority tiers is excluded.
//!
//! If every member is excluded, the balancer enters panic mode, as in Envoy: it tries all connected members
//! except those that are drained or disabled.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use serde::{Deserialize, Deserializer, Serialize};

use crate::{
    config::Policy,
    id::{AgentId, Name},
    state::Revision,
};

mod candidate;
mod circuit_breaker;
mod flap_damping;
mod member_stats;
mod path_breakers;
pub(crate) mod random;
mod ranking;
mod retry_budget;
mod sticky;
#[cfg(test)]
mod tests;
mod turns;

pub use candidate::{Candidate, Exclusion, TunnelAvailability};
use circuit_breaker::CircuitBreaker;
use flap_damping::FlapPenalty;
use member_stats::MemberStats;
pub use path_breakers::MAX_CONSECUTIVE_MISSES;
use path_breakers::PathBreakers;
pub use retry_budget::RetryBudget;
pub use sticky::{MAX_LOAD_FACTOR, MIN_SESSION_ALLOWANCE, caller_key};
use turns::Turns;

/// The assumed time to open a session, until one has been measured.
pub const INITIAL_LATENCY: Duration = Duration::from_millis(30);
/// The latency recorded for a failed open, so that failing fast does not attract sessions.
pub const FAILURE_LATENCY: Duration = Duration::from_secs(5);
/// A member is ejected after this many consecutive failures.
pub const MAX_CONSECUTIVE_FAILURES: u32 = 5;
/// Duration of the first ejection. The nth ejection lasts n times as long.
pub const BASE_EJECTION_TIME: Duration = Duration::from_secs(10);
/// Maximum duration of an ejection.
pub const MAX_EJECTION_TIME: Duration = Duration::from_secs(300);
/// The fraction of its weight that a member has at the beginning of slow start.
pub const SLOW_START_MIN_SHARE: f64 = 0.1;

/// The rule by which a member was selected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SelectionRule {
    /// Only one member could be used.
    OnlyCandidate,
    /// Every member was excluded, so health-based exclusions were ignored.
    Panic,
    /// Every member is disconnected, drained, disabled or already tried.
    NoCandidate,
    #[serde(untagged)]
    Policy(Policy),
}

impl SelectionRule {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Policy(policy) => policy.as_str(),
            Self::OnlyCandidate => "only_candidate",
            Self::Panic => "panic",
            Self::NoCandidate => "no_candidate",
        }
    }
}

/// One candidate's score and exclusion reason, kept to explain a routing decision.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CandidateRecord {
    pub member: AgentId,
    /// The candidate's load balancing score. Lower is better.
    #[serde(deserialize_with = "deserialize_score")]
    pub score: f64,
    pub sessions: u32,
    pub excluded: Option<Exclusion>,
}

/// Reads `null` as infinity, which JSON cannot represent.
fn deserialize_score<'de, D: Deserializer<'de>>(from: D) -> Result<f64, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or(f64::INFINITY))
}

/// The members to try for a session, and the reasons for that order.
#[derive(Debug, Clone, PartialEq)]
pub struct RoutingPlan {
    /// The members to try, best first.
    pub choices: Vec<AgentId>,
    pub rule: SelectionRule,
    /// One record for each candidate, in the order in which the candidates were passed in.
    pub records: Vec<CandidateRecord>,
}

/// The properties of a session that affect routing.
#[derive(Debug, Clone, Copy)]
pub struct RoutingRequest<'a> {
    pub resource: &'a Name,
    pub policy: Policy,
    /// The revision at which the resource last changed.
    pub revision: Revision,
    /// Members already tried for this session.
    pub tried: &'a [AgentId],
    /// Identifies the caller, see [`caller_key`].
    pub caller: u64,
}

/// Whether a member responded to a request to open a session. Errors of the target do not count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenOutcome {
    /// The member responded with this latency.
    Ok(Duration),
    /// The member itself failed.
    Failed,
}

/// Whether a session reached its target through a given member. Nothing is recorded if all members fail,
/// because then the target is at fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathOutcome {
    Reached,
    /// This member failed to reach the target, but another member succeeded.
    Missed,
}

/// The load balancer of one group.
#[derive(Debug, Default)]
pub struct Balancer {
    /// Members with a tunnel.
    members: BTreeMap<AgentId, MemberStats>,
    /// The history of recently disconnected members.
    disconnected: BTreeMap<AgentId, DisconnectedMember>,
    paths: PathBreakers,
    turns: BTreeMap<Name, Turns>,
}

/// The flap penalty and circuit breaker of a member, kept after its last tunnel has closed.
#[derive(Debug)]
struct DisconnectedMember {
    flaps: FlapPenalty,
    breaker: CircuitBreaker,
}

impl Balancer {
    /// Records that a member has connected, which resets its latency and failure count but not its flap
    /// penalty.
    ///
    /// Slow start applies only if other members are already warm, so a group that starts together shares the
    /// load immediately.
    pub fn on_connect(&mut self, agent: AgentId, now: Instant) {
        // Its last disconnect may have gone unnoticed.
        self.on_disconnect(agent, now);
        let others_warm = self.members.values().any(|stats| stats.is_past_slow_start(now));
        let can_suppress = self.can_eject(agent, 1, now);
        let past = self.disconnected.get(&agent);
        let suppressed_until =
            past.and_then(|past| past.flaps.suppressed_until(now)).filter(|_| can_suppress);
        let breaker = past.map(|past| past.breaker.after_restart()).unwrap_or_default();
        self.members.insert(agent, MemberStats::new(now, !others_warm, breaker, suppressed_until));
    }

    /// Records that a member's last tunnel has closed.
    pub fn on_disconnect(&mut self, agent: AgentId, now: Instant) {
        let Some(stats) = self.members.remove(&agent) else { return };
        self.disconnected
            .retain(|_, past| !(past.flaps.has_decayed(now) && past.breaker.is_trip_count_expired(now)));
        let fresh =
            || DisconnectedMember { flaps: FlapPenalty::new(now), breaker: CircuitBreaker::default() };
        let past = self.disconnected.entry(agent).or_insert_with(fresh);
        past.flaps.record_disconnect(now);
        past.breaker = stats.breaker().clone();
        self.paths.remove_member(agent);
        for turns in self.turns.values_mut() {
            turns.remove_member(agent);
        }
    }

    /// Drops the state of resources that no longer exist.
    pub fn retain_resources(&mut self, exists: impl Fn(&Name) -> bool) {
        self.turns.retain(|resource, _| exists(resource));
        self.paths.retain_resources(exists);
    }

    /// Ranks the candidates for one session and counts the first as selected. Each call needs a fresh
    /// `random`. For [`Policy::ActiveStandby`], the candidates must be in order of preference.
    pub fn rank_candidates(
        &mut self,
        request: RoutingRequest<'_>,
        candidates: &[Candidate],
        random: u64,
        now: Instant,
    ) -> RoutingPlan {
        let plan = ranking::rank_candidates(self, request, candidates, random, now);
        if let Some(first) = plan.choices.first() {
            if let Some(stats) = self.members.get_mut(first) {
                stats.on_selected(now);
            }
            if let Some(turns) = self.turns.get_mut(request.resource) {
                turns.take_turn(*first);
            }
            self.paths.on_selected(request.resource, *first, now);
        }
        plan
    }

    /// Records the outcome of opening a session on `agent`.
    pub fn record_open(&mut self, agent: AgentId, outcome: OpenOutcome, now: Instant) {
        let may_eject = self.can_eject(agent, 0, now);
        let Some(stats) = self.members.get_mut(&agent) else { return };
        match outcome {
            OpenOutcome::Ok(latency) => stats.record_success(latency, now),
            OpenOutcome::Failed => stats.record_failure(may_eject, now),
        }
    }

    /// Records whether `agent` reached `resource`, which last changed at `revision`.
    pub fn record_path(
        &mut self,
        agent: AgentId,
        resource: &Name,
        revision: Revision,
        outcome: PathOutcome,
        now: Instant,
    ) {
        match outcome {
            PathOutcome::Reached => self.paths.record_success(resource, agent, now),
            PathOutcome::Missed if self.members.contains_key(&agent) => {
                self.paths.record_miss(resource, revision, agent, now);
            }
            PathOutcome::Missed => {}
        }
    }

    /// When the ejection of `agent` ends; `None` if it is not ejected.
    pub fn ejected_until(&self, agent: AgentId, now: Instant) -> Option<Instant> {
        self.members.get(&agent).and_then(|stats| stats.breaker().open_until(now))
    }

    /// Whether at least half of the members stay in service if `agent` is ejected. `joining` is the number of
    /// connecting members to add to the total.
    fn can_eject(&self, agent: AgentId, joining: usize, now: Instant) -> bool {
        let others = self.members.iter().filter(|(id, _)| **id != agent);
        let ejected = others.filter(|(_, stats)| stats.is_ejected_or_suppressed(now)).count();
        (ejected + 1) * 2 <= self.members.len() + joining
    }
}
