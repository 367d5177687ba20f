//! Estimates disk write latency, so that a member with a slow disk is not mistaken for a dead one.

use std::time::{Duration, Instant};

/// Number of recent writes that the estimate uses.
const SAMPLE_COUNT: usize = 8;
/// Samples are discarded after this long without a write.
const SAMPLE_TTL: Duration = Duration::from_secs(60);
/// Samples are capped at this latency. A leader with a slower disk gets replaced.
const MAX_LATENCY: Duration = Duration::from_secs(1);

/// The durations of the most recent writes.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct DiskLatency {
    samples: [Duration; SAMPLE_COUNT],
    next: usize,
    last: Option<Instant>,
}

impl DiskLatency {
    pub(crate) fn record_write(&mut self, elapsed: Duration, now: Instant) {
        if self
            .last
            .is_some_and(|last| now.duration_since(last) > SAMPLE_TTL)
        {
            *self = Self::default();
        }
        self.samples[self.next] = elapsed.min(MAX_LATENCY);
        self.next = (self.next + 1) % SAMPLE_COUNT;
        self.last = Some(now);
    }

    /// Returns the second highest recent latency, which ignores a single outlier. Returns zero
    /// without recent writes.
    pub(crate) fn estimate(&self, now: Instant) -> Duration {
        if self
            .last
            .is_none_or(|last| now.duration_since(last) > SAMPLE_TTL)
        {
            return Duration::ZERO;
        }
        let mut sorted = self.samples;
        sorted.sort_unstable();
        sorted[SAMPLE_COUNT - 2]
    }
}

/// Returns how long a write takes to reach a majority. `own` is the leader's latency, `others` are
/// those of the other voters, and `majority` includes the leader.
pub(crate) fn quorum_latency(
    own: Duration,
    mut others: Vec<Duration>,
    majority: usize,
) -> Duration {
    others.sort_unstable();
    let needed = majority
        .checked_sub(2)
        .and_then(|last| others.get(last).copied());
    own.max(needed.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn estimate_ignores_one_outlier_and_old_samples() {
        let mut latency = DiskLatency::default();
        let start = Instant::now();
        latency.record_write(ms(800), start);
        latency.record_write(ms(10), start);
        assert_eq!(
            latency.estimate(start),
            ms(10),
            "a single outlier is ignored"
        );
        latency.record_write(ms(700), start);
        assert_eq!(latency.estimate(start), ms(700));
        assert_eq!(
            latency.estimate(start + SAMPLE_TTL * 2),
            ms(0),
            "old samples expire"
        );
        (0..SAMPLE_COUNT).for_each(|_| latency.record_write(ms(10), start));
        assert_eq!(latency.estimate(start), ms(10));
        (0..2).for_each(|_| latency.record_write(ms(3_600_000), start));
        assert_eq!(latency.estimate(start), MAX_LATENCY, "samples are capped");
    }

    #[test]
    fn quorum_latency_ignores_slow_minority() {
        assert_eq!(quorum_latency(ms(5), vec![ms(2_000), ms(7)], 2), ms(7));
        assert_eq!(quorum_latency(ms(5), vec![ms(2_000), ms(900)], 2), ms(900));
        assert_eq!(
            quorum_latency(ms(50), vec![ms(1), ms(2)], 2),
            ms(50),
            "the leader writes as well"
        );
        assert_eq!(
            quorum_latency(ms(5), vec![ms(9), ms(8), ms(1), ms(2)], 3),
            ms(5)
        );
        assert_eq!(quorum_latency(ms(5), vec![], 1), ms(5));
    }
}
