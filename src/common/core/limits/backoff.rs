//! Exponential backoff with full jitter.
//!
//! Each delay is uniform between zero and a ceiling that doubles with every attempt. This avoids a
//! thundering herd when many agents lose the same gateway.

use std::time::Duration;

use crate::group::timing::Timing;

/// A connection that stays up for this long resets the attempt counter.
const STABLE_UPTIME: Duration = Duration::from_secs(15);

/// The settings and attempt counter of an exponential backoff. Start from one of the constants,
/// unless there is a reason for other numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    /// The lower bound of any delay.
    pub min: Duration,
    /// The upper bound of the first random delay. The bound doubles with each attempt.
    pub base: Duration,
    /// The upper bound of any delay.
    pub cap: Duration,
    attempt: u32,
}

impl Backoff {
    /// For a cheap attempt that sessions are waiting for.
    pub const FAST: Self = Self::from_millis(50, 250, 2_000);
    /// For a request or connection that failed for a transient reason.
    pub const STANDARD: Self = Self::from_millis(50, 250, 5_000);
    /// For an expensive attempt, or for polling until an operator has acted.
    pub const SLOW: Self = Self::from_millis(1_000, 2_000, 15_000);
    /// After a rejection that an operator must fix.
    pub const REJECTED: Self = Self::from_millis(5_000, 10_000, 300_000);

    /// Returns the longest delay.
    pub const fn max_delay(&self) -> Duration {
        self.cap
    }

    /// Creates a backoff whose delays have no lower bound.
    pub const fn new(base: Duration, cap: Duration) -> Self {
        Self {
            min: Duration::ZERO,
            base,
            cap,
            attempt: 0,
        }
    }

    /// Creates a backoff from [`Self::min`], [`Self::base`] and [`Self::cap`], in milliseconds.
    pub const fn from_millis(min: u64, base: u64, cap: u64) -> Self {
        Self {
            min: Duration::from_millis(min),
            ..Self::new(Duration::from_millis(base), Duration::from_millis(cap))
        }
    }

    /// Returns the next delay. `random` must be uniformly distributed.
    pub fn next_delay(&mut self, random: u64) -> Duration {
        self.next_delay_capped(Duration::MAX, random)
    }

    /// Returns the next random delay, which is at most `max` unless that is below [`Self::min`].
    pub fn next_delay_capped(&mut self, max: Duration, random: u64) -> Duration {
        let ceiling = self.ceiling(self.attempt).min(max);
        self.attempt = self.attempt.saturating_add(1);
        let nanos = u64::try_from(ceiling.as_nanos()).unwrap_or(u64::MAX);
        Duration::from_nanos(((u128::from(nanos) * u128::from(random)) >> 64) as u64).max(self.min)
    }

    /// Records the uptime of a connection that just closed. An uptime of at least 15 seconds resets
    /// the backoff. Otherwise the next delay is at most four times `base`, because sessions are
    /// waiting to resume.
    pub fn record_uptime(&mut self, uptime: Duration) {
        self.attempt = if uptime >= STABLE_UPTIME {
            0
        } else {
            self.attempt.min(2)
        };
    }

    /// Returns the longest delay after `earlier_attempts`, for a caller that counts them itself.
    pub fn ceiling(&self, earlier_attempts: u32) -> Duration {
        self.base
            .saturating_mul(2_u32.saturating_pow(earlier_attempts))
            .min(self.cap)
    }
}

impl Default for Backoff {
    /// The backoff for dialing a gateway. Starts at 0.5 s.
    fn default() -> Self {
        Self::new(
            Duration::from_millis(500),
            Timing::current().max_redial_delay,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_stay_below_a_doubling_ceiling() {
        let mut backoff = Backoff::default();
        let waits: Vec<_> = (0..10)
            .map(|_| backoff.next_delay(u64::MAX).as_millis())
            .collect();
        assert_eq!(
            waits,
            [
                499, 999, 1999, 3999, 7999, 15999, 29999, 29999, 29999, 29999
            ]
        );
        assert_eq!(backoff.next_delay(0), Duration::ZERO);
        let mut rejected = Backoff::REJECTED;
        assert_eq!(rejected.next_delay(0), Duration::from_secs(5));
        assert_eq!(rejected.ceiling(u32::MAX), rejected.cap);
    }

    #[test]
    fn only_a_stable_connection_resets_the_backoff() {
        let mut backoff = Backoff::default();
        for _ in 0..5 {
            backoff.next_delay(0);
        }
        assert_eq!(
            backoff.next_delay(u64::MAX).as_secs(),
            15,
            "dials that fail wait longer and longer"
        );
        backoff.record_uptime(Duration::from_secs(14));
        assert_eq!(
            backoff.next_delay(u64::MAX).as_millis(),
            1999,
            "a tunnel that worked for a while does not"
        );
        backoff.record_uptime(Duration::from_secs(15));
        assert_eq!(backoff.next_delay(u64::MAX).as_millis(), 499);
    }
}
