//! Exports session spans to an OpenTelemetry collector over OTLP/gRPC, if `--otlp-endpoint` is set.
//!
//! ```text
//! sessions ─▶ Tracer (sampling) ─▶ bounded queue ─▶ batches ─▶ collector
//!                                  full: dropped    unreachable: retried, then dropped
//! ```
//! A session never waits for the collector. Dropped spans are counted.

use std::{error::Error, time::Duration};

use ::metrics::Counter;
use tokio::{sync::mpsc, time::Instant};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use warren_core::trace::{OtlpConfig, Span, SpanSink, Tracer};

use crate::{exit::CliError, telemetry::metrics_catalog};

mod client;
mod connect;
mod encode;
mod headers;
mod outage;

pub(crate) use encode::OtlpResource;

use client::CollectorClient;

/// Capacity of the export queue.
const MAX_QUEUED_SPANS: usize = 4_096;
/// Maximum number of spans in one export request.
const MAX_BATCH_SPANS: usize = 512;
/// How long a partial batch waits for more spans.
const BATCH_DELAY: Duration = Duration::from_secs(1);
/// How long shutdown waits for the remaining spans to be exported.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The outcome of exporting a span, used as a metric label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub(crate) enum ExportResult {
    Exported,
    /// The queue was full.
    Dropped,
    /// The collector was unreachable for too long, or rejected the whole request.
    Failed,
    /// The collector accepted the request but rejected this span.
    Rejected,
}

impl ExportResult {
    const ALL: [Self; 4] = [Self::Exported, Self::Dropped, Self::Failed, Self::Rejected];

    fn counter(self) -> Counter {
        ::metrics::counter!(metrics_catalog::OTLP_SPANS_TOTAL, "result" => self.into_str())
    }
}

/// Creates the tracer and its span exporter, which the caller must start. If no collector is
/// configured, there is no exporter and the tracer records nothing.
pub(crate) fn init(otlp: &OtlpConfig) -> Result<(Tracer, Option<SpanExporter>), CliError> {
    let Some(collector) = &otlp.endpoint else {
        return Ok((Tracer::default(), None));
    };
    let (sender, queue) = mpsc::channel(MAX_QUEUED_SPANS);
    let tracer = Tracer::new(
        otlp.sample_ratio,
        SpanQueue {
            sender,
            dropped: ExportResult::Dropped.counter(),
        },
    );
    let client = CollectorClient::new(collector, otlp)?;
    // Initialize every counter, because `rate()` misses the first increment of a new series.
    for result in ExportResult::ALL {
        result.counter().increment(0);
    }
    tracing::info!(%collector, sample_ratio = %otlp.sample_ratio, "trace export enabled");
    // Only warn: the header's file may appear later, and sessions do not depend on it.
    for error in client.headers.read_errors() {
        tracing::warn!(%collector, error = &error as &dyn Error, "failed to read OTLP header, pausing trace export");
    }
    if otlp.sends_headers_unencrypted() {
        tracing::warn!(%collector, "OTLP headers are sent unencrypted because the collector URL does not use HTTPS");
    }
    Ok((tracer, Some(SpanExporter { queue, client })))
}

struct SpanQueue {
    sender: mpsc::Sender<Span>,
    dropped: Counter,
}

impl SpanSink for SpanQueue {
    fn export(&self, span: Span) {
        if self.sender.try_send(span).is_err() {
            self.dropped.increment(1);
        }
    }
}

/// An exporter that has not been started yet.
pub(crate) struct SpanExporter {
    queue: mpsc::Receiver<Span>,
    client: CollectorClient,
}

impl SpanExporter {
    /// Starts exporting in the background, until the returned handle is shut down or dropped.
    pub(crate) fn start(mut self, resource: OtlpResource) -> ExporterHandle {
        self.client.resource = resource;
        let closing = CancellationToken::new();
        let task = AbortOnDropHandle::new(tokio::spawn(self.run(closing.clone())));
        ExporterHandle { closing, task }
    }

    async fn run(mut self, closing: CancellationToken) {
        loop {
            let batch = next_batch(&mut self.queue, &closing).await;
            if batch.is_empty() {
                return;
            }
            self.client.export_with_retry(&batch, &closing).await;
        }
    }
}

#[derive(Debug)]
pub(crate) struct ExporterHandle {
    closing: CancellationToken,
    task: AbortOnDropHandle<()>,
}

impl ExporterHandle {
    /// Flushes the remaining spans. Gives up after [`FLUSH_TIMEOUT`] or when `stop` is canceled.
    pub(crate) async fn shutdown(self, stop: &CancellationToken) {
        self.closing.cancel();
        tokio::select! {
            flushed = tokio::time::timeout(FLUSH_TIMEOUT, self.task) => {
                if flushed.is_err() {
                    tracing::warn!("timed out flushing spans during shutdown");
                }
            }
            () = stop.cancelled() => {}
        }
    }
}

/// Collects spans until the batch is full or [`BATCH_DELAY`] has passed. Returns an empty batch
/// once the queue is closed and drained.
async fn next_batch(queue: &mut mpsc::Receiver<Span>, closing: &CancellationToken) -> Vec<Span> {
    let mut batch = Vec::new();
    let mut deadline = None;
    while batch.len() < MAX_BATCH_SPANS {
        let remaining = MAX_BATCH_SPANS - batch.len();
        if closing.is_cancelled() {
            queue.close();
            while batch.len() < MAX_BATCH_SPANS
                && let Ok(span) = queue.try_recv()
            {
                batch.push(span);
            }
            break;
        }
        tokio::select! {
            received = queue.recv_many(&mut batch, remaining) => match received {
                0 => break,
                _ => deadline = deadline.or_else(|| Some(Instant::now() + BATCH_DELAY)),
            },
            () = sleep_until(deadline) => break,
            () = closing.cancelled() => {}
        }
    }
    batch
}

async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests;
