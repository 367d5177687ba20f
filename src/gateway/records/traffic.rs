//! A day of traffic history in bounded memory, for the console.
//!
//! The session log hands over a [`TrafficSample`] every [`SAMPLE_INTERVAL_S`] seconds, taken from
//! the counters that also feed the Prometheus metrics. This module performs no I/O and never reads
//! the clock.
//!
//! Every limit is per group, so one customer cannot displace another's history. A series takes 7
//! kB, and a group has one for its total and one for each agent that had traffic in the last day.
//!
//! Sampling adds no work to copying data, and the history cannot drift from the metrics. A
//! forwarded session belongs to the history of the gateway that knows its agent.

use std::collections::{BTreeMap, BTreeSet};

use warren_core::id::{AgentId, GroupId, Name};
use warren_fleet::registry::GroupStateSample;
use warren_store::repository::daily_usage::{SECONDS_PER_DAY, UnsavedUsage, Usage};

mod counts;
mod failures;
mod markers;
mod ring;
#[cfg(test)]
mod tests;

pub use counts::TrafficCounts;
use failures::FailureTable;
pub use failures::{FailureSource, RecentFailure};
use markers::MarkerLog;
pub use markers::{GroupChange, Marker};
use ring::{Resolution, Ring};

/// Seconds between two samples. It divides every step.
pub const SAMPLE_INTERVAL_S: u64 = 2;
/// The period that current rates cover.
const CURRENT: Resolution = Resolution {
    step_s: SAMPLE_INTERVAL_S,
    steps: 5,
};
/// Maximum number of agents per group with a series of their own. Others count only toward the
/// total.
const MAX_AGENT_SERIES: usize = 32;
/// When a group has [`MAX_AGENT_SERIES`], a new agent replaces one that has been idle for this many
/// seconds.
const MIN_IDLE_BEFORE_EVICTION_S: u64 = 60;
/// Maximum number of edges per group with rates of their own. Others count only toward the group's
/// rates.
const MAX_EDGES: usize = 512;
/// If the clock is set back by more seconds than this, the history starts over. Otherwise, it
/// waits.
const MAX_CLOCK_REGRESSION_S: u64 = 60;
/// Seconds between two passes that free the expired history of idle groups.
const SWEEP_INTERVAL_S: u64 = 60;

/// The period that a series covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HistoryRange {
    TenMinutes,
    Hour,
    Day,
}

impl HistoryRange {
    const ALL: [Self; 3] = [Self::TenMinutes, Self::Hour, Self::Day];

    const fn resolution(self) -> Resolution {
        match self {
            Self::TenMinutes => Resolution {
                step_s: 10,
                steps: 60,
            },
            Self::Hour => Resolution {
                step_s: 60,
                steps: 60,
            },
            Self::Day => Resolution {
                step_s: 900,
                steps: 96,
            },
        }
    }
}

/// The path of a session within its group.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct EdgeKey {
    /// `None` for sessions that reached no agent.
    pub agent: Option<AgentId>,
    pub resource: Name,
}

/// What has happened since the previous sample.
#[derive(Debug, Default)]
pub struct TrafficSample {
    groups: BTreeMap<GroupId, GroupSample>,
}

#[derive(Debug, Default)]
struct GroupSample {
    edges: BTreeMap<EdgeKey, CurrentCounts>,
    failures: FailureTable,
}

impl TrafficSample {
    /// Returns an edge's counters, which start at zero.
    pub fn edge(&mut self, group: GroupId, key: EdgeKey) -> &mut CurrentCounts {
        self.groups
            .entry(group)
            .or_default()
            .edges
            .entry(key)
            .or_default()
    }

    /// Adds the groups that had traffic to the usage of the day that contains `now_s`.
    pub(super) fn add_to_usage(&self, unsaved: &mut UnsavedUsage, now_s: u64) {
        for (id, group) in &self.groups {
            for CurrentCounts { counts, .. } in group.edges.values() {
                let usage = Usage {
                    sessions: counts.opened.into(),
                    failed_sessions: counts.failed.into(),
                    bytes_to_target: counts.bytes_to_target,
                    bytes_to_caller: counts.bytes_to_caller,
                };
                if usage != Usage::default() {
                    *unsaved.entry((now_s / SECONDS_PER_DAY, *id)).or_default() += usage;
                }
            }
        }
    }

    /// Adds a failure to its group's table of distinct failures.
    pub fn add_failure(&mut self, group: GroupId, failure: RecentFailure) {
        self.groups.entry(group).or_default().failures.add(failure);
    }
}

/// The steps of a series. They are aligned to the Unix epoch, so the series of several gateways can
/// be added.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timeline {
    /// Start of the first step, in Unix seconds.
    pub start_s: u64,
    pub step_s: u64,
    pub steps: usize,
    /// When recording began, in Unix seconds.
    pub recorded_since_s: u64,
    /// The time of the last sample, in Unix seconds.
    end_s: u64,
}

impl Timeline {
    /// Returns how many seconds of `count` steps from step `first` were recorded. Divide by it to
    /// get a rate.
    pub fn recorded_s(&self, first: usize, count: usize) -> u64 {
        let start_s = self.start_s + first as u64 * self.step_s;
        let end_s = start_s + count as u64 * self.step_s;
        end_s
            .min(self.end_s)
            .saturating_sub(start_s.max(self.recorded_since_s))
    }
}

/// The traffic, changes and failures of every group, as this gateway has seen them.
#[derive(Debug, Default)]
pub struct TrafficHistory {
    recorded_since_s: u64,
    /// The time of the last sample, in Unix seconds.
    sampled_at_s: Option<u64>,
    groups: BTreeMap<GroupId, Box<GroupHistory>>,
    /// The groups with current rates or recent failures, which every sample has to update.
    active: BTreeSet<GroupId>,
    /// The sum of all groups' totals, which would take too long to compute for each request.
    total: TrafficSeries,
}

impl TrafficHistory {
    /// Adds a sample that was taken at `now_s`, except for deleted groups, and drops what has
    /// expired.
    pub fn record(
        &mut self,
        sample: TrafficSample,
        now_s: u64,
        group_exists: impl Fn(GroupId) -> bool,
    ) {
        let now_s = now_s - now_s % SAMPLE_INTERVAL_S;
        let previous_s = match self.sampled_at_s {
            Some(previous_s) if previous_s <= now_s + MAX_CLOCK_REGRESSION_S => previous_s,
            _ => {
                self.restart(now_s.saturating_sub(SAMPLE_INTERVAL_S));
                self.recorded_since_s
            }
        };
        let sampled_at_s = previous_s.max(now_s);
        self.sampled_at_s = Some(sampled_at_s);

        // Nothing is known about the open sessions during a longer gap.
        let elapsed_s = now_s.saturating_sub(previous_s).min(SAMPLE_INTERVAL_S) as u32;
        // A sample describes the time before it was taken.
        let time_s = sampled_at_s.saturating_sub(1);

        self.expire_active_groups(time_s);
        let is_sweep_due = now_s / SWEEP_INTERVAL_S > previous_s / SWEEP_INTERVAL_S;
        if is_sweep_due {
            for group in self.groups.values_mut() {
                group.expire(time_s);
            }
        }

        for (id, group_sample) in sample.groups {
            if !group_exists(id) {
                continue;
            }

            let counts = self
                .groups
                .entry(id)
                .or_default()
                .add(group_sample, time_s, elapsed_s);
            self.total.add(time_s, counts);
            self.active.insert(id);
        }
    }

    /// Discards all traffic, and records from `since_s` on.
    fn restart(&mut self, since_s: u64) {
        self.recorded_since_s = since_s;
        self.total = TrafficSeries::default();
        for group in self.groups.values_mut() {
            group.clear();
        }
    }

    /// Drops what has expired in the active groups. Those with no current rates or failures left
    /// are no longer active.
    fn expire_active_groups(&mut self, time_s: u64) {
        self.active.retain(|id| {
            let Some(group) = self.groups.get_mut(id) else {
                return false;
            };

            group.expire(time_s);
            !group.edges.is_empty() || !group.failures().is_empty()
        });
    }

    /// Drops the history of a deleted group.
    pub fn remove_group(&mut self, group: GroupId) {
        let removed = self.groups.remove(&group);
        if removed.is_some_and(|group| group.total.active_at_s.is_some()) {
            self.rebuild_total();
        }
    }

    /// Adds up the total again, so that it no longer includes deleted groups.
    fn rebuild_total(&mut self) {
        self.total = TrafficSeries::default();
        for range in HistoryRange::ALL {
            let timeline = self.timeline(range);
            let mut steps = vec![TrafficCounts::default(); timeline.steps];
            for group in self.groups.values() {
                group.total.add_to(range, &timeline, &mut steps);
            }

            for (index, counts) in steps.into_iter().enumerate() {
                let time_s = timeline.start_s + index as u64 * timeline.step_s;
                self.total.rings[range as usize].add(range.resolution(), time_s, counts);
            }
        }
    }

    /// Returns the traffic of all groups together.
    pub const fn total(&self) -> &TrafficSeries {
        &self.total
    }

    /// Adds a marker for each difference between `state` and the group's previous state.
    pub fn observe_group(&mut self, group: GroupId, state: &GroupStateSample, now_ms: u64) {
        self.groups
            .entry(group)
            .or_default()
            .markers
            .observe(state, now_ms);
    }

    pub fn group(&self, group: GroupId) -> Option<&GroupHistory> {
        self.groups.get(&group).map(Box::as_ref)
    }

    pub fn timeline(&self, range: HistoryRange) -> Timeline {
        self.timeline_at(range.resolution())
    }

    /// Returns how many seconds the counts of [`GroupHistory::current`] and [`GroupHistory::edges`]
    /// cover.
    pub fn current_window_s(&self) -> u64 {
        self.timeline_at(CURRENT).recorded_s(0, CURRENT.steps)
    }

    fn timeline_at(&self, Resolution { step_s, steps }: Resolution) -> Timeline {
        let end_s = self.sampled_at_s.unwrap_or(0);
        let end_step = end_s.div_ceil(step_s);
        Timeline {
            start_s: end_step.saturating_sub(steps as u64) * step_s,
            step_s,
            steps,
            recorded_since_s: self.recorded_since_s,
            end_s,
        }
    }
}

/// The open sessions, and the counts of one sample or of the last
/// [`TrafficHistory::current_window_s`] seconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CurrentCounts {
    pub sessions: u32,
    pub counts: TrafficCounts,
}

/// One group's part of the history.
#[derive(Debug, Default)]
pub struct GroupHistory {
    total: TrafficSeries,
    agents: BTreeMap<AgentId, TrafficSeries>,
    current: CurrentWindow,
    edges: BTreeMap<EdgeKey, CurrentWindow>,
    markers: MarkerLog,
    failures: FailureTable,
}

impl GroupHistory {
    pub const fn total(&self) -> &TrafficSeries {
        &self.total
    }

    pub const fn agents(&self) -> &BTreeMap<AgentId, TrafficSeries> {
        &self.agents
    }

    pub const fn current(&self) -> CurrentCounts {
        self.current.sum
    }

    /// Returns the edges that have open sessions or recent traffic.
    pub fn edges(&self) -> impl Iterator<Item = (&EdgeKey, CurrentCounts)> {
        self.edges.iter().map(|(key, window)| (key, window.sum))
    }

    /// Returns the markers of the last day, newest first.
    pub fn markers(&self) -> impl Iterator<Item = &Marker> {
        self.markers.newest_first()
    }

    /// Returns the distinct recent failures, in no particular order.
    pub fn failures(&self) -> &[RecentFailure] {
        &self.failures.entries
    }

    /// Returns the time of the last failure in milliseconds since the Unix epoch, or 0 if there has
    /// been none.
    pub const fn last_failure_ms(&self) -> u64 {
        self.failures.last_ms
    }

    /// Keeps only the last observed state, which is not observed again until it changes.
    fn clear(&mut self) {
        let mut markers = std::mem::take(&mut self.markers);
        markers.clear();
        *self = Self {
            markers,
            ..Self::default()
        };
    }

    fn expire(&mut self, time_s: u64) {
        self.total.expire(time_s);
        self.agents.retain(|_, series| series.expire(time_s));
        self.current.start_sample(time_s);
        self.edges.retain(|_, window| window.start_sample(time_s));
        self.markers.expire(time_s * 1_000);
        self.failures.expire(time_s * 1_000);
    }

    /// Returns the sum of the sample's edges.
    fn add(&mut self, sample: GroupSample, time_s: u64, elapsed_s: u32) -> TrafficCounts {
        let mut sum = TrafficCounts::default();
        self.failures.merge(sample.failures);
        for (key, mut edge) in sample.edges {
            edge.counts.session_seconds = edge.sessions.saturating_mul(elapsed_s);
            self.total.add(time_s, edge.counts);
            sum += edge.counts;
            self.current.add(time_s, &edge);
            if let Some(series) = key.agent.and_then(|agent| self.series_for(agent, time_s)) {
                series.add(time_s, edge.counts);
            }
            if self.edges.len() < MAX_EDGES || self.edges.contains_key(&key) {
                self.edges.entry(key).or_default().add(time_s, &edge);
            }
        }
        sum
    }

    /// Returns an agent's series, or `None` if the group has too many active agents to start one.
    fn series_for(&mut self, agent: AgentId, time_s: u64) -> Option<&mut TrafficSeries> {
        if self.agents.len() >= MAX_AGENT_SERIES && !self.agents.contains_key(&agent) {
            let (active_at_s, idlest) = self
                .agents
                .iter()
                .map(|(id, series)| (series.active_at_s, *id))
                .min()?;
            if active_at_s.is_some_and(|at_s| at_s + MIN_IDLE_BEFORE_EVICTION_S > time_s) {
                return None;
            }
            self.agents.remove(&idlest);
        }
        Some(self.agents.entry(agent).or_default())
    }
}

/// The traffic of a group or an agent over time.
#[derive(Debug, Default)]
pub struct TrafficSeries {
    /// One ring for each [`HistoryRange`].
    rings: [Ring<TrafficCounts>; 3],
    /// The time of the last sample that was added, in Unix seconds.
    active_at_s: Option<u64>,
}

impl TrafficSeries {
    /// Adds each step of `timeline`, which must be that of `range`, to the same element of `steps`.
    pub fn add_to(&self, range: HistoryRange, timeline: &Timeline, steps: &mut [TrafficCounts]) {
        self.rings[range as usize].add_to(timeline.start_s / timeline.step_s, steps);
    }

    fn add(&mut self, time_s: u64, counts: TrafficCounts) {
        self.active_at_s = Some(time_s);
        for range in HistoryRange::ALL {
            self.rings[range as usize].add(range.resolution(), time_s, counts);
        }
    }

    /// Frees the rings that have had no traffic within their range. Returns whether any is left.
    fn expire(&mut self, time_s: u64) -> bool {
        let kept = HistoryRange::ALL
            .map(|range| self.rings[range as usize].expire(range.resolution(), time_s));
        kept.contains(&true)
    }
}

/// The last few samples of a group or an edge.
#[derive(Debug, Default)]
struct CurrentWindow {
    ring: Ring<TrafficCounts>,
    sum: CurrentCounts,
}

impl CurrentWindow {
    /// Moves the window to `time_s`. Returns whether it still holds a sample.
    fn start_sample(&mut self, time_s: u64) -> bool {
        self.sum = CurrentCounts {
            sessions: 0,
            counts: self.ring.sum(CURRENT, time_s),
        };
        self.ring.expire(CURRENT, time_s)
    }

    fn add(&mut self, time_s: u64, edge: &CurrentCounts) {
        self.ring.add(CURRENT, time_s, edge.counts);
        self.sum += *edge;
    }
}

impl std::ops::AddAssign for CurrentCounts {
    fn add_assign(&mut self, other: Self) {
        self.sessions = self.sessions.saturating_add(other.sessions);
        self.counts += other.counts;
    }
}
