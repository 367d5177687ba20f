//! The notification queue of one receiver: batching, rate limiting and retries.
//!
//! ```text
//! changes ─▶ queued ── batch delay, rate limit ──▶ in flight ─▶ delivered
//!                                                    └─ failed: retried with the same ID for six hours
//! ```
//! At most one notification is in flight, and later changes are merged into a single batch. Memory use is
//! therefore bounded while a receiver is down, and the receiver gets a summary when it recovers.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

use crate::watch::{News, Told};

/// How long to wait for more changes before a batch is sent, like Alertmanager's `group_wait`.
const GATHER_MS: u64 = 4_000;
/// Maximum number of notifications per [`RATE_WINDOW_MS`]. Further changes are batched until one is allowed.
const BURST: usize = 6;
const SPAN_MS: u64 = 300_000;
/// A notification that cannot be delivered is dropped after this long.
const GIVE_UP_MS: u64 = 6 * 3_600_000;
const RETRY_MS: u64 = 2_000;
const RETRY_MS_MAX: u64 = 900_000;
/// Maximum number of groups listed in one notification. Further groups are only counted.
pub(crate) const GROUPS_MAX: usize = 200;

/// The alert changes of one group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupNews {
    /// The group's ID. Empty for alerts about the gateways themselves.
    pub id: String,
    /// `GROUP` or `CUSTOMER/GROUP`.
    pub label: String,
    #[serde(flatten)]
    pub news: News,
}

/// A batch of alert changes that is delivered as one webhook request or email.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Message {
    /// Stays the same across retries, so that receivers can drop duplicates.
    pub id: String,
    pub made_ms: u64,
    pub groups: Vec<GroupNews>,
    /// Number of changed groups that did not fit into `groups`.
    #[serde(default)]
    pub left_out: usize,
    /// Whether this is a test notification that an operator requested.
    #[serde(default)]
    pub is_test: bool,
}

/// The queued changes and the in-flight notification of one receiver. Saved in the store as JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Outbox {
    waiting: BTreeMap<String, GroupNews>,
    #[serde(default)]
    left_out: usize,
    /// When the oldest queued change arrived, in Unix milliseconds.
    waiting_ms: u64,
    under_way: Option<UnderWay>,
    /// Creation times of recent notifications, for rate limiting.
    sent_ms: Vec<u64>,
    pub last_ok_ms: Option<u64>,
    /// The error of the last delivery attempt. Empty if it succeeded.
    pub last_error: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct UnderWay {
    message: Message,
    tries: u32,
    next_ms: u64,
    /// Email recipients that still need the notification. Empty means all of them.
    left: Vec<String>,
}

/// The result of one delivery attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The receiver accepted the notification. `rejected` describes any permanently rejected recipients.
    Taken { refused: Option<String> },
    /// A permanent failure, which is not retried.
    Refused { why: String },
    /// A temporary failure. The retry goes to `remaining`, or to all recipients if that is empty.
    Failed { why: String, left: Vec<String>, wait: Option<Duration> },
}

/// What happened to a notification after a delivery attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Then {
    Done,
    Again,
    GivenUp,
}

impl Outbox {
    pub(crate) fn add(&mut self, group: GroupNews, now_ms: u64) {
        if self.waiting.is_empty() && self.left_out == 0 {
            self.waiting_ms = now_ms;
        }
        match self.waiting.remove(&group.id) {
            Some(before) => {
                let news = before.news.followed_by(group.news);
                if !(news.new.is_empty() && news.over.is_empty()) {
                    self.waiting.insert(group.id.clone(), GroupNews { news, ..group });
                }
            }
            None if self.waiting.len() >= GROUPS_MAX => self.left_out += 1,
            None => drop(self.waiting.insert(group.id.clone(), group)),
        }
    }

    /// Turns the queued changes into the in-flight notification if it is time to. Returns whether it did.
    pub(crate) fn advance(&mut self, now_ms: u64, id: impl FnOnce() -> String) -> bool {
        // `abs_diff`, because the clock may move backward.
        self.sent_ms.retain(|sent| now_ms.abs_diff(*sent) < SPAN_MS);
        let is_empty = self.waiting.is_empty() && self.left_out == 0;
        let is_gathered = now_ms.abs_diff(self.waiting_ms) >= GATHER_MS;
        if is_empty || !is_gathered || self.under_way.is_some() || self.sent_ms.len() >= BURST {
            return false;
        }
        let groups = std::mem::take(&mut self.waiting).into_values().collect();
        let left_out = std::mem::take(&mut self.left_out);
        let message = Message { id: id(), made_ms: now_ms, groups, left_out, is_test: false };
        self.under_way = Some(UnderWay { message, tries: 0, next_ms: now_ms, left: Vec::new() });
        self.sent_ms.push(now_ms);
        true
    }

    /// Returns the notification that is due for an attempt, and its remaining recipients (empty means all).
    pub(crate) fn due(&self, now_ms: u64) -> Option<(&Message, &[String])> {
        let under_way = self.under_way.as_ref()?;
        // No backoff is this long, so a longer wait means that the clock moved backward.
        let is_due = now_ms >= under_way.next_ms || under_way.next_ms - now_ms > 4 * RETRY_MS_MAX;
        is_due.then_some((&under_way.message, &under_way.left))
    }

    /// Returns the number of groups with undelivered changes.
    pub(crate) fn waits(&self) -> usize {
        let under_way =
            self.under_way.as_ref().map_or(0, |way| way.message.groups.len() + way.message.left_out);
        self.waiting.len() + self.left_out + under_way
    }

    /// Records the result of a delivery attempt and schedules any retry. `random` provides the backoff
    /// jitter.
    pub(crate) fn tried(&mut self, outcome: Outcome, now_ms: u64, random: u64) -> Then {
        let Some(under_way) = &mut self.under_way else { return Then::Done };
        match outcome {
            Outcome::Taken { refused } => {
                self.last_ok_ms = Some(now_ms);
                self.last_error = refused.unwrap_or_default();
                self.under_way = None;
                Then::Done
            }
            Outcome::Refused { why } => {
                self.last_error = why;
                self.under_way = None;
                Then::GivenUp
            }
            Outcome::Failed { why, left, wait } => {
                self.last_error = why;
                if now_ms.saturating_sub(under_way.message.made_ms) >= GIVE_UP_MS {
                    self.under_way = None;
                    return Then::GivenUp;
                }
                under_way.left = left;
                // Equal jitter: wait at least half of the backoff, so that retries are never immediate.
                let ceiling = (RETRY_MS << under_way.tries.min(12)).min(RETRY_MS_MAX);
                let wait_ms = ceiling / 2 + random % (ceiling / 2 + 1);
                let asked = wait.map_or(0, |wait| u64::try_from(wait.as_millis()).unwrap_or(u64::MAX));
                under_way.tries += 1;
                under_way.next_ms = now_ms + wait_ms.max(asked.min(RETRY_MS_MAX));
                Then::Again
            }
        }
    }
}

impl News {
    /// Merges `later` into these undelivered changes. An alert that fired and then resolved is reported only
    /// as resolved. One that resolved and then fired again is reported as still firing.
    fn followed_by(mut self, later: Self) -> Self {
        let has = |list: &[Told], told: &Told| {
            let key = told.trouble.key();
            list.iter().any(|other| other.trouble.key() == key)
        };
        self.new.retain(|told| !has(&later.over, told));
        let (again, new): (Vec<_>, Vec<_>) = later.new.into_iter().partition(|told| has(&self.over, told));
        self.over.retain(|told| !has(&again, told));
        self.new.extend(new);
        self.over.extend(later.over);
        let mut still: Vec<_> = later.still.into_iter().chain(again).collect();
        still.retain(|told| !has(&self.new, told));
        Self { new: self.new, over: self.over, still }
    }
}

#[cfg(test)]
mod tests;
