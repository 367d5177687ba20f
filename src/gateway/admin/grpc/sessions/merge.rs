//! Merges session records from several gateways.

use std::{cmp::Reverse, iter, mem};

use tonic::Code;
use warren_api::{
    time,
    v1::{ListSessionsResponse, Session, UnreachableGateway},
};
use warren_core::id::GatewayId;

use super::convert::named;
use crate::{
    error::Problem,
    peers::fanout::{Missing, Untold},
};

/// Merges a peer gateway's sessions into `list` and keeps at most `limit`. Open sessions sort before closed
/// ones, and newer before older.
pub(super) fn join(
    list: &mut ListSessionsResponse,
    gateway: GatewayId,
    theirs: ListSessionsResponse,
    limit: usize,
) {
    list.total_open = list.total_open.saturating_add(theirs.total_open);
    let mut ours = mem::take(&mut list.sessions).into_iter().peekable();
    let mut theirs = theirs.sessions.into_iter().map(|session| named(session, gateway)).peekable();
    let key = |session: &Session| match time::to_millis(session.end_time) {
        0 => (false, Reverse(time::to_millis(session.start_time))),
        closed => (true, Reverse(closed)),
    };
    // Merge instead of sorting: the next page relies on each gateway's own order.
    let merged = iter::from_fn(|| {
        theirs.next_if(|other| ours.peek().is_none_or(|own| key(other) < key(own))).or_else(|| ours.next())
    });
    list.sessions = merged.take(limit).collect();
}

/// Returns the more informative of two records of one trace. One with attempts wins, and otherwise the newer.
pub(super) fn better(one: Option<Session>, other: Session) -> Session {
    let tells = |session: &Session| (!session.attempts.is_empty(), time::to_millis(session.start_time));
    match one {
        Some(one) if tells(&one) >= tells(&other) => one,
        _ => other,
    }
}

/// The error for a session that no gateway reported. It is "not found" only if all gateways responded.
pub(super) fn not_found(id: &str, missing: &Missing) -> Problem {
    let unheard: Vec<_> = missing
        .iter()
        .filter(|(_, untold)| untold.reason.as_deref() != Some("unknown_session"))
        .map(|(gateway, untold)| format!("{gateway}: {}", untold.why))
        .collect();
    if unheard.is_empty() {
        return Problem::unknown("session", id);
    }
    let message = format!(
        "session `{id}` was not found, but some gateways could not be queried ({})",
        unheard.join(", ")
    );
    Problem::new(Code::Unavailable, "unreachable", message)
}

/// Converts failed peer requests for a response's `unreachable` field.
pub(super) fn told(missing: Missing) -> Vec<UnreachableGateway> {
    let told = |(gateway, Untold { why, .. }): (GatewayId, _)| UnreachableGateway {
        gateway: gateway.to_string(),
        message: why,
    };
    missing.into_iter().map(told).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn session(id: &str, opened_ms: u64, closed_ms: u64) -> Session {
        Session {
            id: id.into(),
            start_time: time::from_millis(opened_ms),
            end_time: time::from_millis(closed_ms),
            ..Session::default()
        }
    }

    fn list(sessions: Vec<Session>, total_open: u64) -> ListSessionsResponse {
        ListSessionsResponse { sessions, total_open, ..Default::default() }
    }

    #[test]
    fn open_sessions_come_first_and_the_newest_of_each() {
        let gateway = GatewayId::from_random(2);
        let mut all = list(vec![session("1@a", 30, 0), session("2@a", 10, 0), session("3@a", 5, 20)], 2);
        let theirs = vec![session("1", 40, 0), session("2", 20, 0), session("3", 1, 50), session("4", 2, 10)];
        join(&mut all, gateway, list(theirs, 7), 6);
        let ids: Vec<_> =
            all.sessions.iter().map(|session| session.id.replace(&gateway.to_string(), "b")).collect();
        assert_eq!(ids, ["1@b", "1@a", "2@b", "2@a", "3@b", "3@a"], "the list is cut at the limit");
        assert_eq!(all.total_open, 9);
        assert_eq!(all.sessions[0].gateway, gateway.to_string());
    }

    #[test]
    fn of_one_trace_the_record_with_its_tries_tells_more() {
        let tried = Session { attempts: vec![Default::default()], ..session("tried", 1, 0) };
        let passed_on = || session("passed-on", 2, 0);
        assert_eq!(better(Some(tried.clone()), passed_on()).id, "tried");
        assert_eq!(better(Some(passed_on()), tried).id, "tried");
        assert_eq!(better(Some(session("older", 1, 0)), passed_on()).id, "passed-on");
        assert_eq!(better(None, passed_on()).id, "passed-on");
    }

    #[test]
    fn unknown_is_said_only_when_everybody_was_heard() {
        let unknown = Untold { reason: Some("unknown_session".into()), why: "there is none".into() };
        let mut missing = Missing::from([(GatewayId::from_random(1), unknown)]);
        assert_eq!(not_found("7", &missing).reason, "unknown_session");
        missing.insert(GatewayId::from_random(2), Untold { reason: None, why: "no tunnel to it".into() });
        let problem = not_found("7", &missing);
        assert!(problem.reason == "unreachable" && problem.message.contains("no tunnel to it"));
    }
}
