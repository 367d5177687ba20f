//! Exports session spans with the OpenTelemetry SDK, which reads the standard `OTEL_*` variables.
//!
//! ```text
//! sessions ─▶ Tracer ─▶ the SDK's bounded queue ─▶ batches ─▶ OTLP/gRPC ─▶ collector
//!                       full: dropped              failed: retried, then dropped
//! ```
//! A session never waits for the collector. Warren derives span IDs instead of propagating them
//! (see [`warren_core::trace`]), so finished spans go straight to the SDK's processor.

use std::sync::{Arc, OnceLock};

use opentelemetry::{KeyValue, trace::SpanKind};
use opentelemetry_sdk::{
    Resource,
    resource::{EnvResourceDetector, TelemetryResourceDetector},
    trace::{BatchSpanProcessor, Config, SamplingDecision, ShouldSample, SpanProcessor},
};
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use warren_core::{
    timeouts,
    trace::{Span, SpanSink, TraceId, Tracer},
};

mod collector_url;
mod connect;
mod encode;
mod reporting_exporter;
mod settings;

use reporting_exporter::ReportingExporter;

/// Creates the tracer and its exporter, which the caller must start. Without a collector, there is
/// no exporter and the tracer records nothing.
///
/// A platform may set the variables for every process. Wrong ones are therefore logged, and do not
/// keep the process from serving sessions.
pub(crate) fn init() -> (Tracer, Option<SpanExporter>) {
    let client = match ReportingExporter::from_env() {
        Ok(Some(client)) => client,
        Ok(None) => return (Tracer::default(), None),
        Err(error) => {
            tracing::error!(error = format!("{error:#}"), "trace export disabled");
            return (Tracer::default(), None);
        }
    };

    let sink = Arc::new(SdkSink {
        sampler: Config::default().sampler,
        processor: OnceLock::new(),
    });
    (
        Tracer::new(sink.clone()),
        Some(SpanExporter { sink, client }),
    )
}

#[derive(Debug)]
struct SdkSink {
    sampler: Box<dyn ShouldSample>,
    /// Set once the process knows its ID, which is before its first session.
    processor: OnceLock<BatchSpanProcessor>,
}

impl SpanSink for SdkSink {
    fn is_sampled(&self, trace: TraceId) -> bool {
        let trace = opentelemetry::TraceId::from_bytes(trace.0);
        let result = self
            .sampler
            .should_sample(None, trace, "", &SpanKind::Server, &[], &[]);
        result.decision == SamplingDecision::RecordAndSample
    }

    fn export(&self, span: Span) {
        if let Some(processor) = self.processor.get() {
            processor.on_end(encode::to_span_data(span));
        }
    }
}

/// An exporter that has not been started yet.
pub(crate) struct SpanExporter {
    sink: Arc<SdkSink>,
    client: ReportingExporter,
}

impl SpanExporter {
    /// Starts exporting in the background. `attributes` describe this instance of `service`, unless
    /// `OTEL_RESOURCE_ATTRIBUTES` or `OTEL_SERVICE_NAME` says otherwise.
    pub(crate) fn start(
        self,
        service: &'static str,
        attributes: impl IntoIterator<Item = (&'static str, String)>,
    ) -> ExporterHandle {
        let attributes = attributes.into_iter();
        let mut resource = Resource::builder_empty()
            .with_service_name(service)
            .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
            .with_attributes(attributes.map(|(key, value)| KeyValue::new(key, value)))
            .with_detector(Box::new(TelemetryResourceDetector))
            .with_detector(Box::new(EnvResourceDetector::new()));
        if let Some(name) = settings::variable("OTEL_SERVICE_NAME") {
            resource = resource.with_service_name(name);
        }
        let mut processor = BatchSpanProcessor::builder(self.client).build();
        processor.set_resource(&resource.build());
        self.sink.processor.get_or_init(|| processor);
        ExporterHandle(self.sink)
    }
}

#[derive(Debug)]
pub(crate) struct ExporterHandle(Arc<SdkSink>);

impl ExporterHandle {
    /// Flushes the remaining spans. Gives up after [`timeouts::CLOSE`] or when `stop` is canceled.
    pub(crate) async fn shutdown(self, stop: &CancellationToken) {
        // The SDK logs a timeout itself.
        let flushing = async {
            spawn_blocking(move || {
                let processor = self.0.processor.get()?;
                Some(processor.shutdown_with_timeout(timeouts::CLOSE))
            })
            .await
        };
        stop.run_until_cancelled(flushing).await;
    }
}
