//! Flap damping for members that disconnect repeatedly, modeled on BGP route flap damping (RFC
//! 2439).
//!
//! Each disconnect adds 1 to a penalty that halves every [`HALF_LIFE`]. A member that reconnects
//! with a penalty of at least [`SUPPRESS_THRESHOLD`] gets no sessions until it has decayed to
//! [`REUSE_THRESHOLD`]. One or two restarts have no effect.

use std::time::{Duration, Instant};

const HALF_LIFE: Duration = Duration::from_secs(30);
/// The penalty at which a flapping member is excluded from routing. Three disconnects within about
/// 15 s reach it, as does one every 20 s for a long time.
const SUPPRESS_THRESHOLD: f64 = 2.5;
const REUSE_THRESHOLD: f64 = 1.25;
/// The highest flap penalty, chosen so that a member is excluded from routing for at most one
/// minute.
const MAX_PENALTY: f64 = 5.0;
/// A penalty below this is treated as zero.
const NEGLIGIBLE_PENALTY: f64 = 0.05;

#[derive(Debug, Clone, Copy)]
pub(super) struct FlapPenalty {
    penalty: f64,
    updated_at: Instant,
}

impl FlapPenalty {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            penalty: 0.0,
            updated_at: now,
        }
    }

    pub(super) fn record_disconnect(&mut self, now: Instant) {
        *self = Self {
            penalty: (self.penalty_at(now) + 1.0).min(MAX_PENALTY),
            updated_at: now,
        };
    }

    /// Returns until when a flapping member that connects at `now` is excluded from routing, or
    /// `None` if its penalty is below the threshold.
    pub(super) fn suppressed_until(&self, now: Instant) -> Option<Instant> {
        let penalty = self.penalty_at(now);
        (penalty >= SUPPRESS_THRESHOLD)
            .then(|| now + HALF_LIFE.mul_f64((penalty / REUSE_THRESHOLD).log2()))
    }

    pub(super) fn has_decayed(&self, now: Instant) -> bool {
        self.penalty_at(now) < NEGLIGIBLE_PENALTY
    }

    fn penalty_at(&self, now: Instant) -> f64 {
        let age = now.saturating_duration_since(self.updated_at).as_secs_f64();
        self.penalty * (-age / HALF_LIFE.as_secs_f64()).exp2()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the suppression time after `times` disconnects at the given interval.
    fn suppression_secs(times: u32, interval_secs: u64) -> Option<u64> {
        let mut now = Instant::now();
        let mut flaps = FlapPenalty::new(now);
        for _ in 0..times {
            now += Duration::from_secs(interval_secs);
            flaps.record_disconnect(now);
        }
        flaps
            .suppressed_until(now)
            .map(|until| (until - now).as_secs())
    }

    #[test]
    fn flapping_member_is_suppressed_for_at_most_a_minute() {
        let table = [
            (1, 1, None),
            (2, 1, None),
            (3, 5, Some(33)),
            (3, 30, None),
            (1_000, 30, None),
            (1_000, 20, Some(33)),
            (1_000, 1, Some(60)),
        ];
        for (times, interval_secs, expected) in table {
            assert_eq!(
                suppression_secs(times, interval_secs),
                expected,
                "{times} times, every {interval_secs} s"
            );
        }
    }

    #[test]
    fn penalty_decays_over_time() {
        let now = Instant::now();
        let mut flaps = FlapPenalty::new(now);
        flaps.record_disconnect(now);
        assert!(!flaps.has_decayed(now + Duration::from_secs(60)));
        assert!(flaps.has_decayed(now + Duration::from_secs(150)));
    }
}
