//! How a session ended, as the audit log and traces report it.

use std::io;

use serde::{Serialize, Serializer};
use warren_tunnel::{
    OpenResult, ResetReason,
    splice::{SpliceOutcome, SpliceReport},
};

/// How a session ended, if it has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionOutcome {
    Open,
    Closed,
    /// The gateway abandoned the session before the target was reached.
    Canceled,
    Rejected(OpenResult),
    Reset(ResetReason),
}

impl SessionOutcome {
    /// Returns the name that the audit log, log messages and traces use.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Closed => "closed",
            Self::Canceled => "cancelled",
            Self::Rejected(result) => result.as_str(),
            Self::Reset(reason) => reason.as_str(),
        }
    }
}

impl Serialize for SessionOutcome {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

/// A session's outcome and byte counts.
#[derive(Debug, Clone, Serialize)]
pub struct SessionSummary {
    pub outcome: SessionOutcome,
    #[serde(rename = "message")]
    pub detail: String,
    pub bytes_to_target: u64,
    pub bytes_to_caller: u64,
}

impl SessionSummary {
    /// Creates a summary without a message or any bytes.
    pub fn new(outcome: SessionOutcome) -> Self {
        Self {
            outcome,
            detail: String::new(),
            bytes_to_target: 0,
            bytes_to_caller: 0,
        }
    }

    /// Summarizes a session that was relayed to its end.
    pub fn from_report(report: &SpliceReport) -> Self {
        let (outcome, detail) = match &report.end {
            SpliceOutcome::Finished => (SessionOutcome::Closed, String::new()),
            SpliceOutcome::Session(reset) => {
                (SessionOutcome::Reset(reset.reason), reset.detail.clone())
            }
            SpliceOutcome::Socket(error) if error.kind() == io::ErrorKind::ConnectionRefused => (
                SessionOutcome::Rejected(OpenResult::Refused),
                error.to_string(),
            ),
            SpliceOutcome::Socket(error) => (
                SessionOutcome::Reset(ResetReason::TargetReset),
                error.to_string(),
            ),
        };

        Self {
            outcome,
            detail,
            bytes_to_target: report.to_socket,
            bytes_to_caller: report.from_socket,
        }
    }

    /// Summarizes a session that was rejected.
    pub fn rejected(result: OpenResult, detail: &str) -> Self {
        Self {
            detail: detail.to_owned(),
            ..Self::new(SessionOutcome::Rejected(result))
        }
    }

    /// Summarizes a session that is still open.
    pub fn in_progress(bytes_to_target: u64, bytes_to_caller: u64) -> Self {
        Self {
            bytes_to_target,
            bytes_to_caller,
            ..Self::new(SessionOutcome::Open)
        }
    }

    /// Returns whether the session failed. A disconnect by the caller is not a failure.
    pub fn is_failure(&self) -> bool {
        !matches!(
            self.outcome,
            SessionOutcome::Closed
                | SessionOutcome::Canceled
                | SessionOutcome::Reset(ResetReason::CallerDisconnected)
        )
    }

    pub fn canceled() -> Self {
        Self::new(SessionOutcome::Canceled)
    }
}
