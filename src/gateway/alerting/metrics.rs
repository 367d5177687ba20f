//! Prometheus metrics for notifications and lifecycle events.

use metrics::{counter, gauge};
use warren_core::{
    id::Name,
    metric_description::{
        MetricInfo,
        MetricKind::{Counter, Gauge},
        metric,
    },
};

/// Counter of delivery attempts, by receiver and result.
pub const NOTIFICATIONS_TOTAL: &str = "warren_gateway_notifications_total";
/// Gauge of undelivered notifications, by receiver.
pub const NOTIFICATIONS_PENDING: &str = "warren_gateway_notifications_pending";
/// Counter of recorded lifecycle events, by type.
pub const LIFECYCLE_EVENTS_TOTAL: &str = "warren_gateway_lifecycle_events_total";
/// Counter of attempts to deliver a lifecycle event, by result.
pub const WEBHOOK_ATTEMPTS_TOTAL: &str = "warren_gateway_webhook_attempts_total";
/// Counter of deliveries that were given up, by reason.
pub const WEBHOOK_ABANDONED_TOTAL: &str = "warren_gateway_webhook_deliveries_abandoned_total";
/// Gauge of pending deliveries.
pub const WEBHOOK_PENDING: &str = "warren_gateway_webhook_deliveries_pending";

/// All metrics of this crate.
pub const CATALOG: &[MetricInfo] = &[
    metric(
        NOTIFICATIONS_TOTAL,
        Counter,
        &["receiver", "result"],
        "Number of attempts to deliver a notification, by result: sent, failed (will be retried) or dropped.",
    ),
    metric(
        NOTIFICATIONS_PENDING,
        Gauge,
        &["receiver"],
        "Number of undelivered notifications for this receiver. Only the gateway that sends notifications reports this metric.",
    ),
    metric(
        LIFECYCLE_EVENTS_TOTAL,
        Counter,
        &["type"],
        "Number of lifecycle events that this gateway has recorded, by event type.",
    ),
    metric(
        WEBHOOK_ATTEMPTS_TOTAL,
        Counter,
        &["result"],
        "Number of attempts to deliver a lifecycle event to a webhook, by result: delivered, status (not 2xx), timeout, connection, dns, forbidden (address), overloaded or internal.",
    ),
    metric(
        WEBHOOK_ABANDONED_TOTAL,
        Counter,
        &["reason"],
        "Number of webhook deliveries that were given up, by reason: failed (retried for 24 hours) or evicted (the event is no longer retained).",
    ),
    metric(
        WEBHOOK_PENDING,
        Gauge,
        &[],
        "Number of lifecycle events that wait for delivery, summed over all webhooks. Only the gateway that delivers them reports a value above 0.",
    ),
];

pub(crate) fn count_lifecycle_event(kind: &'static str, count: u64) {
    counter!(LIFECYCLE_EVENTS_TOTAL, "type" => kind).increment(count);
}

pub(crate) fn count_webhook_attempts(result: &'static str, count: u64) {
    counter!(WEBHOOK_ATTEMPTS_TOTAL, "result" => result).increment(count);
}

pub(crate) fn count_abandoned_deliveries(reason: &'static str, count: u64) {
    counter!(WEBHOOK_ABANDONED_TOTAL, "reason" => reason).increment(count);
}

pub(crate) fn set_pending_deliveries(count: u32) {
    gauge!(WEBHOOK_PENDING).set(f64::from(count));
}

pub(crate) fn count_notification(receiver: &Name, result: &'static str) {
    counter!(NOTIFICATIONS_TOTAL, "receiver" => receiver.to_string(), "result" => result)
        .increment(1);
}

/// Removes the receiver's series. The exporter omits NaN values.
pub(crate) fn clear_pending_notifications(receiver: &Name) {
    gauge!(NOTIFICATIONS_PENDING, "receiver" => receiver.to_string()).set(f64::NAN);
}

pub(crate) fn set_pending_notifications(receiver: &Name, count: u32) {
    gauge!(NOTIFICATIONS_PENDING, "receiver" => receiver.to_string()).set(f64::from(count));
}
