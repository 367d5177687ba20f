//! Converts the traffic history to protobuf, and its counts to rates.

use std::collections::BTreeMap;

use warren_api::{
    convert::string_or_empty,
    time,
    v1::{self, MarkerKind, TrafficRange, TrafficRates},
};
use warren_core::id::{AgentId, Name};
use warren_records::traffic::{
    CurrentCounts, FailureSource, GroupChange, HistoryRange, Marker, RecentFailure, Timeline,
    TrafficCounts, TrafficSeries,
};
use warren_store::AgentRecord;

use crate::api::{scoped_store::ListedGroup, scoped_traffic::ScopedTraffic};

/// The number of values in a sparkline, if it divides the number of steps.
const SPARKLINE_POINTS: usize = 30;

/// The enrolled names of agents, including revoked ones.
#[derive(Debug)]
pub(super) struct AgentNames(BTreeMap<AgentId, Name>);

impl AgentNames {
    pub(super) fn new(agents: &[AgentRecord]) -> Self {
        Self(
            agents
                .iter()
                .map(|agent| (agent.id, agent.name.clone()))
                .collect(),
        )
    }

    /// Returns an empty string for an unknown agent.
    pub(super) fn get(&self, id: AgentId) -> String {
        self.0.get(&id).map(ToString::to_string).unwrap_or_default()
    }
}

pub(super) const fn range(range: TrafficRange) -> HistoryRange {
    match range {
        TrafficRange::TenMinutes => HistoryRange::TenMinutes,
        TrafficRange::Unspecified | TrafficRange::Hour => HistoryRange::Hour,
        TrafficRange::Day => HistoryRange::Day,
    }
}

fn per_second(count: impl Into<u64>, seconds: u64) -> f64 {
    let count: u64 = count.into();
    if seconds == 0 {
        0.0
    } else {
        count as f64 / seconds as f64
    }
}

pub(super) fn rates(current: CurrentCounts, window_s: u64) -> TrafficRates {
    let counts = current.counts;
    TrafficRates {
        sessions: current.sessions,
        opened_per_second: per_second(counts.opened, window_s),
        failed_per_second: per_second(counts.failed, window_s),
        to_target_bytes_per_second: per_second(counts.bytes_to_target, window_s),
        to_caller_bytes_per_second: per_second(counts.bytes_to_caller, window_s),
    }
}

/// Adds up `all`, and returns the counts of each step of `timeline`.
pub(super) fn sum_steps<'a>(
    all: impl IntoIterator<Item = &'a TrafficSeries>,
    range: HistoryRange,
    timeline: &Timeline,
) -> Vec<TrafficCounts> {
    let mut steps = vec![TrafficCounts::default(); timeline.steps];
    all.into_iter()
        .for_each(|series| series.add_to(range, timeline, &mut steps));
    steps
}

pub(super) fn series(steps: &[TrafficCounts], timeline: &Timeline) -> v1::TrafficSeries {
    v1::TrafficSeries {
        sessions: step_rates(steps, timeline, |step| step.session_seconds.into()),
        opened_per_second: step_rates(steps, timeline, |step| step.opened.into()),
        failed_per_second: step_rates(steps, timeline, |step| step.failed.into()),
        to_target_bytes_per_second: step_rates(steps, timeline, |step| step.bytes_to_target),
        to_caller_bytes_per_second: step_rates(steps, timeline, |step| step.bytes_to_caller),
        opened: sum_counter(steps, |step| step.opened.into()),
        failed: sum_counter(steps, |step| step.failed.into()),
        bytes_to_target: sum_counter(steps, |step| step.bytes_to_target),
        bytes_to_caller: sum_counter(steps, |step| step.bytes_to_caller),
        ..Default::default()
    }
}

/// Returns the rate per second of one counter in each step.
fn step_rates(
    steps: &[TrafficCounts],
    timeline: &Timeline,
    count: fn(&TrafficCounts) -> u64,
) -> Vec<f64> {
    steps
        .iter()
        .enumerate()
        .map(|(index, step)| per_second(count(step), timeline.recorded_s(index, 1)))
        .collect()
}

fn sum_counter(steps: &[TrafficCounts], count: fn(&TrafficCounts) -> u64) -> u64 {
    steps.iter().map(count).fold(0, u64::saturating_add)
}

/// Returns the throughput in both directions, at a lower resolution than that of `steps`.
pub(super) fn sparkline(steps: &[TrafficCounts], timeline: &Timeline) -> Vec<f64> {
    let width = (steps.len() / SPARKLINE_POINTS).max(1);
    let points = steps.chunks(width).enumerate().map(|(index, chunk)| {
        let bytes = chunk
            .iter()
            .flat_map(|step| [step.bytes_to_target, step.bytes_to_caller]);
        // Whole numbers keep a page of sparklines small.
        per_second(
            bytes.fold(0, u64::saturating_add),
            timeline.recorded_s(index * width, width),
        )
        .ceil()
    });
    points.collect()
}

pub(super) fn marker(marker: &Marker, group: &ListedGroup, names: &AgentNames) -> v1::Marker {
    let (kind, what) = match marker.change {
        GroupChange::AgentOnline(_) => (MarkerKind::AgentOnline, "came online"),
        GroupChange::AgentOffline(_) => (MarkerKind::AgentOffline, "went offline"),
        GroupChange::AgentDrained(_) => {
            (MarkerKind::AgentDrained, "stopped accepting new sessions")
        }
        GroupChange::AgentResumed(_) => (MarkerKind::AgentResumed, "accepts sessions again"),
        GroupChange::LeaderChanged(_) => (MarkerKind::LeaderChanged, "became the leader"),
        GroupChange::ConfigChanged(_) => (MarkerKind::ConfigChanged, "config changed to revision"),
        GroupChange::QuorumLost => (MarkerKind::QuorumLost, "quorum lost"),
        GroupChange::QuorumRestored => (MarkerKind::QuorumRestored, "quorum restored"),
    };

    let mut converted = v1::Marker {
        time: time::from_millis(marker.time_ms),
        kind: kind.into(),
        group: group.label.to_string(),
        group_id: group.id.to_string(),
        message: what.to_owned(),
        ..Default::default()
    };

    if let GroupChange::ConfigChanged(revision) = marker.change {
        converted.revision = revision;
        converted.message = format!("{what} {revision}");
    } else if let Some(id) = marker.change.agent() {
        converted.agent_id = id.to_string();
        converted.agent_name = names.get(id);
        let agent = if converted.agent_name.is_empty() {
            &converted.agent_id
        } else {
            &converted.agent_name
        };
        converted.message = format!("{agent} {what}");
    }
    converted
}

pub(super) fn failure(
    failure: &RecentFailure,
    group: Option<&ListedGroup>,
    traffic: &ScopedTraffic<'_>,
) -> v1::RecentFailure {
    let source = match failure.source {
        FailureSource::Session => v1::FailureSource::Session,
        FailureSource::Caller => v1::FailureSource::Caller,
        FailureSource::Enrollment => v1::FailureSource::Enrollment,
    };
    let advice = match failure.source {
        FailureSource::Enrollment => "create a new install command, and run it on the agent's host",
        FailureSource::Session | FailureSource::Caller => {
            warren_records::advice_for_outcome(&failure.reason)
        }
    };

    v1::RecentFailure {
        advice: advice.to_owned(),
        source: source.into(),
        group: group
            .map(|group| group.label.to_string())
            .unwrap_or_default(),
        group_id: group.map(|group| group.id.to_string()).unwrap_or_default(),
        resource: string_or_empty(failure.resource.as_ref()),
        reason: failure.reason.clone(),
        message: failure.message.clone(),
        count: failure.count,
        last_time: time::from_millis(failure.last_ms),
        session_id: failure
            .session
            .map(|number| traffic.session_id(number))
            .unwrap_or_default(),
        actor: failure.actor.as_deref().unwrap_or_default().to_owned(),
    }
}
