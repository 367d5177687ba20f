//! The invariants that every run checks. Each module has one invariant and targeted runs for it.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::{Duration, Instant},
};

use warren_core::{
    group::state::{GroupState, MemberAdminState},
    id::AgentId,
};

pub(crate) mod admin_state;
pub(crate) mod bounds;
pub(crate) mod ejection;
pub(crate) mod exclusions;
pub(crate) mod health_flapping;
pub(crate) mod outcomes;
pub(crate) mod quorum_loss;
pub(crate) mod recovery;
pub(crate) mod replicas_agree;
pub(crate) mod traffic_shares;

/// Statistics about a run, recorded outside the simulated processes.
#[derive(Debug, Default)]
pub(crate) struct RunLog {
    /// Each member's admin state, as each gateway has seen it.
    pub(crate) admin_states: BTreeMap<(usize, AgentId), MemberAdminState>,
    pub(crate) edits_refused: u32,
    /// When a resource was last changed.
    pub(crate) config_changed: u64,
    /// The number of health changes, by agent and resource.
    pub(crate) health_changes: BTreeMap<(usize, usize), u32>,
    /// Opens tried, and sessions carried, by agent.
    pub(crate) attempts: BTreeMap<usize, u32>,
    pub(crate) sessions_opened: BTreeMap<usize, u32>,
    /// First tries and retries of each gateway, by time.
    pub(crate) first_attempts: BTreeMap<usize, VecDeque<Instant>>,
    pub(crate) retries: BTreeMap<usize, VecDeque<Instant>>,
}

impl RunLog {
    /// Records the admin states in a gateway's new view.
    pub(crate) fn record_view(&mut self, gateway: usize, view: &GroupState) {
        for (id, member) in &view.members {
            self.admin_states
                .insert((gateway, *id), member.settings.admin_state);
        }
    }

    /// Clears what was recorded about a gateway that has restarted.
    pub(crate) fn reset_gateway(&mut self, gateway: usize) {
        self.admin_states.retain(|(of, _), _| *of != gateway);
        self.first_attempts.remove(&gateway);
        self.retries.remove(&gateway);
    }

    pub(crate) fn record_first_attempt(&mut self, gateway: usize, at: Instant) {
        self.first_attempts
            .entry(gateway)
            .or_default()
            .push_back(at);
    }

    pub(crate) fn record_retry(&mut self, gateway: usize, at: Instant) {
        self.retries.entry(gateway).or_default().push_back(at);
    }

    /// Counts the entries in the period `within` before `at`.
    fn count_recent(
        log: &BTreeMap<usize, VecDeque<Instant>>,
        of: usize,
        at: Instant,
        within: Duration,
    ) -> usize {
        let times = log.get(&of).into_iter().flatten();
        times
            .filter(|time| at.saturating_duration_since(**time) <= within)
            .count()
    }

    /// The share of all tries that went to `agent`.
    pub(crate) fn attempt_share(&self, agent: usize) -> f64 {
        let all: u32 = self.attempts.values().sum();
        f64::from(self.attempts.get(&agent).copied().unwrap_or_default()) / f64::from(all.max(1))
    }
}

fn format_sorted<T: std::fmt::Debug + Ord>(items: impl IntoIterator<Item = T>) -> String {
    format!("{:?}", items.into_iter().collect::<BTreeSet<_>>())
}
