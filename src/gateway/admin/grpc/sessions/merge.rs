//! Merges session records from several gateways.

use std::{cmp::Reverse, iter, mem};

use warren_api::{
    time,
    v1::{ListSessionsResponse, Session},
};
use warren_problem::Problem;

use super::counts::sum_counts;
use crate::api::fanout::PeerFailures;

/// Merges a peer gateway's sessions into `list` and keeps at most `limit`. Open sessions sort
/// before closed ones, and newer before older.
pub(super) fn merge_peer_sessions(
    list: &mut ListSessionsResponse,
    remote: ListSessionsResponse,
    limit: usize,
) {
    list.total_open = list.total_open.saturating_add(remote.total_open);
    list.counts = sum_counts(mem::take(&mut list.counts).into_iter().chain(remote.counts));

    let mut local = mem::take(&mut list.sessions).into_iter().peekable();
    let mut remote = remote.sessions.into_iter().peekable();

    // Merge instead of sorting: the next page relies on each gateway's own order.
    let merged = iter::from_fn(|| match (local.peek(), remote.peek()) {
        (Some(own), Some(theirs)) if sort_key(theirs) < sort_key(own) => remote.next(),
        (Some(_), _) => local.next(),
        (None, _) => remote.next(),
    });
    list.sessions = merged.take(limit).collect();
}

/// Returns whether the session is closed, and then its end time or else its start time.
fn sort_key(session: &Session) -> (bool, Reverse<u64>) {
    match time::to_millis(session.end_time) {
        0 => (false, Reverse(time::to_millis(session.start_time))),
        closed => (true, Reverse(closed)),
    }
}

/// Picks one of two records of the same session: the one that lists connection attempts, or else
/// the newer.
pub(super) fn pick_fuller_record(current: Option<Session>, candidate: Session) -> Session {
    match current {
        Some(current) if rank_record(&current) >= rank_record(&candidate) => current,
        _ => candidate,
    }
}

fn rank_record(session: &Session) -> (bool, u64) {
    (
        !session.attempts.is_empty(),
        time::to_millis(session.start_time),
    )
}

/// The error for a session that no gateway reported. It is "not found" only if all gateways
/// responded.
pub(super) fn session_not_found_error(id: &str, failures: &PeerFailures) -> Problem {
    let unreachable: Vec<_> = failures
        .iter()
        .filter(|(_, failure)| failure.reason.as_deref() != Some("unknown_session"))
        .map(|(gateway, failure)| format!("{gateway}: {}", failure.message))
        .collect();
    if unreachable.is_empty() {
        return Problem::not_found("session", id);
    }
    let message = format!(
        "session `{id}` was not found, but some gateways could not be queried ({})",
        unreachable.join(", ")
    );
    Problem::unavailable("unreachable", message)
}

#[cfg(test)]
mod tests {
    use warren_core::id::GatewayId;

    use super::*;
    use crate::api::fanout::PeerFailure;

    fn session(id: &str, opened_ms: u64, closed_ms: u64) -> Session {
        Session {
            id: id.into(),
            start_time: time::from_millis(opened_ms),
            end_time: time::from_millis(closed_ms),
            ..Session::default()
        }
    }

    fn list(sessions: Vec<Session>, total_open: u64) -> ListSessionsResponse {
        ListSessionsResponse {
            sessions,
            total_open,
            ..Default::default()
        }
    }

    #[test]
    fn merge_sorts_open_before_closed_and_newest_first() {
        let mut all = list(
            vec![
                session("1@a", 30, 0),
                session("2@a", 10, 0),
                session("3@a", 5, 20),
            ],
            2,
        );
        let remote = vec![
            session("1@b", 40, 0),
            session("2@b", 20, 0),
            session("3@b", 1, 50),
            session("4@b", 2, 10),
        ];
        merge_peer_sessions(&mut all, list(remote, 7), 6);
        let ids: Vec<_> = all
            .sessions
            .iter()
            .map(|session| session.id.as_str())
            .collect();
        assert_eq!(
            ids,
            ["1@b", "1@a", "2@b", "2@a", "3@b", "3@a"],
            "the list is cut at the limit"
        );
        assert_eq!(all.total_open, 9);
    }

    #[test]
    fn record_with_attempts_is_preferred() {
        let attempted = Session {
            attempts: vec![Default::default()],
            ..session("tried", 1, 0)
        };
        let forwarded = || session("passed-on", 2, 0);
        assert_eq!(
            pick_fuller_record(Some(attempted.clone()), forwarded()).id,
            "tried"
        );
        assert_eq!(pick_fuller_record(Some(forwarded()), attempted).id, "tried");
        assert_eq!(
            pick_fuller_record(Some(session("older", 1, 0)), forwarded()).id,
            "passed-on"
        );
        assert_eq!(pick_fuller_record(None, forwarded()).id, "passed-on");
    }

    #[test]
    fn not_found_requires_response_from_every_gateway() {
        let unknown = PeerFailure {
            reason: Some("unknown_session".into()),
            message: "there is none".into(),
        };
        let mut failures = PeerFailures::from([(GatewayId::from_random(1), unknown)]);
        assert_eq!(
            session_not_found_error("7", &failures).reason,
            "unknown_session"
        );
        failures.insert(
            GatewayId::from_random(2),
            PeerFailure {
                reason: None,
                message: "no tunnel to it".into(),
            },
        );
        let problem = session_not_found_error("7", &failures);
        assert!(problem.reason == "unreachable" && problem.message.contains("no tunnel to it"));
    }
}
