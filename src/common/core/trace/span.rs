//! Spans, and the tracer that passes them to an exporter.

use std::{fmt, sync::Arc, time::SystemTime};

use super::{Sample, SpanId, TraceId};

/// A finished step of a session.
#[derive(Debug, Clone, PartialEq)]
pub struct Span {
    pub trace: TraceId,
    pub id: SpanId,
    /// The span that caused it, in this or another process.
    pub parent: Option<SpanId>,
    pub name: &'static str,
    pub kind: Kind,
    pub start: SystemTime,
    pub end: SystemTime,
    pub attributes: Vec<(&'static str, Value)>,
    /// The error message, if the span failed.
    pub failure: Option<String>,
}

/// The span's role in a request, as in OpenTelemetry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Server,
    Client,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    Text(String),
    Number(u64),
}

/// An exporter of finished spans. It never blocks: if its queue is full, the span is dropped and counted.
pub trait Sink: Send + Sync {
    fn take(&self, span: Span);
}

/// A handle for emitting spans. Cheap to clone. The default discards them.
#[derive(Clone, Default)]
pub struct Tracer(Option<Arc<Telling>>);

struct Telling {
    sample: Sample,
    sink: Box<dyn Sink>,
}

impl Tracer {
    pub fn new(sample: Sample, sink: impl Sink + 'static) -> Self {
        Self(Some(Arc::new(Telling { sample, sink: Box::new(sink) })))
    }

    /// Whether an exporter is configured.
    pub fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// Whether `trace` is sampled. Check this before building a span.
    pub fn follows(&self, trace: TraceId) -> bool {
        self.0.as_ref().is_some_and(|telling| telling.sample.takes(trace))
    }

    pub fn tell(&self, span: Span) {
        if let Some(telling) = &self.0 {
            telling.sink.take(span);
        }
    }
}

impl fmt::Debug for Tracer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Tracer").field(&self.0.as_ref().map(|telling| telling.sample)).finish()
    }
}

impl From<String> for Value {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<u64> for Value {
    fn from(number: u64) -> Self {
        Self::Number(number)
    }
}
