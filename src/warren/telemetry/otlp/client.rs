//! Sends batches of spans to the collector, with retries.

use std::{
    error::Error,
    time::{Duration, Instant},
};

use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceResponse, trace_service_client::TraceServiceClient,
};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status, transport::Channel};
use warren_core::{
    limits::backoff::Backoff,
    trace::{CollectorUrl, OtlpConfig, OtlpHeaderError, SampleRatio, Span},
};

use super::{
    ExportResult, OtlpResource, connect, encode,
    headers::CollectorHeaders,
    outage::{Outage, OutageTracker, is_retryable_status},
};
use crate::exit::CliError;

/// How long one batch is retried before it is dropped.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

/// The reason an export request failed.
#[derive(Debug, thiserror::Error)]
enum ExportError {
    #[error(transparent)]
    Header(#[from] OtlpHeaderError),
    #[error("{}", describe_status(.0))]
    Collector(Status),
}

/// Formats the gRPC status of a failed export for the log, avoiding the `Debug` output in its
/// `Display` implementation.
fn describe_status(status: &Status) -> String {
    match std::iter::successors(status.source(), |&error| error.source()).last() {
        Some(cause) => format!("connection failed: {cause}"),
        None => format!(
            "collector returned gRPC status {}: {}",
            i32::from(status.code()),
            status.message()
        ),
    }
}

impl ExportError {
    fn is_retryable(&self) -> bool {
        match self {
            // The header's file may be in the middle of a rotation.
            Self::Header(_) => true,
            Self::Collector(status) => is_retryable_status(status),
        }
    }
}

pub(super) struct CollectorClient {
    collector: CollectorUrl,
    client: TraceServiceClient<Channel>,
    pub(super) headers: CollectorHeaders,
    sample: SampleRatio,
    /// The OpenTelemetry resource that describes this process.
    pub(super) resource: OtlpResource,
    outage: OutageTracker,
}

impl CollectorClient {
    pub(super) fn new(collector: &CollectorUrl, otlp: &OtlpConfig) -> Result<Self, CliError> {
        Ok(Self {
            collector: collector.clone(),
            client: TraceServiceClient::new(connect::lazy_channel(collector, otlp.ca.as_deref())?),
            headers: CollectorHeaders::new(otlp.headers.clone()),
            sample: otlp.sample_ratio,
            resource: OtlpResource::default(),
            outage: OutageTracker::default(),
        })
    }

    /// Exports `spans`, retrying transient errors for up to [`RETRY_TIMEOUT`], and updates the
    /// metrics. Does not retry during shutdown.
    pub(super) async fn export_with_retry(&mut self, spans: &[Span], closing: &CancellationToken) {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        let mut backoff = Backoff::STANDARD;
        loop {
            let error = match self.send(spans).await {
                Ok(response) => return self.record_response(spans.len(), response),
                Err(error) => error,
            };
            if self.outage.record_failure(Instant::now()) {
                let collector = &self.collector;
                tracing::warn!(%collector, error = &error as &dyn Error, "trace export failed; further errors will not be logged until an export succeeds");
            }
            let delay = backoff.next_delay(rand::random());
            let is_final = !error.is_retryable()
                || closing.is_cancelled()
                || Instant::now() + delay > deadline;
            if is_final {
                return self.record_failure(spans.len());
            }
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                () = closing.cancelled() => {}
            }
        }
    }

    async fn send(&mut self, spans: &[Span]) -> Result<ExportTraceServiceResponse, ExportError> {
        let mut request = Request::new(encode::export_request(&self.resource, self.sample, spans));
        let sent = self.headers.insert_into(request.metadata_mut())?;
        match self.client.export(request).await {
            Ok(response) => Ok(sent.redact_response(response.into_inner())),
            Err(status) => Err(ExportError::Collector(sent.redact_status(status))),
        }
    }

    fn record_response(&mut self, spans: usize, response: ExportTraceServiceResponse) {
        let partial = response.partial_success.unwrap_or_default();
        let rejected = u64::try_from(partial.rejected_spans)
            .unwrap_or(0)
            .min(spans as u64);
        ExportResult::Exported
            .counter()
            .increment(spans as u64 - rejected);
        ExportResult::Rejected.counter().increment(rejected);
        if rejected > 0 {
            tracing::debug!(
                rejected,
                reason = partial.error_message,
                "collector rejected spans"
            );
        }
        if let Some(Outage { since, dropped }) = self.outage.record_success() {
            let collector = &self.collector;
            let seconds = since.elapsed().as_secs();
            tracing::info!(%collector, outage_seconds = seconds, dropped_spans = dropped, "trace export recovered");
        }
    }

    fn record_failure(&mut self, spans: usize) {
        ExportResult::Failed.counter().increment(spans as u64);
        self.outage.record_dropped(spans as u64);
    }
}
