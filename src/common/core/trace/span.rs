//! Spans, and the tracer that passes them to an exporter.

use std::{fmt, sync::Arc, time::SystemTime};

use super::{SampleRatio, SpanId, TraceId};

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

/// An exporter of finished spans. It never blocks: if its queue is full, the span is dropped and
/// counted.
pub trait SpanSink: Send + Sync {
    fn export(&self, span: Span);
}

/// A handle for emitting spans. Cheap to clone. The default discards them.
#[derive(Clone, Default)]
pub struct Tracer(Option<Arc<TracerInner>>);

struct TracerInner {
    sample: SampleRatio,
    sink: Box<dyn SpanSink>,
}

impl Tracer {
    pub fn new(sample: SampleRatio, sink: impl SpanSink + 'static) -> Self {
        Self(Some(Arc::new(TracerInner {
            sample,
            sink: Box::new(sink),
        })))
    }

    /// Whether an exporter is configured.
    pub fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    /// Whether `trace` is sampled. Check this before building a span.
    pub fn is_sampled(&self, trace: TraceId) -> bool {
        self.0
            .as_ref()
            .is_some_and(|inner| inner.sample.is_sampled(trace))
    }

    pub fn emit(&self, span: Span) {
        if let Some(inner) = &self.0 {
            inner.sink.export(span);
        }
    }
}

impl fmt::Debug for Tracer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Tracer")
            .field(&self.0.as_ref().map(|inner| inner.sample))
            .finish()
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
