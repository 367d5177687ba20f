//! Session outcomes and their stable codes.

use std::collections::BTreeSet;

use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use strum::{EnumIter, IntoEnumIterator};
use warren_protocols::http::status_for_open_result;
use warren_tunnel::{OpenResult, ResetReason};

use crate::{REASON_INVALID_TOKEN, REASON_LOCKED, REASON_NOT_ALLOWED, REASON_TOKEN_EXPIRED};

/// The state of a session, or how it ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "&'static str", try_from = "String")]
pub enum SessionOutcome {
    Open,
    /// Both directions ended normally.
    Closed,
    /// The gateway closed the session between two transactions.
    Retired,
    /// The session was open, and was then reset.
    Reset(ResetReason),
    /// The session never reached its target.
    NotOpened(SessionFailure),
}

/// Why a session never reached its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, EnumIter)]
pub enum SessionFailure {
    /// The last agent that was tried rejected the session with this result.
    #[strum(disabled)]
    AgentRejected(OpenResult),
    /// The tunnel broke during the attempt. Early data may have reached the target.
    TunnelLost,
    /// The agent did not respond in time.
    AgentTimeout,
    /// No agent is connected and available.
    NoAgent,
    /// The group has no such resource.
    UnknownResource,
    /// The caller disconnected before the session opened.
    CallerDisconnected,
    /// The caller's address is not in the resource's allowed networks.
    CallerDenied,
    /// The gateway rejected the connection for this reason, before it looked for an agent.
    #[strum(disabled)]
    Rejected(RejectionReason),
    /// The gateway has reached its session limit.
    SessionLimit,
    /// The gateway is shutting down.
    Stopping,
}

/// Why the gateway rejected a connection before it looked for an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RejectionReason {
    /// The token is unknown or revoked.
    InvalidToken,
    /// The token has expired.
    TokenExpired,
    /// The caller has no grant for the resource.
    NotAllowed,
    /// An operator's lock applies.
    Locked,
    /// The code of a rejection that a listener has answered itself, and only records.
    Recorded(&'static str),
}

impl RejectionReason {
    const fn as_str(self) -> &'static str {
        match self {
            Self::InvalidToken => REASON_INVALID_TOKEN,
            Self::TokenExpired => REASON_TOKEN_EXPIRED,
            Self::NotAllowed => REASON_NOT_ALLOWED,
            Self::Locked => REASON_LOCKED,
            Self::Recorded(code) => code,
        }
    }

    fn http_status(self) -> StatusCode {
        match self {
            Self::InvalidToken | Self::TokenExpired => StatusCode::UNAUTHORIZED,
            Self::NotAllowed | Self::Locked => StatusCode::FORBIDDEN,
            Self::Recorded(_) => status_for_open_result(OpenResult::Denied),
        }
    }
}

impl SessionFailure {
    /// Returns the result for rejecting a session that arrived on a caller's or a peer gateway's
    /// tunnel.
    pub const fn open_result(self) -> OpenResult {
        match self {
            Self::AgentRejected(result) => result,
            Self::UnknownResource => OpenResult::Unknown,
            Self::CallerDenied | Self::Rejected(_) => OpenResult::Denied,
            Self::Stopping => OpenResult::Draining,
            Self::NoAgent | Self::SessionLimit => OpenResult::Busy,
            Self::TunnelLost | Self::AgentTimeout => OpenResult::AgentTimeout,
            Self::CallerDisconnected => OpenResult::Internal,
        }
    }

    /// Returns the status for the caller of an HTTP request, including `CONNECT`.
    pub fn http_status(self) -> StatusCode {
        match self {
            Self::Rejected(reason) => reason.http_status(),
            Self::CallerDenied => StatusCode::FORBIDDEN,
            Self::AgentTimeout => StatusCode::GATEWAY_TIMEOUT,
            _ => status_for_open_result(self.open_result()),
        }
    }

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::AgentRejected(OpenResult::Unknown) => "unknown_resource",
            Self::AgentRejected(result) => result.as_str(),
            Self::TunnelLost => "tunnel_lost",
            Self::AgentTimeout => "agent_timeout",
            Self::NoAgent => "no_agent_available",
            Self::UnknownResource => "unknown_resource",
            Self::CallerDisconnected => "caller_disconnected",
            Self::CallerDenied => "caller_denied",
            Self::Rejected(reason) => reason.as_str(),
            Self::SessionLimit => "session_limit",
            Self::Stopping => "stopping",
        }
    }
}

impl SessionOutcome {
    /// Returns the stable code for metrics, the API and the CLI.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Closed => "closed",
            Self::Retired => "retired",
            Self::Reset(reason) => reason.as_str(),
            Self::NotOpened(failure) => failure.as_str(),
        }
    }

    /// Returns whether the session failed to open or was reset. A caller that disconnects is not a
    /// failure.
    pub(crate) const fn is_failure(self) -> bool {
        !matches!(
            self,
            Self::Open
                | Self::Closed
                | Self::Retired
                | Self::Reset(ResetReason::CallerDisconnected)
                | Self::NotOpened(SessionFailure::CallerDisconnected)
        )
    }

    /// Returns whether an unauthenticated client can cause this outcome.
    pub(super) const fn is_rejection(self) -> bool {
        matches!(
            self,
            Self::NotOpened(SessionFailure::CallerDenied | SessionFailure::Rejected(_))
        )
    }

    /// Returns the codes of all final outcomes, except for [`SessionFailure::Rejected`].
    pub(crate) fn final_outcome_codes() -> BTreeSet<&'static str> {
        Self::final_outcomes().map(Self::as_str).collect()
    }

    fn final_outcomes() -> impl Iterator<Item = Self> {
        let failed = OpenResult::ALL
            .iter()
            .copied()
            .filter(|result| *result != OpenResult::Ok)
            .chain([OpenResult::Other(u8::MAX)])
            .map(SessionFailure::AgentRejected)
            .chain(SessionFailure::iter());
        let reset = ResetReason::ALL.iter().map(|reason| Self::Reset(*reason));
        failed
            .map(Self::NotOpened)
            .chain([Self::Closed, Self::Retired])
            .chain(reset)
    }
}

impl From<SessionOutcome> for &'static str {
    fn from(outcome: SessionOutcome) -> Self {
        outcome.as_str()
    }
}

/// A stored session outcome that this version does not know.
#[derive(Debug, thiserror::Error)]
#[error("unknown session outcome `{0}`")]
pub struct UnknownOutcome(String);

impl TryFrom<String> for SessionOutcome {
    type Error = UnknownOutcome;

    /// Parses a code. If several outcomes share it, returns the first.
    ///
    /// The codes of [`SessionFailure::Rejected`] do not parse. Rejections are never saved.
    fn try_from(code: String) -> Result<Self, UnknownOutcome> {
        Self::final_outcomes()
            .find(|end| end.as_str() == code)
            .ok_or(UnknownOutcome(code))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_outcome_code_is_documented() {
        let page = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../../docs/reference/status-codes.md"
        );
        let page = std::fs::read_to_string(page).unwrap();
        let ends = SessionOutcome::final_outcome_codes();
        assert!(
            ends.contains("closed") && ends.contains("no_agent_available") && !ends.contains("ok"),
            "{ends:?}"
        );
        for end in ends {
            assert!(
                page.contains(&format!("`{end}`")),
                "docs/reference/status-codes.md does not explain {end}"
            );
        }
    }
}
