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
    backoff::Backoff,
    trace::{Collector, HeaderError, Otlp, Sample, Span},
};

use super::{
    Fate, Resource,
    headers::Headers,
    message,
    news::{Line, News, may_retry},
    reach,
};
use crate::exit::Failure;

/// How long one batch is retried before it is dropped.
const GIVE_UP_AFTER: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The reason an export request failed.
#[derive(Debug, thiserror::Error)]
enum Trouble {
    #[error(transparent)]
    Header(#[from] HeaderError),
    #[error("{}", describe(.0))]
    Collector(Status),
}

/// Describes a failed export. The `Display` output of `Status` includes debug formatting.
fn describe(status: &Status) -> String {
    match std::iter::successors(status.source(), |&error| error.source()).last() {
        Some(cause) => format!("connection failed: {cause}"),
        None => format!("collector returned gRPC status {}: {}", i32::from(status.code()), status.message()),
    }
}

impl Trouble {
    fn may_pass(&self) -> bool {
        match self {
            // The header's file may be in the middle of a rotation.
            Self::Header(_) => true,
            Self::Collector(status) => may_retry(status),
        }
    }
}

pub(super) struct Delivery {
    collector: Collector,
    client: TraceServiceClient<Channel>,
    headers: Headers,
    sample: Sample,
    resource: Resource,
    news: News,
}

impl Delivery {
    pub(super) fn new(collector: &Collector, otlp: &Otlp) -> Result<Self, Failure> {
        Ok(Self {
            collector: collector.clone(),
            client: TraceServiceClient::new(reach::channel(collector, otlp.ca.as_deref())?),
            headers: Headers::new(otlp.headers.clone()),
            sample: otlp.sample_ratio,
            resource: Resource::default(),
            news: News::default(),
        })
    }

    /// Sets the OpenTelemetry resource that describes this process.
    pub(super) fn of(self, resource: Resource) -> Self {
        Self { resource, ..self }
    }

    /// Exports `spans`, retrying transient errors for up to [`RETRY_TIMEOUT`], and updates the metrics. Does
    /// not retry during shutdown.
    pub(super) async fn deliver(&mut self, spans: &[Span], closing: &CancellationToken) {
        let give_up = Instant::now() + GIVE_UP_AFTER;
        let mut backoff = Backoff::new(PAUSE, PAUSE_MAX, Duration::ZERO);
        loop {
            let trouble = match self.send(spans).await {
                Ok(answer) => return self.taken(spans.len(), answer),
                Err(trouble) => trouble,
            };
            if let Some(Line::Away) = self.news.failed(Instant::now()) {
                let collector = &self.collector;
                tracing::warn!(%collector, error = &trouble as &dyn Error, "trace export failed; further errors will not be logged until an export succeeds");
            }
            let pause = backoff.next_wait(rand::random());
            let ends = !trouble.may_pass() || closing.is_cancelled() || Instant::now() + pause > give_up;
            if ends {
                return self.failed(spans.len());
            }
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = closing.cancelled() => {}
            }
        }
    }

    async fn send(&mut self, spans: &[Span]) -> Result<ExportTraceServiceResponse, Trouble> {
        let mut request = Request::new(message::request(&self.resource, self.sample, spans));
        let sent = self.headers.put_on(request.metadata_mut())?;
        match self.client.export(request).await {
            Ok(answer) => Ok(sent.left_out_of_answer(answer.into_inner())),
            Err(status) => Err(Trouble::Collector(sent.left_out_of(status))),
        }
    }

    fn taken(&mut self, spans: usize, answer: ExportTraceServiceResponse) {
        let partial = answer.partial_success.unwrap_or_default();
        let rejected = u64::try_from(partial.rejected_spans).unwrap_or(0).min(spans as u64);
        Fate::Exported.counter().increment(spans as u64 - rejected);
        Fate::Rejected.counter().increment(rejected);
        if rejected > 0 {
            tracing::debug!(rejected, reason = partial.error_message, "collector rejected spans");
        }
        if let Some(Line::Back { after, lost }) = self.news.exported(Instant::now()) {
            let (collector, seconds) = (&self.collector, after.as_secs());
            tracing::info!(%collector, outage_seconds = seconds, dropped_spans = lost, "trace export recovered");
        }
    }

    fn failed(&mut self, spans: usize) {
        Fate::Failed.counter().increment(spans as u64);
        self.news.lost(spans as u64);
    }
}
