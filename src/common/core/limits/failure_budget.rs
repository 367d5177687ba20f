//! Decides when a credential that has failed at a server may be tried again.
//!
//! Each suspension is twice as long as the last, up to an hour. Failed handshakes have no such
//! limit: MySQL forgets them only after a success, so any fixed rate would reach its threshold.

use std::time::{Duration, Instant};

use crate::group::timing::Timing;

/// The suspension after the second consecutive failure that may not happen again.
const SHORT_SUSPENSION: Duration = Duration::from_secs(5);
/// Keeps a deadline from overflowing.
const MAX_DOUBLINGS: u32 = 16;

/// A failed attempt that the server may count against the account or the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttemptFailure {
    /// The server has rejected the credential.
    Rejected,
    /// The server has rejected either the credential or only this request.
    Ambiguous,
    /// This side has ended the handshake, and will do so until somebody intervenes.
    Incompatible,
    /// The handshake broke off or timed out, which may not happen again.
    Abandoned,
}

/// The results of one credential at one server.
#[derive(Debug, Clone, Copy, Default)]
pub struct FailureBudget {
    accepted_at: Option<Instant>,
    rejections: u32,
    doubts: u32,
    /// The start and the length of the latest suspension since the last success.
    suspension: Option<(Instant, Duration)>,
}

impl FailureBudget {
    /// Returns the whole length of the suspension that is in effect, if any.
    pub fn suspension(&self, now: Instant) -> Option<Duration> {
        let (start, length) = self.suspension?;
        (now < start + length).then_some(length)
    }

    /// Returns when the latest attempt succeeded, or `None` if it did not.
    pub fn working_at(&self) -> Option<Instant> {
        self.accepted_at.filter(|_| self.suspension.is_none())
    }

    pub fn record_success(&mut self, now: Instant) {
        *self = Self {
            accepted_at: Some(now),
            ..Self::default()
        };
    }

    /// Returns the length of the suspension that is now in effect.
    pub fn record_failure(&mut self, failure: AttemptFailure, now: Instant) -> Duration {
        // Attempts that were already in progress say nothing new.
        if let Some(length) = self.suspension(now) {
            return length;
        }
        let timing = Timing::current();
        let long = timing.login_suspension;
        let (count, first, base) = match failure {
            // A password that has never worked is probably mistyped.
            AttemptFailure::Ambiguous if self.accepted_at.is_none() => {
                (&mut self.doubts, Duration::ZERO, timing.login_recheck_delay)
            }
            AttemptFailure::Ambiguous | AttemptFailure::Abandoned => {
                (&mut self.doubts, Duration::ZERO, SHORT_SUSPENSION)
            }
            // A server also rejects a correct password while its own directory is down.
            _ if self.accepted_at.is_some() => {
                (&mut self.rejections, timing.login_recheck_delay, long)
            }
            _ => (&mut self.rejections, long, long * 2),
        };
        let mut length = match count.checked_sub(1) {
            None => first,
            Some(doublings) => base * 2_u32.pow(doublings.min(MAX_DOUBLINGS)),
        };
        if matches!(
            failure,
            AttemptFailure::Rejected | AttemptFailure::Ambiguous
        ) {
            length = length.min(long);
        }
        *count += 1;
        self.suspension = Some((now, length));
        length
    }
}

#[cfg(test)]
mod tests {
    use super::{AttemptFailure::*, *};

    /// Returns the minutes at which a client that always fails is admitted, two attempts at a time.
    fn attempts(has_worked: bool, failure: AttemptFailure, minutes: u64) -> Vec<u64> {
        let start = Instant::now();
        let mut budget = FailureBudget::default();
        if has_worked {
            budget.record_failure(Rejected, start);
            budget.record_success(start);
        }
        let mut admitted = Vec::new();
        for minute in 0..minutes {
            let now = start + Duration::from_mins(minute);
            if budget.suspension(now).is_none() {
                admitted.push(minute);
                budget.record_failure(failure, now);
                budget.record_failure(failure, now);
            }
        }
        admitted
    }

    #[test]
    fn only_a_credential_that_has_worked_is_retried_within_an_hour() {
        assert_eq!(attempts(false, Rejected, 200), [0, 60, 120, 180]);
        assert_eq!(attempts(true, Rejected, 200), [0, 3, 63, 123, 183]);
    }

    #[test]
    fn three_agents_on_one_host_stay_below_the_limit_of_mysql_for_a_month() {
        for failure in [Incompatible, Abandoned] {
            assert!(3 * attempts(true, failure, 31 * 24 * 60).len() < 100);
        }
    }
}
