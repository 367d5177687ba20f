//! Bytes arrive once and in order, or the session ends with an error. There is never a gap, a
//! repeat, or a missing end without an error.

use super::{Evidence, InvariantResult};
use crate::chaos::callers::{CallerKind, CallerSession, SessionEnd};

pub(super) fn check(evidence: &Evidence) -> InvariantResult {
    let sessions = || {
        evidence
            .sessions
            .iter()
            .map(|(session, _)| session)
            .filter(|session| session.kind != CallerKind::Forbidden)
    };
    let violations = sessions().filter_map(|session: &CallerSession| match &session.end {
        SessionEnd::Corrupted(what) => Some(format!(
            "{:?} that began at {:.1?}: {what}",
            session.kind, session.started
        )),
        SessionEnd::Truncated(how) => Some(format!(
            "{:?} ended at {:.1?} without an error: {how}",
            session.kind, session.ended
        )),
        SessionEnd::Completed | SessionEnd::Lost(_) => None,
    });
    let summary = format!("{} sessions, every byte", sessions().count());
    InvariantResult::new(
        "bytes arrive once and in order, or the session ends with an error",
        summary,
        violations.collect(),
    )
}
