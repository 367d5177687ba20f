//! What the balancer remembers of one member.

use std::time::{Duration, Instant};

use super::{DECAY, FAILURE_LATENCY, FAILURES_MAX, SLOW_START, SLOW_START_SHARE, breaker::Breaker};

/// The least weight of a new open in the average, however soon it comes.
const PER_OPEN: f64 = 0.2;

/// The data of a member that has a tunnel.
#[derive(Debug)]
pub(super) struct Track {
    latency: Option<Latency>,
    breaker: Breaker,
    /// No sessions until then: its tunnels kept breaking.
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

    /// Whether the balancer itself keeps sessions away from the member.
    pub(super) fn is_out(&self, now: Instant) -> bool {
        self.breaker.holds(now) || self.is_held_back(now)
    }

    /// The part of the member's weight that counts, [`SLOW_START_SHARE`] to 1.
    pub(super) fn share(&self, now: Instant) -> f64 {
        let Some(since) = self.ramp_since else { return 1.0 };
        let progress = now.saturating_duration_since(since).as_secs_f64() / SLOW_START.as_secs_f64();
        SLOW_START_SHARE + (1.0 - SLOW_START_SHARE) * progress.min(1.0)
    }

    /// The expected duration of an open, seconds; `None` before the first measurement.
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
        // A failure is never an accident: it sets the average, see `Latency`.
        self.latency = Some(Latency::new(FAILURE_LATENCY.as_secs_f64(), now));
        if self.breaker.failed(FAILURES_MAX, may_eject, now) {
            // The ejection is the penalty. Afterwards the latency is measured from scratch.
            self.latency = None;
        }
    }
}

/// An average that slow opens raise at once and that falls with time. So a member that was avoided for being
/// slow is tried again, and more often with each quicker open.
///
/// One slow open among many quick ones is an accident (a lost packet, a thread that had to wait). Two in a
/// row are a trend: the average jumps to the quicker of the two. Otherwise each accident would send all
/// sessions to other members for seconds, and long sessions would stay there.
#[derive(Debug)]
struct Latency {
    /// Seconds.
    estimate: f64,
    /// Duration of the last open, seconds.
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
