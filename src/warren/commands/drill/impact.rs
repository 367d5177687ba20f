//! Measures how an outage affects the drill's test sessions.

use std::time::{Duration, Instant};

/// Maximum number of distinct error messages that are recorded.
const MAX_REASONS: usize = 5;

/// Session statistics since a starting time.
#[derive(Debug, Clone)]
pub(super) struct ClientImpact {
    since: Instant,
    /// Time of the last successful open, or the starting time if there was none.
    last_success: Instant,
    pub(super) opened: u64,
    pub(super) failed: u64,
    /// Number of long-lived sessions that were interrupted.
    pub(super) interrupted: u64,
    pub(super) max_latency: Duration,
    /// Longest time without a successful open.
    pub(super) max_gap: Duration,
    /// Time from the start of the measurement until a newly started session first opened
    /// successfully.
    pub(super) failover_time: Option<Duration>,
    pub(super) reasons: Vec<String>,
}

impl ClientImpact {
    pub(super) fn new(since: Instant) -> Self {
        Self {
            since,
            last_success: since,
            opened: 0,
            failed: 0,
            interrupted: 0,
            max_latency: Duration::ZERO,
            max_gap: Duration::ZERO,
            failover_time: None,
            reasons: Vec::new(),
        }
    }

    pub(super) fn record_open(&mut self, started: Instant, now: Instant) {
        self.opened += 1;
        self.max_latency = self.max_latency.max(now.saturating_duration_since(started));
        if started >= self.since {
            self.failover_time
                .get_or_insert(now.saturating_duration_since(self.since));
        }
        self.update_gap(now);
        self.last_success = self.last_success.max(now);
    }

    pub(super) fn record_failure(&mut self, reason: String) {
        self.failed += 1;
        self.record_reason(reason);
    }

    pub(super) fn record_interruption(&mut self, reason: String) {
        self.interrupted += 1;
        self.record_reason(reason);
    }

    /// Includes the time since the last successful open in `max_gap`.
    pub(super) fn update_gap(&mut self, now: Instant) {
        self.max_gap = self
            .max_gap
            .max(now.saturating_duration_since(self.last_success));
    }

    /// Returns the first error, or a message if no session was opened at all.
    pub(super) fn first_problem(&self) -> Option<String> {
        match self.reasons.first() {
            Some(reason) => Some(reason.clone()),
            None if self.opened == 0 => Some("no session was opened within one second".to_owned()),
            None => None,
        }
    }

    fn record_reason(&mut self, reason: String) {
        if self.reasons.len() < MAX_REASONS && !self.reasons.contains(&reason) {
            self.reasons.push(reason);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn max_gap_includes_start_and_end_of_period() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut impact = ClientImpact::new(at(100));
        // A session that began before the outage does not count toward the failover time.
        impact.record_open(at(50), at(110));
        assert_eq!(
            (impact.failover_time, impact.max_gap),
            (None, Duration::from_millis(10))
        );
        impact.record_failure("refused".into());
        impact.record_failure("refused".into());
        impact.record_open(at(300), at(350));
        impact.record_open(at(320), at(340));
        assert_eq!(impact.failover_time, Some(Duration::from_millis(250)));
        assert_eq!(
            (impact.max_gap, impact.max_latency),
            (Duration::from_millis(240), Duration::from_millis(60))
        );
        impact.update_gap(at(900));
        assert_eq!(impact.max_gap, Duration::from_millis(550));
        assert_eq!(
            (impact.opened, impact.failed, impact.reasons.len()),
            (3, 2, 1)
        );
    }
}
