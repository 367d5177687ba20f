//! Session rates, latency and throughput, computed from the gateways' session records.

use std::collections::{BTreeSet, HashMap};

use jiff::Timestamp;
use serde::Serialize;
use tokio::time::Instant;
use warren_api::{time, v1};

use crate::{
    client::{AdminClient, with_deadline},
    views::format_bytes,
};

/// The period that rates, failures and latency cover, unless there are too many sessions to fetch.
const WINDOW_MS: u64 = 60_000;
const PAGE_SIZE: u32 = 1_000;
/// Maximum number of session pages per refresh, which bounds the load on the gateways.
const MAX_PAGES: usize = 5;

/// The open and recently closed sessions at one point in time.
#[derive(Debug)]
pub(super) struct SessionSample {
    /// One record per session.
    pub(super) sessions: Vec<v1::Session>,
    pub(super) total_open: u64,
    /// Gateways whose sessions are missing.
    pub(super) unreachable: BTreeSet<String>,
    /// How far back the sample is complete, in milliseconds: it includes every session that was open in that
    /// period. 0 if there are too many open sessions to include them all.
    pub(super) window_ms: u64,
    /// Unix time of the sample.
    time_ms: u64,
    taken_at: Instant,
}

/// The activity of one group, agent or resource. A value that cannot be measured is `None`.
#[derive(Debug, Default, PartialEq, Serialize)]
pub(super) struct Activity {
    pub(super) open_sessions: usize,
    pub(super) new_sessions_per_second: Option<f64>,
    failed_sessions: Option<usize>,
    /// Median time from accepting a caller to reaching the target.
    median_connect_us: Option<u64>,
    /// Throughput in both directions since the previous sample.
    bytes_per_second: Option<u64>,
}

impl SessionSample {
    pub(super) async fn fetch(api: &AdminClient) -> anyhow::Result<Self> {
        let time_ms = u64::try_from(Timestamp::now().as_millisecond()).unwrap_or_default();
        let mut sample = Self::empty(time_ms);
        let mut request =
            v1::ListSessionsRequest { include_closed: true, page_size: PAGE_SIZE, ..Default::default() };
        for _ in 0..MAX_PAGES {
            let page = with_deadline(api.sessions().list(request.clone())).await?;
            request.page_token.clone_from(&page.next_page_token);
            sample.add_page(page);
            if sample.window_ms == WINDOW_MS {
                break;
            }
        }
        // A session that closed between two pages is on both.
        let mut seen = BTreeSet::new();
        sample.sessions.retain(|session| seen.insert(session.id.clone()));
        Ok(sample)
    }

    fn empty(time_ms: u64) -> Self {
        let (sessions, unreachable) = Default::default();
        Self { sessions, total_open: 0, unreachable, window_ms: 0, time_ms, taken_at: Instant::now() }
    }

    /// Adds the next page. Pages list open sessions first, then closed ones from the most recently closed.
    fn add_page(&mut self, page: v1::ListSessionsResponse) {
        self.window_ms = match page.sessions.last().and_then(|session| session.end_time) {
            _ if page.next_page_token.is_empty() => WINDOW_MS,
            None => 0,
            end => self.time_ms.saturating_sub(time::to_millis(end)).min(WINDOW_MS),
        };
        self.total_open = page.total_open;
        self.unreachable.extend(page.unreachable.into_iter().map(|peer| peer.gateway));
        // A forwarded session has a record on both gateways. Skip the one that names a peer gateway instead
        // of an agent.
        let is_forwarded =
            |session: &v1::Session| session.agent_id.is_empty() && !session.agent_name.is_empty();
        let oldest_ms = self.time_ms.saturating_sub(WINDOW_MS);
        let is_recent = |session: &v1::Session| {
            session.end_time.is_none() || time::to_millis(session.end_time) >= oldest_ms
        };
        self.sessions
            .extend(page.sessions.into_iter().filter(|session| is_recent(session) && !is_forwarded(session)));
    }

    fn is_in_window(&self, at: Option<time::Timestamp>) -> bool {
        at.is_some() && time::to_millis(at) >= self.time_ms.saturating_sub(self.window_ms)
    }
}

/// Measures activity from two consecutive samples.
#[derive(Debug)]
pub(super) struct ActivityMeter<'a> {
    previous: &'a SessionSample,
    current: &'a SessionSample,
    /// Each session's byte count in the previous sample.
    previous_bytes: HashMap<&'a str, u64>,
}

impl<'a> ActivityMeter<'a> {
    pub(super) fn new(previous: &'a SessionSample, current: &'a SessionSample) -> Self {
        let previous_bytes =
            previous.sessions.iter().map(|session| (&*session.id, total_bytes(session))).collect();
        Self { previous, current, previous_bytes }
    }

    /// The activity of `sessions`, a subset of the current sample.
    pub(super) fn measure(&self, sessions: &[&v1::Session]) -> Activity {
        let Self { previous, current, .. } = self;
        let open_sessions = sessions.iter().filter(|session| session.end_time.is_none()).count();
        if current.window_ms == 0 {
            return Activity { open_sessions, ..Activity::default() };
        }
        let new: Vec<_> =
            sessions.iter().filter(|session| current.is_in_window(session.start_time)).collect();
        let failed = sessions
            .iter()
            .filter(|session| current.is_in_window(session.end_time) && session.outcome != "closed");
        let connected =
            new.iter().filter_map(|session| session.attempts.last()).filter(|attempt| attempt.result == "ok");
        let mut latencies: Vec<_> = connected
            .map(|attempt| {
                time::to_micros(attempt.start_offset).saturating_add(time::to_micros(attempt.duration))
            })
            .collect();
        latencies.sort_unstable();
        let transferred = sessions.iter().map(|session| match self.previous_bytes.get(&*session.id) {
            Some(before) => total_bytes(session).saturating_sub(*before),
            None if previous.is_in_window(session.start_time) => total_bytes(session),
            // An older session that the previous sample missed has no baseline.
            None => 0,
        });
        let elapsed_ms =
            u64::try_from((current.taken_at - previous.taken_at).as_millis()).unwrap_or(u64::MAX);
        let is_gapless = previous.window_ms > 0 && (1..=current.window_ms).contains(&elapsed_ms);
        Activity {
            open_sessions,
            new_sessions_per_second: Some(new.len() as f64 * 1e3 / current.window_ms as f64),
            failed_sessions: Some(failed.count()),
            median_connect_us: latencies.get(latencies.len() / 2).copied(),
            bytes_per_second: is_gapless.then(|| transferred.sum::<u64>().saturating_mul(1_000) / elapsed_ms),
        }
    }
}

fn total_bytes(session: &v1::Session) -> u64 {
    session.bytes_to_target.saturating_add(session.bytes_to_caller)
}

impl Activity {
    pub(super) const COLUMNS: [&'static str; 5] = ["OPEN", "NEW/S", "FAILED", "LATENCY", "THROUGHPUT"];

    pub(super) fn cells(&self) -> [String; 5] {
        [
            Some(self.open_sessions.to_string()),
            self.new_sessions_per_second.map(|rate| format!("{rate:.2}")),
            self.failed_sessions.map(|count| count.to_string()),
            self.median_connect_us.map(|micros| format!("{:.1} ms", micros as f64 / 1e3)),
            self.bytes_per_second.map(|rate| format!("{}/s", format_bytes(rate))),
        ]
        .map(Option::unwrap_or_default)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const NOW_S: u64 = 1_000;

    fn session(id: &str, start_s: u64, end: Option<(u64, &str)>, bytes_to_caller: u64) -> v1::Session {
        let duration = Some(time::duration(Duration::from_millis(3)));
        v1::Session {
            id: id.into(),
            agent_id: "agt-1".into(),
            start_time: time::from_seconds(start_s),
            end_time: end.and_then(|(end_s, _)| time::from_seconds(end_s)),
            outcome: end.map_or("open", |(_, outcome)| outcome).into(),
            bytes_to_caller,
            attempts: vec![v1::Attempt { result: "ok".into(), duration, ..Default::default() }],
            ..Default::default()
        }
    }

    /// Measures `sessions` two seconds after a sample in which session 1 had transferred 1000 bytes.
    fn measure(sessions: Vec<v1::Session>, next_page_token: &str) -> Activity {
        let mut previous = SessionSample::empty((NOW_S - 2) * 1_000);
        previous.add_page(v1::ListSessionsResponse {
            sessions: vec![session("1", 1, None, 1_000)],
            ..Default::default()
        });
        let mut current = SessionSample {
            taken_at: previous.taken_at + Duration::from_secs(2),
            ..SessionSample::empty(NOW_S * 1_000)
        };
        current.add_page(v1::ListSessionsResponse {
            sessions,
            next_page_token: next_page_token.into(),
            ..Default::default()
        });
        ActivityMeter::new(&previous, &current).measure(&current.sessions.iter().collect::<Vec<_>>())
    }

    #[test]
    fn activity_covers_the_window_and_counts_forwarded_sessions_once() {
        let forwarded = v1::Session {
            agent_id: String::new(),
            agent_name: "gw-2".into(),
            ..session("3", NOW_S - 1, None, 600)
        };
        let sessions = vec![
            session("2", NOW_S - 1, None, 600),
            forwarded,
            session("1", 1, None, 1_400),
            session("4", NOW_S - 20, Some((NOW_S - 10, "reset")), 0),
            session("5", NOW_S - 30, Some((NOW_S - 20, "closed")), 0),
            session("6", NOW_S - 90, Some((NOW_S - 80, "timeout")), 9_000),
        ];
        assert_eq!(measure(sessions, "").cells(), ["2", "0.05", "1", "3.0 ms", "500 B/s"]);
    }

    #[test]
    fn window_shrinks_to_the_sessions_that_were_fetched() {
        let sessions =
            vec![session("2", NOW_S - 1, None, 0), session("3", NOW_S - 9, Some((NOW_S - 4, "closed")), 0)];
        assert_eq!(measure(sessions, "more").new_sessions_per_second, Some(0.25));
    }

    #[test]
    fn rates_are_unknown_if_not_all_open_sessions_were_fetched() {
        let activity = measure(vec![session("2", NOW_S - 1, None, 0)], "more");
        assert_eq!(activity, Activity { open_sessions: 1, ..Activity::default() });
    }
}
