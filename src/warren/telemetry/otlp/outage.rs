//! Tracks collector outages so that only their start and end are logged, and classifies export
//! errors.

use std::{
    error::Error,
    time::{Duration, Instant},
};

use tonic::{Code, Status};

/// Tracks whether the collector is down, so that each outage is logged only once.
#[derive(Debug, Default)]
pub(super) enum OutageTracker {
    #[default]
    Healthy,
    Down {
        since: Instant,
        dropped: u64,
    },
}

/// A change that should be logged.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum OutageEvent {
    Started,
    Ended { duration: Duration, dropped: u64 },
}

impl OutageTracker {
    pub(super) fn record_failure(&mut self, now: Instant) -> Option<OutageEvent> {
        if matches!(self, Self::Down { .. }) {
            return None;
        }
        *self = Self::Down {
            since: now,
            dropped: 0,
        };
        Some(OutageEvent::Started)
    }

    /// Counts spans that were dropped during the outage.
    pub(super) fn record_dropped(&mut self, spans: u64) {
        if let Self::Down { dropped, .. } = self {
            *dropped += spans;
        }
    }

    pub(super) fn record_success(&mut self, now: Instant) -> Option<OutageEvent> {
        match std::mem::take(self) {
            Self::Healthy => None,
            Self::Down { since, dropped } => Some(OutageEvent::Ended {
                duration: now - since,
                dropped,
            }),
        }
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
    use super::*;

    #[test]
    fn outage_start_and_end_are_reported_once() {
        let mut tracker = OutageTracker::default();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(tracker.record_success(at(0)), None);
        assert_eq!(tracker.record_failure(at(1)), Some(OutageEvent::Started));
        assert_eq!(tracker.record_failure(at(2)), None);
        tracker.record_dropped(512);
        tracker.record_dropped(3);
        assert_eq!(tracker.record_failure(at(3)), None);
        assert_eq!(
            tracker.record_success(at(61)),
            Some(OutageEvent::Ended {
                duration: Duration::from_secs(60),
                dropped: 515
            })
        );
        assert_eq!(tracker.record_success(at(62)), None);
        assert_eq!(
            tracker.record_failure(at(63)),
            Some(OutageEvent::Started),
            "a new outage is reported"
        );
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
