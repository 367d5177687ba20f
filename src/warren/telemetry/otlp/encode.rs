//! Converts spans to OTLP messages.

use std::time::{SystemTime, UNIX_EPOCH};

use opentelemetry_proto::tonic::{
    collector::trace::v1::ExportTraceServiceRequest,
    common::v1::{AnyValue, InstrumentationScope, KeyValue, any_value},
    resource::v1::Resource as ResourceMessage,
    trace::v1::{ResourceSpans, ScopeSpans, Span as SpanMessage, SpanFlags, Status, span, status},
};
use warren_core::trace::{AttributeValue, SampleRatio, Span, SpanSide};

/// The `sampled` and `random-trace-id` flags of W3C Trace Context.
const SAMPLED_AND_RANDOM_FLAGS: u32 = 0b11;

/// The attributes that identify this process, following the OpenTelemetry semantic conventions.
#[derive(Debug, Clone, Default)]
pub(crate) struct OtlpResource(Vec<KeyValue>);

impl OtlpResource {
    /// Creates the attributes for a service, such as `warren-gateway`. `id` identifies this
    /// instance of the service.
    pub(crate) fn new(service: &str, id: &str) -> Self {
        Self(Vec::new())
            .with_attribute("service.name", service)
            .with_attribute("service.version", env!("CARGO_PKG_VERSION"))
            .with_attribute("service.instance.id", id)
    }

    pub(crate) fn with_attribute(mut self, key: &str, value: &str) -> Self {
        self.0.push(attribute(key, &value.into()));
        self
    }
}

/// Builds one export request that contains all of `spans`.
pub(super) fn export_request(
    resource: &OtlpResource,
    sample: SampleRatio,
    spans: &[Span],
) -> ExportTraceServiceRequest {
    let state = trace_state(sample);
    let scope = InstrumentationScope {
        name: "warren".to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        ..Default::default()
    };
    let spans = spans.iter().map(|span| encode_span(span, &state)).collect();
    let scoped = ScopeSpans {
        scope: Some(scope),
        spans,
        ..Default::default()
    };
    let resource = ResourceMessage {
        attributes: resource.0.clone(),
        ..Default::default()
    };
    let all = ResourceSpans {
        resource: Some(resource),
        scope_spans: vec![scoped],
        ..Default::default()
    };
    ExportTraceServiceRequest {
        resource_spans: vec![all],
    }
}

fn encode_span(span: &Span, state: &str) -> SpanMessage {
    // A server span's parent belongs to another process.
    let is_remote = span.kind == SpanSide::Server && span.parent.is_some();
    let remote = if is_remote {
        SpanFlags::ContextIsRemoteMask as u32
    } else {
        0
    };
    SpanMessage {
        trace_id: span.trace.0.to_vec(),
        span_id: span.id.to_bytes().to_vec(),
        parent_span_id: span
            .parent
            .map(|parent| parent.to_bytes().to_vec())
            .unwrap_or_default(),
        trace_state: state.to_owned(),
        flags: SAMPLED_AND_RANDOM_FLAGS | SpanFlags::ContextHasIsRemoteMask as u32 | remote,
        name: span.name.to_owned(),
        kind: match span.kind {
            SpanSide::Server => span::SpanKind::Server,
            SpanSide::Client => span::SpanKind::Client,
        }
        .into(),
        start_time_unix_nano: unix_nanos(span.start),
        end_time_unix_nano: unix_nanos(span.end),
        attributes: span
            .attributes
            .iter()
            .map(|(key, value)| attribute(key, value))
            .collect(),
        status: span.failure.as_ref().map(|message| Status {
            message: message.clone(),
            code: status::StatusCode::Error.into(),
        }),
        ..Default::default()
    }
}

/// Returns the `tracestate` value with the sampling threshold, from which a collector can estimate
/// the unsampled span count.
fn trace_state(sample: SampleRatio) -> String {
    match sample.threshold() {
        0 => String::new(),
        threshold => format!(
            "ot=th:{}",
            format!("{threshold:014x}").trim_end_matches('0')
        ),
    }
}

fn attribute(key: &str, value: &AttributeValue) -> KeyValue {
    let value = match value {
        AttributeValue::Text(text) => any_value::Value::StringValue(text.clone()),
        AttributeValue::Number(number) => {
            any_value::Value::IntValue(i64::try_from(*number).unwrap_or(i64::MAX))
        }
    };
    KeyValue {
        key: key.to_owned(),
        value: Some(AnyValue { value: Some(value) }),
        ..Default::default()
    }
}

fn unix_nanos(time: SystemTime) -> u64 {
    u64::try_from(
        time.duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_nanos(),
    )
    .unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use warren_core::trace::{SpanId, TraceId};

    use super::*;

    #[test]
    fn span_is_encoded_as_otlp() {
        let trace = TraceId([7; 16]);
        let span = Span {
            trace,
            id: SpanId::for_attempt(trace, 1, 2).server_span(trace),
            parent: Some(SpanId::for_attempt(trace, 1, 2)),
            name: "session",
            kind: SpanSide::Server,
            start: UNIX_EPOCH + Duration::from_nanos(1_000_000_001),
            end: UNIX_EPOCH + Duration::from_secs(2),
            attributes: vec![
                ("warren.resource.name", "db".into()),
                ("warren.session.bytes_to_target", u64::MAX.into()),
            ],
            failure: Some("away".into()),
        };
        let message = encode_span(&span, "");
        assert_eq!(
            (
                message.trace_id.len(),
                message.span_id.len(),
                message.parent_span_id.len()
            ),
            (16, 8, 8)
        );
        assert_eq!(message.kind(), span::SpanKind::Server);
        assert_eq!(
            (message.start_time_unix_nano, message.end_time_unix_nano),
            (1_000_000_001, 2_000_000_000)
        );
        assert_eq!(message.flags, 0x303, "sampled, random, remote parent");
        let status = message.status.unwrap();
        assert_eq!(
            (status.code(), status.message.as_str()),
            (status::StatusCode::Error, "away")
        );
        let number = message.attributes[1].value.as_ref().unwrap().value.clone();
        assert_eq!(number, Some(any_value::Value::IntValue(i64::MAX)));
        let root = Span {
            parent: None,
            failure: None,
            ..span
        };
        let message = encode_span(&root, "");
        assert_eq!(
            (message.flags, message.parent_span_id.len(), message.status),
            (0x103, 0, None)
        );
    }

    #[test]
    fn trace_state_carries_sampling_threshold() {
        let state = |text: &str| trace_state(text.parse().unwrap());
        assert_eq!(
            (
                state("1").as_str(),
                state("0.5").as_str(),
                state("0.25").as_str()
            ),
            ("", "ot=th:8", "ot=th:c")
        );
    }

    #[test]
    fn resource_has_service_attributes() {
        let resource = OtlpResource::new("warren-agent", "agt-1")
            .with_attribute("warren.group.name", "site-1");
        let request = export_request(&resource, SampleRatio::ALL, &[]);
        let encoded = request.resource_spans[0].resource.as_ref().unwrap();
        let keys: Vec<_> = encoded
            .attributes
            .iter()
            .map(|attribute| attribute.key.as_str())
            .collect();
        assert_eq!(
            keys,
            [
                "service.name",
                "service.version",
                "service.instance.id",
                "warren.group.name"
            ]
        );
    }
}
