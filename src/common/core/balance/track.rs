//! The balancer's statistics for one connected member: latency, circuit breaker and slow start.

use std::time::{Duration, Instant};

use super::{DECAY, FAILURE_LATENCY, FAILURES_MAX, SLOW_START, SLOW_START_SHARE, breaker::Breaker};

/// Minimum weight of a new sample in the latency average, however soon it follows the previous one.
const PER_OPEN: f64 = 0.2;

/// The statistics of a connected member.
#[derive(Debug)]
pub(super) struct Track {
    latency: Option<Latency>,
    breaker: Breaker,
    /// The end of the member's suppression by flap damping.
    held_until: Option<Instant>,
    /// When slow start began; `None` if the member connected together with its group.
    ramp_since: Option<Instant>,
    since: Instant,
}

impl Track {
    pub(super) fn new(now: Instant, warm: bool, breaker: Breaker, held_until: Option<Instant>) -> Self {
        let ramp_since = if warm { held_until } else { Some(held_until.unwrap_or(now)) };
        Self { latency: None, breaker, held_until, ramp_since, since: now }
    }

    pub(super) fn is_warm(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.since) >= SLOW_START
    }

    pub(super) fn breaker(&self) -> &Breaker {
        &self.breaker
    }

    pub(super) fn chosen(&mut self, now: Instant) {
        self.breaker.chosen(now);
    }

    pub(super) fn is_held_back(&self, now: Instant) -> bool {
        self.held_until.is_some_and(|until| until > now)
    }

    pub(super) fn is_out(&self, now: Instant) -> bool {
        self.breaker.holds(now) || self.is_held_back(now)
    }

    /// The fraction of the member's weight that applies, from [`SLOW_START_MIN_SHARE`] to 1.
    pub(super) fn share(&self, now: Instant) -> f64 {
        let Some(since) = self.ramp_since else { return 1.0 };
        let progress = now.saturating_duration_since(since).as_secs_f64() / SLOW_START.as_secs_f64();
        SLOW_START_SHARE + (1.0 - SLOW_START_SHARE) * progress.min(1.0)
    }

    /// The expected latency of an open in seconds, or `None` before the first measurement.
    pub(super) fn latency(&self, now: Instant) -> Option<f64> {
        self.latency.as_ref().map(|latency| latency.at(now))
    }

    pub(super) fn succeeded(&mut self, took: Duration, now: Instant) {
        let took = took.as_secs_f64();
        let latency = self.latency.take();
        self.latency = Some(latency.map_or(Latency::new(took, now), |latency| latency.with(took, now)));
        if self.breaker.succeeded(now) {
            self.ramp_since = Some(now);
        }
    }

    pub(super) fn failed(&mut self, may_eject: bool, now: Instant) {
        // Unlike a single slow sample, a failure replaces the average immediately.
        self.latency = Some(Latency::new(FAILURE_LATENCY.as_secs_f64(), now));
        if self.breaker.failed(FAILURES_MAX, may_eject, now) {
            // The ejection is the penalty. Afterwards the latency is measured from scratch.
            self.latency = None;
        }
    }
}

/// A moving average of latency that rises quickly and decays over time, so a slow member is eventually
/// retried.
///
/// One slow sample is usually an outlier, such as a lost packet. After two in a row, the average jumps to the
/// faster of the two. Reacting to each outlier would move long-lived sessions to other members.
#[derive(Debug)]
struct Latency {
    /// The average in seconds.
    estimate: f64,
    /// The latest sample in seconds.
    last: f64,
    at: Instant,
}

impl Latency {
    fn new(took: f64, at: Instant) -> Self {
        Self { estimate: took, last: took, at }
    }

    fn at(&self, now: Instant) -> f64 {
        self.estimate * self.remains(now)
    }

    fn with(&self, took: f64, now: Instant) -> Self {
        // A new open always counts, however soon it follows the last one.
        let remains = self.remains(now).min(1.0 - PER_OPEN);
        let average = self.estimate * remains + took * (1.0 - remains);
        Self { estimate: took.min(self.last).max(average), last: took, at: now }
    }

    fn remains(&self, now: Instant) -> f64 {
        (-now.saturating_duration_since(self.at).as_secs_f64() / DECAY.as_secs_f64()).exp()
    }
}
