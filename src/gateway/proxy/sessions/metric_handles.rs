//! Per-group handles to the session metrics.

use std::{fmt, sync::Arc, time::Duration};

use metrics::{Counter, Histogram, counter, histogram};

use super::SessionOutcome;
use crate::metrics::{SESSION_BYTES_TOTAL, SESSION_OPEN_DURATION, SESSIONS_TOTAL};

const CLOSED: &str = SessionOutcome::Closed.as_str();

/// Handles to one group's session metrics, which saves a registry lookup for each session.
pub struct SessionMeters {
    /// The group's name.
    pub(crate) label: Arc<str>,
    open_duration: Histogram,
    /// The counter of normally closed sessions, which is the most common result.
    closed: Counter,
    up: Counter,
    down: Counter,
}

impl SessionMeters {
    pub fn for_group(label: Arc<str>) -> Arc<Self> {
        let group = || label.to_string();
        let bytes =
            |direction| counter!(SESSION_BYTES_TOTAL, "group" => group(), "direction" => direction);
        // Register every result up front. `rate()` misses the first increment of a new series.
        for result in SessionOutcome::terminal_outcome_codes() {
            counter!(SESSIONS_TOTAL, "group" => group(), "result" => result).increment(0);
        }
        Arc::new(Self {
            open_duration: histogram!(SESSION_OPEN_DURATION, "group" => group()),
            closed: counter!(SESSIONS_TOTAL, "group" => group(), "result" => CLOSED),
            up: bytes("to_target"),
            down: bytes("to_caller"),
            label,
        })
    }

    /// Records how long a caller waited until its target was reached.
    pub(crate) fn record_open_duration(&self, elapsed: Duration) {
        self.open_duration.record(elapsed);
    }

    pub(crate) fn count_ended(&self, result: &'static str) {
        if result == CLOSED {
            self.closed.increment(1);
        } else {
            counter!(SESSIONS_TOTAL, "group" => self.label.to_string(), "result" => result)
                .increment(1);
        }
    }

    /// Adds the bytes sent to the target (`up`) and to the caller (`down`).
    pub(crate) fn add_bytes(&self, up: u64, down: u64) {
        self.up.increment(up);
        self.down.increment(down);
    }
}

impl fmt::Debug for SessionMeters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SessionMeters")
            .field("label", &self.label)
            .finish_non_exhaustive()
    }
}
