//! Builds the agent's trace spans for a session and its dial.

use std::{net::SocketAddr, ops::Range, time::SystemTime};

use warren_agent_records::audit_log::session_summary::SessionSummary;
use warren_agent_targets::DialFailure;
use warren_core::{
    net::destination::Target,
    trace::{AttributeValue, Span, SpanId, SpanSide, TraceId, Tracer},
};
use warren_tunnel::{IncomingSession, OpenRequest, OpenResult};

/// The trace context of a sampled session.
#[derive(Debug)]
pub(crate) struct SessionTrace {
    tracer: Tracer,
    request: OpenRequest,
    /// The ID of the gateway's span for this session.
    gateway_span: SpanId,
    start: SystemTime,
}

/// The address that a dial has reached, if it is known, or why the dial has failed.
type DialResult<'a> = Result<Option<SocketAddr>, &'a DialFailure>;

impl SessionTrace {
    /// Starts tracing a session that gateway `gateway` has opened, or returns `None` if its trace is
    /// not sampled. The result is boxed to keep unsampled sessions small.
    pub(crate) fn new(
        tracer: &Tracer,
        incoming: &IncomingSession,
        gateway: u64,
    ) -> Option<Box<Self>> {
        let request = incoming.request();
        let trace = TraceId(request.trace);
        tracer.is_sampled(trace).then(|| {
            Box::new(Self {
                tracer: tracer.clone(),
                request: request.clone(),
                gateway_span: SpanId::for_attempt(trace, gateway, incoming.session()),
                start: SystemTime::now(),
            })
        })
    }

    /// Exports the dial span immediately, since the session may stay open for days.
    pub(crate) fn export_dial_span(
        &self,
        target: Option<&Target>,
        outcome: DialResult<'_>,
        time: Range<SystemTime>,
    ) {
        self.tracer.emit(self.dial_span(target, outcome, time));
    }

    pub(crate) fn export_session_span(&self, summary: &SessionSummary) {
        self.tracer
            .emit(self.session_span(summary, SystemTime::now()));
    }

    fn session_span(&self, summary: &SessionSummary, now: SystemTime) -> Span {
        let mut attributes: Vec<(&'static str, AttributeValue)> = vec![
            ("warren.resource.name", self.request.name.as_str().into()),
            ("warren.session.outcome", summary.outcome.as_str().into()),
            (
                "warren.session.bytes_to_target",
                summary.bytes_to_target.into(),
            ),
            (
                "warren.session.bytes_to_caller",
                summary.bytes_to_caller.into(),
            ),
        ];
        if let Ok(caller) = self.request.caller.parse::<SocketAddr>() {
            attributes.push(("client.address", caller.ip().to_string().into()));
            attributes.push(("client.port", u64::from(caller.port()).into()));
        }

        add_message(&mut attributes, &summary.detail);
        let failure = if summary.is_failure() {
            Some(record_failure(
                &mut attributes,
                summary.outcome.as_str(),
                &summary.detail,
            ))
        } else {
            None
        };

        Span {
            trace: self.trace_id(),
            id: self.gateway_span.server_span(self.trace_id()),
            parent: Some(self.gateway_span),
            name: "session",
            kind: SpanSide::Server,
            start: self.start,
            // The clock may have been set back meanwhile.
            end: now.max(self.start),
            attributes,
            failure,
        }
    }

    fn dial_span(
        &self,
        target: Option<&Target>,
        outcome: DialResult<'_>,
        time: Range<SystemTime>,
    ) -> Span {
        let (result, detail) = match outcome {
            Ok(_) => (OpenResult::Ok, String::new()),
            Err(failure) => (failure.open_result(), failure.to_string()),
        };

        let mut attributes: Vec<(&'static str, AttributeValue)> = vec![
            ("warren.resource.name", self.request.name.as_str().into()),
            ("warren.result", result.as_str().into()),
        ];
        if let Some(target) = target {
            attributes.push(("server.address", target.host().into()));
            attributes.push(("server.port", u64::from(target.port()).into()));
        }
        if let Ok(Some(peer)) = outcome {
            attributes.push(("network.peer.address", peer.ip().to_string().into()));
            attributes.push(("network.peer.port", u64::from(peer.port()).into()));
        }

        add_message(&mut attributes, &detail);
        let failure = match outcome {
            Ok(_) => None,
            Err(_) => Some(record_failure(&mut attributes, result.as_str(), &detail)),
        };

        let session = self.gateway_span.server_span(self.trace_id());
        Span {
            trace: self.trace_id(),
            id: session.dial_span(self.trace_id()),
            parent: Some(session),
            name: "dial",
            kind: SpanSide::Client,
            start: time.start,
            end: time.end,
            attributes,
            failure,
        }
    }

    fn trace_id(&self) -> TraceId {
        TraceId(self.request.trace)
    }
}

fn add_message(attributes: &mut Vec<(&'static str, AttributeValue)>, detail: &str) {
    if !detail.is_empty() {
        attributes.push(("warren.message", detail.into()));
    }
}

/// Adds `error.type` to `attributes`, and returns the span's error message.
fn record_failure(
    attributes: &mut Vec<(&'static str, AttributeValue)>,
    error_type: &'static str,
    detail: &str,
) -> String {
    attributes.push(("error.type", error_type.into()));
    if detail.is_empty() {
        error_type.to_owned()
    } else {
        detail.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use warren_agent_records::audit_log::session_summary::SessionOutcome;
    use warren_tunnel::ResetReason;

    use super::*;

    const TRACE: TraceId = TraceId([7; 16]);

    fn session_trace() -> SessionTrace {
        SessionTrace {
            tracer: Tracer::default(),
            request: OpenRequest {
                trace: TRACE.0,
                caller: "10.1.2.3:4567".into(),
                ..OpenRequest::resource("db")
            },
            gateway_span: SpanId::for_attempt(TRACE, 5, 42),
            start: SystemTime::UNIX_EPOCH + Duration::from_secs(100),
        }
    }

    fn attribute(span: &Span, key: &str) -> Option<AttributeValue> {
        span.attributes
            .iter()
            .find(|(name, _)| *name == key)
            .map(|(_, value)| value.clone())
    }

    #[test]
    fn dial_span_is_child_of_session_span() {
        let session_trace = session_trace();
        let target = "db.corp:5432".parse().unwrap();
        let peer = "10.9.9.9:5432".parse().unwrap();
        let time = session_trace.start..session_trace.start + Duration::from_millis(3);
        let dial = session_trace.dial_span(Some(&target), Ok(Some(peer)), time);
        let summary = SessionSummary {
            bytes_to_target: 5,
            bytes_to_caller: 9,
            ..SessionSummary::new(SessionOutcome::Closed)
        };
        let session =
            session_trace.session_span(&summary, session_trace.start + Duration::from_secs(1));
        assert_eq!(session.parent, Some(SpanId::for_attempt(TRACE, 5, 42)));
        assert_eq!(dial.parent, Some(session.id));
        assert_eq!(dial.end, session_trace.start + Duration::from_millis(3));
        assert_eq!(
            (session.failure.is_none(), dial.failure.is_none()),
            (true, true)
        );
        assert_eq!(attribute(&dial, "server.address"), Some("db.corp".into()));
        assert_eq!(
            attribute(&dial, "network.peer.address"),
            Some("10.9.9.9".into())
        );
        assert_eq!(
            attribute(&session, "client.address"),
            Some("10.1.2.3".into())
        );
        assert_eq!(
            attribute(&session, "warren.session.bytes_to_caller"),
            Some(9_u64.into())
        );
    }

    #[test]
    fn cancellation_and_caller_disconnect_are_not_span_errors() {
        let session_trace = session_trace();
        let failure = |summary: SessionSummary| {
            session_trace
                .session_span(&summary, session_trace.start)
                .failure
        };
        assert_eq!(failure(SessionSummary::canceled()), None);
        assert_eq!(
            failure(SessionSummary::rejected(OpenResult::Denied, "by the site")),
            Some("by the site".into())
        );
        assert_eq!(
            failure(SessionSummary::new(SessionOutcome::Reset(
                ResetReason::TunnelLost
            ))),
            Some("tunnel_lost".into())
        );
        assert_eq!(
            failure(SessionSummary::new(SessionOutcome::Reset(
                ResetReason::CallerDisconnected
            ))),
            None
        );
    }

    #[test]
    fn span_never_ends_before_its_start() {
        let session_trace = session_trace();
        let span = session_trace.session_span(&SessionSummary::canceled(), SystemTime::UNIX_EPOCH);
        assert_eq!(span.end, span.start);
    }
}
