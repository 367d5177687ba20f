//! Exponential backoff with full jitter.
//!
//! Each delay is uniform between zero and a ceiling that doubles with every attempt. This avoids a thundering
//! herd when many agents lose the same gateway.

use std::time::Duration;

use crate::timing::Timing;

/// The settings and attempt counter of an exponential backoff.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    /// The upper bound of the first random delay. The bound doubles with each attempt.
    pub base: Duration,
    /// The upper bound of any delay.
    pub cap: Duration,
    /// A connection that stays up for this long resets the attempt counter.
    pub stable_after: Duration,
    attempt: u32,
}

impl Backoff {
    pub const fn new(base: Duration, cap: Duration, stable_after: Duration) -> Self {
        Self { base, cap, stable_after, attempt: 0 }
    }

    /// Returns the next delay. `random` must be uniformly distributed.
    pub fn next_delay(&mut self, random: u64) -> Duration {
        self.next_delay_capped(Duration::MAX, random)
    }

    /// Returns the next random delay, which is at most `max`.
    pub fn next_delay_capped(&mut self, max: Duration, random: u64) -> Duration {
        let ceiling = self.ceiling().min(max);
        self.attempt = self.attempt.saturating_add(1);
        let nanos = u64::try_from(ceiling.as_nanos()).unwrap_or(u64::MAX);
        Duration::from_nanos(((u128::from(nanos) * u128::from(random)) >> 64) as u64)
    }

    /// Records the uptime of a connection that just closed. An uptime of at least `stable_after` resets the
    /// backoff. Otherwise the next delay is at most four times `base`, because sessions are waiting to
    /// resume.
    pub fn record_uptime(&mut self, uptime: Duration) {
        self.attempt = if uptime >= self.stable_after { 0 } else { self.attempt.min(2) };
    }

    fn ceiling(&self) -> Duration {
        self.base.saturating_mul(1_u32.checked_shl(self.attempt.min(31)).unwrap_or(u32::MAX)).min(self.cap)
    }
}

impl Default for Backoff {
    /// The backoff for dialing a gateway. Starts at 0.5 s, and resets after 15 s of uptime.
    fn default() -> Self {
        Self::new(Duration::from_millis(500), Timing::current().max_redial_delay, Duration::from_secs(15))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_stay_below_a_doubling_ceiling() {
        let mut backoff = Backoff::default();
        let waits: Vec<_> = (0..10).map(|_| backoff.next_delay(u64::MAX).as_millis()).collect();
        assert_eq!(waits, [499, 999, 1999, 3999, 7999, 15999, 29999, 29999, 29999, 29999]);
        assert_eq!(backoff.next_delay(0), Duration::ZERO);
    }

    #[test]
    fn only_a_stable_connection_resets_the_backoff() {
        let mut backoff = Backoff::default();
        for _ in 0..5 {
            backoff.next_delay(0);
        }
        assert_eq!(backoff.next_delay(u64::MAX).as_secs(), 15, "dials that fail wait longer and longer");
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
