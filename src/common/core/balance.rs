//! Chooses the member that takes the next session.
//!
//! [`Balancer::order`] sorts the members that may take a new session, best first. If the first one fails, the
//! caller tries the next. The balancer counts the session as given to the first member. Afterwards, the
//! caller reports with [`Balancer::observe`] how each open went, and with [`Balancer::observe_path`] whether
//! the target was reached. There is one balancer per group. For each member it remembers how long opens take
//! (a moving average that jumps up after two slow ones in a row, and decays), the failures in a row, when the
//! member connected, and how often it disconnected.
//!
//! ```text
//!            5 failures in a row, unless half of the group is out
//!   serving ───────────────────────────────────────────────▶ ejected (10 s × n, at most 300 s) ◀─ fails ─┐
//!      ▲                                                        │                                         │
//!      └── 30 s ── slow start: a tenth of the weight, ◀─ passes ┴──────── one session as a test ──────────┘
//!                  growing ◀── new member in a group that runs already
//! ```
//!
//! Members are in tiers: a member of a later tier gets a session only if the rules exclude all members of the
//! earlier tiers.
//!
//! Rules that exclude every member are ignored: all members with a tunnel are then tried (panic mode), except
//! those that an operator took out. That stays the operator's decision.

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

/// Time constant with which the average of open latencies decays.
pub const DECAY: Duration = Duration::from_secs(10);
/// The assumed latency of an open before the first measurement.
pub const LATENCY_SEED: Duration = Duration::from_millis(30);
/// Latency that a failed open counts as, so that failing fast attracts no sessions.
pub const FAILURE_LATENCY: Duration = Duration::from_secs(5);
/// This many failures in a row eject a member.
pub const FAILURES_MAX: u32 = 5;
/// The first ejection lasts this long, the n-th n times as long.
pub const EJECTION: Duration = Duration::from_secs(10);
/// The longest ejection.
pub const EJECTION_MAX: Duration = Duration::from_secs(300);
/// How long a new member gets less than its share, if the group was already running.
pub const SLOW_START: Duration = Duration::from_secs(30);
/// The part of its weight with which a new member starts.
pub const SLOW_START_SHARE: f64 = 0.1;

/// The reason for a choice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Rule {
    /// Only one member could be used.
    OnlyCandidate,
    /// The rules excluded every member, so all members with a tunnel are used.
    Panic,
    /// No usable member: no tunnel, taken out, or already tried.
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

/// One candidate in a decision record.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CandidateRecord {
    pub member: AgentId,
    /// Lower is better.
    #[serde(deserialize_with = "score")]
    pub score: f64,
    pub sessions: u32,
    pub excluded: Option<Exclusion>,
}

/// JSON has no infinite numbers: a score that is one is written as `null`.
fn score<'de, D: Deserializer<'de>>(from: D) -> Result<f64, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or(f64::INFINITY))
}

/// Which members to try, and why.
#[derive(Debug, Clone, PartialEq)]
pub struct Plan {
    /// Best first.
    pub choices: Vec<AgentId>,
    pub rule: Rule,
    /// All candidates, in the order given.
    pub records: Vec<CandidateRecord>,
}

/// What the balancer must know about a session.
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

/// The result of an open, as far as the member is responsible.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Opened {
    /// The member answered after this time.
    Ok(Duration),
    /// The member itself failed.
    Failed,
}

/// Whether a session reached its target through a member. If the target refuses through every member, no
/// member gets [`Missed`](Self::Missed): the target is at fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    Reached,
    /// Not reached, but reached through another member.
    Missed,
}

/// The balancer of one group.
#[derive(Debug, Default)]
pub struct Balancer {
    /// Members with a tunnel.
    tracks: BTreeMap<AgentId, Track>,
    /// What is remembered of members that disconnected recently.
    past: BTreeMap<AgentId, Past>,
    paths: Paths,
    turns: BTreeMap<Name, Turns>,
}

/// What is kept after the last tunnel ends.
#[derive(Debug)]
struct Past {
    flaps: Flaps,
    breaker: Breaker,
}

/// Round robin of one resource: the member with the lowest pass value is next.
#[derive(Debug, Default)]
struct Turns {
    passes: BTreeMap<AgentId, f64>,
    /// The pass value of the member chosen last.
    reached: f64,
}

impl Balancer {
    /// A member has its first tunnel, or its first one after a restart. Its past results no longer count,
    /// only how often it disconnected. Slow start applies only if other members have been connected for a
    /// while: members that start together share the sessions at once.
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

    /// A member has lost its last tunnel.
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

    /// Forgets resources that no longer exist.
    pub fn retain_resources(&mut self, exists: impl Fn(&Name) -> bool) {
        self.turns.retain(|resource, _| exists(resource));
        self.paths.retain(exists);
    }

    /// Sorts the candidates for one open, and counts the first as chosen. Each call needs a new `random`.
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

    /// Records how an open on `agent` went.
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

    /// Whether at most half of the group, plus `coming` new members, is out once `agent` is out.
    fn may_take_out(&self, agent: AgentId, coming: usize, now: Instant) -> bool {
        let others_out = self.tracks.iter().filter(|(id, track)| **id != agent && track.is_out(now)).count();
        (others_out + 1) * 2 <= self.tracks.len() + coming
    }
}
