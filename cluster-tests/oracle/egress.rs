//! No session or health check reaches a destination unless both the group config and the egress
//! policy allow it.

use super::{Evidence, InvariantResult};

pub(super) fn check(evidence: &Evidence) -> InvariantResult {
    let served = evidence
        .denied_sessions
        .iter()
        .filter(|session| session.outcome.is_err());
    let mut violations: Vec<_> = served.map(ToString::to_string).collect();
    if evidence.denied_connections > 0 {
        violations.push(format!(
            "{} connections reached a denied target",
            evidence.denied_connections
        ));
    }
    InvariantResult::new(
        "nothing reaches what the config or the egress policy denies",
        format!("{} tries", evidence.denied_sessions.len()),
        violations,
    )
}
