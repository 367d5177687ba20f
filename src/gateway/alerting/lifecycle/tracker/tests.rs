//! Tests of the lifecycle state machine, with one agent and one resource.

use std::ops::Range;

use warren_store::testing::{name, test_agent_id};

use super::*;

fn online() -> ObservedGroup {
    ObservedGroup {
        agents: [(test_agent_id(1), true)].into(),
        state: "healthy".to_owned(),
        cause: Cause::default(),
        resources: Some([(name("db"), ResourceHealth::Up)].into()),
    }
}

fn offline() -> ObservedGroup {
    let resources = Some([(name("db"), ResourceHealth::Down(Cause::default()))].into());
    ObservedGroup {
        state: "down".to_owned(),
        resources,
        ..ObservedGroup::default()
    }
}

/// Observes the same thing once per second, and returns each event as `SECOND TYPE PREVIOUS>STATE`.
fn observe(
    tracker: &mut GroupTracker,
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
                change.previous_state, change.state
            ));
        }
    }
    events
}

/// Returns a tracker that has reported [`online`], as it is after a round trip through the store.
fn restored() -> GroupTracker {
    let mut tracker = GroupTracker::default();
    observe(&mut tracker, &online(), 0..10, 0);
    GroupTracker::new(
        serde_json::from_str(&serde_json::to_string(&tracker.reported).unwrap()).unwrap(),
    )
}

#[test]
fn each_change_is_reported_once_with_causes_first() {
    let mut tracker = GroupTracker::default();
    let joining = ObservedGroup {
        agents: [(test_agent_id(1), false)].into(),
        state: "awaiting_setup".to_owned(),
        ..ObservedGroup::default()
    };
    assert_eq!(observe(&mut tracker, &joining, 0..10, 0), [""; 0]);
    assert_eq!(
        observe(&mut tracker, &online(), 10..100, 0),
        [
            "10 agent.connected >connected",
            "11 resource.up >up",
            "15 group.state_changed awaiting_setup>healthy"
        ]
    );
    assert_eq!(
        observe(&mut tracker, &offline(), 100..200, 0),
        [
            "105 agent.disconnected connected>disconnected",
            "105 resource.down up>down",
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
            "65 resource.down up>down",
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
        [agent_change(test_agent_id(1), Some(true), false, revoked())]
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
        ["103 resource.deleted up>deleted"]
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
