//! Prometheus metrics for notification delivery.

use metrics::{counter, gauge};
use warren_core::metric_description::{MetricInfo, MetricKind};

use crate::outbox::DeliveryStatus;

/// Counter of delivery attempts, by receiver and result.
pub const NOTIFICATIONS_TOTAL: &str = "warren_gateway_notifications_total";
/// Gauge of groups with undelivered alert changes, by receiver.
pub const NOTIFICATIONS_PENDING: &str = "warren_gateway_notifications_pending";

/// All metrics of this crate.
pub const CATALOG: &[MetricInfo] = &[
    MetricInfo {
        name: NOTIFICATIONS_TOTAL,
        kind: MetricKind::Counter,
        labels: &["receiver", "result"],
        help: "Number of attempts to deliver a notification, by result: sent, failed (will be retried) or dropped.",
    },
    MetricInfo {
        name: NOTIFICATIONS_PENDING,
        kind: MetricKind::Gauge,
        labels: &["receiver"],
        help: "Number of groups that have undelivered alerts for this receiver. Only the gateway that sends notifications reports this metric.",
    },
];

pub(crate) fn record_attempt(receiver: &str, status: DeliveryStatus) {
    let result = match status {
        DeliveryStatus::Sent => "sent",
        DeliveryStatus::Retrying => "failed",
        DeliveryStatus::Dropped => "dropped",
    };
    counter!(NOTIFICATIONS_TOTAL, "receiver" => receiver.to_owned(), "result" => result).increment(1);
}

pub(crate) fn set_pending_groups(receiver: &str, groups: usize) {
    gauge!(NOTIFICATIONS_PENDING, "receiver" => receiver.to_owned()).set(groups as f64);
}
