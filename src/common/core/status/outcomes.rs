//! Whether one kind of operation has recently passed or failed, such as opening a resource's
//! sessions.
//!
//! There are two rules, one for each amount of traffic:
//!
//! - **Many operations:** nearly all of those in the last 15 seconds have failed.
//! - **Few operations:** several in a row have failed, over a longer time than a restart takes.
//!
//! Each gateway records its own operations, and merges those of its peers before it judges them.
//! Times are Unix seconds by the store's clock.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{group::timing::Timing, message_formatting::truncate};

/// How long an operation counts toward the share of failures.
const WINDOW_S: u64 = 15;
/// In how many different seconds of the window failures must fall. A crash fails many operations,
/// but only once.
const MIN_SECONDS_FOR_MOST: usize = 3;
const MIN_SECONDS_FOR_NEARLY_ALL: usize = 5;
/// How many failures in a row can be an outage.
const MIN_STREAK_LENGTH: u32 = 3;
/// Maximum length of an error message, in bytes.
const MAX_ERROR_LEN: usize = 300;

/// How many operations fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FailureLevel {
    /// Half at most, or too few to tell.
    Few,
    /// More than half.
    Most,
    /// At least nine in ten.
    NearlyAll,
}

/// The recent results of one kind of operation. Its size is bounded.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Outcomes {
    /// The seconds of the window that had operations.
    recent: BTreeMap<u64, Counts>,
    streak: Option<Streak>,
    last_pass_s: Option<u64>,
    last_failure_s: Option<u64>,
    last_error: String,
    /// Failures up to this time no longer count.
    forgotten_s: Option<u64>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Counts {
    passed: u32,
    failed: u32,
}

/// The failures since the last pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Streak {
    since_s: u64,
    length: u32,
}

impl Counts {
    const fn add(&mut self, other: Self) {
        self.passed = self.passed.saturating_add(other.passed);
        self.failed = self.failed.saturating_add(other.failed);
    }
}

impl Outcomes {
    pub fn record_pass(&mut self, now_s: u64) {
        self.expire(now_s);
        self.recent.entry(now_s).or_default().passed += 1;
        self.last_pass_s = Some(now_s);
        self.streak = None;
    }

    pub fn record_failure(&mut self, error: &str, now_s: u64) {
        self.expire(now_s);
        self.recent.entry(now_s).or_default().failed += 1;
        self.last_failure_s = Some(now_s);
        self.last_error = truncate(error, MAX_ERROR_LEN).into_owned();

        let streak = self.streak.get_or_insert(Streak {
            since_s: now_s,
            length: 0,
        });
        streak.length = streak.length.saturating_add(1);
    }

    /// Drops the seconds that have left the window, or that lie ahead because the clock was set
    /// back.
    pub fn expire(&mut self, now_s: u64) {
        self.recent
            .retain(|second, _| second.abs_diff(now_s) < WINDOW_S);

        for time_s in [&mut self.last_pass_s, &mut self.forgotten_s] {
            time_s.take_if(|time_s| *time_s > now_s + WINDOW_S);
        }
    }

    /// Stops counting the failures up to `time_s`, because they have another explanation or have
    /// been repaired.
    pub fn forget_failures_until(&mut self, time_s: u64) {
        self.forgotten_s = self.forgotten_s.max(Some(time_s));
        self.streak.take_if(|streak| streak.since_s <= time_s);
        for (_, counts) in self.recent.range_mut(..=time_s) {
            counts.failed = 0;
        }
    }

    /// Ends the failures that another gateway has seen a pass after, or has forgotten.
    pub fn learn_from(&mut self, other: &Self) {
        if let Some(passed_s) = other.last_pass_s {
            self.streak.take_if(|streak| streak.since_s < passed_s);
        }
        if let Some(forgotten_s) = other.forgotten_s {
            self.forget_failures_until(forgotten_s);
        }
    }

    /// Adds another gateway's operations.
    pub fn merge(&mut self, other: &Self) {
        let mut other = other.clone();
        other.learn_from(self);
        self.learn_from(&other);

        for (second, counts) in other.recent {
            self.recent.entry(second).or_default().add(counts);
        }
        self.streak = match (self.streak, other.streak) {
            (Some(own), Some(theirs)) => Some(Streak {
                since_s: own.since_s.min(theirs.since_s),
                length: own.length.saturating_add(theirs.length),
            }),
            (own, theirs) => own.or(theirs),
        };
        self.last_pass_s = self.last_pass_s.max(other.last_pass_s);
        if other.last_failure_s > self.last_failure_s {
            self.last_failure_s = other.last_failure_s;
            self.last_error = other.last_error;
        }
    }

    pub const fn last_pass_s(&self) -> Option<u64> {
        self.last_pass_s
    }

    pub const fn last_failure_s(&self) -> Option<u64> {
        self.last_failure_s
    }

    pub fn last_error(&self) -> &str {
        &self.last_error
    }

    /// Returns whether any failure still counts.
    pub fn has_failures(&self) -> bool {
        self.streak.is_some() || self.failing_seconds() > 0
    }

    /// Returns the number of seconds in the window that had failures.
    pub fn failing_seconds(&self) -> usize {
        let seconds = self.recent.values();
        seconds.filter(|counts| counts.failed > 0).count()
    }

    /// Returns when the failures began, if nothing has passed since and they have gone on for too
    /// long to be a restart. Only a pass ends that, however long it takes.
    pub fn failing_since_s(&self) -> Option<u64> {
        let streak = self.streak?;
        let duration_s = self.last_failure_s?.saturating_sub(streak.since_s);
        if streak.length < MIN_STREAK_LENGTH
            || duration_s < Timing::current().lasting_failure.as_secs()
        {
            return None;
        }
        Some(streak.since_s)
    }

    /// Judges the operations as of the last [`Self::expire`].
    pub fn failure_level(&self) -> FailureLevel {
        if self.failing_since_s().is_some() {
            return FailureLevel::NearlyAll;
        }

        let Counts { passed, failed } = self.total();
        let seconds = self.failing_seconds();
        if seconds >= MIN_SECONDS_FOR_NEARLY_ALL && failed / 9 >= passed {
            FailureLevel::NearlyAll
        } else if seconds >= MIN_SECONDS_FOR_MOST && failed > passed {
            FailureLevel::Most
        } else {
            FailureLevel::Few
        }
    }

    fn total(&self) -> Counts {
        let mut total = Counts::default();
        for counts in self.recent.values() {
            total.add(*counts);
        }
        total
    }
}

#[cfg(test)]
mod tests;
