//! The notification queue of one receiver: batching and rate limiting.
//!
//! ```text
//! changes ─▶ queued ── batch delay, rate limit ──▶ notification ─▶ deliverer
//! ```
//! At most one notification is in flight, and later changes are merged into a single batch. Memory
//! use is therefore bounded while a receiver is down, and the receiver gets a summary when it
//! recovers.

use std::collections::{BTreeMap, BTreeSet};

use rand::Rng;
use serde::{Deserialize, Serialize};
use warren_core::{
    group::timing::{Timing, millis},
    id::Name,
};
use warren_store::{DeliveryRecord, DeliveryState, Destination, EventRecord, Result, Store};

use crate::alert_tracker::{AlertChanges, FiredAlert};

/// Maximum number of notifications per [`RATE_WINDOW_MS`]. Further changes are batched until one is
/// allowed.
const MAX_NOTIFICATIONS_PER_WINDOW: usize = 6;
const RATE_WINDOW_MS: u64 = 300_000;
/// A notification that cannot be delivered is dropped after this long.
const RETRY_TIMEOUT_MS: u64 = 6 * 3_600_000;
const KEY_PREFIX: &str = "outbox/";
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
#[derive(Debug, Default, Serialize, Deserialize)]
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

/// The queued changes of one receiver. Saved in the store as JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Outbox {
    queued: BTreeMap<String, GroupChanges>,
    #[serde(default)]
    omitted_groups: usize,
    /// When the oldest queued change arrived, in Unix milliseconds.
    queued_since_ms: u64,
    /// Creation times of recent notifications, for rate limiting.
    sent_ms: Vec<u64>,
}

impl Notification {
    /// Returns an empty notification. Its ID is `msg_` followed by 128 random bits in hex.
    pub(crate) fn new(created_ms: u64) -> Self {
        Self {
            id: format!("msg_{:032x}", rand::rng().random::<u128>()),
            created_ms,
            ..Self::default()
        }
    }

    pub(crate) fn to_delivery(&self) -> DeliveryRecord {
        let data = serde_json::to_string(self).unwrap_or_default();
        DeliveryRecord {
            event: EventRecord {
                data,
                created_ms: self.created_ms,
                ..EventRecord::default()
            },
            retry_until_ms: self.created_ms + RETRY_TIMEOUT_MS,
            ..DeliveryRecord::default()
        }
    }
}

/// Returns the number of groups in the notification that is being delivered to a receiver, or 0 if
/// there is none.
pub(crate) async fn count_groups_in_flight(store: &Store, receiver: &Name) -> Result<usize> {
    let destination = Destination::Receiver(receiver.clone());
    let pending = store
        .deliveries()
        .list(&destination, Some(DeliveryState::Pending), None, 1)
        .await?
        .pop();
    let notification: Option<Notification> =
        pending.and_then(|pending| serde_json::from_str(&pending.event.data).ok());
    Ok(notification.map_or(0, |notification| {
        notification.groups.len() + notification.omitted_groups
    }))
}

impl Outbox {
    /// Returns the receiver's outbox in the notifier's saved state. It is empty if it is missing or
    /// unreadable.
    pub(crate) fn load(saved: &BTreeMap<String, String>, receiver: &Name) -> Self {
        let text = saved.get(&format!("{KEY_PREFIX}{receiver}"));
        text.and_then(|text| serde_json::from_str(text).ok())
            .unwrap_or_default()
    }

    /// Returns the key and value that [`Self::load`] reads.
    pub(crate) fn to_entry(&self, receiver: &Name) -> Option<(String, String)> {
        Some((
            format!("{KEY_PREFIX}{receiver}"),
            serde_json::to_string(self).ok()?,
        ))
    }

    pub(crate) fn enqueue(&mut self, group: GroupChanges, now_ms: u64) {
        if self.queued.is_empty() {
            self.queued_since_ms = now_ms;
        }
        match self.queued.remove(&group.id) {
            Some(before) => {
                let changes = before.changes.merge(group.changes);
                self.queued
                    .insert(group.id.clone(), GroupChanges { changes, ..group });
            }
            None if self.queued.len() >= MAX_GROUPS => self.omitted_groups += 1,
            None => drop(self.queued.insert(group.id.clone(), group)),
        }
    }

    /// Turns the queued changes into a notification if it is time to. Call this only while none is
    /// in flight.
    pub(crate) fn take_batch_if_due(&mut self, now_ms: u64) -> Option<Notification> {
        // `abs_diff`, because the clock may move backward.
        if self.queued.is_empty()
            || now_ms.abs_diff(self.queued_since_ms) < millis(Timing::current().alert_batch_delay)
        {
            return None;
        }
        self.sent_ms
            .retain(|sent| now_ms.abs_diff(*sent) < RATE_WINDOW_MS);
        if self.sent_ms.len() >= MAX_NOTIFICATIONS_PER_WINDOW {
            return None;
        }
        self.sent_ms.push(now_ms);
        Some(Notification {
            groups: std::mem::take(&mut self.queued).into_values().collect(),
            omitted_groups: std::mem::take(&mut self.omitted_groups),
            ..Notification::new(now_ms)
        })
    }

    /// Returns the number of groups with queued changes.
    pub(crate) fn group_count(&self) -> usize {
        self.queued.len() + self.omitted_groups
    }
}

impl AlertChanges {
    /// Merges `later` into these undelivered changes. An alert that fired and then resolved is
    /// reported only as resolved. Of an alert that resolved several times, the first and the last
    /// resolution are kept: the receiver may know that the first outage began, and must learn when
    /// it ended.
    fn merge(mut self, later: Self) -> Self {
        let has = |list: &[FiredAlert], fired: &FiredAlert| {
            let key = fired.alert.key();
            list.iter().any(|other| other.alert.key() == key)
        };
        self.firing.retain(|fired| !has(&later.resolved, fired));
        self.firing.extend(later.firing);
        let mut seen = BTreeSet::new();
        self.resolved
            .retain(|fired| seen.insert(fired.alert.key()) || !has(&later.resolved, fired));
        self.resolved.extend(later.resolved);
        let mut still_firing = later.still_firing;
        still_firing.retain(|fired| !has(&self.firing, fired));
        Self {
            firing: self.firing,
            resolved: self.resolved,
            still_firing,
        }
    }
}

#[cfg(test)]
mod tests;
