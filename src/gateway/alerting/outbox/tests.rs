use super::*;
use crate::{Alert, AlertKind, alert_tracker::AlertTracker};

/// Returns the changes of a group when an agent stops responding, and when it recovers.
fn firing_and_resolved(group: &str) -> [GroupChanges; 2] {
    let alert = Alert {
        kind: AlertKind::AgentNotResponding,
        id: "a".into(),
        name: "a".into(),
        reason: String::new(),
        condition: String::new(),
        expected: false,
    };
    let mut tracker = AlertTracker::default();
    let for_group = |changes| GroupChanges {
        id: group.into(),
        label: group.into(),
        changes,
    };
    let firing =
        (0..10).find_map(|second| tracker.update(std::slice::from_ref(&alert), second * 1_000));
    let resolved = (10..30).find_map(|second| tracker.update(&[], second * 1_000));
    [for_group(firing.unwrap()), for_group(resolved.unwrap())]
}

#[test]
fn simultaneous_changes_are_batched_up_to_group_limit() {
    let mut outbox = Outbox::default();
    for number in 0..300 {
        let [firing, _] = firing_and_resolved(&format!("site-{number}"));
        outbox.enqueue(firing, 1_000 + number * 10);
        assert!(outbox.take_batch_if_due(1_000 + number * 10).is_none());
    }
    assert_eq!(outbox.group_count(), 300);
    let notification = outbox.take_batch_if_due(5_000).unwrap();
    assert_eq!(
        (notification.groups.len(), notification.omitted_groups),
        (200, 100)
    );
    assert!(outbox.take_batch_if_due(99_000).is_none() && outbox.group_count() == 0);
}

#[test]
fn rate_limited_changes_are_merged_into_one_notification() {
    let mut outbox = Outbox::default();
    let mut messages = Vec::new();
    // One more group fails every ten seconds for ten minutes.
    for second in 0..600 {
        let now_ms = 1_000_000 + second * 1_000;
        if second % 10 == 0 {
            outbox.enqueue(
                firing_and_resolved(&format!("site-{second}"))[0].clone(),
                now_ms,
            );
        }
        messages.extend(
            outbox
                .take_batch_if_due(now_ms)
                .map(|notification| notification.groups.len()),
        );
    }
    assert_eq!(messages, [1, 1, 1, 1, 1, 1, 25, 1, 1, 1, 1, 1]);
}

#[test]
fn alert_resolved_before_sending_is_reported_only_as_resolved() {
    let [firing, resolved] = firing_and_resolved("site");
    let mut outbox = Outbox::default();
    outbox.enqueue(firing, 0);
    outbox.enqueue(resolved, 1_000);
    let news = &outbox.take_batch_if_due(4_000).unwrap().groups[0].changes;
    assert_eq!(
        (
            news.firing.len(),
            news.resolved.len(),
            news.still_firing.len()
        ),
        (0, 1, 0)
    );
}

#[test]
fn end_of_first_outage_survives_any_number_of_later_ones() {
    let mut outbox = Outbox::default();
    for outage in 0..9 {
        let [mut firing, mut resolved] = firing_and_resolved("site");
        firing.changes.firing[0].since_ms = outage;
        resolved.changes.resolved[0].since_ms = outage;
        // The receiver already knows that the first outage began, and the last one has not ended.
        if outage > 0 {
            outbox.enqueue(firing, 0);
        }
        if outage < 8 {
            outbox.enqueue(resolved, 0);
        }
    }
    let changes = &outbox.take_batch_if_due(4_000).unwrap().groups[0].changes;
    let starts = |list: &[FiredAlert]| list.iter().map(|fired| fired.since_ms).collect::<Vec<_>>();
    assert_eq!(
        (starts(&changes.resolved), starts(&changes.firing)),
        (vec![0, 7], vec![8])
    );
}
