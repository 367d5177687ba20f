//! A circuit breaker. Each member has one, and so does each path from a member to a target.
//!
//! The breaker opens after too many consecutive failures. When its timeout expires, it is half-open
//! and admits one trial session at a time. A success closes it, and a failure opens it again for
//! longer.

use std::time::{Duration, Instant};

use super::{BASE_EJECTION_TIME, MAX_EJECTION_TIME};

/// How long after a breaker's last open period its trip count resets.
const TRIP_RESET_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a half-open breaker blocks other sessions while it waits for the result of its trial
/// session.
pub(super) const TRIAL_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Clone, Default)]
pub(super) struct CircuitBreaker {
    /// The number of consecutive failures.
    failures: u32,
    /// How often the breaker has opened. The open period grows with this count.
    trips: u32,
    /// When the latest open period ends.
    until: Option<Instant>,
    /// Whether the breaker is open or half-open.
    tripped: bool,
    /// When the trial session began.
    trial_started: Option<Instant>,
}

impl CircuitBreaker {
    /// Whether the breaker is open or a trial session is in progress.
    pub(super) fn is_blocking(&self, now: Instant) -> bool {
        // A trial's outcome may never be reported. Without the timeout, the breaker would then
        // block forever.
        self.open_until(now).is_some()
            || self
                .trial_started
                .is_some_and(|since| now.saturating_duration_since(since) < TRIAL_TIMEOUT)
    }

    /// Returns the end of the open period, or `None` if the breaker is not open.
    pub(super) fn open_until(&self, now: Instant) -> Option<Instant> {
        // `until` stays set after the breaker closes, because the trip count expires by it.
        self.until.filter(|until| self.tripped && *until > now)
    }

    /// Records that a session was admitted. If the breaker is half-open, that session is the trial.
    pub(super) fn on_selected(&mut self, now: Instant) {
        // Panic mode can select a member whose breaker is still open. That session is no trial.
        if self.tripped && self.open_until(now).is_none() {
            self.trial_started = Some(now);
        }
    }

    /// Records a success. Returns whether it closed the breaker.
    pub(super) fn record_success(&mut self, now: Instant) -> bool {
        self.failures = 0;
        self.trial_started = None;
        // A success during the open period comes from a session that started earlier.
        let passed = self.tripped && self.open_until(now).is_none();
        self.tripped &= !passed;
        passed
    }

    /// Records a failure, and returns whether it opened the breaker. If `can_open`, the breaker
    /// opens after `limit` consecutive failures, or after one while half-open.
    pub(super) fn record_failure(&mut self, limit: u32, can_open: bool, now: Instant) -> bool {
        self.trial_started = None;
        self.failures = self.failures.saturating_add(1);
        let limit = if self.tripped { 1 } else { limit };
        // Sessions that were in flight when the breaker opened must not lengthen the open period.
        if self.failures < limit || !can_open || self.open_until(now).is_some() {
            return false;
        }
        self.open(1, now);
        true
    }

    /// Opens the breaker for one base period more than the last time, and for at least `min_trips`
    /// of them.
    pub(super) fn open(&mut self, min_trips: u32, now: Instant) {
        if self.is_trip_count_expired(now) {
            self.trips = 0;
        }
        self.failures = 0;
        self.tripped = true;
        self.trips = self.trips.saturating_add(1).max(min_trips);
        self.until = Some(
            now + BASE_EJECTION_TIME
                .saturating_mul(self.trips)
                .min(MAX_EJECTION_TIME),
        );
    }

    /// Closes the breaker, even if its open period has not ended.
    pub(super) fn close(&mut self) {
        *self = self.after_restart();
    }

    /// Whether the breaker is open or half-open.
    pub(super) const fn is_tripped(&self) -> bool {
        self.tripped
    }

    /// Whether the breaker is open, or has only just become half-open. Without a session for the
    /// trial, nothing is known about the member after that.
    pub(super) fn is_ejecting(&self, now: Instant) -> bool {
        self.tripped
            && self
                .until
                .is_some_and(|until| now < until + BASE_EJECTION_TIME)
    }

    /// Returns a closed breaker that keeps only the trip count, for a member that has restarted.
    pub(super) fn after_restart(&self) -> Self {
        Self {
            trips: self.trips,
            until: self.until,
            ..Self::default()
        }
    }

    /// Whether the breaker was last open so long ago that its trip count starts again from zero.
    pub(super) fn is_trip_count_expired(&self, now: Instant) -> bool {
        self.until
            .is_none_or(|until| now.saturating_duration_since(until) > TRIP_RESET_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(1);

    /// Opens the breaker at `now`, and returns for how long.
    fn trip(breaker: &mut CircuitBreaker, now: Instant) -> Duration {
        breaker.open(1, now);
        breaker.open_until(now).unwrap() - now
    }

    #[test]
    fn closing_early_does_not_shorten_the_next_open_period() {
        let now = Instant::now();
        let mut breaker = CircuitBreaker::default();
        assert_eq!(trip(&mut breaker, now), BASE_EJECTION_TIME);
        assert!(breaker.is_tripped());

        breaker.close();
        assert!(!breaker.is_tripped() && !breaker.is_blocking(now));
        assert_eq!(trip(&mut breaker, now), BASE_EJECTION_TIME * 2);
    }

    #[test]
    fn trips_are_forgotten_after_a_quiet_period() {
        let now = Instant::now();
        let mut breaker = CircuitBreaker::default();
        let remembered_until = now + trip(&mut breaker, now) + TRIP_RESET_TIMEOUT;

        assert_eq!(
            trip(&mut breaker.clone(), remembered_until),
            BASE_EJECTION_TIME * 2
        );
        assert_eq!(
            trip(&mut breaker, remembered_until + TICK),
            BASE_EJECTION_TIME
        );
    }

    #[test]
    fn member_counts_as_ejected_until_a_base_period_after_its_trial_was_due() {
        let now = Instant::now();
        let mut breaker = CircuitBreaker::default();
        let end = now + trip(&mut breaker, now) + BASE_EJECTION_TIME;

        assert!(breaker.is_ejecting(end - TICK));
        assert!(!breaker.is_ejecting(end));

        breaker.close();
        assert!(!breaker.is_ejecting(now));
    }
}
