use std::ops::Range;

use super::*;
use crate::AlertKind;

fn new_alert(kind: AlertKind, id: &str) -> Alert {
    Alert {
        kind,
        id: id.into(),
        name: id.into(),
        reason: String::new(),
        condition: String::new(),
        expected: false,
    }
}

fn not_responding(id: &str) -> Alert {
    new_alert(AlertKind::AgentNotResponding, id)
}

fn alert_ids(fired: &[FiredAlert]) -> Vec<&str> {
    fired.iter().map(|fired| fired.alert.id.as_str()).collect()
}

/// Updates the tracker once for each of `seconds`. Returns every change with the second it happened
/// in.
fn run_tracker(
    tracker: &mut AlertTracker,
    seconds: Range<u64>,
    alerts: &[Alert],
) -> Vec<(u64, AlertChanges)> {
    let update = |second| Some((second, tracker.update(alerts, second * 1_000)?));
    seconds.filter_map(update).collect()
}

#[test]
fn alert_fires_once_and_resolves_once() {
    let mut tracker = AlertTracker::default();
    assert_eq!(run_tracker(&mut tracker, 0..10, &[]), []);
    let fired = run_tracker(&mut tracker, 10..3_000, &[not_responding("a")]);
    let [
        (
            15,
            AlertChanges {
                firing,
                resolved,
                still_firing,
            },
        ),
    ] = &fired[..]
    else {
        panic!("{fired:?}")
    };
    assert_eq!(
        (
            alert_ids(firing),
            resolved.len(),
            still_firing.len(),
            firing[0].since_ms
        ),
        (vec!["a"], 0, 0, 10_000)
    );
    let cleared = run_tracker(&mut tracker, 3_000..9_000, &[]);
    let [
        (
            3_010,
            AlertChanges {
                firing,
                resolved,
                still_firing,
            },
        ),
    ] = &cleared[..]
    else {
        panic!("{cleared:?}")
    };
    assert_eq!(
        (
            firing.len(),
            alert_ids(resolved),
            still_firing.len(),
            resolved[0].resolved_ms
        ),
        (0, vec!["a"], 0, Some(3_000_000))
    );
    assert!(tracker.is_idle(), "the resolved alert is evicted");
}

#[test]
fn brief_failure_does_not_fire_and_brief_recovery_does_not_resolve() {
    let mut tracker = AlertTracker::default();
    assert_eq!(run_tracker(&mut tracker, 0..4, &[not_responding("a")]), []);
    assert_eq!(run_tracker(&mut tracker, 4..60, &[]), []);
    assert_eq!(
        run_tracker(&mut tracker, 60..70, &[not_responding("a")]).len(),
        1
    );
    assert_eq!(run_tracker(&mut tracker, 70..79, &[]), []);
    assert_eq!(
        run_tracker(&mut tracker, 79..200, &[not_responding("a")]),
        []
    );
}

#[test]
fn gracefully_stopped_agent_stays_pending_for_five_minutes() {
    let mut tracker = AlertTracker::default();
    let stopped = Alert {
        expected: true,
        ..not_responding("a")
    };
    let changes = run_tracker(&mut tracker, 0..400, &[stopped]);
    let [(300, AlertChanges { firing, .. })] = &changes[..] else {
        panic!("{changes:?}")
    };
    assert_eq!(
        firing[0].alert.to_string(),
        "a was stopped and has not restarted"
    );
}

#[test]
fn related_alerts_fire_and_resolve_together() {
    let mut tracker = AlertTracker::default();
    assert_eq!(run_tracker(&mut tracker, 0..3, &[not_responding("a")]), []);
    let down = [
        not_responding("a"),
        not_responding("b"),
        new_alert(AlertKind::GroupDown, "g"),
        new_alert(AlertKind::AgentDegraded, "c"),
    ];
    let changes = run_tracker(&mut tracker, 3..50, &down);
    let [(5, AlertChanges { firing, .. })] = &changes[..] else {
        panic!("{changes:?}")
    };
    assert_eq!(alert_ids(firing), ["a", "b", "g"]);
    // One agent recovers a few seconds before the others.
    assert_eq!(
        run_tracker(
            &mut tracker,
            50..55,
            &[not_responding("b"), new_alert(AlertKind::GroupDown, "g")]
        ),
        []
    );
    let changes = run_tracker(&mut tracker, 55..300, &[]);
    let [
        (
            65,
            AlertChanges {
                resolved,
                still_firing,
                ..
            },
        ),
    ] = &changes[..]
    else {
        panic!("{changes:?}")
    };
    assert_eq!((resolved.len(), still_firing.len()), (3, 0));
}

#[test]
fn changes_include_alerts_that_are_still_firing() {
    let mut tracker = AlertTracker::default();
    assert_eq!(
        run_tracker(&mut tracker, 0..20, &[not_responding("a")]).len(),
        1
    );
    let changes = run_tracker(
        &mut tracker,
        20..60,
        &[not_responding("a"), not_responding("b")],
    );
    let [
        (
            25,
            AlertChanges {
                firing,
                resolved,
                still_firing,
            },
        ),
    ] = &changes[..]
    else {
        panic!("{changes:?}")
    };
    assert_eq!(
        (alert_ids(firing), resolved.len(), alert_ids(still_firing)),
        (vec!["b"], 0, vec!["a"])
    );
    let changes = run_tracker(&mut tracker, 60..900, &[not_responding("b")]);
    let [
        (
            70,
            AlertChanges {
                firing,
                resolved,
                still_firing,
            },
        ),
    ] = &changes[..]
    else {
        panic!("{changes:?}")
    };
    assert_eq!(
        (firing.len(), alert_ids(resolved), alert_ids(still_firing)),
        (0, vec!["a"], vec!["b"])
    );
}

#[test]
fn masked_alert_does_not_resolve() {
    let mut tracker = AlertTracker::default();
    let resource = new_alert(AlertKind::ResourceDown, "db");
    assert_eq!(
        run_tracker(&mut tracker, 0..20, std::slice::from_ref(&resource)).len(),
        1
    );
    let changes = run_tracker(
        &mut tracker,
        20..400,
        &[new_alert(AlertKind::GroupDown, "g")],
    );
    assert!(
        changes.iter().all(|(_, news)| news.resolved.is_empty()),
        "{changes:?}"
    );
}

#[test]
fn flapping_alert_is_dampened() {
    let mut tracker = AlertTracker::default();
    let mut notifications = 0;
    // The agent alternates between down and up every 30 seconds for three hours.
    for minute in 0..180 {
        notifications += run_tracker(
            &mut tracker,
            minute * 60..minute * 60 + 30,
            &[not_responding("a")],
        )
        .len();
        notifications += run_tracker(&mut tracker, minute * 60 + 30..minute * 60 + 60, &[]).len();
    }
    assert_eq!(notifications, 5);
}

#[test]
fn restored_tracker_does_not_repeat_notifications() {
    let mut tracker = AlertTracker::default();
    assert_eq!(
        run_tracker(&mut tracker, 0..20, &[not_responding("a")]).len(),
        1
    );
    let saved = serde_json::to_string(&tracker.snapshot()).unwrap();
    let mut restored = AlertTracker::default();
    restored.restore(serde_json::from_str(&saved).unwrap());
    assert_eq!(
        run_tracker(&mut restored, 30..90, &[not_responding("a")]),
        []
    );
    assert_eq!(
        run_tracker(&mut restored, 90..300, &[]).len(),
        1,
        "the resolution is reported"
    );
    let mut restored_again = AlertTracker::default();
    restored_again.restore(restored.snapshot());
    assert_eq!(run_tracker(&mut restored_again, 300..900, &[]), []);
}

#[test]
fn updates_are_needed_only_while_time_can_change_the_state() {
    let down = [Alert {
        kind: AlertKind::GroupDown,
        id: String::new(),
        name: String::new(),
        reason: String::new(),
        condition: String::new(),
        expected: false,
    }];
    let mut tracker = AlertTracker::default();
    let mut next_after = |alerts: &[Alert], now_ms| {
        tracker.update(alerts, now_ms);
        tracker.next_update_ms(now_ms)
    };
    assert_eq!(next_after(&down, 1_000), Some(1_000), "pending");
    assert_eq!(next_after(&down, 10_000), None, "firing");
    assert_eq!(next_after(&[], 20_000), Some(20_000), "resolving");
    assert_eq!(next_after(&[], 40_000), Some(20_000 + FLAP_WINDOW_MS));
    assert_eq!(next_after(&[], 20_000 + FLAP_WINDOW_MS), None);
}
