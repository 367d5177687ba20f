//! Decides which time is safe for irreversible actions, such as deleting expired records.
//!
//! Refusing a credential by a wrong clock ends when the clock is corrected, but deleting it does
//! not. The trusted time therefore advances with the monotonic clock, and is never later than the
//! wall clock. It follows a jump forward only after the new time has lasted for [`SETTLE_TIME`],
//! and only as far as other hosts agree. Time that passes while no process runs looks like a jump,
//! and so does the correction of a clock that was set back.

use std::time::{Duration, Instant};

/// How long a new time must last before it is trusted. It passes between daily restarts, and
/// within a working day.
pub const SETTLE_TIME: Duration = Duration::from_secs(6 * 3_600);
/// A smaller difference is not a jump, in seconds. It covers drift and a restart.
pub const TOLERANCE_S: u64 = 300;

/// Compares a wall clock with the monotonic clock. All times are Unix times in seconds.
#[derive(Debug, Clone)]
pub struct TrustedClock {
    trusted: ClockAnchor,
    /// The wall clock's first reading after its latest jump.
    steady: ClockAnchor,
}

/// The result of [`TrustedClock::observe`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockReading {
    /// The time by which records may be deleted.
    pub trusted_s: u64,
    pub wall_s: u64,
    /// The wall clock has not jumped since this time, so the age of a newer record is real.
    pub steady_since_s: u64,
}

/// A wall time, and the instant at which it applied.
#[derive(Debug, Clone, Copy)]
struct ClockAnchor {
    time_s: u64,
    at: Instant,
}

impl TrustedClock {
    /// Starts from `saved_s`, which is the last trusted time of an earlier process, or else
    /// `wall_s`.
    pub const fn new(saved_s: u64, wall_s: u64, now: Instant) -> Self {
        Self {
            trusted: ClockAnchor::new(saved_s, now),
            steady: ClockAnchor::new(wall_s, now),
        }
    }

    /// Records a reading of the wall clock. `others_s` is a recent time by other hosts' clocks. It
    /// can keep a jump from being trusted, but can neither stop nor advance the trusted time.
    pub fn observe(&mut self, wall_s: u64, others_s: Option<u64>, now: Instant) -> ClockReading {
        if wall_s.abs_diff(self.steady.time_at(now)) > TOLERANCE_S {
            self.steady = ClockAnchor::new(wall_s, now);
        }

        let expected_s = self.trusted.time_at(now);
        let agreed_s = others_s.unwrap_or(wall_s).min(wall_s);
        if wall_s < expected_s {
            self.trusted = ClockAnchor::new(wall_s, now);
        } else if agreed_s > expected_s && now.duration_since(self.steady.at) >= SETTLE_TIME {
            self.trusted = ClockAnchor::new(agreed_s, now);
        }

        // The tolerance does not move the anchor, so that small steps cannot add up.
        let expected_s = self.trusted.time_at(now);
        let is_plausible = wall_s.abs_diff(expected_s) <= TOLERANCE_S;
        ClockReading {
            trusted_s: if is_plausible { wall_s } else { expected_s },
            wall_s,
            steady_since_s: self.steady.time_s,
        }
    }
}

impl ClockReading {
    /// Whether the wall clock is further ahead than can be trusted yet.
    pub const fn is_in_doubt(&self) -> bool {
        self.wall_s.saturating_sub(self.trusted_s) > TOLERANCE_S
    }
}

impl ClockAnchor {
    const fn new(time_s: u64, at: Instant) -> Self {
        Self { time_s, at }
    }

    fn time_at(self, now: Instant) -> u64 {
        self.time_s
            .saturating_add(now.duration_since(self.at).as_secs())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_S: u64 = 1_800_000_000;
    const SETTLE_S: u64 = SETTLE_TIME.as_secs();
    const YEAR_S: i64 = 365 * 86_400;

    /// Starts a clock that is off by `error_s`. The result takes the elapsed time and the errors of
    /// the wall clock and of the other hosts, and returns the error of the trusted time.
    fn start(error_s: i64) -> impl FnMut(u64, i64, Option<i64>) -> i64 {
        let started = Instant::now();
        let mut clock = TrustedClock::new(START_S, START_S.saturating_add_signed(error_s), started);
        move |elapsed_s, error_s, others_error_s| {
            let real_s = START_S + elapsed_s;
            let reading = clock.observe(
                real_s.saturating_add_signed(error_s),
                others_error_s.map(|error_s| real_s.saturating_add_signed(error_s)),
                started + Duration::from_secs(elapsed_s),
            );
            reading.trusted_s as i64 - real_s as i64
        }
    }

    #[test]
    fn jump_is_trusted_only_after_it_has_lasted() {
        let mut observe = start(0);
        assert_eq!(observe(2 * SETTLE_S, 0, None), 0);
        assert_eq!(observe(3 * SETTLE_S, YEAR_S, None), 0);
        assert_eq!(observe(3 * SETTLE_S + 130, 0, None), 0);
        assert_eq!(
            observe(4 * SETTLE_S, YEAR_S, None),
            0,
            "the wait starts over"
        );
        assert_eq!(observe(5 * SETTLE_S - 1, YEAR_S, None), 0);
        assert_eq!(observe(5 * SETTLE_S, YEAR_S, None), YEAR_S);
    }

    #[test]
    fn start_under_a_wrong_clock_is_a_jump() {
        let mut observe = start(YEAR_S);
        assert_eq!(observe(0, YEAR_S, None), 0);
        assert_eq!(observe(SETTLE_S, YEAR_S, None), YEAR_S);
    }

    #[test]
    fn jump_is_not_trusted_while_other_hosts_disagree() {
        let mut observe = start(YEAR_S);
        assert_eq!(observe(SETTLE_S, YEAR_S, Some(0)), 0);
        assert_eq!(observe(2 * SETTLE_S, YEAR_S, Some(-YEAR_S)), 0);
        assert_eq!(observe(3 * SETTLE_S, YEAR_S, Some(2 * YEAR_S)), YEAR_S);
    }

    #[test]
    fn correction_of_a_clock_that_was_set_back_is_a_jump() {
        let mut observe = start(0);
        assert_eq!(observe(SETTLE_S, -YEAR_S, None), -YEAR_S);
        // What was created in between looks a year old now.
        assert_eq!(observe(SETTLE_S + 130, 0, None), -YEAR_S);
        assert_eq!(observe(2 * SETTLE_S + 130, 0, None), 0);
    }

    #[test]
    fn small_steps_do_not_add_up() {
        let mut observe = start(0);
        assert_eq!(observe(1, 200, None), 200);
        assert_eq!(observe(2, 400, None), 0);
    }
}
