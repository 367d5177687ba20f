//! A session fails only if a fault on its member or the gateway explains the failure.

use std::time::Duration;

use warren_testkit::load::{CallerSession, Latencies, SessionError};

use super::{Evidence, InvariantResult};

/// Failures later than this after a gateway restart are not attributed to it.
const GATEWAY_RECOVERY_WINDOW: Duration = Duration::from_secs(10);

pub(super) fn check_failed_opens(evidence: &Evidence) -> InvariantResult {
    let ledger = &evidence.ledger;
    let failed: Vec<_> = evidence
        .sessions
        .iter()
        .filter(|session| session.opened.is_none())
        .collect();
    let unexplained = failed.iter().filter(|session| {
        !ledger.explains_failed_open(evidence.member_of(session), session.started, session.ended)
    });
    // Failures while the gateway was down or members were still reconnecting.
    let after_restart: Latencies = failed
        .iter()
        .filter_map(|session| ledger.time_since_gateway_restart(session.ended))
        .filter(|since| *since < GATEWAY_RECOVERY_WINDOW)
        .collect();
    let opens: Latencies = evidence
        .sessions
        .iter()
        .filter_map(|session| Some(session.opened? - session.started))
        .collect();
    let summary = format!(
        "{} opened ({opens}), {} failed: {} in a gateway outage (the last {:.1?} after its restart)",
        opens.count(),
        failed.len(),
        after_restart.count(),
        after_restart.max(),
    );
    let violations = unexplained.map(|session| describe_failure(evidence, session));
    InvariantResult::new(
        "an open fails only if a concurrent fault explains it",
        summary,
        violations.collect(),
    )
}

pub(super) fn check_lost_sessions(evidence: &Evidence) -> InvariantResult {
    let opened: Vec<_> = evidence
        .sessions
        .iter()
        .filter(|session| session.opened.is_some())
        .collect();
    let lost: Vec<_> = opened
        .iter()
        .filter(|session| {
            matches!(
                session.outcome,
                Err(SessionError::Lost(_) | SessionError::TimedOut | SessionError::Truncated(_))
            )
        })
        .collect();
    let unexplained = lost.iter().filter(|session| {
        !evidence
            .ledger
            .explains_lost_session(evidence.member_of(session), session.ended)
    });
    let time: Duration = opened
        .iter()
        .map(|session| session.ended - session.started)
        .sum();
    let summary = format!(
        "{} open for {time:.0?} in all, {} lost",
        opened.len(),
        lost.len()
    );
    let violations = unexplained.map(|session| describe_failure(evidence, session));
    InvariantResult::new(
        "a session is lost only with its member or the gateway",
        summary,
        violations.collect(),
    )
}

fn describe_failure(evidence: &Evidence, session: &CallerSession) -> String {
    match evidence.record_of(session) {
        Some(record) => format!(
            "{session}; on {}, the gateway recorded: {}",
            record.member, record.outcome
        ),
        None => format!("{session}; the gateway has no record"),
    }
}
