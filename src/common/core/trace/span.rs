//! Spans, and the tracer that passes them to an exporter.

use std::{fmt, sync::Arc, time::SystemTime};

use super::{SpanId, TraceId};

/// A finished step of a session.
#[derive(Debug, Clone, PartialEq)]
pub struct Span {
    pub trace: TraceId,
    pub id: SpanId,
    /// The parent span, which may be in another process.
    pub parent: Option<SpanId>,
    pub name: &'static str,
    pub kind: SpanSide,
    pub start: SystemTime,
    pub end: SystemTime,
    pub attributes: Vec<(&'static str, AttributeValue)>,
    /// The error message, if the span failed.
    pub failure: Option<String>,
}

/// The span's role in a request, as in OpenTelemetry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpanSide {
    Server,
    Client,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AttributeValue {
    Text(String),
    Number(u64),
}

/// An exporter of finished spans.
pub trait SpanSink: fmt::Debug + Send + Sync {
    /// Whether the spans of `trace` are wanted. The answer may depend only on the ID and on
    /// settings, so that every process gives the same one.
    fn is_sampled(&self, _trace: TraceId) -> bool {
        true
    }

    /// Never blocks: if the exporter's queue is full, the span is dropped.
    fn export(&self, span: Span);
}

/// A handle for emitting spans. Cheap to clone. The default discards them.
#[derive(Debug, Clone, Default)]
pub struct Tracer(Option<Arc<dyn SpanSink>>);

impl Tracer {
    pub fn new(sink: Arc<dyn SpanSink>) -> Self {
        Self(Some(sink))
    }

    /// Whether an exporter is configured.
    pub fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    /// Whether `trace` is sampled. Check this before building a span.
    pub fn is_sampled(&self, trace: TraceId) -> bool {
        !trace.is_zero() && self.0.as_ref().is_some_and(|sink| sink.is_sampled(trace))
    }

    pub fn emit(&self, span: Span) {
        if let Some(sink) = &self.0 {
            sink.export(span);
        }
    }
}

impl From<String> for AttributeValue {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl From<&str> for AttributeValue {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<u64> for AttributeValue {
    fn from(number: u64) -> Self {
        Self::Number(number)
    }
}
