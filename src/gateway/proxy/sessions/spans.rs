//! Converts session records to trace spans.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use warren_core::{
    id::GatewayId,
    trace::{Kind, Span, SpanId, TraceId, Tracer, Value},
};
use warren_tunnel::{OpenResult, ResetReason};

use super::{Attempt, Failure, Outcome, SessionRecord};

/// Emits a gateway's session spans. Cheap to clone, and disabled by default.
#[derive(Debug, Clone, Default)]
pub struct Spans {
    tracer: Tracer,
    gateway: Option<GatewayId>,
}

/// A session's record, with the other data that its spans need.
#[derive(Debug)]
pub(crate) struct Story {
    pub(crate) record: SessionRecord,
    /// The group's name.
    pub(crate) group: Arc<str>,
    /// The peer gateway's span, for a forwarded session.
    pub(crate) asked: Option<SpanId>,
}

/// One attempt to forward a session to a peer gateway.
#[derive(Debug)]
pub(crate) struct PassedOn {
    pub(crate) to: GatewayId,
    /// The session's ID in the tunnel to the peer, if the request was sent.
    pub(crate) number: Option<u64>,
    pub(crate) result: &'static str,
    pub(crate) start: SystemTime,
    pub(crate) took: Duration,
}

impl Spans {
    pub fn new(tracer: Tracer, gateway: GatewayId) -> Self {
        Self { tracer, gateway: Some(gateway) }
    }

    pub(crate) fn are_wanted(&self) -> bool {
        self.tracer.is_on()
    }

    pub(crate) fn follows(&self, trace: [u8; 16]) -> bool {
        self.tracer.follows(TraceId(trace))
    }

    /// Emits the spans of the attempts right away, because the session itself may last for days.
    pub(crate) fn opened(&self, story: &Story) {
        let attempts = &story.record.attempts;
        for (place, attempt) in attempts.iter().enumerate() {
            self.tracer.tell(story.attempt(attempt, place, self.gateway));
        }
    }

    pub(crate) fn ended(&self, story: &Story) {
        self.tracer.tell(story.session(self.gateway));
    }

    pub(crate) fn passed_on(&self, trace: TraceId, record: u64, asked: &PassedOn) {
        self.tracer.tell(asked.span(trace, record, number(self.gateway)));
    }
}

impl Story {
    /// Builds the span of the whole session.
    fn session(&self, gateway: Option<GatewayId>) -> Span {
        let record = &self.record;
        let mut attributes: Vec<(&'static str, Value)> = vec![
            ("warren.group.name", (&*self.group).into()),
            ("warren.group.id", record.group.to_string().into()),
            ("warren.resource.name", record.resource.as_str().into()),
            ("warren.session.id", record.id.into()),
            ("warren.session.outcome", record.outcome.as_str().into()),
            ("warren.session.bytes_to_target", record.bytes_up.into()),
            ("warren.session.bytes_to_caller", record.bytes_down.into()),
            ("warren.session.attempts", (record.attempts.len() as u64).into()),
            ("client.address", record.caller.ip().to_string().into()),
            ("client.port", u64::from(record.caller.port()).into()),
        ];
        let optional = [
            ("warren.gateway.id", gateway.map(|gateway| gateway.to_string())),
            ("warren.agent.id", record.member.map(|member| member.to_string())),
            ("warren.agent.name", Some(record.member_name.clone())),
            ("warren.caller.name", record.caller_name.as_deref().map(str::to_owned)),
            ("warren.message", Some(record.detail.clone())),
        ];
        let told = optional.into_iter().filter_map(|(key, text)| Some((key, text?)));
        attributes.extend(told.filter(|(_, text)| !text.is_empty()).map(|(key, text)| (key, text.into())));
        let failed = is_error(record.outcome);
        if failed {
            attributes.push(("error.type", record.outcome.as_str().into()));
        }
        let failure = failed.then(|| match record.detail.as_str() {
            "" => record.outcome.as_str().to_owned(),
            detail => detail.to_owned(),
        });
        Span {
            trace: self.trace(),
            id: self.id(),
            parent: self.asked,
            name: "session",
            kind: Kind::Server,
            start: record.opened,
            // The clock may have been set back meanwhile.
            end: record.closed.unwrap_or(record.opened).max(record.opened),
            attributes,
            failure,
        }
    }

    /// Builds the span of the attempt at `index` in the record.
    fn attempt(&self, attempt: &Attempt, place: usize, gateway: Option<GatewayId>) -> Span {
        let (trace, gateway) = (self.trace(), number(gateway));
        let id = match attempt.number {
            Some(number) => SpanId::asked(trace, gateway, number),
            None => SpanId::not_asked(trace, gateway, self.record.id, place as u64),
        };
        let start = self.record.opened + attempt.after;
        let mut attributes: Vec<(&'static str, Value)> = vec![
            ("warren.agent.id", attempt.chosen.to_string().into()),
            ("warren.routing.rule", attempt.rule.as_str().into()),
            ("warren.routing.candidates", (attempt.candidates.len() as u64).into()),
            ("warren.result", attempt.result.into()),
        ];
        let failure = failure(attempt.result, &mut attributes);
        Span {
            trace,
            id,
            parent: Some(self.id()),
            name: "attempt",
            kind: Kind::Client,
            start,
            end: start + attempt.took,
            attributes,
            failure,
        }
    }

    fn id(&self) -> SpanId {
        match self.asked {
            Some(asked) => asked.answered(self.trace()),
            None => SpanId::root(self.trace()),
        }
    }

    fn trace(&self) -> TraceId {
        TraceId(self.record.trace)
    }
}

impl PassedOn {
    fn span(&self, trace: TraceId, record: u64, gateway: u64) -> Span {
        let id = match self.number {
            Some(number) => SpanId::asked(trace, gateway, number),
            // A session may have several forwarding attempts. The start time makes their IDs unique.
            None => SpanId::not_asked(trace, gateway, record, nanos(self.start)),
        };
        let mut attributes: Vec<(&'static str, Value)> =
            vec![("warren.gateway.id", self.to.to_string().into()), ("warren.result", self.result.into())];
        let failure = failure(self.result, &mut attributes);
        Span {
            trace,
            id,
            // Only sessions of local callers are forwarded, so the parent is the root span.
            parent: Some(SpanId::root(trace)),
            name: "forward",
            kind: Kind::Client,
            start: self.start,
            end: self.start + self.took,
            attributes,
            failure,
        }
    }
}

/// Returns whether the outcome marks the span as failed. A caller that disconnects is not an error.
const fn is_error(outcome: Outcome) -> bool {
    !matches!(
        outcome,
        Outcome::Open
            | Outcome::Closed
            | Outcome::Cut(ResetReason::CallerGone)
            | Outcome::NotOpened(Failure::CallerGone)
    )
}

/// If the attempt failed, adds `error.type` to the attributes and returns the error. A caller that
/// disconnects is not an error.
fn failure(result: &'static str, attributes: &mut Vec<(&'static str, Value)>) -> Option<String> {
    let is_well = result == OpenResult::Ok.as_str() || result == Failure::CallerGone.as_str();
    (!is_well).then(|| {
        attributes.push(("error.type", result.into()));
        result.to_owned()
    })
}

fn number(gateway: Option<GatewayId>) -> u64 {
    gateway.map_or(0, GatewayId::number)
}

fn nanos(time: SystemTime) -> u64 {
    let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;
