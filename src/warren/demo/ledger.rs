//! Counts the demo clients' sessions, and attributes them to agents using the gateway's records.

use std::{collections::BTreeMap, time::Instant};

use parking_lot::Mutex;
use warren_api::{time, v1};

use super::{
    caller::Failed,
    report::{millis, unix_ms},
};

/// Session counts and failures, shared by all client tasks.
#[derive(Debug, Default)]
pub(super) struct Ledger(Mutex<Books>);

#[derive(Debug, Default)]
struct Books {
    opened: u64,
    failures: Vec<Failure>,
    /// The gateway's records, by session ID.
    records: BTreeMap<String, Record>,
}

#[derive(Debug)]
struct Failure {
    began: Instant,
    /// `started` as Unix time, for comparison with the gateway's records.
    began_ms: u64,
    failed: Failed,
    /// Whether the session failed after it had opened.
    was_open: bool,
}

#[derive(Debug)]
struct Record {
    caller: String,
    /// The ID of the agent that served the session, or empty if none did.
    member: String,
    /// The ID of the agent that the gateway tried last.
    tried: String,
    opened_ms: u64,
}

/// Records that an agent was killed, which explains the failures of its sessions.
#[derive(Debug, Clone)]
pub(super) struct Kill {
    pub(super) member: String,
    /// When the process exited. The kill does not explain failures of sessions that started later.
    pub(super) gone: Instant,
}

/// Session counts for the demo's report.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Totals {
    pub(super) opened: u64,
    pub(super) failed_open: u64,
    pub(super) cut_by_kill: u64,
    /// A description of each failure that the kill does not explain.
    pub(super) unexcused: Vec<String>,
}

impl Ledger {
    pub(super) fn opened(&self) {
        self.0.lock().opened += 1;
    }

    /// Returns how many sessions have opened or failed to open so far.
    pub(super) fn attempts(&self) -> u64 {
        let books = self.0.lock();
        books.opened + books.failures.iter().filter(|failure| !failure.was_open).count() as u64
    }

    /// Records a session that failed to open or, if `was_open`, was interrupted.
    pub(super) fn failed(&self, began: Instant, failed: Failed, was_open: bool) {
        let began_ms = unix_ms().saturating_sub(millis(began.elapsed()));
        self.0.lock().failures.push(Failure { began, began_ms, failed, was_open });
    }

    /// Adds or updates session records from the gateway.
    pub(super) fn record(&self, sessions: Vec<v1::Session>) {
        let mut books = self.0.lock();
        for session in sessions {
            let v1::Session { id, caller_address: caller, agent_id: tried, start_time, attempts, .. } =
                session;
            let opened_ms = time::to_millis(start_time);
            // The record names the last agent tried, which served the session only if that attempt succeeded.
            let carried = attempts.last().is_some_and(|attempt| attempt.result == "ok");
            let member = if carried { tried.clone() } else { String::new() };
            books.records.insert(id, Record { caller, member, tried, opened_ms });
        }
    }

    /// Returns how many sessions each agent has served, by agent ID.
    pub(super) fn spread(&self) -> BTreeMap<String, u64> {
        let mut spread = BTreeMap::new();
        for record in self.0.lock().records.values().filter(|record| !record.member.is_empty()) {
            *spread.entry(record.member.clone()).or_default() += 1;
        }
        spread
    }

    /// Returns the start time of the first session that `agent` served at or after `since_ms` (Unix times).
    pub(super) fn first_of(&self, member: &str, since_ms: u64) -> Option<u64> {
        let books = self.0.lock();
        let later =
            books.records.values().filter(|record| record.member == member && record.opened_ms >= since_ms);
        later.map(|record| record.opened_ms).min()
    }

    /// Classifies the failures. A failure is attributed to the kill only if the session started before the
    /// process exited and the gateway last tried the killed agent. Every other failure counts as a failed
    /// open.
    pub(super) fn totals(&self, kill: Option<&Kill>, agent_name: impl Fn(&str) -> String) -> Totals {
        let books = self.0.lock();
        let mut totals = Totals { opened: books.opened, ..Totals::default() };
        for failure in &books.failures {
            if kill.is_some_and(|kill| books.excuses(kill, failure)) {
                totals.cut_by_kill += 1;
            } else {
                totals.failed_open += 1;
                totals.unexcused.push(books.describe(failure, &agent_name));
            }
        }
        totals
    }
}

impl Books {
    /// Finds the gateway's record of a failed session.
    fn record_of(&self, failure: &Failure) -> Option<&Record> {
        let caller = failure.failed.caller?.to_string();
        // Client ports are reused, so take the record that is closest in time.
        let records = self.records.values().filter(|record| record.caller == caller);
        records.min_by_key(|record| record.opened_ms.abs_diff(failure.began_ms))
    }

    fn excuses(&self, kill: &Kill, failure: &Failure) -> bool {
        failure.began <= kill.gone
            && self.record_of(failure).is_some_and(|record| record.tried == kill.member)
    }

    fn describe(&self, failure: &Failure, agent_name: impl Fn(&str) -> String) -> String {
        let event = if failure.was_open { "was interrupted" } else { "failed to open" };
        let agent = self.record_of(failure).map(|record| record.tried.as_str()).filter(|id| !id.is_empty());
        let via = agent.map(|id| format!(" via {}", agent_name(id))).unwrap_or_default();
        format!("connection{via} {event}: {}", failure.failed.why)
    }
}

#[cfg(test)]
mod tests {
    use std::{io, time::Duration};

    use super::*;

    fn session(id: u32, port: u16, member: &str, opened_ms: u64) -> v1::Session {
        let caller = format!("127.0.0.1:{port}");
        let attempts = vec![attempt(member, "ok")];
        v1::Session {
            id: id.to_string(),
            caller_address: caller,
            agent_id: member.into(),
            start_time: time::from_millis(opened_ms),
            attempts,
            ..Default::default()
        }
    }

    fn attempt(chosen: &str, result: &str) -> v1::Attempt {
        v1::Attempt { agent_id: chosen.into(), result: result.into(), ..Default::default() }
    }

    fn failed(port: u16) -> Failed {
        Failed { caller: Some(([127, 0, 0, 1], port).into()), why: io::ErrorKind::ConnectionReset.into() }
    }

    #[test]
    fn only_the_killed_members_own_sessions_are_excused() {
        let (ledger, began) = (Ledger::default(), Instant::now());
        let now = unix_ms();
        // The first client's address was previously used by another client.
        ledger.record(vec![session(9, 10, "b", now - 60_000), session(1, 10, "a", now)]);
        ledger.record(vec![session(2, 11, "b", now), session(3, 12, "a", now)]);
        let kill = Kill { member: "a".into(), gone: began + Duration::from_millis(5) };
        let later = began + Duration::from_millis(6);
        ledger.failed(began, failed(10), true);
        ledger.failed(began, failed(11), true);
        ledger.failed(later, failed(12), false);
        ledger.failed(began, failed(99), false);
        ledger.opened();
        let totals = ledger.totals(Some(&kill), str::to_uppercase);
        assert_eq!((totals.opened, totals.cut_by_kill, totals.failed_open), (1, 1, 3));
        assert_eq!(totals.unexcused[0], "connection via B was interrupted: connection reset");
        assert_eq!(totals.unexcused[2], "connection failed to open: connection reset");
        assert_eq!(ledger.attempts(), 3);
        assert_eq!(ledger.totals(None, str::to_owned).failed_open, 4);
    }

    #[test]
    fn a_session_that_was_only_tried_on_the_killed_member_is_excused_but_not_carried() {
        let (ledger, began) = (Ledger::default(), Instant::now());
        let mut tried = session(1, 10, "a", 5);
        tried.attempts = vec![attempt("b", "refused"), attempt("a", "tunnel_lost")];
        ledger.record(vec![tried]);
        ledger.failed(began, failed(10), false);
        let kill = Kill { member: "a".into(), gone: began };
        assert_eq!(ledger.totals(Some(&kill), str::to_uppercase).cut_by_kill, 1);
        assert!(ledger.spread().is_empty() && ledger.first_of("a", 0).is_none());
    }

    #[test]
    fn the_first_session_after_a_moment_is_found() {
        let ledger = Ledger::default();
        ledger.record(vec![session(1, 10, "a", 5), session(2, 11, "a", 20), session(3, 12, "a", 15)]);
        assert_eq!(ledger.first_of("a", 6), Some(15));
        assert_eq!(ledger.first_of("a", 21), None);
        assert_eq!(ledger.first_of("b", 0), None);
    }
}
