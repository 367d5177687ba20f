//! Bytes arrive once and in order, or the session ends with an error. There is never a gap, a
//! repeat, or a missing end without an error.

use warren_testkit::load::SessionError;

use super::{Evidence, InvariantResult};

pub(super) fn check(evidence: &Evidence) -> InvariantResult {
    let damaged = evidence.sessions.iter().filter(|session| {
        matches!(
            session.outcome,
            Err(SessionError::Corrupted(_) | SessionError::Truncated(_))
        )
    });
    let violations = damaged.map(ToString::to_string);
    let summary = format!("{} sessions, every byte", evidence.sessions.len());
    InvariantResult::new(
        "bytes arrive once and in order, or the session ends with an error",
        summary,
        violations.collect(),
    )
}
