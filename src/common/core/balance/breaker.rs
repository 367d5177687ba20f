//! Stops using what keeps failing, and tests it before trusting it again.
//!
//! ```text
//!            too many failures in a row              its time is over
//!   closed ───────────────────────────▶ open ───────────────────────────▶ on trial: one session at a time
//!      ▲                                  ▲                                     │            │
//!      │                                  └───────── fails, longer each time ───┘            │
//!      └───────────────────────────────────────────────────────────────── succeeds ──────────┘
//! ```
//! One breaker guards a member as a whole, another each member's path to one target.

use std::time::{Duration, Instant};

use super::{EJECTION, EJECTION_MAX};

/// After this long without another opening, the next one is short again.
const FORGIVEN_AFTER: Duration = Duration::from_secs(600);
/// A trial session without a result blocks other sessions for this long.
pub(super) const TRIAL_WITHIN: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Default)]
pub(super) struct Breaker {
    /// Failures in a row.
    failures: u32,
    /// How often it opened. This makes the next opening longer.
    trips: u32,
    /// When the latest opening ends.
    until: Option<Instant>,
    /// It opened, and no session has succeeded since.
    doubted: bool,
    /// When the trial session began.
    trial: Option<Instant>,
}

impl Breaker {
    /// No session may pass: the breaker is open, or a trial is running.
    pub(super) fn holds(&self, now: Instant) -> bool {
        self.open_until(now).is_some()
            || self.trial.is_some_and(|since| now.saturating_duration_since(since) < TRIAL_WITHIN)
    }

    /// When the opening ends.
    pub(super) fn open_until(&self, now: Instant) -> Option<Instant> {
        self.until.filter(|until| self.doubted && *until > now)
    }

    /// A session passes, perhaps as a trial.
    pub(super) fn chosen(&mut self, now: Instant) {
        if self.doubted && self.open_until(now).is_none() {
            self.trial = Some(now);
        }
    }

    /// Counts a success. Returns whether it ended a trial.
    pub(super) fn succeeded(&mut self, now: Instant) -> bool {
        (self.failures, self.trial) = (0, None);
        // A success while still open is from an older session.
        let passed = self.doubted && self.open_until(now).is_none();
        self.doubted &= !passed;
        passed
    }

    /// Opens at the `limit`-th failure in a row if it `may`, in a trial at the first. Returns whether it did.
    pub(super) fn failed(&mut self, limit: u32, may: bool, now: Instant) -> bool {
        self.trial = None;
        self.failures = self.failures.saturating_add(1);
        let limit = if self.doubted { 1 } else { limit };
        if self.failures < limit || !may || self.open_until(now).is_some() {
            return false;
        }
        if self.is_forgiven(now) {
            self.trips = 0;
        }
        (self.failures, self.doubted) = (0, true);
        self.trips = self.trips.saturating_add(1);
        self.until = Some(now + EJECTION.saturating_mul(self.trips).min(EJECTION_MAX));
        true
    }

    /// The member restarted: its past failures no longer count, only how often the breaker opened.
    pub(super) fn absolved(&self) -> Self {
        Self { trips: self.trips, until: self.until, ..Self::default() }
    }

    /// Whether the next opening would be short.
    pub(super) fn is_forgiven(&self, now: Instant) -> bool {
        self.until.is_none_or(|until| now.saturating_duration_since(until) > FORGIVEN_AFTER)
    }
}
