//! The invariants that every run checks. Each module has one invariant and targeted runs for it.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::{Duration, Instant},
};

use warren_core::{
    belief::Certainty,
    id::AgentId,
    state::{GroupState, Intent},
};

pub(crate) mod bounds;
pub(crate) mod ejection;
pub(crate) mod heal_and_serve;
pub(crate) mod outcomes;
pub(crate) mod pick;
pub(crate) mod quorum_is_for_edits;
pub(crate) mod replicas_agree;
pub(crate) mod shares;
pub(crate) mod taken_out_stays_out;
pub(crate) mod verdicts_settle;

/// Statistics about a run, recorded outside the simulated processes.
#[derive(Debug, Default)]
pub(crate) struct Books {
    /// Each member's admin state, as each gateway has seen it.
    pub(crate) seen: BTreeMap<(usize, AgentId), Intent>,
    pub(crate) edits_refused: u32,
    /// When a resource was last changed.
    pub(crate) config_changed: u64,
    /// The number of health changes, by agent and resource.
    pub(crate) verdicts: BTreeMap<(usize, usize), u32>,
    /// Opens tried, and sessions carried, by agent.
    pub(crate) tries: BTreeMap<usize, u32>,
    pub(crate) carried: BTreeMap<usize, u32>,
    /// First tries and retries of each gateway, by time.
    pub(crate) first: BTreeMap<usize, VecDeque<Instant>>,
    pub(crate) again: BTreeMap<usize, VecDeque<Instant>>,
}

impl Books {
    /// Records a gateway's new view. A drain counts once the view is settled, and an enable counts
    /// immediately.
    pub(crate) fn believes(&mut self, gateway: usize, certainty: Certainty, view: &GroupState) {
        for (id, member) in &view.members {
            if certainty == Certainty::Settled || member.intent == Intent::Enabled {
                self.seen.insert((gateway, *id), member.intent);
            }
        }
    }

    /// Clears what was recorded about a gateway that has restarted.
    pub(crate) fn restarted(&mut self, gateway: usize) {
        self.seen.retain(|(of, _), _| *of != gateway);
        self.first.remove(&gateway);
        self.again.remove(&gateway);
    }

    pub(crate) fn first_try(&mut self, gateway: usize, at: Instant) {
        self.first.entry(gateway).or_default().push_back(at);
    }

    pub(crate) fn retry(&mut self, gateway: usize, at: Instant) {
        self.again.entry(gateway).or_default().push_back(at);
    }

    /// Counts the entries in the period `within` before `at`.
    fn lately(book: &BTreeMap<usize, VecDeque<Instant>>, of: usize, at: Instant, within: Duration) -> usize {
        let times = book.get(&of).into_iter().flatten();
        times.filter(|time| at.saturating_duration_since(**time) <= within).count()
    }

    /// The share of all tries that went to `agent`.
    pub(crate) fn share(&self, agent: usize) -> f64 {
        let all: u32 = self.tries.values().sum();
        f64::from(self.tries.get(&agent).copied().unwrap_or_default()) / f64::from(all.max(1))
    }
}

fn told<T: std::fmt::Debug + Ord>(things: impl IntoIterator<Item = T>) -> String {
    format!("{:?}", things.into_iter().collect::<BTreeSet<_>>())
}
