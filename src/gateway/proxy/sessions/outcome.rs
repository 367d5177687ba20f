//! Session outcomes and their stable codes.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use warren_tunnel::{OpenResult, ResetReason};

/// The state of a session, or how it ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "&'static str", try_from = "String")]
pub enum Outcome {
    Open,
    /// Both directions ended normally.
    Closed,
    /// The session was open, and was then reset.
    Cut(ResetReason),
    /// The session never reached its target.
    NotOpened(Failure),
}

/// Why a session never reached its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// The last agent that was tried rejected the session with this result.
    Answered(OpenResult),
    /// The tunnel broke during the attempt. Early data may have reached the target.
    TunnelLost,
    /// The agent did not respond in time.
    NoAnswer,
    /// No agent is connected and available.
    NoMember,
    /// The group has no such resource.
    UnknownResource,
    /// The caller disconnected first.
    CallerGone,
    /// The caller's address is not in the resource's allowed networks.
    CallerDenied,
    /// The gateway rejected the connection for this reason, before it looked for an agent.
    Rejected(&'static str),
    /// The gateway has reached its session limit.
    GatewayFull,
    /// The gateway is shutting down.
    Stopping,
}

impl Failure {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Answered(OpenResult::Unknown) => "unknown_resource",
            Self::Answered(result) => result.as_str(),
            Self::TunnelLost => "tunnel_lost",
            Self::NoAnswer => "agent_timeout",
            Self::NoMember => "no_agent_available",
            Self::UnknownResource => "unknown_resource",
            Self::CallerGone => "caller_disconnected",
            Self::CallerDenied => "caller_denied",
            Self::Rejected(reason) => reason,
            Self::GatewayFull => "session_limit",
            Self::Stopping => "stopping",
        }
    }
}

impl Outcome {
    /// Returns the stable code for metrics, the API and the CLI.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Closed => "closed",
            Self::Cut(reason) => reason.as_str(),
            Self::NotOpened(failure) => failure.as_str(),
        }
    }

    /// Returns whether the session failed to open or was reset.
    pub(crate) const fn is_failure(self) -> bool {
        !matches!(self, Self::Open | Self::Closed)
    }

    /// Returns whether an unauthenticated client can cause this outcome.
    pub(super) const fn is_rejection(self) -> bool {
        matches!(self, Self::NotOpened(Failure::CallerDenied | Failure::Rejected(_)))
    }

    /// Returns the codes of all final outcomes, except for rejections with a custom reason.
    pub(crate) fn ends() -> BTreeSet<&'static str> {
        Self::all_ends().map(Self::as_str).collect()
    }

    fn all_ends() -> impl Iterator<Item = Self> {
        let refused = OpenResult::ALL.iter().filter(|result| **result != OpenResult::Ok);
        let failed = refused.map(|result| Failure::Answered(*result)).chain([
            Failure::Answered(OpenResult::Other(u8::MAX)),
            Failure::TunnelLost,
            Failure::NoAnswer,
            Failure::NoMember,
            Failure::UnknownResource,
            Failure::CallerGone,
            Failure::CallerDenied,
            Failure::GatewayFull,
            Failure::Stopping,
        ]);
        let cut = ResetReason::ALL.iter().map(|reason| Self::Cut(*reason));
        failed.map(Self::NotOpened).chain(cut).chain([Self::Closed])
    }
}

impl From<Outcome> for &'static str {
    fn from(outcome: Outcome) -> Self {
        outcome.as_str()
    }
}

/// A stored session outcome that this version does not know.
#[derive(Debug, thiserror::Error)]
#[error("unknown session outcome `{0}`")]
pub struct UnknownOutcome(String);

impl TryFrom<String> for Outcome {
    type Error = UnknownOutcome;

    /// Parses a code. If several outcomes share it, returns the first.
    fn try_from(word: String) -> Result<Self, UnknownOutcome> {
        Self::all_ends().find(|end| end.as_str() == word).ok_or(UnknownOutcome(word))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_end_is_explained() {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/status-codes.md");
        let page = std::fs::read_to_string(page).unwrap();
        let ends = Outcome::ends();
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
