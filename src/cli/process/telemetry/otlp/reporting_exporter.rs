//! The OTLP exporter, with a metric for its results and one log line for each outage.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use metrics::counter;
use opentelemetry_otlp::{WithExportConfig, WithTonicConfig};
use opentelemetry_sdk::{
    Resource,
    error::{OTelSdkError, OTelSdkResult},
    trace::{SpanData, SpanExporter},
};
use tokio::runtime::Handle;

use super::{
    collector_url::CollectorUrl,
    connect,
    settings::{self, CollectorSettings},
};
use crate::telemetry::metrics_catalog::OTLP_SPANS_TOTAL;

#[derive(Debug)]
pub(super) struct ReportingExporter {
    exporter: Arc<opentelemetry_otlp::SpanExporter>,
    collector: CollectorUrl,
    runtime: Handle,
    is_failing: AtomicBool,
}

impl ReportingExporter {
    /// Returns `None` unless the environment turns export on.
    pub(super) fn from_env() -> anyhow::Result<Option<Self>> {
        let Some(settings) = CollectorSettings::read(settings::variable)? else {
            return Ok(None);
        };

        let exporter = opentelemetry_otlp::SpanExporter::builder()
            .with_tonic()
            .with_channel(connect::lazy_channel(&settings)?)
            .with_timeout(settings.timeout)
            .build()?;

        // `rate()` misses the first increment of a new series.
        count_spans("exported", 0);
        count_spans("failed", 0);

        let collector = &settings.url;
        tracing::info!(%collector, "trace export enabled");
        if settings.has_headers && !collector.is_tls() && !collector.is_loopback() {
            tracing::warn!(%collector, "OTLP headers are sent unencrypted because the collector URL does not use HTTPS");
        }

        Ok(Some(Self {
            exporter: Arc::new(exporter),
            collector: settings.url,
            runtime: Handle::current(),
            is_failing: AtomicBool::new(false),
        }))
    }

    fn report(&self, spans: usize, result: &OTelSdkResult) {
        let was_failing = self.is_failing.swap(result.is_err(), Relaxed);
        count_spans(if result.is_ok() { "exported" } else { "failed" }, spans);
        let collector = &self.collector;
        match result {
            Ok(()) if was_failing => tracing::info!(%collector, "trace export recovered"),
            Err(error) if !was_failing => {
                // The text before the status names the library's internal types.
                let error = error.to_string();
                let error = error
                    .split_once("gRPC code: ")
                    .map_or(&*error, |(_, status)| status);
                tracing::warn!(%collector, error, "trace export failed; further errors will not be logged until an export succeeds");
            }
            _ => {}
        }
    }
}

impl SpanExporter for ReportingExporter {
    /// Always succeeds, because the SDK would log every failed batch.
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let spans = batch.len();
        let exporter = self.exporter.clone();

        // The SDK calls this on a thread of its own, which has no timers.
        let task = self
            .runtime
            .spawn(async move { exporter.export(batch).await });
        let result = match task.await {
            Ok(result) => result,
            // The process is exiting.
            Err(error) if error.is_cancelled() => return Ok(()),
            Err(_) => Err(OTelSdkError::InternalFailure(
                "the exporter panicked".into(),
            )),
        };

        self.report(spans, &result);
        Ok(())
    }

    fn set_resource(&mut self, resource: &Resource) {
        // The SDK does not call this during an export, so no task has a reference.
        if let Some(exporter) = Arc::get_mut(&mut self.exporter) {
            exporter.set_resource(resource);
        }
    }
}

fn count_spans(result: &'static str, spans: usize) {
    counter!(OTLP_SPANS_TOTAL, "result" => result).increment(spans as u64);
}
