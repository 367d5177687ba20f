//! Tests for recording, retaining and listing sessions.

use std::time::Duration;

use warren_balance::SelectionRule;
use warren_core::{
    id::{AgentId, Name},
    trace::TraceId,
};

use super::{search::BATCH_SIZE, *};

fn begin(log: &SessionLog) -> SessionRecorder {
    log.begin(
        &resource_key(),
        &SessionMeters::for_group("g".into()),
        "127.0.0.1:9".parse().unwrap(),
        [0; 16],
    )
}

fn begin_forwarded(log: &SessionLog) -> SessionRecorder {
    let trace = TraceId([7; 16]);
    let caller = "127.0.0.1:9".parse().unwrap();
    log.begin_forwarded(
        &resource_key(),
        "g".into(),
        caller,
        trace.0,
        SpanId::root(trace),
    )
}

fn resource_key() -> ResourceKey {
    ResourceKey {
        group: GroupId::from_random(1),
        resource: "db".parse().unwrap(),
    }
}

fn attempt() -> SessionAttempt {
    let candidates = Vec::new();
    let chosen = AgentId::from_random(2);
    SessionAttempt {
        candidates,
        chosen,
        rule: SelectionRule::OnlyCandidate,
        result: "ok",
        after: Duration::ZERO,
        took: Duration::ZERO,
        number: None,
    }
}

#[test]
fn session_is_listed_while_open_and_after_ending() {
    let log = SessionLog::default();
    let recorder = begin(&log);
    recorder.record_attempt_started(AgentId::from_random(2), "a".into(), Default::default());
    recorder.record_opened(attempt(), Arc::default());
    let filter = SessionFilter {
        limit: 10,
        ..Default::default()
    };
    let (open, total) = log.list(&filter);
    assert_eq!(
        (open[0].member_name.as_str(), open[0].outcome, total),
        ("a", SessionOutcome::Open, 1)
    );
    let id = recorder.id();
    recorder.end(SessionOutcome::Closed, String::new());
    assert!(log.list(&filter).0.is_empty());
    assert_eq!(
        log.list(&SessionFilter {
            ended: true,
            ..filter
        })
        .0
        .len(),
        1
    );
    let ended = log.get(id).unwrap();
    assert_eq!(
        (ended.outcome, ended.member_name.as_str()),
        (SessionOutcome::Closed, "a")
    );
    assert!(ended.closed.is_some());
}

#[test]
fn forwarded_session_is_listed_once_agent_is_tried() {
    let log = SessionLog::default();
    let forwarded = || begin_forwarded(&log);
    for _ in 0..3 {
        forwarded().end(
            SessionOutcome::NotOpened(SessionFailure::NoAgent),
            String::new(),
        );
    }
    let everything = SessionFilter {
        ended: true,
        limit: 10,
        ..Default::default()
    };
    assert_eq!(
        (log.list(&everything).0.len(), log.open_session_count()),
        (0, 0)
    );
    let own = begin(&log);
    let forwarded = forwarded();
    forwarded.record_attempt_started(AgentId::from_random(2), "a".into(), Default::default());
    assert_eq!(
        log.open_sessions_by_group()[&resource_key().group],
        OpenSessions {
            local: 1,
            forwarded: 1
        }
    );
    forwarded.end(SessionOutcome::Closed, String::new());
    assert_eq!(log.list(&everything).0.len(), 2);
    let of_trace = |trace| {
        log.newest_match(&SessionFilter {
            trace: Some(trace),
            ..Default::default()
        })
    };
    assert_eq!(of_trace(TraceId([7; 16])).unwrap().member_name, "a");
    assert!(of_trace(TraceId([8; 16])).is_none());
    drop(own);
}

#[test]
fn forwarded_session_is_counted_by_one_of_its_two_gateways() {
    let first = SessionLog::default();
    let second = SessionLog::default();
    let filter = SessionFilter {
        ended: true,
        count_interval_s: 60.try_into().ok(),
        ..Default::default()
    };
    let totals =
        || [&first, &second].map(|log| log.search(&filter).into_counts().values().sum::<u32>());
    let forward = || {
        let records = [begin(&first), begin_forwarded(&second)];
        records[1].record_attempt_started(AgentId::from_random(2), "a".into(), Default::default());
        records
    };

    let opened = forward();
    opened[0].record_forwarded(GatewayId::from_random(3), Arc::default());
    opened[1].record_opened(attempt(), Arc::default());
    assert_eq!(totals(), [0, 1]);
    for record in opened {
        record.end(SessionOutcome::Closed, String::new());
    }
    assert_eq!(totals(), [0, 1]);

    for record in forward() {
        record.end(
            SessionOutcome::NotOpened(SessionFailure::NoAgent),
            String::new(),
        );
    }
    assert_eq!(totals(), [1, 1]);
}

#[test]
fn history_evicts_oldest_closed_sessions() {
    let log = SessionLog::default();
    begin(&log).end(
        SessionOutcome::NotOpened(SessionFailure::NoAgent),
        String::new(),
    );
    for _ in 0..MAX_CLOSED + 5 {
        begin(&log).end(SessionOutcome::Closed, String::new());
    }
    assert!(log.get(6).is_none());
    assert!(log.get(7).is_some());
    assert!(
        log.get(1).is_some(),
        "closed sessions do not evict failed ones"
    );
    let all = log
        .list(&SessionFilter {
            ended: true,
            limit: usize::MAX,
            ..Default::default()
        })
        .0;
    assert_eq!(all.len(), MAX_CLOSED + 1);
    assert!(all.is_sorted_by_key(|record| std::cmp::Reverse(record.closed)));
    assert_eq!(log.open_session_count(), 0);
}

#[test]
fn search_finds_each_session_once_despite_changes() {
    let log = SessionLog::default();
    let mut open: Vec<_> = (0..3 * BATCH_SIZE).map(|_| begin(&log)).collect();
    let filter = SessionFilter {
        ended: true,
        limit: usize::MAX,
        ..Default::default()
    };
    let mut search = log.search(&filter);
    assert!(search.step());
    // One session that was already scanned ends, one that was not ends, and a new one starts.
    let newest = open.pop().unwrap();
    let oldest = open.remove(0);
    let ids = [newest.id(), oldest.id()];
    newest.end(SessionOutcome::Closed, String::new());
    oldest.end(
        SessionOutcome::NotOpened(SessionFailure::NoAgent),
        String::new(),
    );
    let _late = begin(&log);
    let SearchResult {
        sessions: found,
        open_local: own,
    } = search.finish();
    assert_eq!((found.len(), own), (3 * BATCH_SIZE, 3 * BATCH_SIZE - 1));
    assert!(
        ids.iter()
            .all(|id| found.iter().filter(|record| record.id == *id).count() == 1)
    );
    assert_eq!(
        log.open_sessions_by_group()[&resource_key().group].local,
        3 * BATCH_SIZE - 1
    );
    let bound = SessionFilter {
        within: Some([GroupId::from_random(9)].into()),
        ..filter
    };
    assert_eq!(log.list(&bound).1, 0);
}

#[tokio::test]
async fn failed_sessions_survive_restart() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("failed.jsonl");
    let log = SessionLog::default().with_failed_log(&path);
    begin(&log).end(SessionOutcome::Closed, String::new());
    begin(&log).end(
        SessionOutcome::NotOpened(SessionFailure::NoAgent),
        "no tunnel".to_owned(),
    );
    log.stop_persisting_failures();
    begin(&log).end(
        SessionOutcome::NotOpened(SessionFailure::Stopping),
        String::new(),
    );
    log.flush().await;

    let next = SessionLog::default().with_failed_log(&path);
    let failed = SessionFilter {
        failed: true,
        ended: true,
        limit: 10,
        ..Default::default()
    };
    let (records, open) = next.list(&failed);
    assert_eq!(
        (
            records.len(),
            records[0].id,
            records[0].detail.as_str(),
            open
        ),
        (1, 2, "no tunnel", 0)
    );
    assert_eq!(begin(&next).id(), 3, "IDs continue after a restart");
}

#[test]
fn dropped_recorder_ends_session() {
    let log = SessionLog::default();
    let id = begin(&log).id();
    assert_eq!(log.get(id).unwrap().outcome.as_str(), "stopping");
}

#[test]
fn request_appears_once_in_detail_for_any_outcome() {
    let log = SessionLog::default();
    for (end, detail) in [
        (Some("POST /reindex 200"), "POST /reindex 200"),
        (Some("agent lost"), "POST /reindex: agent lost"),
        (None, "POST /reindex: gateway shut down"),
    ] {
        let recorder = begin(&log);
        recorder.record_attempt_started(AgentId::from_random(2), "a".into(), Default::default());
        recorder.set_request_summary("POST /reindex".into());
        match end {
            Some(end) => recorder.end(SessionOutcome::Closed, end.into()),
            None => drop(recorder),
        }
        let newest = SessionFilter {
            ended: true,
            limit: 1,
            ..Default::default()
        };
        assert_eq!(log.list(&newest).0[0].detail, detail);
    }
}

#[test]
fn pagination_continues_after_ended_or_evicted_session() {
    let log = SessionLog::default();
    let ids = |id, closed_ms| {
        let filter = SessionFilter {
            after: Some(SessionListPosition { id, closed_ms }),
            ended: true,
            limit: 9,
            ..Default::default()
        };
        log.list(&filter)
            .0
            .iter()
            .map(|record| record.id)
            .collect::<Vec<_>>()
    };
    let open = [begin(&log), begin(&log)];
    let failed = SessionOutcome::NotOpened(SessionFailure::NoAgent);
    // The clock was set back before the last one.
    for (id, outcome, ms) in [
        (3, failed, 10),
        (4, SessionOutcome::Closed, 30),
        (5, SessionOutcome::Closed, 30),
        (6, SessionOutcome::Closed, 25),
    ] {
        let closed = Some(SystemTime::UNIX_EPOCH + Duration::from_millis(ms));
        let record = SessionRecord {
            id,
            outcome,
            closed,
            ..log.get(1).unwrap()
        };
        log.state.lock().add_ended(Box::new(record));
    }
    assert_eq!(ids(2, 0), [1, 6, 5, 4, 3]);
    assert_eq!(ids(5, 30), [4, 3]);
    assert_eq!(
        ids(99, 20),
        [3],
        "an evicted session is located by its time"
    );
    assert_eq!(ids(99, 10), [3], "one of the same millisecond is not lost");
    assert_eq!(
        ids(5, 1),
        ids(99, 1),
        "a guessed cursor reveals nothing about a session"
    );
    assert!(ids(3, 10).is_empty());
    drop(open);
    assert_eq!(
        ids(2, 0),
        [2, 1, 6, 5, 4, 3],
        "those that end meanwhile are not lost"
    );
    assert!(log.open_sessions_by_group().is_empty());
}

#[test]
fn busy_customer_does_not_evict_the_history_of_another() {
    use warren_core::id::CustomerId;
    use warren_store::{CustomerRef, GroupRecord};

    let registry = Registry::default();
    let log = SessionLog::new(SessionTracer::default(), registry.clone());
    let meters = SessionMeters::for_group("site".into());
    let record = |group: u64, customer: u64| {
        let name: Name = "db".parse().unwrap();
        let customer = CustomerRef {
            id: CustomerId::from_random(customer),
            name: name.clone(),
        };
        let group = GroupId::from_random(group);
        registry.directory().set_group_record(&GroupRecord::new(
            group,
            name.clone(),
            Some(customer),
            1,
        ));
        let recorder = log.begin(
            &ResourceKey {
                group,
                resource: name,
            },
            &meters,
            ([127, 0, 0, 1], 1).into(),
            [0; 16],
        );
        recorder.end(SessionOutcome::Closed, String::new());
    };
    (0..1_000).for_each(|_| record(1, 1));
    (0..2 * MAX_CLOSED as u64).for_each(|number| record(2 + number % 100, 2));
    let count = |group| {
        log.list(&SessionFilter {
            group,
            ended: true,
            limit: usize::MAX,
            ..Default::default()
        })
        .0
        .len()
    };
    assert_eq!(count(Some(GroupId::from_random(1))), 1_000);
    assert_eq!(count(None), MAX_CLOSED);
}
