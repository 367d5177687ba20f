//! Lets the periodic checks of a process share their wakeups.
//!
//! All ticks count from one instant. Checks whose periods are multiples of 200 ms therefore wake an
//! idle process five times a second, however many there are.

use std::{sync::LazyLock, time::Duration};

use tokio::time::{Instant, Interval, MissedTickBehavior, Sleep, interval_at, sleep_until};

static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Returns the instant from which all ticks count.
pub fn epoch() -> Instant {
    *EPOCH
}

/// Returns the first tick of `period` after now.
pub fn next_tick(period: Duration) -> Instant {
    // The first call sets the epoch, which must not be later than `now`.
    let epoch = epoch();
    let now = Instant::now();

    let period_ns = period.as_nanos().max(1);
    let late_ns = now.saturating_duration_since(epoch).as_nanos() % period_ns;
    now + period - Duration::from_nanos(late_ns as u64)
}

/// Sleeps for at most `period`.
pub fn sleep_until_tick(period: Duration) -> Sleep {
    sleep_until(next_tick(period))
}

/// Returns an interval that ticks at once, and then on each tick of `period`.
pub fn shared_interval(period: Duration) -> Interval {
    let next = next_tick(period);
    let mut interval = interval_at(next.checked_sub(period).unwrap_or(next), period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Skip);
    interval
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn checks_that_start_at_different_times_share_their_ticks() {
        let period = Duration::from_millis(200);
        next_tick(period);
        tokio::time::advance(Duration::from_secs(3_600)).await;
        sleep_until_tick(5 * period).await;

        let first = next_tick(period);
        tokio::time::advance(period / 3).await;
        assert_eq!(next_tick(period), first);
        assert_eq!(next_tick(5 * period), first + 4 * period);

        let mut interval = shared_interval(period);
        interval.tick().await;
        assert_eq!(interval.tick().await, first);
    }
}
