//! The notification queue of one receiver: batching, rate limiting and retries.
//!
//! ```text
//! changes ─▶ queued ── batch delay, rate limit ──▶ in flight ─▶ delivered
//!                                                    └─ failed: retried with the same ID for six hours
//! ```
//! At most one notification is in flight, and later changes are merged into a single batch. Memory use is
//! therefore bounded while a receiver is down, and the receiver gets a summary when it recovers.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use warren_core::timing::{Timing, millis};

use crate::alert_tracker::{AlertChanges, FiredAlert};

/// Maximum number of notifications per [`RATE_WINDOW_MS`]. Further changes are batched until one is allowed.
const MAX_NOTIFICATIONS_PER_WINDOW: usize = 6;
const RATE_WINDOW_MS: u64 = 300_000;
/// A notification that cannot be delivered is dropped after this long.
const RETRY_TIMEOUT_MS: u64 = 6 * 3_600_000;
const INITIAL_BACKOFF_MS: u64 = 2_000;
const MAX_BACKOFF_MS: u64 = 900_000;
/// Maximum number of groups listed in one notification. Further groups are only counted.
pub(crate) const MAX_GROUPS: usize = 200;

/// The alert changes of one group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupChanges {
    /// The group's ID. Empty for alerts about the gateways themselves.
    pub id: String,
    /// `GROUP` or `CUSTOMER/GROUP`.
    pub label: String,
    #[serde(flatten)]
    pub changes: AlertChanges,
}

/// A batch of alert changes that is delivered as one webhook request or email.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Notification {
    /// Stays the same across retries, so that receivers can drop duplicates.
    pub id: String,
    pub created_ms: u64,
    pub groups: Vec<GroupChanges>,
    /// Number of changed groups that did not fit into `groups`.
    #[serde(default)]
    pub omitted_groups: usize,
    /// Whether this is a test notification that an operator requested.
    #[serde(default)]
    pub is_test: bool,
}

/// The queued changes and the in-flight notification of one receiver. Saved in the store as JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Outbox {
    queued: BTreeMap<String, GroupChanges>,
    #[serde(default)]
    omitted_groups: usize,
    /// When the oldest queued change arrived, in Unix milliseconds.
    queued_since_ms: u64,
    in_flight: Option<InFlightNotification>,
    /// Creation times of recent notifications, for rate limiting.
    sent_ms: Vec<u64>,
    pub last_success_ms: Option<u64>,
    /// The error of the last delivery attempt. Empty if it succeeded.
    pub last_error: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct InFlightNotification {
    notification: Notification,
    attempts: u32,
    next_attempt_ms: u64,
    /// Email recipients that have not received the notification yet. An empty list means all recipients.
    remaining: Vec<String>,
}

/// The result of one delivery attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DeliveryOutcome {
    /// The receiver accepted the notification. `rejected` describes any permanently rejected recipients.
    Delivered { rejected: Option<String> },
    /// A permanent failure, which is not retried.
    Rejected { reason: String },
    /// A temporary failure. The retry goes to `remaining`, or to all recipients if that is empty.
    Failed { reason: String, remaining: Vec<String>, retry_after: Option<Duration> },
}

/// What happened to a notification after a delivery attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeliveryStatus {
    Sent,
    Retrying,
    Dropped,
}

impl Outbox {
    pub(crate) fn enqueue(&mut self, group: GroupChanges, now_ms: u64) {
        if self.queued.is_empty() && self.omitted_groups == 0 {
            self.queued_since_ms = now_ms;
        }
        match self.queued.remove(&group.id) {
            Some(before) => {
                let changes = before.changes.merge(group.changes);
                self.queued.insert(group.id.clone(), GroupChanges { changes, ..group });
            }
            None if self.queued.len() >= MAX_GROUPS => self.omitted_groups += 1,
            None => drop(self.queued.insert(group.id.clone(), group)),
        }
    }

    /// Turns the queued changes into the in-flight notification if it is time to. Returns whether it did.
    pub(crate) fn start_batch_if_due(&mut self, now_ms: u64, id: impl FnOnce() -> String) -> bool {
        // `abs_diff`, because the clock may move backward.
        self.sent_ms.retain(|sent| now_ms.abs_diff(*sent) < RATE_WINDOW_MS);
        let is_empty = self.queued.is_empty() && self.omitted_groups == 0;
        let is_batch_due =
            now_ms.abs_diff(self.queued_since_ms) >= millis(Timing::current().alert_batch_delay);
        if is_empty
            || !is_batch_due
            || self.in_flight.is_some()
            || self.sent_ms.len() >= MAX_NOTIFICATIONS_PER_WINDOW
        {
            return false;
        }
        let groups = std::mem::take(&mut self.queued).into_values().collect();
        let omitted_groups = std::mem::take(&mut self.omitted_groups);
        let notification =
            Notification { id: id(), created_ms: now_ms, groups, omitted_groups, is_test: false };
        self.in_flight = Some(InFlightNotification {
            notification,
            attempts: 0,
            next_attempt_ms: now_ms,
            remaining: Vec::new(),
        });
        self.sent_ms.push(now_ms);
        true
    }

    /// Returns the notification that is due for an attempt, and its remaining recipients (empty means all).
    pub(crate) fn due_notification(&self, now_ms: u64) -> Option<(&Notification, &[String])> {
        let in_flight = self.in_flight.as_ref()?;
        // No backoff is this long, so a longer wait means that the clock moved backward.
        let is_due =
            now_ms >= in_flight.next_attempt_ms || in_flight.next_attempt_ms - now_ms > 4 * MAX_BACKOFF_MS;
        is_due.then_some((&in_flight.notification, &in_flight.remaining))
    }

    /// Returns the number of groups with undelivered changes.
    pub(crate) fn pending_group_count(&self) -> usize {
        let notification = self.in_flight.as_ref().map(|in_flight| &in_flight.notification);
        let in_flight = notification.map_or(0, |sent| sent.groups.len() + sent.omitted_groups);
        self.queued.len() + self.omitted_groups + in_flight
    }

    /// Records the result of a delivery attempt and schedules any retry. `random` provides the backoff
    /// jitter.
    pub(crate) fn record_attempt(
        &mut self,
        outcome: DeliveryOutcome,
        now_ms: u64,
        random: u64,
    ) -> DeliveryStatus {
        let Some(in_flight) = &mut self.in_flight else { return DeliveryStatus::Sent };
        match outcome {
            DeliveryOutcome::Delivered { rejected } => {
                self.last_success_ms = Some(now_ms);
                self.last_error = rejected.unwrap_or_default();
                self.in_flight = None;
                DeliveryStatus::Sent
            }
            DeliveryOutcome::Rejected { reason } => {
                self.last_error = reason;
                self.in_flight = None;
                DeliveryStatus::Dropped
            }
            DeliveryOutcome::Failed { reason, remaining, retry_after } => {
                self.last_error = reason;
                if now_ms.saturating_sub(in_flight.notification.created_ms) >= RETRY_TIMEOUT_MS {
                    self.in_flight = None;
                    return DeliveryStatus::Dropped;
                }
                in_flight.remaining = remaining;
                in_flight.next_attempt_ms = now_ms + retry_delay_ms(in_flight.attempts, retry_after, random);
                in_flight.attempts += 1;
                DeliveryStatus::Retrying
            }
        }
    }
}

/// Returns the delay after a failed attempt that followed `earlier_attempts` others.
pub(crate) fn retry_delay_ms(earlier_attempts: u32, retry_after: Option<Duration>, random: u64) -> u64 {
    // Equal jitter: wait at least half of the backoff, so that retries are never immediate.
    let ceiling = (INITIAL_BACKOFF_MS << earlier_attempts.min(12)).min(MAX_BACKOFF_MS);
    let wait_ms = ceiling / 2 + random % (ceiling / 2 + 1);
    let retry_after_ms = retry_after.map_or(0, |delay| u64::try_from(delay.as_millis()).unwrap_or(u64::MAX));
    wait_ms.max(retry_after_ms.min(MAX_BACKOFF_MS))
}

impl AlertChanges {
    /// Merges `later` into these undelivered changes. An alert that fired and then resolved is reported only
    /// as resolved. Of an alert that resolved several times, the first and the last resolution are kept: the
    /// receiver may know that the first outage began, and must learn when it ended.
    fn merge(mut self, later: Self) -> Self {
        let has = |list: &[FiredAlert], fired: &FiredAlert| {
            let key = fired.alert.key();
            list.iter().any(|other| other.alert.key() == key)
        };
        self.firing.retain(|fired| !has(&later.resolved, fired));
        self.firing.extend(later.firing);
        let mut seen = BTreeSet::new();
        self.resolved.retain(|fired| seen.insert(fired.alert.key()) || !has(&later.resolved, fired));
        self.resolved.extend(later.resolved);
        let mut still_firing = later.still_firing;
        still_firing.retain(|fired| !has(&self.firing, fired));
        Self { firing: self.firing, resolved: self.resolved, still_firing }
    }
}

#[cfg(test)]
mod tests;
