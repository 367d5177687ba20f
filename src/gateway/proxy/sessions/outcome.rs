//! The state of a session, or how it ended.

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
    /// The session was open, and was cut.
    Cut(ResetReason),
    /// No member connected the session to its target.
    NotOpened(Failure),
}

/// Why a session was never open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// The answer of the last member that was asked.
    Answered(OpenResult),
    /// The tunnel broke while bytes of the caller were on their way: they may have reached the target.
    TunnelLost,
    /// The member did not answer in time.
    NoAnswer,
    /// No member has a tunnel, or none may take sessions.
    NoMember,
    /// The group has no such resource.
    UnknownResource,
    /// The caller went away first.
    CallerGone,
    /// The resource does not admit callers from this address.
    CallerDenied,
    /// The gateway rejected the connection for this reason, before it looked for an agent.
    Rejected(&'static str),
    /// The gateway holds as many sessions as it may.
    GatewayFull,
    /// The gateway stops.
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
    /// One word for metrics, the API and the CLI.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Closed => "closed",
            Self::Cut(reason) => reason.as_str(),
            Self::NotOpened(failure) => failure.as_str(),
        }
    }

    /// Whether the session was never open, or was cut.
    pub(crate) const fn is_failure(self) -> bool {
        !matches!(self, Self::Open | Self::Closed)
    }

    /// Whether anyone on the network can cause this outcome.
    pub(super) const fn is_rejection(self) -> bool {
        matches!(self, Self::NotOpened(Failure::CallerDenied | Failure::Rejected(_)))
    }

    /// Every word for the end of a session.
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

    /// Several ends can have the same word. This returns the first of them.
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
