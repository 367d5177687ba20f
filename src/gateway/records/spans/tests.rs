//! Tests for the IDs, attributes and timing of session spans.

use parking_lot::Mutex;
use warren_balance::SelectionRule;
use warren_core::{
    id::{AgentId, GroupId},
    trace::SpanSink,
};
use warren_tunnel::ResetReason;

use super::*;
use crate::{SessionFailure, SessionOutcome};

const TRACE: TraceId = TraceId([0x11; 16]);

fn gateway() -> GatewayId {
    GatewayId::from_random(5)
}

fn attempt(result: &'static str, after_ms: u64, number: Option<u64>) -> SessionAttempt {
    SessionAttempt {
        candidates: Vec::new(),
        chosen: AgentId::from_random(9),
        rule: SelectionRule::OnlyCandidate,
        result,
        after: Duration::from_millis(after_ms),
        took: Duration::from_millis(2),
        number,
    }
}

fn traced_session(outcome: SessionOutcome, attempts: Vec<SessionAttempt>) -> TracedSession {
    let opened = SystemTime::UNIX_EPOCH + Duration::from_secs(100);
    let record = SessionRecord {
        activity: None,
        id: 3,
        group: GroupId::from_random(1),
        resource: "db".parse().unwrap(),
        caller: "10.1.2.3:4567".parse().unwrap(),
        caller_name: None,
        member: Some(AgentId::from_random(9)),
        member_name: "a9".into(),
        targets: Default::default(),
        opened,
        closed: Some(opened + Duration::from_secs(1)),
        compressed_bytes: None,
        bytes_up: 5,
        bytes_down: 7,
        outcome,
        http_status: None,
        detail: String::new(),
        attempts,
        trace: TRACE.0,
        is_counted_by_peer: false,
    };
    TracedSession {
        record,
        group: "acme/site".into(),
        parent_span: None,
    }
}

fn attribute<'a>(span: &'a Span, key: &str) -> Option<&'a AttributeValue> {
    span.attributes
        .iter()
        .find(|(known, _)| *known == key)
        .map(|(_, value)| value)
}

#[test]
fn attempts_are_sequential_children_of_session_span() {
    let traced = traced_session(
        SessionOutcome::Closed,
        vec![attempt("busy", 1, Some(41)), attempt("ok", 4, Some(42))],
    );
    let session = traced.session_span(Some(gateway()));
    assert_eq!((session.id, session.parent), (SpanId::root(TRACE), None));
    assert_eq!(session.end - Duration::from_secs(1), session.start);
    assert_eq!(
        attribute(&session, "warren.group.name"),
        Some(&"acme/site".into())
    );
    assert_eq!(
        attribute(&session, "warren.gateway.id"),
        Some(&gateway().to_string().into())
    );
    assert_eq!(
        attribute(&session, "client.address"),
        Some(&"10.1.2.3".into())
    );
    assert_eq!(
        attribute(&session, "warren.session.bytes_to_caller"),
        Some(&7_u64.into())
    );
    let spans: Vec<_> = traced
        .record
        .attempts
        .iter()
        .enumerate()
        .map(|(index, attempt)| traced.attempt_span(attempt, index, Some(gateway())))
        .collect();
    // The parent ids that the agents will use.
    let asked = |number| SpanId::for_attempt(TRACE, gateway().number(), number);
    assert_eq!((spans[0].id, spans[1].id), (asked(41), asked(42)));
    assert!(
        spans
            .iter()
            .all(|span| span.parent == Some(session.id) && span.kind == SpanSide::Client)
    );
    assert!(spans[0].end <= spans[1].start && session.start <= spans[0].start);
    assert_eq!(
        (spans[0].failure.as_deref(), spans[1].failure.as_deref()),
        (Some("busy"), None)
    );
    assert_eq!(attribute(&spans[0], "error.type"), Some(&"busy".into()));
}

#[test]
fn forwarded_session_span_is_child_of_peer_span() {
    let asked = SpanId::for_attempt(TRACE, 77, 8);
    let forwarded = TracedSession {
        parent_span: Some(asked),
        ..traced_session(SessionOutcome::Closed, vec![attempt("ok", 0, Some(1))])
    };
    let session = forwarded.session_span(Some(gateway()));
    assert_eq!(
        (session.parent, session.id),
        (Some(asked), asked.server_span(TRACE))
    );
    let attempt = forwarded.attempt_span(&forwarded.record.attempts[0], 0, Some(gateway()));
    assert_eq!(attempt.parent, Some(session.id));
    // The gateway that the caller connected to derives the same IDs.
    let start = SystemTime::UNIX_EPOCH;
    let took = Duration::from_millis(1);
    let passed = ForwardAttempt {
        to: gateway(),
        session_id: Some(8),
        result: "ok",
        start,
        took,
    };
    let passed = passed.span(TRACE, 3, 77);
    assert_eq!(
        (passed.id, passed.parent),
        (asked, Some(SpanId::root(TRACE)))
    );
}

#[test]
fn unsent_attempts_get_distinct_span_ids() {
    let traced = traced_session(
        SessionOutcome::Closed,
        vec![
            attempt("tunnel_lost", 0, None),
            attempt("tunnel_lost", 1, None),
        ],
    );
    let ids: Vec<_> = (0..2)
        .map(|index| {
            traced
                .attempt_span(&traced.record.attempts[index], index, Some(gateway()))
                .id
        })
        .collect();
    assert_ne!(ids[0], ids[1]);
}

#[test]
fn caller_disconnect_is_not_a_span_error() {
    let failure = |outcome| {
        traced_session(outcome, Vec::new())
            .session_span(None)
            .failure
    };
    assert_eq!(failure(SessionOutcome::Closed), None);
    assert_eq!(
        failure(SessionOutcome::Reset(ResetReason::CallerDisconnected)),
        None
    );
    assert_eq!(
        failure(SessionOutcome::NotOpened(
            SessionFailure::CallerDisconnected
        )),
        None
    );
    assert_eq!(
        failure(SessionOutcome::Reset(ResetReason::TunnelLost)).as_deref(),
        Some("tunnel_lost")
    );
    assert_eq!(
        failure(SessionOutcome::NotOpened(SessionFailure::NoAgent)).as_deref(),
        Some("no_agent_available")
    );
}

/// Collects the names of all emitted spans.
#[derive(Debug, Clone, Default)]
struct SpanNameSink(Arc<Mutex<Vec<&'static str>>>);

impl SpanSink for SpanNameSink {
    fn export(&self, span: Span) {
        self.0.lock().push(span.name);
    }
}

#[test]
fn attempt_spans_are_emitted_once_at_open() {
    use warren_fleet::{
        registry::{Registry, session_meters::SessionMeters},
        resource_key::ResourceKey,
    };

    use crate::SessionLog;

    let sink = SpanNameSink::default();
    let log = SessionLog::new(
        SessionTracer::new(Tracer::new(Arc::new(sink.clone())), gateway()),
        Registry::default(),
    );
    let meters = SessionMeters::for_group("g".into());
    let resource_key = ResourceKey {
        group: GroupId::from_random(1),
        resource: "db".parse().unwrap(),
    };
    let begin = || {
        log.begin(
            &resource_key,
            &meters,
            "127.0.0.1:9".parse().unwrap(),
            TRACE.0,
        )
    };
    let names = || std::mem::take(&mut *sink.0.lock());

    let recorder = begin();
    recorder.record_attempt_started(AgentId::from_random(9), "a9".into(), Default::default());
    recorder.record_failed_attempt(attempt("busy", 0, Some(1)));
    assert_eq!(names(), [""; 0]);
    recorder.record_opened(attempt("ok", 1, Some(2)), Arc::default());
    assert_eq!(names(), ["attempt", "attempt"]);
    recorder.end(SessionOutcome::Closed, String::new());
    assert_eq!(names(), ["session"]);

    let recorder = begin();
    recorder.record_failed_attempt(attempt("busy", 0, Some(3)));
    recorder.end(
        SessionOutcome::NotOpened(SessionFailure::NoAgent),
        String::new(),
    );
    assert_eq!(names(), ["attempt", "session"]);
}

#[test]
fn unsampled_trace_emits_no_spans() {
    use warren_fleet::{
        registry::{Registry, session_meters::SessionMeters},
        resource_key::ResourceKey,
    };

    use crate::SessionLog;

    #[derive(Debug)]
    struct NeverSampled(SpanNameSink);

    impl SpanSink for NeverSampled {
        fn is_sampled(&self, _: TraceId) -> bool {
            false
        }

        fn export(&self, span: Span) {
            self.0.export(span);
        }
    }

    let sink = SpanNameSink::default();
    let log = SessionLog::new(
        SessionTracer::new(Tracer::new(Arc::new(NeverSampled(sink.clone()))), gateway()),
        Registry::default(),
    );
    let meters = SessionMeters::for_group("g".into());
    let resource_key = ResourceKey {
        group: GroupId::from_random(1),
        resource: "db".parse().unwrap(),
    };
    let recorder = log.begin(
        &resource_key,
        &meters,
        "127.0.0.1:9".parse().unwrap(),
        TRACE.0,
    );
    recorder.record_opened(attempt("ok", 0, Some(1)), Arc::default());
    recorder.end(SessionOutcome::Closed, String::new());
    assert!(sink.0.lock().is_empty());
}
