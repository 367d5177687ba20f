use warren_core::status::MemberStatus;
use warren_store::testing::{name, test_agent_id, test_group_id};

use super::*;

/// A multiple of every step.
const START_S: u64 = 1_800_000_000;
const DAY_S: u64 = 86_400;

/// A sample in which each of `agents` has 3 open sessions, opened 1 and sent 200 bytes.
fn sample(agents: impl IntoIterator<Item = u64>) -> TrafficSample {
    let mut sample = TrafficSample::default();
    for number in agents {
        let key = EdgeKey {
            agent: Some(test_agent_id(number)),
            resource: name("db"),
        };
        let edge = sample.edge(test_group_id(), key);
        edge.sessions = 3;
        edge.counts = TrafficCounts {
            opened: 1,
            bytes_to_caller: 200,
            ..Default::default()
        };
    }
    sample
}

fn record(history: &mut TrafficHistory, sample: TrafficSample, after_s: u64) {
    history.record(sample, START_S + after_s, |_| true);
}

fn group(history: &TrafficHistory) -> &GroupHistory {
    history.group(test_group_id()).unwrap()
}

fn total(history: &TrafficHistory, range: HistoryRange) -> Vec<TrafficCounts> {
    let timeline = history.timeline(range);
    let mut steps = vec![TrafficCounts::default(); timeline.steps];
    group(history).total().add_to(range, &timeline, &mut steps);
    steps
}

fn opened(history: &TrafficHistory, range: HistoryRange) -> u32 {
    total(history, range).iter().map(|step| step.opened).sum()
}

#[test]
fn steady_traffic_has_the_same_rate_in_every_recorded_step() {
    let mut history = TrafficHistory::default();
    // The first and last steps are partial, and the two shorter ranges wrap around.
    (4..=4_004)
        .step_by(2)
        .for_each(|after_s| record(&mut history, sample([1, 2]), after_s));
    for range in HistoryRange::ALL {
        let timeline = history.timeline(range);
        for (index, step) in total(&history, range).iter().enumerate() {
            let seconds = timeline.recorded_s(index, 1);
            assert_eq!(
                (step.bytes_to_caller, u64::from(step.session_seconds)),
                (200 * seconds, 6 * seconds)
            );
        }
    }
    assert_eq!(history.timeline(HistoryRange::Day).recorded_s(0, 96), 4_002);
    let current = group(&history).current();
    assert_eq!(
        (
            current.sessions,
            current.counts.opened,
            history.current_window_s()
        ),
        (6, 10, 10)
    );
}

#[test]
fn traffic_leaves_each_range_when_it_is_too_old() {
    let mut history = TrafficHistory::default();
    record(&mut history, sample([1]), 2);
    let mut at = |after_s| {
        record(&mut history, sample([]), after_s);
        let kept = (
            group(&history).edges().count(),
            group(&history).agents().len(),
        );
        (HistoryRange::ALL.map(|range| opened(&history, range)), kept)
    };
    assert_eq!(at(10), ([1, 1, 1], (1, 1)));
    assert_eq!(at(12), ([1, 1, 1], (0, 1)));
    assert_eq!(at(602), ([0, 1, 1], (0, 1)));
    assert_eq!(at(DAY_S), ([0, 0, 1], (0, 1)));
    assert_eq!(at(DAY_S + 2), ([0, 0, 0], (0, 1)));
    assert_eq!(at(DAY_S + SWEEP_INTERVAL_S), ([0, 0, 0], (0, 0)));
}

#[test]
fn agent_churn_is_bounded_and_keeps_the_total() {
    let mut history = TrafficHistory::default();
    (1..=200).for_each(|number| record(&mut history, sample([1, number + 1]), number * 10));
    let agents = group(&history).agents();
    assert_eq!(
        (agents.len(), opened(&history, HistoryRange::Day)),
        (MAX_AGENT_SERIES, 400)
    );
    assert!(agents.contains_key(&test_agent_id(1)) && agents.contains_key(&test_agent_id(201)));

    record(&mut history, sample(1..=1_000), 3_000);
    assert_eq!(
        (
            group(&history).agents().len(),
            group(&history).edges().count()
        ),
        (MAX_AGENT_SERIES, MAX_EDGES)
    );
    assert_eq!(group(&history).current().sessions, 3_000);
}

#[test]
fn deleted_group_is_dropped_even_if_its_sessions_are_still_ending() {
    let mut history = TrafficHistory::default();
    let kept = GroupId::from_random(77);
    let mut both = sample([1]);
    both.edge(
        kept,
        EdgeKey {
            agent: None,
            resource: name("db"),
        },
    )
    .counts
    .opened = 5;
    let opened_in_all_groups = |history: &TrafficHistory| {
        HistoryRange::ALL.map(|range| {
            let timeline = history.timeline(range);
            let mut steps = vec![TrafficCounts::default(); timeline.steps];
            history.total().add_to(range, &timeline, &mut steps);
            steps.iter().map(|step| step.opened).sum::<u32>()
        })
    };
    record(&mut history, both, 2);
    assert_eq!(opened_in_all_groups(&history), [6; 3]);
    history.remove_group(test_group_id());
    history.record(sample([1]), START_S + 100, |group| group == kept);
    assert!(history.group(test_group_id()).is_none());
    assert_eq!(opened_in_all_groups(&history), [5; 3]);
}

#[test]
fn idle_group_is_not_updated_by_samples() {
    let mut history = TrafficHistory::default();
    record(&mut history, sample([1]), 2);
    assert_eq!(history.active.len(), 1);
    record(&mut history, sample([]), 20);
    assert!(history.active.is_empty());
    let group = history.group(test_group_id()).unwrap();
    assert_eq!(group.current(), CurrentCounts::default());
}

#[test]
fn history_survives_a_small_clock_correction_and_restarts_after_a_large_one() {
    let mut history = TrafficHistory::default();
    [1_000, 990]
        .into_iter()
        .for_each(|after_s| record(&mut history, sample([1]), after_s));
    assert_eq!(opened(&history, HistoryRange::Hour), 2);
    record(&mut history, sample([1]), 100);
    assert_eq!(opened(&history, HistoryRange::Hour), 1);
}

#[test]
fn rejected_callers_cannot_displace_failed_sessions() {
    let failure = |source, resource: &str| RecentFailure {
        source,
        resource: Some(name(resource)),
        reason: "some_reason".into(),
        message: "x".repeat(10_000),
        count: 1,
        last_ms: START_S * 1_000,
        session: None,
        actor: None,
    };
    let mut history = TrafficHistory::default();
    for after_s in [2, 4] {
        let mut sample = TrafficSample::default();
        sample.add_failure(test_group_id(), failure(FailureSource::Session, "db"));
        (0..100).for_each(|n| {
            sample.add_failure(
                test_group_id(),
                failure(FailureSource::Caller, &format!("r{n}")),
            )
        });
        record(&mut history, sample, after_s);
    }
    let failures = group(&history).failures();
    let first = (
        failures[0].source,
        failures[0].count,
        failures[0].message.len(),
    );
    assert_eq!(
        (failures.len(), first),
        (16, (FailureSource::Session, 2, 300))
    );
    record(&mut history, sample([]), 902);
    assert!(group(&history).failures().is_empty());
}

#[test]
fn markers_record_changes_but_not_the_state_at_startup() {
    use GroupChange::*;
    use MemberStatus::{Active, Degraded, Draining, NoResponse};
    let [a, b, c] = [1, 2, 3].map(test_agent_id);
    let mut history = TrafficHistory::default();
    let mut now_ms = 0;
    let mut observe = |statuses: &[MemberStatus], revision, leader, quorum| {
        let agents = [a, b, c]
            .into_iter()
            .zip(statuses.iter().copied())
            .collect();
        now_ms += 1_000;
        let state = GroupStateSample {
            agents,
            revision: Some(revision),
            leader,
            quorum,
        };
        history.observe_group(test_group_id(), &state, now_ms);
        assert!(group(&history).markers().count() <= 64);
        let new = group(&history)
            .markers()
            .filter(|marker| marker.time_ms == now_ms);
        new.map(|marker| marker.change).collect::<Vec<_>>()
    };
    assert_eq!(observe(&[NoResponse, NoResponse], 1, None, false), []);
    assert_eq!(observe(&[Active, Degraded], 1, Some(a), true), []);
    assert_eq!(
        observe(&[Active, Draining, Active], 1, Some(a), true),
        [AgentOnline(c), AgentDrained(b)]
    );
    assert_eq!(
        observe(&[NoResponse, Draining, Active], 1, None, false),
        [QuorumLost, AgentOffline(a)]
    );
    assert_eq!(
        observe(&[NoResponse, Draining, Active], 1, Some(b), true),
        [QuorumRestored, LeaderChanged(b)]
    );
    assert_eq!(
        observe(&[Active; 3], 1, Some(b), true),
        [AgentResumed(b), AgentOnline(a)]
    );
    for revision in 2..100 {
        assert_eq!(
            observe(&[Active; 3], revision, Some(b), true),
            [ConfigChanged(revision)]
        );
    }
}
