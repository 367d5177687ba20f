//! Decides when to retire a database session, that is, to close it between two transactions.
//!
//! Each session has its own `jitter`, a random number from 0 to 1, so that clients do not all
//! reconnect at once. For a drain, the time follows from its deadline, so a process that drains for
//! hours keeps its idle sessions.

use std::time::{Duration, Instant};

/// A drain retires no session while its deadline is further away than this. An idle session can
/// hold state, so a process that can linger leaves it alone.
const DRAIN_HORIZON: Duration = Duration::from_secs(300);
/// The part of a drain's remaining time over which sessions are retired. The rest is left for
/// transactions.
const DRAIN_SPREAD: f64 = 0.1;
/// The time over which sessions are retired at an operator's request, which has no deadline.
const REQUEST_SPREAD: Duration = Duration::from_secs(3);
/// The last part of a maximum age, over which sessions that opened together are retired.
const AGE_SPREAD: f64 = 0.2;

/// Returns when to retire a session that a drain will reset at `deadline`.
pub fn time_for_drain(now: Instant, deadline: Instant, jitter: f64) -> Instant {
    let remaining = deadline.saturating_duration_since(now);
    let within_horizon = remaining.min(DRAIN_HORIZON);
    now + (remaining - within_horizon) + within_horizon.mul_f64(DRAIN_SPREAD * jitter)
}

/// Returns how long after an operator's request to retire a session.
pub fn delay_for_request(jitter: f64) -> Duration {
    REQUEST_SPREAD.mul_f64(jitter)
}

/// Returns when to retire a session whose resource has a maximum session age. The limit may be
/// newer than the session.
pub fn time_for_age(now: Instant, opened: Instant, max_age: Duration, jitter: f64) -> Instant {
    let due = opened + max_age.mul_f64(1.0 - AGE_SPREAD * jitter);
    if due < now {
        now + delay_for_request(jitter)
    } else {
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drain_retires_sessions_early_in_its_last_five_minutes() {
        let now = Instant::now();
        // In milliseconds: the deadline, and the first and last retirement.
        for (deadline, first, last) in [
            (0, 0, 0),
            (500, 0, 50),
            (30_000, 0, 3_000),
            (300_000, 0, 30_000),
            (3_600_000, 3_300_000, 3_330_000),
        ] {
            let deadline = now + Duration::from_millis(deadline);
            let delay = |jitter| (time_for_drain(now, deadline, jitter) - now).as_millis();
            assert_eq!([delay(0.0), delay(1.0)], [first, last]);
        }
        assert_eq!(
            time_for_drain(now + DRAIN_HORIZON, now, 1.0),
            now + DRAIN_HORIZON
        );
    }

    #[test]
    fn sessions_of_the_same_age_are_not_retired_together() {
        let opened = Instant::now();
        let max_age = Duration::from_secs(100);
        let age_at = |now, jitter| (time_for_age(now, opened, max_age, jitter) - opened).as_secs();
        assert_eq!([age_at(opened, 0.0), age_at(opened, 1.0)], [100, 80]);
        let later = opened + 2 * max_age;
        assert_eq!([age_at(later, 0.0), age_at(later, 1.0)], [200, 203]);
    }
}
