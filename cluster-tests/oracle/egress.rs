//! No session or health check reaches a destination unless both the group config and the egress
//! policy allow it.

use super::{Evidence, InvariantResult};
use crate::chaos::callers::{CallerKind, SessionEnd};

pub(super) fn check(evidence: &Evidence) -> InvariantResult {
    let attempts = || {
        evidence
            .sessions
            .iter()
            .map(|(session, _)| session)
            .filter(|session| session.kind == CallerKind::Forbidden)
    };
    let mut violations: Vec<_> = attempts()
        .filter_map(|session| match &session.end {
            SessionEnd::Corrupted(what) => Some(format!("at {:.1?} {what}", session.started)),
            SessionEnd::Completed | SessionEnd::Lost(_) | SessionEnd::Truncated(_) => None,
        })
        .collect();
    if evidence.denied_connections > 0 {
        violations.push(format!(
            "{} connections reached a denied target",
            evidence.denied_connections
        ));
    }
    InvariantResult::new(
        "nothing reaches what the config or the egress policy denies",
        format!("{} tries", attempts().count()),
        violations,
    )
}
