//! Measures how long this side's packets wait in the path's queues, from the peer's clock in its
//! pongs.
//!
//! The RTT would include the queues of the other direction, which this side cannot drain. The
//! clocks need not agree, because only the excess over the lowest sample counts (RFC 6817, section
//! 3.2.1).

use std::time::{Duration, Instant};

/// The lowest sample rises by one part in this many of the elapsed time, which exceeds the drift of
/// clocks.
const DRIFT_DIVISOR: i64 = 4096;

#[derive(Debug, Default)]
pub(super) struct QueueDelayMeter {
    epoch: Option<Instant>,
    /// The lowest one-way delay, including the offset between the clocks, and when it was updated.
    /// Both are in microseconds.
    base: Option<(i64, i64)>,
}

impl QueueDelayMeter {
    /// This side's clock, in microseconds since its first use.
    pub(super) fn clock_us(&mut self, now: Instant) -> u64 {
        now.saturating_duration_since(*self.epoch.get_or_insert(now))
            .as_micros() as u64
    }

    /// Returns the queueing delay of the ping that the peer answered at `peer_clock_us`.
    pub(super) fn measure(&mut self, peer_clock_us: u64, rtt: Duration, now: Instant) -> Duration {
        let now_us = self.clock_us(now) as i64;
        let delay = (peer_clock_us as i64).wrapping_sub(now_us - rtt.as_micros() as i64);
        let aged = self
            .base
            .map(|(base, at)| base.saturating_add((now_us - at) / DRIFT_DIVISOR));
        let base = aged.map_or(delay, |base| base.min(delay));
        self.base = Some((base, now_us));
        Duration::from_micros(delay.abs_diff(base)).min(rtt)
    }

    /// Forgets the lowest sample, because the route may have become longer.
    pub(super) fn reset(&mut self) {
        self.base = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_sending_direction_counts_and_clock_drift_does_not() {
        let start = Instant::now();
        let mut meter = QueueDelayMeter::default();
        for (seconds, outbound_ms, inbound_ms, expected_ms) in [
            (0, 25, 25, 0),
            (1, 25, 125, 0),
            (2, 55, 25, 29),
            (1000, 25, 25, 0),
        ] {
            // The peer's clock is an hour ahead, and gains 100 ppm.
            let peer_clock_us = 3_600_000_000 + seconds * 1_000_100 + outbound_ms * 1000;
            let rtt = Duration::from_millis(outbound_ms + inbound_ms);
            let delay = meter.measure(
                peer_clock_us,
                rtt,
                start + Duration::from_secs(seconds) + rtt,
            );
            assert_eq!(delay.as_millis(), expected_ms, "after {seconds} s");
        }
    }
}
