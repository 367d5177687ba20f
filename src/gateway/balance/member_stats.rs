//! The balancer's statistics for one connected member: latency, circuit breaker and slow start.

use std::time::{Duration, Instant};

use warren_core::group::timing::Timing;

use super::{
    FAILURE_LATENCY, MAX_CONSECUTIVE_FAILURES, SLOW_START_MIN_SHARE,
    circuit_breaker::CircuitBreaker,
};

/// Minimum weight of a new sample in the latency average, however soon it follows the previous one.
const MIN_SAMPLE_WEIGHT: f64 = 0.2;

/// The statistics of a connected member.
#[derive(Debug)]
pub(super) struct MemberStats {
    latency: Option<PeakEwma>,
    breaker: CircuitBreaker,
    /// Until when the member is excluded from routing for disconnecting repeatedly.
    suppressed_until: Option<Instant>,
    /// When slow start began; `None` if the member connected together with its group.
    slow_start_since: Option<Instant>,
    connected_at: Instant,
}

impl MemberStats {
    pub(super) fn new(
        now: Instant,
        warm: bool,
        breaker: CircuitBreaker,
        suppressed_until: Option<Instant>,
    ) -> Self {
        let slow_start_since = if warm {
            suppressed_until
        } else {
            Some(suppressed_until.unwrap_or(now))
        };
        Self {
            latency: None,
            breaker,
            suppressed_until,
            slow_start_since,
            connected_at: now,
        }
    }

    pub(super) fn is_past_slow_start(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.connected_at) >= Timing::current().slow_start_window
    }

    pub(super) fn breaker(&self) -> &CircuitBreaker {
        &self.breaker
    }

    pub(super) fn on_selected(&mut self, now: Instant) {
        self.breaker.on_selected(now);
    }

    pub(super) fn is_suppressed(&self, now: Instant) -> bool {
        self.suppressed_until.is_some_and(|until| until > now)
    }

    pub(super) fn is_ejected_or_suppressed(&self, now: Instant) -> bool {
        self.breaker.is_blocking(now) || self.is_suppressed(now)
    }

    /// The fraction of the member's weight that applies, from [`SLOW_START_MIN_SHARE`] to 1.
    pub(super) fn slow_start_factor(&self, now: Instant) -> f64 {
        let Some(since) = self.slow_start_since else {
            return 1.0;
        };
        let progress = now.saturating_duration_since(since).as_secs_f64()
            / Timing::current().slow_start_window.as_secs_f64();
        SLOW_START_MIN_SHARE + (1.0 - SLOW_START_MIN_SHARE) * progress.min(1.0)
    }

    /// The expected time to open a session, in seconds, or `None` before the first measurement.
    pub(super) fn latency(&self, now: Instant) -> Option<f64> {
        self.latency
            .as_ref()
            .map(|latency| latency.estimate_at(now))
    }

    pub(super) fn record_success(&mut self, sample: Duration, now: Instant) {
        let sample = sample.as_secs_f64();
        let latency = self.latency.take();
        self.latency = Some(latency.map_or(PeakEwma::new(sample, now), |latency| {
            latency.with_sample(sample, now)
        }));
        if self.breaker.record_success(now) {
            self.slow_start_since = Some(now);
        }
    }

    pub(super) fn record_failure(&mut self, may_eject: bool, now: Instant) {
        // Unlike a single slow sample, a failure replaces the average immediately.
        self.latency = Some(PeakEwma::new(FAILURE_LATENCY.as_secs_f64(), now));
        if self
            .breaker
            .record_failure(MAX_CONSECUTIVE_FAILURES, may_eject, now)
        {
            // The ejection is the penalty. Afterwards the latency is measured from scratch.
            self.latency = None;
        }
    }
}

/// A moving average of latency that rises quickly and decays over time, so a slow member is
/// eventually retried.
///
/// One slow sample is usually an outlier, such as a lost packet. After two in a row, the average
/// jumps to the faster of the two. Reacting to each outlier would move long-lived sessions to other
/// members.
#[derive(Debug)]
struct PeakEwma {
    /// The average in seconds.
    estimate: f64,
    /// The latest sample in seconds.
    last: f64,
    updated_at: Instant,
}

impl PeakEwma {
    fn new(sample: f64, updated_at: Instant) -> Self {
        Self {
            estimate: sample,
            last: sample,
            updated_at,
        }
    }

    fn estimate_at(&self, now: Instant) -> f64 {
        self.estimate * self.decay_factor(now)
    }

    fn with_sample(&self, sample: f64, now: Instant) -> Self {
        // A new open always counts, however soon it follows the last one.
        let decay = self.decay_factor(now).min(1.0 - MIN_SAMPLE_WEIGHT);
        let average = self.estimate * decay + sample * (1.0 - decay);
        Self {
            estimate: sample.min(self.last).max(average),
            last: sample,
            updated_at: now,
        }
    }

    fn decay_factor(&self, now: Instant) -> f64 {
        let age = now.saturating_duration_since(self.updated_at);
        (-age.div_duration_f64(Timing::current().latency_decay)).exp()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn assert_near(actual: f64, expected: f64) {
        assert!((actual - expected).abs() < 1e-9, "{actual} != {expected}");
    }

    #[test]
    fn slow_start_begins_when_suppression_ends_and_grows_linearly() {
        let now = Instant::now();
        let until = now + Duration::from_secs(7);
        let stats = MemberStats::new(now, false, CircuitBreaker::default(), Some(until));
        assert!(stats.is_suppressed(now) && !stats.is_suppressed(until));

        let window = Timing::current().slow_start_window;
        assert_near(stats.slow_start_factor(until), 0.1);
        assert_near(stats.slow_start_factor(until + window / 2), 0.55);
        assert_near(stats.slow_start_factor(until + window * 2), 1.0);
    }

    #[test]
    fn one_slow_sample_is_averaged_and_a_second_is_believed() {
        let now = Instant::now();
        let after_one = PeakEwma::new(1.0, now).with_sample(11.0, now);
        assert_near(after_one.estimate_at(now), 3.0);
        assert_near(after_one.with_sample(21.0, now).estimate_at(now), 11.0);
    }
}
