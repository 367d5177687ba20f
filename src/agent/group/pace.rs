//! Estimates disk write latency, so that a member with a slow disk is not mistaken for a dead one.

use std::time::{Duration, Instant};

/// Number of recent writes that the estimate uses.
const WRITES: usize = 8;
/// Samples are discarded after this long without a write.
const LATELY: Duration = Duration::from_secs(60);
/// Samples are capped at this latency. A leader with a slower disk gets replaced.
const SLOWEST: Duration = Duration::from_secs(1);

/// The durations of the most recent writes.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Pace {
    took: [Duration; WRITES],
    next: usize,
    last: Option<Instant>,
}

impl Pace {
    pub(crate) fn wrote(&mut self, took: Duration, now: Instant) {
        if self.last.is_some_and(|last| now.duration_since(last) > LATELY) {
            *self = Self::default();
        }
        self.took[self.next] = took.min(SLOWEST);
        (self.next, self.last) = ((self.next + 1) % WRITES, Some(now));
    }

    /// Returns the second highest recent latency, which ignores a single outlier. Returns zero without recent
    /// writes.
    pub(crate) fn slow(&self, now: Instant) -> Duration {
        if self.last.is_none_or(|last| now.duration_since(last) > LATELY) {
            return Duration::ZERO;
        }
        let mut took = self.took;
        took.sort_unstable();
        took[WRITES - 2]
    }
}

/// Returns how long a write takes to reach a majority. `own` is the leader's latency, `others` are those of
/// the other voters, and `majority` includes the leader.
pub(crate) fn of_majority(own: Duration, mut others: Vec<Duration>, majority: usize) -> Duration {
    others.sort_unstable();
    let needed = majority.checked_sub(2).and_then(|last| others.get(last).copied());
    own.max(needed.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn a_disk_is_slow_while_several_writes_of_late_were() {
        let (mut pace, start) = (Pace::default(), Instant::now());
        pace.wrote(ms(800), start);
        pace.wrote(ms(10), start);
        assert_eq!(pace.slow(start), ms(10), "a single outlier is ignored");
        pace.wrote(ms(700), start);
        assert_eq!(pace.slow(start), ms(700));
        assert_eq!(pace.slow(start + LATELY * 2), ms(0), "old samples expire");
        (0..WRITES).for_each(|_| pace.wrote(ms(10), start));
        assert_eq!(pace.slow(start), ms(10));
        (0..2).for_each(|_| pace.wrote(ms(3_600_000), start));
        assert_eq!(pace.slow(start), SLOWEST, "samples are capped");
    }

    #[test]
    fn one_slow_member_of_three_does_not_count() {
        assert_eq!(of_majority(ms(5), vec![ms(2_000), ms(7)], 2), ms(7));
        assert_eq!(of_majority(ms(5), vec![ms(2_000), ms(900)], 2), ms(900));
        assert_eq!(of_majority(ms(50), vec![ms(1), ms(2)], 2), ms(50), "the leader writes as well");
        assert_eq!(of_majority(ms(5), vec![ms(9), ms(8), ms(1), ms(2)], 3), ms(5));
        assert_eq!(of_majority(ms(5), vec![], 1), ms(5));
    }
}
