//! How a session ended, as the audit log and traces report it.

use warren_tunnel::{
    OpenResult, ResetReason,
    splice::{SpliceOutcome, SpliceReport},
};

/// The outcome of a session that the gateway abandoned before the target was reached.
const CANCELED: &str = "cancelled";

pub const CLOSED: &str = "closed";

/// A session's outcome and byte counts.
#[derive(Debug, Clone, Default, serde::Serialize)]
pub struct SessionSummary {
    pub outcome: &'static str,
    #[serde(rename = "message")]
    pub detail: String,
    pub bytes_to_target: u64,
    pub bytes_to_caller: u64,
}

impl SessionSummary {
    /// Summarizes a session that was relayed to its end.
    pub fn from_report(report: &SpliceReport) -> Self {
        let (outcome, detail) = match &report.end {
            SpliceOutcome::Finished => (CLOSED, String::new()),
            SpliceOutcome::Session(reset) => (reset.reason.as_str(), reset.detail.clone()),
            SpliceOutcome::Socket(error)
                if error.kind() == std::io::ErrorKind::ConnectionRefused =>
            {
                (OpenResult::Refused.as_str(), error.to_string())
            }
            SpliceOutcome::Socket(error) => (ResetReason::TargetReset.as_str(), error.to_string()),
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
            outcome: result.as_str(),
            detail: detail.to_owned(),
            ..Self::default()
        }
    }

    /// Summarizes a session that is still open.
    pub fn in_progress(bytes_to_target: u64, bytes_to_caller: u64) -> Self {
        Self {
            outcome: "open",
            bytes_to_target,
            bytes_to_caller,
            ..Self::default()
        }
    }

    /// Returns whether the session failed. A disconnect by the caller is not a failure.
    pub fn is_failure(&self) -> bool {
        ![CLOSED, CANCELED, ResetReason::CallerDisconnected.as_str()].contains(&self.outcome)
    }

    pub fn canceled() -> Self {
        Self {
            outcome: CANCELED,
            ..Self::default()
        }
    }
}
