//! Converts Warren's spans to those of the OpenTelemetry SDK.

use opentelemetry::{
    InstrumentationScope, KeyValue, SpanId, TraceFlags, TraceId,
    trace::{SpanContext, SpanKind, Status, TraceState},
};
use opentelemetry_sdk::trace::SpanData;
use warren_core::trace::{AttributeValue, Span, SpanSide};

pub(super) fn to_span_data(span: Span) -> SpanData {
    let parent = span.parent.map(|id| SpanId::from_bytes(id.to_bytes()));
    SpanData {
        span_context: SpanContext::new(
            TraceId::from_bytes(span.trace.0),
            SpanId::from_bytes(span.id.to_bytes()),
            TraceFlags::SAMPLED,
            false,
            TraceState::NONE,
        ),
        parent_span_id: parent.unwrap_or(SpanId::INVALID),
        // A server span's parent belongs to another process.
        parent_span_is_remote: span.kind == SpanSide::Server && parent.is_some(),
        span_kind: match span.kind {
            SpanSide::Server => SpanKind::Server,
            SpanSide::Client => SpanKind::Client,
        },
        name: span.name.into(),
        start_time: span.start,
        end_time: span.end,
        attributes: span.attributes.into_iter().map(to_key_value).collect(),
        dropped_attributes_count: 0,
        events: Default::default(),
        links: Default::default(),
        status: span.failure.map_or(Status::Unset, Status::error),
        instrumentation_scope: InstrumentationScope::builder("warren")
            .with_version(env!("CARGO_PKG_VERSION"))
            .build(),
    }
}

fn to_key_value((key, value): (&'static str, AttributeValue)) -> KeyValue {
    match value {
        AttributeValue::Text(text) => KeyValue::new(key, text),
        AttributeValue::Number(number) => KeyValue::new(key, number.try_into().unwrap_or(i64::MAX)),
    }
}
