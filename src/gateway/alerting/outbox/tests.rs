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
    let for_group = |changes| GroupChanges { id: group.into(), label: group.into(), changes };
    let firing = (0..10).find_map(|second| tracker.update(std::slice::from_ref(&alert), second * 1_000));
    let resolved = (10..30).find_map(|second| tracker.update(&[], second * 1_000));
    [for_group(firing.unwrap()), for_group(resolved.unwrap())]
}

fn failed_delivery() -> DeliveryOutcome {
    DeliveryOutcome::Failed { reason: "status 500".into(), remaining: Vec::new(), retry_after: None }
}

const DELIVERED: DeliveryOutcome = DeliveryOutcome::Delivered { rejected: None };

#[test]
fn simultaneous_changes_are_batched_up_to_group_limit() {
    let mut outbox = Outbox::default();
    for number in 0..300 {
        let [firing, _] = firing_and_resolved(&format!("site-{number}"));
        outbox.enqueue(firing, 1_000 + number * 10);
        assert!(!outbox.start_batch_if_due(1_000 + number * 10, || unreachable!()));
    }
    assert!(outbox.start_batch_if_due(5_000, || "m1".into()));
    let (notification, to) = outbox.due_notification(5_000).unwrap();
    assert_eq!((notification.groups.len(), notification.omitted_groups, to.len()), (200, 100, 0));
    assert_eq!(outbox.pending_group_count(), 300);
    assert_eq!(outbox.record_attempt(DELIVERED, 5_100, 0), DeliveryStatus::Sent);
    assert_eq!((outbox.due_notification(99_000), outbox.pending_group_count()), (None, 0));
}

#[test]
fn failed_notification_is_retried_with_same_id_then_dropped() {
    let mut outbox = Outbox::default();
    let [firing, resolved] = firing_and_resolved("site");
    outbox.enqueue(firing, 0);
    assert!(outbox.start_batch_if_due(4_000, || "m1".into()));
    let (mut now_ms, mut attempts, mut waits) = (4_000, 0, Vec::new());
    let final_status = loop {
        let (notification, _) = outbox.due_notification(now_ms).unwrap();
        assert_eq!(notification.id, "m1");
        attempts += 1;
        match outbox.record_attempt(failed_delivery(), now_ms, u64::MAX) {
            DeliveryStatus::Retrying => {}
            status => break status,
        }
        outbox.enqueue(resolved.clone(), now_ms);
        assert!(
            !outbox.start_batch_if_due(now_ms + 9_000, || unreachable!()),
            "only one notification is in flight"
        );
        let next = (now_ms..).step_by(500).find(|at| outbox.due_notification(*at).is_some()).unwrap();
        waits.push(next - now_ms);
        now_ms = next;
    };
    assert_eq!(final_status, DeliveryStatus::Dropped);
    assert!((20..60).contains(&attempts), "{attempts}");
    assert!(waits.is_sorted() && waits[0] <= 2_000 && *waits.last().unwrap() <= 900_000, "{waits:?}");
    assert_eq!(outbox.last_error, "status 500");
    assert!(outbox.start_batch_if_due(now_ms, || "m2".into()), "queued changes are sent next");
}

#[test]
fn email_retry_goes_only_to_remaining_recipients() {
    let mut outbox = Outbox::default();
    outbox.enqueue(firing_and_resolved("site")[0].clone(), 0);
    outbox.start_batch_if_due(4_000, || "m1".into());
    let left = vec!["b@x".to_owned()];
    outbox.record_attempt(
        DeliveryOutcome::Failed { reason: "greylisted".into(), remaining: left.clone(), retry_after: None },
        4_000,
        0,
    );
    let restored: Outbox = serde_json::from_str(&serde_json::to_string(&outbox).unwrap()).unwrap();
    assert_eq!(restored, outbox);
    assert_eq!(restored.due_notification(9_000).unwrap().1, left);
}

#[test]
fn rate_limited_changes_are_merged_into_one_notification() {
    let mut outbox = Outbox::default();
    let mut messages = Vec::new();
    // One more group fails every ten seconds for ten minutes.
    for second in 0..600 {
        let now_ms = 1_000_000 + second * 1_000;
        if second % 10 == 0 {
            outbox.enqueue(firing_and_resolved(&format!("site-{second}"))[0].clone(), now_ms);
        }
        if outbox.start_batch_if_due(now_ms, || second.to_string()) {
            messages.push(outbox.due_notification(now_ms).unwrap().0.groups.len());
            outbox.record_attempt(DELIVERED, now_ms, 0);
        }
    }
    assert_eq!(messages, [1, 1, 1, 1, 1, 1, 25, 1, 1, 1, 1, 1]);
}

#[test]
fn alert_resolved_before_sending_is_reported_only_as_resolved() {
    let [firing, resolved] = firing_and_resolved("site");
    let mut outbox = Outbox::default();
    outbox.enqueue(firing, 0);
    outbox.enqueue(resolved, 1_000);
    outbox.start_batch_if_due(4_000, || "m1".into());
    let news = &outbox.due_notification(4_000).unwrap().0.groups[0].changes;
    assert_eq!((news.firing.len(), news.resolved.len(), news.still_firing.len()), (0, 1, 0));
}

#[test]
fn end_of_first_outage_survives_any_number_of_later_ones() {
    let mut outbox = Outbox::default();
    for outage in 0..9 {
        let [mut firing, mut resolved] = firing_and_resolved("site");
        (firing.changes.firing[0].since_ms, resolved.changes.resolved[0].since_ms) = (outage, outage);
        // The receiver already knows that the first outage began, and the last one has not ended.
        if outage > 0 {
            outbox.enqueue(firing, 0);
        }
        if outage < 8 {
            outbox.enqueue(resolved, 0);
        }
    }
    assert!(outbox.start_batch_if_due(4_000, || "m1".into()));
    let changes = &outbox.due_notification(4_000).unwrap().0.groups[0].changes;
    let starts = |list: &[FiredAlert]| list.iter().map(|fired| fired.since_ms).collect::<Vec<_>>();
    assert_eq!((starts(&changes.resolved), starts(&changes.firing)), (vec![0, 7], vec![8]));
}
