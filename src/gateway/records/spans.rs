//! Converts session records to trace spans.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use warren_core::{
    id::GatewayId,
    trace::{AttributeValue, Span, SpanId, SpanSide, TraceId, Tracer},
};

use super::{SessionAttempt, SessionRecord, record::attempt_error};

/// Emits a gateway's session spans. Cheap to clone, and disabled by default.
#[derive(Debug, Clone, Default)]
pub struct SessionTracer {
    tracer: Tracer,
    gateway: Option<GatewayId>,
}

/// A session's record, with the other data that its spans need.
#[derive(Debug)]
pub(crate) struct TracedSession {
    pub(crate) record: SessionRecord,
    /// The group's name.
    pub(crate) group: Arc<str>,
    /// The peer gateway's span, for a forwarded session.
    pub(crate) parent_span: Option<SpanId>,
}

/// One attempt to forward a session to a peer gateway.
#[derive(Debug)]
pub struct ForwardAttempt {
    pub to: GatewayId,
    /// The session's ID in the tunnel to the peer, if the request was sent.
    pub session_id: Option<u64>,
    /// `ok`, or the code of the failure.
    pub result: &'static str,
    pub start: SystemTime,
    pub took: Duration,
}

impl SessionTracer {
    pub fn new(tracer: Tracer, gateway: GatewayId) -> Self {
        Self {
            tracer,
            gateway: Some(gateway),
        }
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.tracer.is_enabled()
    }

    pub(crate) fn is_sampled(&self, trace: [u8; 16]) -> bool {
        self.tracer.is_sampled(TraceId(trace))
    }

    /// Emits the spans of the attempts right away, because the session itself may last for days.
    pub(crate) fn emit_attempt_spans(&self, traced: &TracedSession) {
        let attempts = &traced.record.attempts;
        for (index, attempt) in attempts.iter().enumerate() {
            self.tracer
                .emit(traced.attempt_span(attempt, index, self.gateway));
        }
    }

    pub(crate) fn emit_session_span(&self, traced: &TracedSession) {
        self.tracer.emit(traced.session_span(self.gateway));
    }

    pub(crate) fn emit_forward_span(&self, trace: TraceId, record: u64, attempt: &ForwardAttempt) {
        self.tracer
            .emit(attempt.span(trace, record, gateway_number(self.gateway)));
    }
}

impl TracedSession {
    /// Builds the span of the whole session.
    fn session_span(&self, gateway: Option<GatewayId>) -> Span {
        let record = &self.record;
        let mut attributes: Vec<(&'static str, AttributeValue)> = vec![
            ("warren.group.name", (&*self.group).into()),
            ("warren.group.id", record.group.to_string().into()),
            ("warren.resource.name", record.resource.as_str().into()),
            ("warren.session.id", record.id.into()),
            ("warren.session.outcome", record.outcome.as_str().into()),
            ("warren.session.bytes_to_target", record.bytes_up.into()),
            ("warren.session.bytes_to_caller", record.bytes_down.into()),
            (
                "warren.session.attempts",
                (record.attempts.len() as u64).into(),
            ),
            ("client.address", record.caller.ip().to_string().into()),
            ("client.port", u64::from(record.caller.port()).into()),
        ];

        let optional = [
            (
                "warren.gateway.id",
                gateway.map(|gateway| gateway.to_string()),
            ),
            (
                "warren.agent.id",
                record.member.map(|member| member.to_string()),
            ),
            ("warren.agent.name", Some(record.member_name.clone())),
            (
                "warren.caller.name",
                record.caller_name.as_deref().map(str::to_owned),
            ),
            ("warren.message", Some(record.detail.clone())),
        ];
        for (key, text) in optional {
            if let Some(text) = text
                && !text.is_empty()
            {
                attributes.push((key, text.into()));
            }
        }

        let mut failure = None;
        if record.outcome.is_failure() {
            attributes.push(("error.type", record.outcome.as_str().into()));
            failure = Some(match record.detail.as_str() {
                "" => record.outcome.as_str().to_owned(),
                detail => detail.to_owned(),
            });
        }

        Span {
            trace: self.trace_id(),
            id: self.span_id(),
            parent: self.parent_span,
            name: "session",
            kind: SpanSide::Server,
            start: record.opened,
            // The clock may have been set back meanwhile.
            end: record.closed.unwrap_or(record.opened).max(record.opened),
            attributes,
            failure,
        }
    }

    /// Builds the span of the attempt at `index` in the record.
    fn attempt_span(
        &self,
        attempt: &SessionAttempt,
        index: usize,
        gateway: Option<GatewayId>,
    ) -> Span {
        let trace = self.trace_id();
        let gateway = gateway_number(gateway);
        let id = match attempt.number {
            Some(number) => SpanId::for_attempt(trace, gateway, number),
            None => SpanId::for_unsent_attempt(trace, gateway, self.record.id, index as u64),
        };
        let start = self.record.opened + attempt.after;

        let mut attributes: Vec<(&'static str, AttributeValue)> = vec![
            ("warren.agent.id", attempt.chosen.to_string().into()),
            ("warren.routing.rule", attempt.rule.as_str().into()),
            (
                "warren.routing.candidates",
                (attempt.candidates.len() as u64).into(),
            ),
            ("warren.result", attempt.result.into()),
        ];
        let error = attempt_error(attempt.result);
        if let Some(code) = error {
            attributes.push(("error.type", code.into()));
        }

        Span {
            trace,
            id,
            parent: Some(self.span_id()),
            name: "attempt",
            kind: SpanSide::Client,
            start,
            end: start + attempt.took,
            attributes,
            failure: error.map(str::to_owned),
        }
    }

    fn span_id(&self) -> SpanId {
        match self.parent_span {
            Some(parent) => parent.server_span(self.trace_id()),
            None => SpanId::root(self.trace_id()),
        }
    }

    fn trace_id(&self) -> TraceId {
        TraceId(self.record.trace)
    }
}

impl ForwardAttempt {
    fn span(&self, trace: TraceId, record: u64, gateway: u64) -> Span {
        let id = match self.session_id {
            Some(number) => SpanId::for_attempt(trace, gateway, number),
            // A session may have several forwarding attempts. The start time makes their IDs
            // unique.
            None => SpanId::for_unsent_attempt(trace, gateway, record, unix_nanos(self.start)),
        };

        let mut attributes: Vec<(&'static str, AttributeValue)> = vec![
            ("warren.gateway.id", self.to.to_string().into()),
            ("warren.result", self.result.into()),
        ];
        let error = attempt_error(self.result);
        if let Some(code) = error {
            attributes.push(("error.type", code.into()));
        }

        Span {
            trace,
            id,
            // Only sessions of local callers are forwarded, so the parent is the root span.
            parent: Some(SpanId::root(trace)),
            name: "forward",
            kind: SpanSide::Client,
            start: self.start,
            end: self.start + self.took,
            attributes,
            failure: error.map(str::to_owned),
        }
    }
}

fn gateway_number(gateway: Option<GatewayId>) -> u64 {
    gateway.map_or(0, GatewayId::number)
}

fn unix_nanos(time: SystemTime) -> u64 {
    let since = time
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;
