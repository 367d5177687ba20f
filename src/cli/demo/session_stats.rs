//! Counts the demo clients' sessions, and attributes them to agents using the gateway's records.

use std::{collections::BTreeMap, time::Instant};

use parking_lot::Mutex;
use serde::Serialize;
use warren_api::{time, v1};
use warren_gateway::store::clock::now_ms;
use warren_terminal::timestamp::ceil_millis;
use warren_tunnel::OpenResult;

use super::sample_clients::SessionFailure;

/// Session counts and failures, shared by all client tasks.
#[derive(Debug, Default)]
pub(super) struct SessionStats(Mutex<SessionStatsInner>);

#[derive(Debug, Default)]
struct SessionStatsInner {
    opened: u64,
    failures: Vec<FailedSession>,
    /// The gateway's records, by session ID.
    records: BTreeMap<String, GatewayRecord>,
}

#[derive(Debug)]
struct FailedSession {
    started: Instant,
    /// When the session started, in milliseconds since the Unix epoch, for comparison with the
    /// gateway's records.
    started_ms: u64,
    cause: SessionFailure,
    failed_at: FailedAt,
}

/// The stage in which a session failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FailedAt {
    Open,
    Transfer,
}

#[derive(Debug)]
struct GatewayRecord {
    caller: String,
    /// The ID of the agent that the gateway tried last.
    last_tried: Option<String>,
    /// Whether that attempt succeeded.
    was_served: bool,
    opened_ms: u64,
}

impl GatewayRecord {
    /// Returns the ID of the agent that served the session.
    fn served_by(&self) -> Option<&str> {
        if self.was_served {
            self.last_tried.as_deref()
        } else {
            None
        }
    }
}

/// Records that an agent was killed, which explains the failures of its sessions.
#[derive(Debug, Clone)]
pub(super) struct AgentKill {
    pub(super) agent: String,
    /// When the killed agent's process exited. Failures of sessions that started later are not
    /// attributed to the kill.
    pub(super) exited_at: Instant,
}

/// Session counts for the demo's report.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct SessionTotals {
    pub(super) opened: u64,
    pub(super) failed_open: u64,
    pub(super) cut_by_kill: u64,
    /// A description of each failure that the kill does not explain.
    #[serde(skip)]
    pub(super) unexpected_failures: Vec<String>,
}

impl SessionStats {
    pub(super) fn record_open(&self) {
        self.0.lock().opened += 1;
    }

    /// Returns how many sessions have opened or failed to open so far.
    pub(super) fn open_attempts(&self) -> u64 {
        let inner = self.0.lock();
        inner.opened
            + inner
                .failures
                .iter()
                .filter(|failure| failure.failed_at == FailedAt::Open)
                .count() as u64
    }

    pub(super) fn record_failure(
        &self,
        started: Instant,
        cause: SessionFailure,
        failed_at: FailedAt,
    ) {
        let started_ms = now_ms().saturating_sub(ceil_millis(started.elapsed()));
        self.0.lock().failures.push(FailedSession {
            started,
            started_ms,
            cause,
            failed_at,
        });
    }

    /// Adds or updates session records from the gateway.
    pub(super) fn add_gateway_records(&self, sessions: Vec<v1::Session>) {
        let mut inner = self.0.lock();
        for session in sessions {
            let last_attempt = session.attempts.last();
            let record = GatewayRecord {
                caller: session.caller_address,
                last_tried: Some(session.agent_id).filter(|id| !id.is_empty()),
                was_served: last_attempt
                    .is_some_and(|attempt| attempt.result == OpenResult::Ok.as_str()),
                opened_ms: time::to_millis(session.start_time),
            };
            inner.records.insert(session.id, record);
        }
    }

    /// Returns how many sessions each agent has served, by agent ID.
    pub(super) fn sessions_per_agent(&self) -> BTreeMap<String, u64> {
        let inner = self.0.lock();
        let mut spread = BTreeMap::new();
        for agent in inner.records.values().filter_map(GatewayRecord::served_by) {
            *spread.entry(agent.to_owned()).or_default() += 1;
        }
        spread
    }

    /// Returns the start time of the first session that `agent` served at or after `since_ms` (Unix
    /// times).
    pub(super) fn first_session_since(&self, agent: &str, since_ms: u64) -> Option<u64> {
        let inner = self.0.lock();
        let later = inner
            .records
            .values()
            .filter(|record| record.served_by() == Some(agent) && record.opened_ms >= since_ms);
        later.map(|record| record.opened_ms).min()
    }

    /// Classifies the failures. A failure is attributed to the kill only if the session started
    /// before the process exited and the gateway last tried the killed agent. Every other failure
    /// counts as a failed open.
    pub(super) fn totals(
        &self,
        kill: Option<&AgentKill>,
        agent_name: impl Fn(&str) -> String,
    ) -> SessionTotals {
        let inner = self.0.lock();
        let mut totals = SessionTotals {
            opened: inner.opened,
            ..SessionTotals::default()
        };

        for failure in &inner.failures {
            if kill.is_some_and(|kill| inner.is_caused_by_kill(kill, failure)) {
                totals.cut_by_kill += 1;
            } else {
                totals.failed_open += 1;
                totals
                    .unexpected_failures
                    .push(inner.describe(failure, &agent_name));
            }
        }
        totals
    }
}

impl SessionStatsInner {
    /// Finds the gateway's record of a failed session.
    fn find_record(&self, failure: &FailedSession) -> Option<&GatewayRecord> {
        let caller = failure.cause.caller?.to_string();
        // Client ports are reused, so take the record that is closest in time.
        let records = self
            .records
            .values()
            .filter(|record| record.caller == caller);
        records.min_by_key(|record| record.opened_ms.abs_diff(failure.started_ms))
    }

    fn is_caused_by_kill(&self, kill: &AgentKill, failure: &FailedSession) -> bool {
        failure.started <= kill.exited_at
            && self
                .find_record(failure)
                .is_some_and(|record| record.last_tried.as_ref() == Some(&kill.agent))
    }

    fn describe(&self, failure: &FailedSession, agent_name: impl Fn(&str) -> String) -> String {
        let event = match failure.failed_at {
            FailedAt::Open => "failed to open",
            FailedAt::Transfer => "was interrupted",
        };
        let agent = self
            .find_record(failure)
            .and_then(|record| record.last_tried.as_deref());
        let via = agent
            .map(|id| format!(" via {}", agent_name(id)))
            .unwrap_or_default();
        format!("connection{via} {event}: {}", failure.cause.error)
    }
}

#[cfg(test)]
mod tests {
    use std::{io, time::Duration};

    use super::*;

    fn session(id: u32, port: u16, agent: &str, opened_ms: u64) -> v1::Session {
        let caller = format!("127.0.0.1:{port}");
        let attempts = vec![attempt(agent, "ok")];
        v1::Session {
            id: id.to_string(),
            caller_address: caller,
            agent_id: agent.into(),
            start_time: time::from_millis(opened_ms),
            attempts,
            ..Default::default()
        }
    }

    fn attempt(chosen: &str, result: &str) -> v1::Attempt {
        v1::Attempt {
            agent_id: chosen.into(),
            result: result.into(),
            ..Default::default()
        }
    }

    fn failed(port: u16) -> SessionFailure {
        SessionFailure {
            caller: Some(([127, 0, 0, 1], port).into()),
            error: io::ErrorKind::ConnectionReset.into(),
        }
    }

    #[test]
    fn only_sessions_on_killed_agent_count_as_cut() {
        let stats = SessionStats::default();
        let started = Instant::now();
        let now = now_ms();
        // The first client's address was previously used by another client.
        stats.add_gateway_records(vec![
            session(9, 10, "b", now - 60_000),
            session(1, 10, "a", now),
        ]);
        stats.add_gateway_records(vec![session(2, 11, "b", now), session(3, 12, "a", now)]);
        let kill = AgentKill {
            agent: "a".into(),
            exited_at: started + Duration::from_millis(5),
        };
        let later = started + Duration::from_millis(6);
        stats.record_failure(started, failed(10), FailedAt::Transfer);
        stats.record_failure(started, failed(11), FailedAt::Transfer);
        stats.record_failure(later, failed(12), FailedAt::Open);
        stats.record_failure(started, failed(99), FailedAt::Open);
        stats.record_open();
        let totals = stats.totals(Some(&kill), str::to_uppercase);
        assert_eq!(
            (totals.opened, totals.cut_by_kill, totals.failed_open),
            (1, 1, 3)
        );
        assert_eq!(
            totals.unexpected_failures[0],
            "connection via B was interrupted: connection reset"
        );
        assert_eq!(
            totals.unexpected_failures[2],
            "connection failed to open: connection reset"
        );
        assert_eq!(stats.open_attempts(), 3);
        assert_eq!(stats.totals(None, str::to_owned).failed_open, 4);
    }

    #[test]
    fn attempt_on_killed_agent_counts_as_cut_but_not_served() {
        let stats = SessionStats::default();
        let started = Instant::now();
        let mut last_tried = session(1, 10, "a", 5);
        last_tried.attempts = vec![attempt("b", "refused"), attempt("a", "tunnel_lost")];
        stats.add_gateway_records(vec![last_tried]);
        stats.record_failure(started, failed(10), FailedAt::Open);
        let kill = AgentKill {
            agent: "a".into(),
            exited_at: started,
        };
        assert_eq!(stats.totals(Some(&kill), str::to_uppercase).cut_by_kill, 1);
        assert!(
            stats.sessions_per_agent().is_empty() && stats.first_session_since("a", 0).is_none()
        );
    }

    #[test]
    fn first_session_since_returns_earliest_match() {
        let stats = SessionStats::default();
        stats.add_gateway_records(vec![
            session(1, 10, "a", 5),
            session(2, 11, "a", 20),
            session(3, 12, "a", 15),
        ]);
        assert_eq!(stats.first_session_since("a", 6), Some(15));
        assert_eq!(stats.first_session_since("a", 21), None);
        assert_eq!(stats.first_session_since("b", 0), None);
    }
}
