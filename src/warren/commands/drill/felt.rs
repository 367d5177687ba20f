//! Measures how an outage affects the drill's test sessions.

use std::time::{Duration, Instant};

/// Maximum number of distinct error messages that are recorded.
const REASONS_MAX: usize = 5;

/// Session statistics since a starting time.
#[derive(Debug, Clone)]
pub(super) struct Felt {
    since: Instant,
    /// Time of the last successful open, or the starting time if there was none.
    last: Instant,
    pub(super) opened: u64,
    pub(super) failed: u64,
    /// Number of long-lived sessions that were interrupted.
    pub(super) cut: u64,
    pub(super) slowest: Duration,
    /// Longest time without a successful open.
    pub(super) gap: Duration,
    /// Time from the start until the first successful open of a session that began after the start.
    pub(super) next: Option<Duration>,
    pub(super) reasons: Vec<String>,
}

impl Felt {
    pub(super) fn new(since: Instant) -> Self {
        Self {
            since,
            last: since,
            opened: 0,
            failed: 0,
            cut: 0,
            slowest: Duration::ZERO,
            gap: Duration::ZERO,
            next: None,
            reasons: Vec::new(),
        }
    }

    pub(super) fn opened(&mut self, began: Instant, now: Instant) {
        self.opened += 1;
        self.slowest = self.slowest.max(now.saturating_duration_since(began));
        if began >= self.since {
            self.next.get_or_insert(now.saturating_duration_since(self.since));
        }
        self.end(now);
        self.last = self.last.max(now);
    }

    pub(super) fn failed(&mut self, why: String) {
        self.failed += 1;
        self.note(why);
    }

    pub(super) fn cut(&mut self, why: String) {
        self.cut += 1;
        self.note(why);
    }

    /// Includes the time since the last successful open in `max_gap`.
    pub(super) fn end(&mut self, now: Instant) {
        self.gap = self.gap.max(now.saturating_duration_since(self.last));
    }

    /// Returns the first error, or a message if no session was opened at all.
    pub(super) fn trouble(&self) -> Option<String> {
        match self.reasons.first() {
            Some(why) => Some(why.clone()),
            None if self.opened == 0 => Some("no session was opened within one second".to_owned()),
            None => None,
        }
    }

    fn note(&mut self, why: String) {
        if self.reasons.len() < REASONS_MAX && !self.reasons.contains(&why) {
            self.reasons.push(why);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_time_without_a_success_counts_at_both_ends() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut felt = Felt::new(at(100));
        // A session that began before the outage does not count toward the failover time.
        felt.opened(at(50), at(110));
        assert_eq!((felt.next, felt.gap), (None, Duration::from_millis(10)));
        felt.failed("refused".into());
        felt.failed("refused".into());
        felt.opened(at(300), at(350));
        felt.opened(at(320), at(340));
        assert_eq!(felt.next, Some(Duration::from_millis(250)));
        assert_eq!((felt.gap, felt.slowest), (Duration::from_millis(240), Duration::from_millis(60)));
        felt.end(at(900));
        assert_eq!(felt.gap, Duration::from_millis(550));
        assert_eq!((felt.opened, felt.failed, felt.reasons.len()), (3, 2, 1));
    }
}
