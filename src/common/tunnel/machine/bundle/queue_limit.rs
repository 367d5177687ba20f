//! Limits the data in flight on BBR connections while the path has a standing queue.
//!
//! One BBR flow keeps the queue short. Several flows, such as those of a site's agents, each
//! overestimate their share and together fill the queue until it overflows: see Hock, Bless and
//! Zitterbart, "Experimental evaluation of BBR congestion control" (ICNP 2017). Small requests are
//! then lost too.
//!
//! The limit steers the queueing delay to a third of the RTT. A sender that reacts to delay can be
//! starved by jitter or by loss-based flows, so the limit has a floor, and is lifted when it does
//! not help.

use std::time::{Duration, Instant};

/// The lowest delay that the limit aims for. Less would be lost in scheduling noise.
const MIN_TARGET: Duration = Duration::from_millis(5);
/// The lowest delay that counts as a standing queue.
const MIN_STANDING_DELAY: Duration = Duration::from_millis(20);
/// The limit applies after this many consecutive samples of a standing queue.
const SAMPLES_TO_APPLY: u32 = 6;
/// After this many consecutive samples above the target, the queue belongs to other traffic.
const SAMPLES_TO_GIVE_UP: u32 = 32;
/// How long there is no limit after giving up.
const PAUSE: Duration = Duration::from_secs(5);
/// The lowest limit, as a fraction of what BBR delivered per round trip before the limit applied.
const FLOOR_FRACTION: f64 = 0.75;
const MIN_FLOOR: f64 = 32.0 * 1024.0;
/// Bytes added per sample below the target, so that senders converge to equal shares.
const ADDITIVE_INCREASE: f64 = 4096.0;
/// The fraction of the peak that remains after each sample.
const PEAK_DECAY: f64 = 15.0 / 16.0;
/// The target delay is the base RTT divided by this.
const TARGET_DIVISOR: u32 = 3;
/// The queue counts as empty below the target divided by this.
const EMPTY_QUEUE_DIVISOR: u32 = 4;
/// The range of fractions by which one sample above the target lowers the limit.
const MIN_DECREASE: f64 = 0.03;
const MAX_DECREASE: f64 = 0.25;
/// The limit stops growing at this multiple of the peak.
const MAX_HEADROOM: f64 = 1.25;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UpdateOutcome {
    Steering,
    /// The delay has not responded to the limit.
    GaveUp,
}

/// A limit that is in force and the lowest that it may go, in bytes.
#[derive(Debug, Clone, Copy)]
struct Applied {
    limit: f64,
    floor: f64,
}

#[derive(Debug, Default)]
pub(super) struct QueueLimit {
    applied: Option<Applied>,
    /// The most bytes in flight recently.
    peak: f64,
    /// The number of consecutive samples with a high delay.
    high_samples: u32,
    /// The time of the first of those samples, and the bytes delivered since.
    delivered: Option<(Instant, u64)>,
    paused_until: Option<Instant>,
}

impl QueueLimit {
    /// The most bytes that may be in flight.
    pub(super) fn bytes(&self) -> u64 {
        self.applied
            .map_or(u64::MAX, |applied| applied.limit as u64)
    }

    pub(super) fn record_in_flight(&mut self, bytes: u64) {
        self.peak = self.peak.max(bytes as f64);
    }

    pub(super) fn record_delivered(&mut self, bytes: u64) {
        self.delivered = self.delivered.map(|(since, total)| (since, total + bytes));
    }

    /// Applies a sample of the queueing delay. There should be one per round trip.
    pub(super) fn update(
        &mut self,
        delay: Duration,
        base_rtt: Duration,
        now: Instant,
    ) -> UpdateOutcome {
        let peak = self.peak;
        self.peak *= PEAK_DECAY;

        let target = (base_rtt / TARGET_DIVISOR).max(MIN_TARGET);
        let threshold = if self.applied.is_some() {
            target
        } else {
            (target * 2).max(MIN_STANDING_DELAY)
        };
        let is_high = delay > threshold && self.paused_until.is_none_or(|until| until <= now);
        self.high_samples = if is_high { self.high_samples + 1 } else { 0 };

        let Some(Applied { limit, floor }) = self.applied else {
            self.apply_if_queue_stands(peak, base_rtt, now);
            return UpdateOutcome::Steering;
        };
        if self.high_samples >= SAMPLES_TO_GIVE_UP {
            *self = Self {
                paused_until: Some(now + PAUSE),
                ..Self::default()
            };
            return UpdateOutcome::GaveUp;
        }

        // Half of the change that would reach the target, because its effect shows a round trip
        // late.
        let change = ((base_rtt + target).div_duration_f64(base_rtt + delay) - 1.0) / 2.0;
        let new_limit = if is_high {
            let factor = 1.0 + change.clamp(-MAX_DECREASE, -MIN_DECREASE);
            Some((limit.min(peak) * factor).max(floor))
        } else if limit <= floor && delay < target / EMPTY_QUEUE_DIVISOR {
            // The queue is empty, so what pushed the limit down was jitter, or traffic that has
            // ended.
            None
        } else if limit < peak * MAX_HEADROOM {
            Some(limit * (1.0 + change) + ADDITIVE_INCREASE)
        } else {
            Some(limit)
        };

        self.applied = new_limit.map(|limit| Applied { limit, floor });
        UpdateOutcome::Steering
    }

    fn apply_if_queue_stands(&mut self, peak: f64, base_rtt: Duration, now: Instant) {
        match self.delivered {
            Some((since, bytes)) if self.high_samples >= SAMPLES_TO_APPLY && since < now => {
                let per_rtt = bytes as f64 * base_rtt.div_duration_f64(now - since);
                let floor = (per_rtt * FLOOR_FRACTION).max(MIN_FLOOR);
                self.applied = Some(Applied {
                    limit: peak.max(floor),
                    floor,
                });
                self.high_samples = 0;
            }
            _ if self.high_samples <= 1 => self.delivered = Some((now, 0)),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RTT: Duration = Duration::from_millis(50);
    /// The bandwidth-delay product of the path, in bytes.
    const BDP: f64 = 600_000.0;

    /// Runs senders that would each keep `unlimited` bytes in flight, with `extra_delay` from other
    /// causes. Returns the senders' own queueing delay and the bytes in flight, for each round trip
    /// after the 50th.
    fn simulate(
        senders: usize,
        unlimited: f64,
        extra_delay: fn(u32) -> Duration,
    ) -> Vec<(Duration, f64)> {
        let mut limits: Vec<_> = (0..senders).map(|_| QueueLimit::default()).collect();
        let mut now = Instant::now();
        let mut previous_delay = Duration::ZERO;
        let round_trip = |round: u32| {
            let in_flight = |limit: &QueueLimit| unlimited.min(limit.bytes() as f64);
            let total: f64 = limits.iter().map(in_flight).sum();
            let delay = RTT.mul_f64((total / BDP - 1.0).max(0.0));
            now += RTT + delay;
            for limit in &mut limits {
                let bytes = in_flight(limit) as u64;
                limit.record_in_flight(bytes);
                limit.record_delivered(bytes);
                limit.update(previous_delay + extra_delay(round), RTT, now);
            }
            previous_delay = delay;
            (delay, total)
        };
        (0..400).map(round_trip).collect::<Vec<_>>().split_off(50)
    }

    #[test]
    fn several_senders_fill_the_link_but_not_its_queue() {
        for senders in [2, 3, 5] {
            for (delay, total) in simulate(senders, 2.2 * BDP / senders as f64, |_| Duration::ZERO)
            {
                assert!(
                    delay < RTT * 2 / 3 && total >= BDP,
                    "{senders} senders: {delay:?}, {total} bytes"
                );
            }
        }
    }

    #[test]
    fn jitter_and_other_traffic_do_not_starve_a_sender() {
        let average = |extra_delay: fn(u32) -> Duration| {
            let rounds = simulate(1, BDP, extra_delay);
            rounds.iter().map(|(_, total)| total / BDP).sum::<f64>() / rounds.len() as f64
        };
        let after_a_queue = |round: u32| {
            if round >= 20 && round.is_multiple_of(4) {
                Duration::ZERO
            } else {
                RTT
            }
        };
        assert!(average(after_a_queue) > 0.99, "jitter");
        assert!(average(|_| RTT) > 0.9, "a queue that others keep full");
    }
}
