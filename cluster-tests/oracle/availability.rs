//! A session fails only if a fault on its member or the gateway explains the failure.

use std::time::Duration;

use super::{Evidence, InvariantResult};
use crate::{
    chaos::callers::{CallerKind, CallerSession, SessionEnd},
    oracle::gateway_poller::SessionRecord,
};

/// Failures later than this after a gateway restart are not attributed to it.
const GATEWAY_RECOVERY_WINDOW: Duration = Duration::from_secs(10);

pub(super) fn check_failed_opens(evidence: &Evidence) -> InvariantResult {
    let attempted = || {
        evidence
            .sessions
            .iter()
            .filter(|(session, _)| session.kind != CallerKind::Forbidden)
    };
    let failed: Vec<_> = attempted()
        .filter(|(session, _)| session.opened.is_none() && session.end != SessionEnd::Completed)
        .collect();
    let unexcused = failed.iter().filter(|(session, record)| {
        let member = Evidence::member_of(record.as_ref());
        !evidence
            .ledger
            .explains_failed_open(member, session.started, session.ended)
    });
    // Failures while the gateway was down or members were still reconnecting.
    let gateway: Vec<_> = failed
        .iter()
        .filter_map(|(session, _)| {
            evidence
                .ledger
                .time_since_gateway_restart(session.ended)
                .filter(|since| *since < GATEWAY_RECOVERY_WINDOW)
        })
        .collect();
    let after = gateway.iter().max().copied().unwrap_or_default();
    let slowest = attempted()
        .filter_map(|(session, _)| Some(session.opened? - session.started))
        .max()
        .unwrap_or_default();
    let summary = format!(
        "{} attempted, {} failed: {} in a gateway outage (the last {after:.1?} after its restart), {} with a member; \
         slowest successful open {slowest:.1?}",
        attempted().count(),
        failed.len(),
        gateway.len(),
        failed.len() - gateway.len(),
    );
    let violations = unexcused
        .map(|(session, record)| describe_failure("not opened", session, record.as_ref()))
        .collect();
    InvariantResult::new(
        "an open fails only if a concurrent fault explains it",
        summary,
        violations,
    )
}

pub(super) fn check_lost_sessions(evidence: &Evidence) -> InvariantResult {
    let opened = || {
        evidence
            .sessions
            .iter()
            .filter(|(session, _)| session.opened.is_some())
    };
    let lost: Vec<_> = opened()
        .filter(|(session, _)| {
            matches!(session.end, SessionEnd::Lost(_) | SessionEnd::Truncated(_))
        })
        .collect();
    let unexcused = lost.iter().filter(|(session, record)| {
        let member = Evidence::member_of(record.as_ref());
        // The session may have broken at any time since the last response.
        !evidence.ledger.explains_lost_session(member, session.ended)
    });
    let time: Duration = opened()
        .map(|(session, _)| session.ended - session.started)
        .sum();
    let summary = format!(
        "{} open for {:.0} s in all, {} lost",
        opened().count(),
        time.as_secs_f64(),
        lost.len()
    );
    let violations = unexcused
        .map(|(session, record)| describe_failure("lost", session, record.as_ref()))
        .collect();
    InvariantResult::new(
        "a session is lost only with its member or the gateway",
        summary,
        violations,
    )
}

fn describe_failure(what: &str, session: &CallerSession, record: Option<&SessionRecord>) -> String {
    let CallerSession {
        kind,
        local_addr,
        started,
        ended,
        end,
        ..
    } = session;
    let record = record.map_or_else(
        || "of which the gateway has no record".to_owned(),
        |record| {
            format!(
                "on {}, says the gateway: {} {}",
                record.member, record.outcome, record.detail
            )
        },
    );
    let local = local_addr
        .map(|local| local.to_string())
        .unwrap_or_default();
    format!("{kind:?} {local} {what}, from {started:.3?} to {ended:.3?}: {end:?} {record}")
}
