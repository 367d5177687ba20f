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

mod breaker;
mod budget;
mod candidate;
mod flaps;
mod order;
mod paths;
pub(crate) mod random;
mod sticky;
#[cfg(test)]
mod tests;
mod track;

use breaker::Breaker;
pub use budget::RetryBudget;
pub use candidate::{Candidate, Exclusion, Tunnels};
use flaps::Flaps;
pub use paths::MISSES_MAX;
use paths::Paths;
pub use sticky::{FREE_SESSIONS, OVERLOAD, caller_key};
use track::Track;

/// Time constant of the latency average's exponential decay.
pub const DECAY: Duration = Duration::from_secs(10);
/// The assumed latency of an open before the first measurement.
pub const LATENCY_SEED: Duration = Duration::from_millis(30);
/// The latency recorded for a failed open, so that failing fast does not attract sessions.
pub const FAILURE_LATENCY: Duration = Duration::from_secs(5);
/// A member is ejected after this many consecutive failures.
pub const FAILURES_MAX: u32 = 5;
/// Duration of the first ejection. The nth ejection lasts n times as long.
pub const EJECTION: Duration = Duration::from_secs(10);
/// Maximum duration of an ejection.
pub const EJECTION_MAX: Duration = Duration::from_secs(300);
/// Time over which a member that joins a running group ramps up to its full weight.
pub const SLOW_START: Duration = Duration::from_secs(30);
/// The fraction of its weight that a member has at the beginning of slow start.
pub const SLOW_START_SHARE: f64 = 0.1;

/// The rule by which a member was selected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Rule {
    /// Only one member could be used.
    OnlyCandidate,
    /// Every member was excluded, so health-based exclusions were ignored.
    Panic,
    /// Every member is disconnected, drained, disabled or already tried.
    NoCandidate,
    #[serde(untagged)]
    Policy(Policy),
}

impl Rule {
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
    /// Lower is better.
    #[serde(deserialize_with = "score")]
    pub score: f64,
    pub sessions: u32,
    pub excluded: Option<Exclusion>,
}

/// Reads `null` as infinity, which JSON cannot represent.
fn score<'de, D: Deserializer<'de>>(from: D) -> Result<f64, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or(f64::INFINITY))
}

/// The members to try for a session, and the reasons for that order.
#[derive(Debug, Clone, PartialEq)]
pub struct Plan {
    /// Best first.
    pub choices: Vec<AgentId>,
    pub rule: Rule,
    /// All candidates, in the order given.
    pub records: Vec<CandidateRecord>,
}

/// The properties of a session that affect routing.
#[derive(Debug, Clone, Copy)]
pub struct Wanted<'a> {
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
pub enum Opened {
    /// The member responded with this latency.
    Ok(Duration),
    /// The member itself failed.
    Failed,
}

/// Whether a session reached its target through a member. If no member can reach the target, the target is at
/// fault and no miss is recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    Reached,
    /// This member failed to reach the target, but another member succeeded.
    Missed,
}

/// The load balancer of one group.
#[derive(Debug, Default)]
pub struct Balancer {
    /// Members with a tunnel.
    tracks: BTreeMap<AgentId, Track>,
    /// The history of recently disconnected members.
    past: BTreeMap<AgentId, Past>,
    paths: Paths,
    turns: BTreeMap<Name, Turns>,
}

/// The state that outlives a member's last tunnel.
#[derive(Debug)]
struct Past {
    flaps: Flaps,
    breaker: Breaker,
}

/// Weighted round robin (stride scheduling) for one resource. The member with the lowest pass value is next.
#[derive(Debug, Default)]
struct Turns {
    passes: BTreeMap<AgentId, f64>,
    /// The pass value of the member chosen last.
    reached: f64,
}

impl Balancer {
    /// Records that a member has connected, which resets its latency and failure count but not its flap
    /// penalty.
    ///
    /// Slow start applies only if other members are already warm, so a group that starts together shares the
    /// load immediately.
    pub fn arrived(&mut self, agent: AgentId, now: Instant) {
        // Its last disconnect may have gone unnoticed.
        self.left(agent, now);
        let others_warm = self.tracks.values().any(|track| track.is_warm(now));
        let may_hold = self.may_take_out(agent, 1, now);
        let past = self.past.get(&agent);
        let held_until = past.and_then(|past| past.flaps.hold(now)).filter(|_| may_hold);
        let breaker = past.map(|past| past.breaker.absolved()).unwrap_or_default();
        self.tracks.insert(agent, Track::new(now, !others_warm, breaker, held_until));
    }

    /// Records that a member's last tunnel has closed.
    pub fn left(&mut self, agent: AgentId, now: Instant) {
        let Some(track) = self.tracks.remove(&agent) else { return };
        self.past.retain(|_, past| !(past.flaps.are_forgotten(now) && past.breaker.is_forgiven(now)));
        let fresh = || Past { flaps: Flaps::new(now), breaker: Breaker::default() };
        let past = self.past.entry(agent).or_insert_with(fresh);
        past.flaps.note(now);
        past.breaker = track.breaker().clone();
        self.paths.forget(agent);
        for turns in self.turns.values_mut() {
            turns.passes.remove(&agent);
        }
    }

    /// Drops the state of resources that no longer exist.
    pub fn retain_resources(&mut self, exists: impl Fn(&Name) -> bool) {
        self.turns.retain(|resource, _| exists(resource));
        self.paths.retain(exists);
    }

    /// Ranks the candidates for one session and counts the first as selected. Each call needs a fresh
    /// `random`.
    pub fn order(&mut self, wanted: Wanted<'_>, candidates: &[Candidate], random: u64, now: Instant) -> Plan {
        let plan = order::order(self, wanted, candidates, random, now);
        if let Some(first) = plan.choices.first() {
            if let Some(track) = self.tracks.get_mut(first) {
                track.chosen(now);
            }
            self.paths.chosen(wanted.resource, *first, now);
        }
        plan
    }

    /// Records the outcome of opening a session on `agent`.
    pub fn observe(&mut self, agent: AgentId, opened: Opened, now: Instant) {
        let may_eject = self.may_take_out(agent, 0, now);
        let Some(track) = self.tracks.get_mut(&agent) else { return };
        match opened {
            Opened::Ok(took) => track.succeeded(took, now),
            Opened::Failed => track.failed(may_eject, now),
        }
    }

    /// Records whether `agent` reached `resource`, which last changed at `revision`.
    pub fn observe_path(
        &mut self,
        agent: AgentId,
        resource: &Name,
        revision: Revision,
        reach: Reach,
        now: Instant,
    ) {
        match reach {
            Reach::Reached => self.paths.reached(resource, agent, now),
            Reach::Missed if self.tracks.contains_key(&agent) => {
                self.paths.missed(resource, revision, agent, now);
            }
            Reach::Missed => {}
        }
    }

    /// When the ejection of `agent` ends; `None` if it is not ejected.
    pub fn ejected_until(&self, agent: AgentId, now: Instant) -> Option<Instant> {
        self.tracks.get(&agent).and_then(|track| track.breaker().open_until(now))
    }

    /// Whether ejecting `agent` leaves at least half of the members, including `joining` new ones, in
    /// service.
    fn may_take_out(&self, agent: AgentId, coming: usize, now: Instant) -> bool {
        let others_out = self.tracks.iter().filter(|(id, track)| **id != agent && track.is_out(now)).count();
        (others_out + 1) * 2 <= self.tracks.len() + coming
    }
}
