//! Builds the agent's trace spans for a session and its dial.

use std::{
    net::SocketAddr,
    time::{Duration, SystemTime},
};

use warren_core::{
    destination::Target,
    trace::{Kind, Span, SpanId, TraceId, Tracer, Value},
};
use warren_tunnel::{
    Meter, OpenRequest, OpenResult, ResetReason,
    splice::{SpliceEnd, SpliceReport},
};

/// The outcome of a session that the gateway abandoned before the target was reached.
const CANCELLED: &str = "cancelled";
const CLOSED: &str = "closed";

/// The trace context of a sampled session.
#[derive(Debug)]
pub(crate) struct Followed {
    tracer: Tracer,
    request: OpenRequest,
    /// The ID of the gateway's span for this session.
    asked: SpanId,
    start: SystemTime,
}

/// The result and timing of a connection attempt.
#[derive(Debug)]
pub(crate) struct Dial {
    /// `None` when the group has no such resource.
    pub(crate) target: Option<Target>,
    /// The address that was reached.
    pub(crate) peer: Option<SocketAddr>,
    pub(crate) result: OpenResult,
    pub(crate) detail: String,
    pub(crate) start: SystemTime,
    pub(crate) took: Duration,
}

/// A session's outcome and byte counts.
#[derive(Debug, Clone, Default, serde::Serialize)]
pub(crate) struct End {
    pub(crate) outcome: &'static str,
    #[serde(rename = "message")]
    pub(crate) detail: String,
    #[serde(rename = "bytes_to_target")]
    up: u64,
    #[serde(rename = "bytes_to_caller")]
    down: u64,
}

impl Followed {
    /// Starts tracing session `session` of gateway `gateway`, or returns `None` if its trace is not sampled.
    /// The result is boxed to keep unsampled sessions small.
    pub(crate) fn new(
        tracer: &Tracer,
        request: &OpenRequest,
        gateway: u64,
        session: u64,
    ) -> Option<Box<Self>> {
        let trace = TraceId(request.trace);
        tracer.follows(trace).then(|| {
            Box::new(Self {
                tracer: tracer.clone(),
                request: request.clone(),
                asked: SpanId::asked(trace, gateway, session),
                start: SystemTime::now(),
            })
        })
    }

    /// Exports the dial span immediately, since the session may stay open for days.
    pub(crate) fn dialled(&self, dial: &Dial) {
        self.tracer.tell(self.dial(dial));
    }

    pub(crate) fn ended(&self, end: &End) {
        self.tracer.tell(self.session(end, SystemTime::now()));
    }

    fn session(&self, end: &End, now: SystemTime) -> Span {
        let mut attributes: Vec<(&'static str, Value)> = vec![
            ("warren.resource.name", self.request.name.as_str().into()),
            ("warren.session.outcome", end.outcome.into()),
            ("warren.session.bytes_to_target", end.up.into()),
            ("warren.session.bytes_to_caller", end.down.into()),
        ];
        if let Ok(caller) = self.request.caller.parse::<SocketAddr>() {
            attributes.push(("client.address", caller.ip().to_string().into()));
            attributes.push(("client.port", u64::from(caller.port()).into()));
        }
        let is_well = !end.is_failure();
        let failure = failure(is_well, end.outcome, &end.detail, &mut attributes);
        Span {
            trace: self.trace(),
            id: self.asked.answered(self.trace()),
            parent: Some(self.asked),
            name: "session",
            kind: Kind::Server,
            start: self.start,
            // The clock may have been set back meanwhile.
            end: now.max(self.start),
            attributes,
            failure,
        }
    }

    fn dial(&self, dial: &Dial) -> Span {
        let mut attributes: Vec<(&'static str, Value)> = vec![
            ("warren.resource.name", self.request.name.as_str().into()),
            ("warren.result", dial.result.as_str().into()),
        ];
        if let Some(target) = &dial.target {
            attributes.push(("server.address", target.host().into()));
            attributes.push(("server.port", u64::from(target.port()).into()));
        }
        if let Some(peer) = dial.peer {
            attributes.push(("network.peer.address", peer.ip().to_string().into()));
            attributes.push(("network.peer.port", u64::from(peer.port()).into()));
        }
        let is_well = dial.result == OpenResult::Ok;
        let failure = failure(is_well, dial.result.as_str(), &dial.detail, &mut attributes);
        let session = self.asked.answered(self.trace());
        Span {
            trace: self.trace(),
            id: session.dialled(self.trace()),
            parent: Some(session),
            name: "dial",
            kind: Kind::Client,
            start: dial.start,
            end: dial.start + dial.took,
            attributes,
            failure,
        }
    }

    fn trace(&self) -> TraceId {
        TraceId(self.request.trace)
    }
}

impl End {
    /// Summarizes a session that was relayed to its end.
    pub(crate) fn of(report: &SpliceReport) -> Self {
        let (outcome, detail) = match &report.end {
            SpliceEnd::Finished => (CLOSED, String::new()),
            SpliceEnd::Session(cut) => (cut.reason.as_str(), cut.detail.clone()),
            SpliceEnd::Socket(error) if error.kind() == std::io::ErrorKind::ConnectionRefused => {
                (OpenResult::Refused.as_str(), error.to_string())
            }
            SpliceEnd::Socket(error) => (ResetReason::TargetReset.as_str(), error.to_string()),
        };
        Self { outcome, detail, up: report.to_socket, down: report.from_socket }
    }

    /// Summarizes a session that was rejected.
    pub(crate) fn refused(result: OpenResult, detail: &str) -> Self {
        Self { outcome: result.as_str(), detail: detail.to_owned(), ..Self::default() }
    }

    /// Summarizes a session that is still open.
    pub(crate) fn not_yet(meter: &Meter) -> Self {
        Self { outcome: "open", up: meter.received(), down: meter.sent(), ..Self::default() }
    }

    /// Returns whether the session failed. A disconnect by the caller is not a failure.
    pub(crate) fn is_failure(&self) -> bool {
        ![CLOSED, CANCELLED, ResetReason::CallerGone.as_str()].contains(&self.outcome)
    }

    pub(crate) fn cancelled() -> Self {
        Self { outcome: CANCELLED, ..Self::default() }
    }
}

/// Adds `detail` and, on failure, `error.type` to `attributes`. Returns the span's error message.
fn failure(
    is_well: bool,
    word: &'static str,
    detail: &str,
    attributes: &mut Vec<(&'static str, Value)>,
) -> Option<String> {
    if !detail.is_empty() {
        attributes.push(("warren.message", detail.into()));
    }
    (!is_well).then(|| {
        attributes.push(("error.type", word.into()));
        if detail.is_empty() { word.to_owned() } else { detail.to_owned() }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRACE: TraceId = TraceId([7; 16]);

    fn followed() -> Followed {
        Followed {
            tracer: Tracer::default(),
            request: OpenRequest {
                trace: TRACE.0,
                caller: "10.1.2.3:4567".into(),
                ..OpenRequest::resource("db")
            },
            asked: SpanId::asked(TRACE, 5, 42),
            start: SystemTime::UNIX_EPOCH + Duration::from_secs(100),
        }
    }

    fn told(span: &Span, key: &str) -> Option<Value> {
        span.attributes.iter().find(|(known, _)| *known == key).map(|(_, value)| value.clone())
    }

    #[test]
    fn the_dial_is_a_part_of_the_session_and_the_session_of_what_was_asked() {
        let followed = followed();
        let dial = Dial {
            target: Some("db.corp:5432".parse().unwrap()),
            peer: Some("10.9.9.9:5432".parse().unwrap()),
            result: OpenResult::Ok,
            detail: String::new(),
            start: followed.start,
            took: Duration::from_millis(3),
        };
        let dial = followed.dial(&dial);
        let end = End { outcome: CLOSED, up: 5, down: 9, ..End::default() };
        let session = followed.session(&end, followed.start + Duration::from_secs(1));
        assert_eq!(session.parent, Some(SpanId::asked(TRACE, 5, 42)));
        assert_eq!(dial.parent, Some(session.id));
        assert_eq!(dial.end, followed.start + Duration::from_millis(3));
        assert_eq!((session.failure.is_none(), dial.failure.is_none()), (true, true));
        assert_eq!(told(&dial, "server.address"), Some("db.corp".into()));
        assert_eq!(told(&dial, "network.peer.address"), Some("10.9.9.9".into()));
        assert_eq!(told(&session, "client.address"), Some("10.1.2.3".into()));
        assert_eq!(told(&session, "warren.session.bytes_to_caller"), Some(9_u64.into()));
    }

    #[test]
    fn only_what_is_somebodys_trouble_is_an_error() {
        let followed = followed();
        let failure = |end: End| followed.session(&end, followed.start).failure;
        assert_eq!(failure(End::cancelled()), None);
        assert_eq!(failure(End::refused(OpenResult::Denied, "by the site")), Some("by the site".into()));
        assert_eq!(failure(End { outcome: "tunnel_lost", ..End::default() }), Some("tunnel_lost".into()));
        assert_eq!(failure(End { outcome: "caller_disconnected", ..End::default() }), None);
    }

    #[test]
    fn a_clock_that_is_set_back_makes_no_span_end_before_it_began() {
        let followed = followed();
        let span = followed.session(&End::cancelled(), SystemTime::UNIX_EPOCH);
        assert_eq!(span.end, span.start);
    }
}
