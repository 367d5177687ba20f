//! Prometheus metrics for notification delivery.

use metrics::{counter, gauge};
use warren_core::catalogue::{Kind, Metric};

use crate::outbox::Then;

/// Counter of delivery attempts, by receiver and result.
pub const NOTIFICATIONS_TOTAL: &str = "warren_gateway_notifications_total";
/// Gauge of groups with undelivered alert changes, by receiver.
pub const NOTIFICATIONS_PENDING: &str = "warren_gateway_notifications_pending";

/// All metrics of this crate.
pub const CATALOGUE: &[Metric] = &[
    Metric {
        name: NOTIFICATIONS_TOTAL,
        kind: Kind::Counter,
        labels: &["receiver", "result"],
        help: "Number of attempts to deliver a notification, by result: sent, failed (will be retried) or dropped.",
    },
    Metric {
        name: NOTIFICATIONS_PENDING,
        kind: Kind::Gauge,
        labels: &["receiver"],
        help: "Number of groups that have undelivered alerts for this receiver. Only the gateway that sends notifications reports this metric.",
    },
];

pub(crate) fn tried(receiver: &str, then: Then) {
    let result = match then {
        Then::Done => "sent",
        Then::Again => "failed",
        Then::GivenUp => "dropped",
    };
    counter!(NOTIFICATIONS_TOTAL, "receiver" => receiver.to_owned(), "result" => result).increment(1);
}

pub(crate) fn waiting(receiver: &str, groups: usize) {
    gauge!(NOTIFICATIONS_PENDING, "receiver" => receiver.to_owned()).set(groups as f64);
}
