//! Tests of the lifecycle state machine, with one agent and one resource.

use std::ops::Range;

use warren_core::condition::Condition;
use warren_store::testing::{name, test_agent_id};

use super::*;

fn with_status(reason: StateReason) -> ObservedGroup {
    ObservedGroup {
        agents: [(test_agent_id(1), true)].into(),
        status: reason.into(),
        resources: Some([(name("db"), reason.into())].into()),
        ..ObservedGroup::default()
    }
}

fn with_condition(reason: StateReason, kind: ConditionKind) -> ObservedGroup {
    let condition = EventCondition::new("a", "a", &Condition::new(kind, ""));
    ObservedGroup {
        conditions: [(condition_key("a", kind), condition)].into(),
        ..with_status(reason)
    }
}

fn online() -> ObservedGroup {
    with_status(StateReason::Ok)
}

fn offline() -> ObservedGroup {
    ObservedGroup {
        agents: BTreeMap::new(),
        ..with_status(StateReason::NoAgentsServing { members: 1 })
    }
}

/// Observes each phase for its number of seconds, and then a healthy group. Returns what operators
/// get, as `SECOND SEVERITY REASON`.
fn notifications(phases: &[(&ObservedGroup, usize)]) -> Vec<String> {
    let mut tracker = restored();
    let healthy = online();
    let phases = phases.iter().copied().chain([(&healthy, 400)]);
    let timeline = phases.flat_map(|(observed, seconds)| std::iter::repeat_n(observed, seconds));
    let mut sent = Vec::new();
    for (second, observed) in (0..).zip(timeline) {
        let clock = TrackerClock {
            now_ms: second * 1_000 + 1,
            disrupted_ms: 0,
        };
        let changes = tracker.update(observed, |_| false, clock);
        for Transition { data, .. } in changes.into_iter().filter(Transition::notifies_operators) {
            sent.push(format!(
                "{second} {} {}",
                data.severity.into_str(),
                data.reason
            ));
        }
    }
    assert!(!tracker.has_pending_changes());
    sent
}

/// Observes the same thing once per second, and returns each event as `SECOND TYPE PREVIOUS>STATE`.
fn observe(
    tracker: &mut EventTracker,
    observed: &ObservedGroup,
    seconds: Range<u64>,
    disrupted_s: u64,
) -> Vec<String> {
    let mut events = Vec::new();
    for second in seconds {
        let clock = TrackerClock {
            now_ms: second * 1_000,
            disrupted_ms: disrupted_s * 1_000,
        };
        for change in tracker.update(observed, |_| false, clock) {
            let kind = change.kind.trim_start_matches("warren.");
            events.push(format!(
                "{second} {kind} {}>{}",
                change.data.previous_state, change.data.state
            ));
        }
    }
    events
}

/// Returns a tracker that has reported [`online`], as it is after a round trip through the store.
fn restored() -> EventTracker {
    let mut tracker = EventTracker::default();
    observe(&mut tracker, &online(), 0..10, 0);
    EventTracker {
        reported: serde_json::from_str(&serde_json::to_string(&tracker.reported).unwrap()).unwrap(),
        ..EventTracker::default()
    }
}

#[test]
fn each_change_is_reported_once_with_causes_first() {
    let mut tracker = EventTracker::default();
    let joining = ObservedGroup {
        agents: [(test_agent_id(1), false)].into(),
        ..ObservedGroup::default()
    };
    assert_eq!(observe(&mut tracker, &joining, 0..10, 0), [""; 0]);
    assert_eq!(
        observe(&mut tracker, &online(), 10..100, 0),
        [
            "10 agent.connected >connected",
            "11 resource.up >healthy",
            "15 group.state_changed awaiting_setup>healthy"
        ]
    );
    assert_eq!(
        observe(&mut tracker, &offline(), 100..200, 0),
        [
            "105 agent.disconnected connected>disconnected",
            "105 resource.down healthy>down",
            "105 group.state_changed healthy>down"
        ]
    );
    assert_eq!(
        observe(&mut tracker, &online(), 200..201, 0),
        ["200 agent.connected disconnected>connected"]
    );
}

#[test]
fn short_outages_do_not_add_up() {
    let mut tracker = restored();
    for start in [10, 15, 20] {
        assert_eq!(
            observe(&mut tracker, &offline(), start..start + 4, 0),
            [""; 0]
        );
        assert_eq!(
            observe(&mut tracker, &online(), start + 4..start + 5, 0),
            [""; 0]
        );
    }
}

#[test]
fn gateway_restart_causes_no_event_if_the_agent_returns() {
    let mut tracker = restored();
    assert_eq!(observe(&mut tracker, &offline(), 0..50, 0), [""; 0]);
    // The tunnel is back before the agent has reported its state.
    let reconnected = ObservedGroup {
        agents: [(test_agent_id(1), false)].into(),
        ..offline()
    };
    assert_eq!(observe(&mut tracker, &reconnected, 50..52, 0), [""; 0]);
    assert_eq!(observe(&mut tracker, &online(), 52..200, 0), [""; 0]);
}

#[test]
fn agent_that_stays_away_is_reported_after_one_grace_period() {
    let mut tracker = restored();
    // A peer gateway that keeps restarting does not extend the grace period.
    let events: Vec<_> = (0..10)
        .flat_map(|n| observe(&mut tracker, &offline(), n * 10..n * 10 + 10, n * 10))
        .collect();
    assert_eq!(
        events,
        [
            "60 agent.disconnected connected>disconnected",
            "65 resource.down healthy>down",
            "65 group.state_changed healthy>down"
        ]
    );
}

#[test]
fn gateway_that_disappears_just_after_the_tunnel_grants_the_grace_period() {
    let mut tracker = restored();
    assert_eq!(observe(&mut tracker, &offline(), 100..103, 0), [""; 0]);
    assert_eq!(observe(&mut tracker, &offline(), 103..160, 103), [""; 0]);
}

#[test]
fn revocation_needs_no_grace_period() {
    let mut tracker = restored();
    let clock = TrackerClock {
        now_ms: 0,
        disrupted_ms: 0,
    };
    let changes = tracker.update(&online(), |_| true, clock);
    assert_eq!(
        changes,
        [disconnection(test_agent_id(1), ConditionKind::Revoked)]
    );
    assert_eq!(tracker.update(&online(), |_| true, clock), []);
}

#[test]
fn resource_is_deleted_only_when_a_known_config_lacks_it() {
    let mut tracker = restored();
    assert_eq!(
        observe(
            &mut tracker,
            &ObservedGroup {
                resources: None,
                ..online()
            },
            0..100,
            0
        ),
        [""; 0]
    );
    let empty = ObservedGroup {
        resources: Some(BTreeMap::new()),
        ..online()
    };
    assert_eq!(
        observe(&mut tracker, &empty, 100..200, 0),
        ["103 resource.deleted healthy>deleted"]
    );
}

#[test]
fn deleted_group_ends_with_its_agents_and_resources() {
    let kinds: Vec<_> = restored()
        .finish()
        .into_iter()
        .map(|change| change.kind)
        .collect();
    assert_eq!(kinds, [AGENT_DISCONNECTED, RESOURCE_DELETED, GROUP_DELETED]);
}

#[test]
fn outage_with_a_gradual_start_and_end_is_notified_once() {
    let warning = with_status(StateReason::NoQuorum);
    let critical = with_condition(
        StateReason::ResourcesFailing { resources: 1 },
        ConditionKind::SessionsFailing,
    );
    assert_eq!(
        notifications(&[
            (&warning, 10),
            (&critical, 90),
            (&online(), 10),
            (&critical, 80),
            (&warning, 10)
        ]),
        ["15 critical resources_failing", "215 info ok"]
    );
    assert_eq!(
        notifications(&[(&warning, 100), (&critical, 100)])[1],
        "105 critical resources_failing",
        "only the severity changes"
    );
    assert_eq!(
        notifications(&[(&warning, 3), (&critical, 3)].repeat(10)),
        ["18 warning no_quorum", "75 info ok"]
    );
}

#[test]
fn flaps_intended_states_and_unknown_states_are_not_notified() {
    let paused = with_condition(StateReason::Paused, ConditionKind::NoTunnel);
    let unknown = with_condition(StateReason::AgentsElsewhere, ConditionKind::NoTunnel);
    assert_eq!(
        notifications(&[(&paused, 4), (&offline(), 4), (&paused, 99), (&unknown, 99)]),
        [""; 0]
    );
}

#[test]
fn graceful_restart_is_notified_only_if_the_agent_stays_away() {
    let missing = with_condition(
        StateReason::OneAgentServing { members: 2 },
        ConditionKind::NoTunnel,
    );
    let stopped = ObservedGroup {
        is_in_maintenance: true,
        ..missing.clone()
    };
    assert_eq!(notifications(&[(&stopped, 200), (&missing, 5)]), [""; 0]);
    assert_eq!(
        notifications(&[(&stopped, 400)]),
        ["300 warning one_agent_serving", "415 info ok"]
    );
}

#[test]
fn condition_that_changes_no_state_is_notified_by_itself() {
    let cloned = with_condition(StateReason::Ok, ConditionKind::Cloned);
    assert_eq!(notifications(&[(&cloned, 20)]), [""; 0]);
    assert_eq!(
        notifications(&[(&cloned, 100)]),
        ["30 warning cloned", "130 info cloned"]
    );
}

#[test]
fn resource_without_health_checks_comes_up_once() {
    let unchecked = with_status(StateReason::HealthChecksOff);
    assert_eq!(
        observe(&mut EventTracker::default(), &unchecked, 0..99, 0)[1..],
        ["1 resource.up >unknown"]
    );
    assert_eq!(observe(&mut restored(), &unchecked, 0..99, 0), [""; 0]);
}

#[test]
fn losing_the_site_notifies_although_its_resources_were_down_already() {
    let broken = with_status(StateReason::AllResourcesDown);
    let sent = notifications(&[(&broken, 100), (&offline(), 100)]);
    let reasons: Vec<_> = sent
        .iter()
        .filter_map(|line| line.rsplit(' ').next())
        .collect();
    assert_eq!(reasons, ["all_resources_down", "no_agents_serving", "ok"]);
}

#[test]
fn large_group_reports_every_resource_once_in_bounded_updates() {
    let resources = (0..500).map(|number| (name(&format!("r{number}")), StateReason::Ok.into()));
    let full = ObservedGroup {
        resources: Some(resources.collect()),
        ..online()
    };
    let empty = ObservedGroup {
        resources: Some(BTreeMap::new()),
        ..online()
    };

    let mut tracker = EventTracker::default();
    for (observed, start_s, kind) in [(&full, 0, RESOURCE_UP), (&empty, 10, RESOURCE_DELETED)] {
        let mut counts = Vec::new();
        for second in start_s..start_s + 10 {
            let clock = TrackerClock {
                now_ms: second * 1_000,
                disrupted_ms: 0,
            };
            let changes = tracker.update(observed, |_| false, clock);
            counts.push(changes.iter().filter(|change| change.kind == kind).count());
        }
        counts.retain(|count| *count > 0);
        assert_eq!(counts, [200, 200, 100], "{kind}");
    }
}
