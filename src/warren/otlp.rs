//! Exports session spans to an OpenTelemetry collector over OTLP/gRPC, if `--otlp-endpoint` is set.
//!
//! ```text
//! sessions ─▶ Tracer (sampling) ─▶ bounded queue ─▶ batches ─▶ collector
//!                                  full: dropped    unreachable: retried, then dropped
//! ```
//! A session never waits for the collector. Dropped spans are counted.

use std::{error::Error, fmt, time::Duration};

use ::metrics::Counter;
use tokio::{sync::mpsc, task::JoinHandle, time::Instant};
use tokio_util::sync::CancellationToken;
use warren_core::trace::{Otlp, Sink, Span, Tracer};

use crate::{exit::Failure, metrics};

mod deliver;
mod headers;
mod message;
mod news;
mod reach;

pub(crate) use message::Resource;

use deliver::Delivery;
use headers::Headers;

/// Capacity of the export queue.
const QUEUE_MAX: usize = 4_096;
/// Maximum number of spans in one export request.
const BATCH_MAX: usize = 512;
/// How long a partial batch waits for more spans.
const FILL_WITHIN: Duration = Duration::from_secs(1);
/// How long shutdown waits for the remaining spans to be exported.
const FLUSH_WITHIN: Duration = Duration::from_secs(2);

/// The outcome of exporting a span, used as a metric label.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fate {
    Exported,
    /// The queue was full.
    Dropped,
    /// The collector was unreachable for too long, or rejected the whole request.
    Failed,
    /// The collector accepted the request but rejected this span.
    Rejected,
}

impl Fate {
    const ALL: [Self; 4] = [Self::Exported, Self::Dropped, Self::Failed, Self::Rejected];

    const fn as_str(self) -> &'static str {
        match self {
            Self::Exported => "exported",
            Self::Dropped => "dropped",
            Self::Failed => "failed",
            Self::Rejected => "rejected",
        }
    }

    fn counter(self) -> Counter {
        ::metrics::counter!(metrics::OTLP_SPANS_TOTAL, "result" => self.as_str())
    }
}

/// Creates the tracer and an exporter to start once the process knows its ID. Without a collector, returns a
/// tracer that records nothing and no exporter.
pub(crate) fn set_up(otlp: &Otlp) -> Result<(Tracer, Option<Exporter>), Failure> {
    let Some(collector) = &otlp.endpoint else { return Ok((Tracer::default(), None)) };
    let (sender, queue) = mpsc::channel(QUEUE_MAX);
    let tracer = Tracer::new(otlp.sample_ratio, Queue { sender, dropped: Fate::Dropped.counter() });
    let delivery = Delivery::new(collector, otlp)?;
    // Initialize every counter, because `rate()` misses the first increment of a new series.
    for fate in Fate::ALL {
        fate.counter().increment(0);
    }
    tracing::info!(%collector, sample_ratio = %otlp.sample_ratio, "trace export enabled");
    // Only warn: the header's file may appear later, and sessions do not depend on it.
    for error in Headers::new(otlp.headers.clone()).missing() {
        tracing::warn!(%collector, error = &error as &dyn Error, "failed to read OTLP header, pausing trace export");
    }
    if otlp.exposes_headers() {
        tracing::warn!(%collector, "OTLP headers are sent unencrypted because the collector URL does not use HTTPS");
    }
    Ok((tracer, Some(Exporter { queue, delivery })))
}

struct Queue {
    sender: mpsc::Sender<Span>,
    dropped: Counter,
}

impl Sink for Queue {
    fn take(&self, span: Span) {
        if self.sender.try_send(span).is_err() {
            self.dropped.increment(1);
        }
    }
}

/// An exporter that has not been started yet.
pub(crate) struct Exporter {
    queue: mpsc::Receiver<Span>,
    delivery: Delivery,
}

impl Exporter {
    /// Starts exporting in the background, until the returned handle is shut down or dropped.
    pub(crate) fn start(self, resource: Resource) -> Exporting {
        let closing = CancellationToken::new();
        let task = tokio::spawn(run(self.queue, self.delivery.of(resource), closing.clone()));
        Exporting { closing, task }
    }
}

impl fmt::Debug for Exporter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Exporter").finish_non_exhaustive()
    }
}

#[derive(Debug)]
pub(crate) struct Exporting {
    closing: CancellationToken,
    task: JoinHandle<()>,
}

impl Exporting {
    /// Flushes the remaining spans. Gives up after [`FLUSH_TIMEOUT`] or when `stop` is canceled.
    pub(crate) async fn finish(mut self, stop: &CancellationToken) {
        self.closing.cancel();
        tokio::select! {
            flushed = tokio::time::timeout(FLUSH_WITHIN, &mut self.task) => {
                if flushed.is_err() {
                    tracing::warn!("timed out flushing spans during shutdown");
                }
            }
            () = stop.cancelled() => {}
        }
    }
}

impl Drop for Exporting {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn run(mut queue: mpsc::Receiver<Span>, mut delivery: Delivery, closing: CancellationToken) {
    loop {
        let batch = next_batch(&mut queue, &closing).await;
        if batch.is_empty() {
            return;
        }
        delivery.deliver(&batch, &closing).await;
    }
}

/// Collects spans until the batch is full or [`BATCH_DELAY`] has passed. Returns an empty batch once the
/// queue is closed and drained.
async fn next_batch(queue: &mut mpsc::Receiver<Span>, closing: &CancellationToken) -> Vec<Span> {
    let mut batch = Vec::new();
    let mut until = None;
    while batch.len() < BATCH_MAX {
        let room = BATCH_MAX - batch.len();
        if closing.is_cancelled() {
            queue.close();
            while batch.len() < BATCH_MAX
                && let Ok(span) = queue.try_recv()
            {
                batch.push(span);
            }
            break;
        }
        tokio::select! {
            took = queue.recv_many(&mut batch, room) => match took {
                0 => break,
                _ => until = until.or_else(|| Some(Instant::now() + FILL_WITHIN)),
            },
            () = sleep_until(until) => break,
            () = closing.cancelled() => {}
        }
    }
    batch
}

async fn sleep_until(until: Option<Instant>) {
    match until {
        Some(until) => tokio::time::sleep_until(until).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests;
