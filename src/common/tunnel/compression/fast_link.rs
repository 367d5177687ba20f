//! Detects that a link is faster than the compressor, so that compression would slow it down.
//!
//! The rate of compressed data cannot show that, because it never exceeds the compressor's. So
//! whenever compression takes much of the time, the sender tries without it, and goes on that way
//! while it is at least as fast.

use std::time::{Duration, Instant};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// The compressor may be the bottleneck if it takes more than this fraction of the time.
const BUSY_FRACTION: u32 = 5;
/// Below this rate, in uncompressed bytes per second, the compressor only looks busy because its
/// thread has been waiting for a CPU.
const MIN_BUSY_RATE: f64 = 50e6;
/// The pause after a trial without compression. It doubles each time that a trial fails quickly.
const MIN_TRIAL_PAUSE: Duration = Duration::from_millis(200);
const MAX_TRIAL_PAUSE: Duration = Duration::from_secs(30);
/// A trial that lasts this long has succeeded, and has ended for another reason.
const TRIAL_SUCCESS_DURATION: Duration = Duration::from_secs(1);
/// After this long, the rate with compression is measured again.
const MAX_TRIAL_DURATION: Duration = Duration::from_secs(10);

/// Decides whether the sessions to one peer compress their data now.
#[derive(Debug, Default)]
pub(crate) struct FastLinkDetector {
    sample: Option<Sample>,
    trial: Option<Trial>,
    pause: Duration,
    paused_until: Option<Instant>,
}

#[derive(Debug)]
struct Sample {
    start: Instant,
    bytes: usize,
    busy: Duration,
}

/// A period without compression.
#[derive(Debug)]
struct Trial {
    start: Instant,
    /// The rate with compression, in uncompressed bytes per second.
    baseline: f64,
}

impl FastLinkDetector {
    pub(crate) fn should_compress(&self) -> bool {
        self.trial.is_none()
    }

    /// Records that encoding `len` bytes of a session's data took `busy`.
    pub(crate) fn record(&mut self, len: usize, busy: Duration, now: Instant) {
        let sample = self.sample.get_or_insert(Sample {
            start: now,
            bytes: 0,
            busy: Duration::ZERO,
        });
        sample.bytes += len;
        sample.busy += busy;

        let elapsed = now.saturating_duration_since(sample.start);
        if elapsed < SAMPLE_INTERVAL {
            return;
        }

        let rate = sample.bytes as f64 / elapsed.as_secs_f64();
        let is_busy = sample.busy > elapsed / BUSY_FRACTION && rate >= MIN_BUSY_RATE;
        self.sample = None;

        match &self.trial {
            None if is_busy && self.paused_until.is_none_or(|until| until <= now) => {
                self.trial = Some(Trial {
                    start: now,
                    baseline: rate,
                });
            }
            Some(trial) if rate < trial.baseline || now >= trial.start + MAX_TRIAL_DURATION => {
                // A trial that fails early is repeated less and less often.
                self.pause = if now < trial.start + TRIAL_SUCCESS_DURATION {
                    (self.pause * 2).clamp(MIN_TRIAL_PAUSE, MAX_TRIAL_PAUSE)
                } else {
                    Duration::ZERO
                };
                self.paused_until = Some(now + self.pause);
                self.trial = None;
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends for a minute over a link of `link_rate` bytes per second, with a compressor that takes
    /// 300 MB/s and has a ratio of 8. Returns the rate as a fraction of the best possible.
    fn simulate(link_rate: f64) -> f64 {
        const LEN: usize = 64 * 1024;
        let compressing = Duration::from_secs_f64(LEN as f64 / 300e6);
        let stored = Duration::from_secs_f64(LEN as f64 / link_rate);
        let compressed = compressing.max(stored / 8);
        let mut detector = FastLinkDetector::default();
        let start = Instant::now();
        let mut now = start;
        let mut blocks = 0;
        while now < start + Duration::from_secs(60) {
            let (busy, total) = if detector.should_compress() {
                (compressing, compressed)
            } else {
                (Duration::ZERO, stored)
            };
            now += total;
            blocks += 1;
            detector.record(LEN, busy, now);
        }
        (stored.min(compressed) * blocks).div_duration_f64(now - start)
    }

    #[test]
    fn stalled_thread_starts_no_trial() {
        let mut detector = FastLinkDetector::default();
        let start = Instant::now();
        detector.record(64 * 1024, Duration::ZERO, start);
        detector.record(64 * 1024, SAMPLE_INTERVAL, start + SAMPLE_INTERVAL);
        assert!(detector.should_compress());
    }

    #[test]
    fn rate_is_near_the_best_on_any_link() {
        for megabits in [2.0, 20.0, 100.0, 1_000.0, 2_000.0, 3_000.0, 10_000.0] {
            let fraction = simulate(megabits * 1e6 / 8.0);
            assert!(fraction > 0.97, "{megabits} Mbit/s: {fraction}");
        }
    }
}
