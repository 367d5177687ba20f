//! Tests for recording, retaining and listing sessions.

use std::time::Duration;

use warren_core::{balance::Rule, id::AgentId, trace::TraceId};

use super::*;

fn begin(log: &SessionLog) -> Entry {
    log.begin(&wanted(), &SessionMeters::of("g".into()), "127.0.0.1:9".parse().unwrap(), [0; 16])
}

fn begin_guest(log: &SessionLog) -> Entry {
    let (trace, caller) = (TraceId([7; 16]), "127.0.0.1:9".parse().unwrap());
    log.begin_guest(&wanted(), "g".into(), caller, trace.0, SpanId::root(trace))
}

fn wanted() -> Wanted {
    Wanted { group: GroupId::from_random(1), resource: "db".parse().unwrap() }
}

fn attempt() -> Attempt {
    let (candidates, chosen) = (Vec::new(), AgentId::from_random(2));
    Attempt {
        candidates,
        chosen,
        rule: Rule::OnlyCandidate,
        result: "ok",
        after: Duration::ZERO,
        took: Duration::ZERO,
        number: None,
    }
}

#[test]
fn a_session_is_seen_while_open_and_after() {
    let log = SessionLog::default();
    let entry = begin(&log);
    entry.tries(AgentId::from_random(2), "a".into());
    entry.carried(attempt(), Arc::default());
    let filter = SessionFilter { limit: 10, ..Default::default() };
    let (open, total) = log.list(&filter);
    assert_eq!((open[0].member_name.as_str(), open[0].outcome, total), ("a", Outcome::Open, 1));
    let id = entry.id();
    entry.end(Outcome::Closed, String::new());
    assert!(log.list(&filter).0.is_empty());
    assert_eq!(log.list(&SessionFilter { ended: true, ..filter }).0.len(), 1);
    let ended = log.get(id).unwrap();
    assert_eq!((ended.outcome, ended.member_name.as_str()), (Outcome::Closed, "a"));
    assert!(ended.closed.is_some());
}

#[test]
fn a_guest_is_shown_once_it_is_tried_on_a_member() {
    let log = SessionLog::default();
    let guest = || begin_guest(&log);
    for _ in 0..3 {
        guest().end(Outcome::NotOpened(Failure::NoMember), String::new());
    }
    let everything = SessionFilter { ended: true, limit: 10, ..Default::default() };
    assert_eq!((log.list(&everything).0.len(), log.open_total()), (0, 0));
    let (own, guest) = (begin(&log), guest());
    guest.tries(AgentId::from_random(2), "a".into());
    assert_eq!(log.count()[&wanted().group], OpenSessions { own: 1, guests: 1 });
    guest.end(Outcome::Closed, String::new());
    assert_eq!(log.list(&everything).0.len(), 2);
    let of_trace = |trace| log.newest(&SessionFilter { trace: Some(trace), ..Default::default() });
    assert_eq!(of_trace(TraceId([7; 16])).unwrap().member_name, "a");
    assert!(of_trace(TraceId([8; 16])).is_none());
    drop(own);
}

#[test]
fn the_ring_forgets_the_oldest() {
    let log = SessionLog::default();
    begin(&log).end(Outcome::NotOpened(Failure::NoMember), String::new());
    for _ in 0..CLOSED_MAX + 5 {
        begin(&log).end(Outcome::Closed, String::new());
    }
    assert!(log.get(6).is_none());
    assert!(log.get(7).is_some());
    assert!(log.get(1).is_some(), "closed sessions do not evict failed ones");
    let all = log.list(&SessionFilter { ended: true, limit: usize::MAX, ..Default::default() }).0;
    assert_eq!(all.len(), CLOSED_MAX + 1);
    assert!(all.is_sorted_by_key(|record| std::cmp::Reverse(record.closed)));
    assert_eq!(log.open_total(), 0);
}

#[test]
fn a_search_finds_each_once_while_sessions_come_and_go() {
    let log = SessionLog::default();
    let mut open: Vec<_> = (0..3 * search::PIECE).map(|_| begin(&log)).collect();
    let filter = SessionFilter { ended: true, limit: usize::MAX, ..Default::default() };
    let mut search = log.search(&filter);
    assert!(search.step());
    // One session that was already scanned ends, one that was not ends, and a new one starts.
    let (newest, oldest) = (open.pop().unwrap(), open.remove(0));
    let ids = [newest.id(), oldest.id()];
    newest.end(Outcome::Closed, String::new());
    oldest.end(Outcome::NotOpened(Failure::NoMember), String::new());
    let _late = begin(&log);
    let (found, own) = search.finish();
    assert_eq!((found.len(), own), (3 * search::PIECE, 3 * search::PIECE - 1));
    assert!(ids.iter().all(|id| found.iter().filter(|record| record.id == *id).count() == 1));
    assert_eq!(log.count()[&wanted().group].own, 3 * search::PIECE - 1);
    let bound = SessionFilter { within: Some([GroupId::from_random(9)].into()), ..filter };
    assert_eq!(log.list(&bound).1, 0);
}

#[tokio::test]
async fn the_next_process_remembers_what_failed() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("failed.jsonl");
    let log = SessionLog::default().keeping(&path);
    begin(&log).end(Outcome::Closed, String::new());
    begin(&log).end(Outcome::NotOpened(Failure::NoMember), "no tunnel".to_owned());
    log.stop();
    begin(&log).end(Outcome::NotOpened(Failure::Stopping), String::new());
    log.flush().await;

    let next = SessionLog::default().keeping(&path);
    let failed = SessionFilter { failed: true, ended: true, limit: 10, ..Default::default() };
    let (records, open) = next.list(&failed);
    assert_eq!((records.len(), records[0].id, records[0].detail.as_str(), open), (1, 2, "no tunnel", 0));
    assert_eq!(begin(&next).id(), 3, "IDs continue after a restart");
}

#[test]
fn a_session_that_nobody_ended_does_not_stay_open() {
    let log = SessionLog::default();
    let id = begin(&log).id();
    assert_eq!(log.get(id).unwrap().outcome.as_str(), "stopping");
}

#[test]
fn a_request_stands_in_its_record_once_however_it_ends() {
    let log = SessionLog::default();
    for (end, detail) in [
        (Some("POST /reindex 200"), "POST /reindex 200"),
        (Some("agent lost"), "POST /reindex: agent lost"),
        (None, "POST /reindex: gateway shut down"),
    ] {
        let entry = begin(&log);
        entry.tries(AgentId::from_random(2), "a".into());
        entry.asks_for("POST /reindex".into());
        match end {
            Some(end) => entry.end(Outcome::Closed, end.into()),
            None => drop(entry),
        }
        let newest = SessionFilter { ended: true, limit: 1, ..Default::default() };
        assert_eq!(log.list(&newest).0[0].detail, detail);
    }
}

#[test]
fn a_list_goes_on_behind_a_session_that_has_ended_or_is_forgotten() {
    let log = SessionLog::default();
    let ids = |id, closed_ms| {
        let filter = SessionFilter {
            after: Some(Mark { id, closed_ms }),
            ended: true,
            limit: 9,
            ..Default::default()
        };
        log.list(&filter).0.iter().map(|record| record.id).collect::<Vec<_>>()
    };
    let open = [begin(&log), begin(&log)];
    let failed = Outcome::NotOpened(Failure::NoMember);
    // The clock was set back before the last one.
    for (id, outcome, ms) in
        [(3, failed, 10), (4, Outcome::Closed, 30), (5, Outcome::Closed, 30), (6, Outcome::Closed, 25)]
    {
        let closed = Some(SystemTime::UNIX_EPOCH + Duration::from_millis(ms));
        let record = SessionRecord { id, outcome, closed, ..log.get(1).unwrap() };
        log.state.lock().ended.add(Box::new(record));
    }
    assert_eq!(ids(2, 0), [1, 6, 5, 4, 3]);
    assert_eq!(ids(5, 30), [4, 3]);
    assert_eq!(ids(99, 20), [3], "an evicted session is located by its time");
    assert_eq!(ids(99, 10), [3], "one of the same millisecond is not lost");
    assert_eq!(ids(5, 1), ids(99, 1), "a guessed cursor reveals nothing about a session");
    assert!(ids(3, 10).is_empty());
    drop(open);
    assert_eq!(ids(2, 0), [2, 1, 6, 5, 4, 3], "those that end meanwhile are not lost");
    assert!(log.count().is_empty());
}
