//! Tracks collector outages so that only their start and end are logged, and classifies export
//! errors.

use std::{error::Error, time::Instant};

use tonic::{Code, Status};

/// Tracks whether the collector is down, so that each outage is logged only once.
#[derive(Debug, Default)]
pub(super) struct OutageTracker(Option<Outage>);

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Outage {
    pub(super) since: Instant,
    /// Number of spans that were dropped meanwhile.
    pub(super) dropped: u64,
}

impl OutageTracker {
    /// Returns whether this failure starts an outage.
    pub(super) fn record_failure(&mut self, now: Instant) -> bool {
        let is_new = self.0.is_none();
        self.0.get_or_insert(Outage {
            since: now,
            dropped: 0,
        });
        is_new
    }

    /// Counts spans that were dropped during the outage.
    pub(super) fn record_dropped(&mut self, spans: u64) {
        if let Some(outage) = &mut self.0 {
            outage.dropped += spans;
        }
    }

    /// Returns the outage that this success ends, if there was one.
    pub(super) fn record_success(&mut self) -> Option<Outage> {
        self.0.take()
    }
}

/// Returns whether a failed export may succeed later: after a transport error, or a status code
/// that the OTLP specification lists as retryable.
pub(super) fn is_retryable_status(status: &Status) -> bool {
    let is_transient = matches!(
        status.code(),
        Code::Cancelled
            | Code::DeadlineExceeded
            | Code::Aborted
            | Code::OutOfRange
            | Code::Unavailable
            | Code::DataLoss
            | Code::ResourceExhausted
    );
    is_transient || status.source().is_some()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn outage_start_and_end_are_reported_once() {
        let mut tracker = OutageTracker::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(tracker.record_success(), None);
        assert!(tracker.record_failure(at(1)));
        assert!(!tracker.record_failure(at(2)));
        tracker.record_dropped(512);
        tracker.record_dropped(3);
        assert!(!tracker.record_failure(at(3)));
        assert_eq!(
            tracker.record_success(),
            Some(Outage {
                since: at(1),
                dropped: 515
            })
        );
        assert_eq!(tracker.record_success(), None);
        assert!(tracker.record_failure(at(63)), "a new outage is reported");
    }

    #[test]
    fn only_transient_errors_are_retryable() {
        assert!(
            is_retryable_status(&Status::unavailable(""))
                && is_retryable_status(&Status::deadline_exceeded(""))
        );
        for permanent in [
            Status::invalid_argument(""),
            Status::unauthenticated(""),
            Status::unimplemented(""),
        ] {
            assert!(!is_retryable_status(&permanent), "{permanent}");
        }
        let broken = Status::from_error(Box::new(std::io::Error::other("connection reset")));
        assert!(is_retryable_status(&broken), "{broken:?}");
    }
}
