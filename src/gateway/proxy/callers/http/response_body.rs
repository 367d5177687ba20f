//! A streamed response body, which ends its session when it ends.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use thiserror::Error;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use warren_tunnel::ResetReason;

use super::{
    agent_request::{describe_error, wait_for_revocation},
    command_outcome,
};
use crate::{
    callers::revocation::RevocationSignal,
    dispatch::{RequestSession, TOKEN_INVALID_DETAIL},
    sessions::SessionOutcome,
};

pub(super) struct StreamedBody {
    body: Incoming,
    /// The session that carries the request, and a summary of the request for the session record.
    session: Option<(RequestSession, String)>,
    /// The task that reads the response. It closes the session after a complete response.
    client: Option<AbortOnDropHandle<()>>,
    stall_detector: StallDetector,
    /// Keeps the caller's connection from counting as idle.
    _busy: Arc<()>,
    revoked: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    /// Whether the trailers hold a command's result, which is recorded instead of forwarded.
    pub(super) is_command: bool,
}

/// Detects callers that stop reading a response. They could otherwise hold all the memory that sessions
/// share.
#[derive(Debug, Clone, Default)]
pub(super) struct StallDetector(Arc<ReadProgress>);

#[derive(Debug, Default)]
struct ReadProgress {
    frames: AtomicU64,
    /// Whether the caller is waiting for the application, which is not a stall.
    is_waiting: AtomicBool,
}

/// A response is abandoned after its caller has read nothing for two to three of these intervals.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(40);

impl StallDetector {
    /// Records that the caller polled the body, and whether it received a frame.
    fn record_poll(&self, has_frame: bool) {
        self.0.frames.fetch_add(has_frame.into(), Relaxed);
        self.0.is_waiting.store(!has_frame, Relaxed);
    }

    /// Runs `reading` until it completes or the caller stalls.
    pub(super) async fn run_until_stalled<T>(self, reading: impl Future<Output = T>) {
        let stalled = async {
            let (mut last, mut stalled_checks) = (0, 0);
            while stalled_checks < 2 {
                sleep(STALL_CHECK_INTERVAL).await;
                let frames = self.0.frames.load(Relaxed);
                let is_stuck = frames == last && frames > 0 && !self.0.is_waiting.load(Relaxed);
                stalled_checks = if is_stuck { stalled_checks + 1 } else { 0 };
                last = frames;
            }
        };
        tokio::select! {
            _ = reading => {}
            () = stalled => {}
        }
    }
}

/// Why a response body ended early.
#[derive(Debug, Error)]
pub(super) enum BodyError {
    #[error(transparent)]
    Lost(#[from] hyper::Error),
    #[error("{TOKEN_INVALID_DETAIL}")]
    Revoked,
}

impl StreamedBody {
    pub(super) fn new(
        body: Incoming,
        session: RequestSession,
        summary: String,
        client: AbortOnDropHandle<()>,
        stall_detector: StallDetector,
        busy: Arc<()>,
        revocation: Option<Arc<RevocationSignal>>,
    ) -> Self {
        let revoked = revocation.map(|revocation| Box::pin(wait_for_revocation(Some(revocation))) as _);
        Self {
            body,
            session: Some((session, summary)),
            client: Some(client),
            stall_detector,
            _busy: busy,
            revoked,
            is_command: false,
        }
    }

    fn end_session(&mut self, outcome: SessionOutcome, detail: &str) {
        if let Some((session, summary)) = self.session.take() {
            session.end(outcome, if detail.is_empty() { summary } else { format!("{summary}: {detail}") });
        }
    }
}

impl Body for StreamedBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if let Some(revoked) = &mut self.revoked
            && revoked.as_mut().poll(cx).is_ready()
        {
            self.revoked = None;
            self.end_session(SessionOutcome::Reset(ResetReason::Revoked), TOKEN_INVALID_DETAIL);
            return Poll::Ready(Some(Err(BodyError::Revoked)));
        }
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        self.stall_detector.record_poll(polled.is_ready());
        match ready!(polled) {
            Some(Ok(frame)) if self.is_command && frame.is_trailers() => {
                let result = frame.trailers_ref().and_then(command_outcome::command_result);
                self.end_session(SessionOutcome::Closed, result.unwrap_or_default());
                Poll::Ready(None)
            }
            Some(Ok(frame)) => Poll::Ready(Some(Ok(frame))),
            Some(Err(error)) => {
                self.end_session(SessionOutcome::Reset(ResetReason::TargetReset), &describe_error(&error));
                Poll::Ready(Some(Err(error.into())))
            }
            None => {
                self.end_session(SessionOutcome::Closed, "");
                Poll::Ready(None)
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for StreamedBody {
    /// Ends the session, as closed if the whole body was sent and as reset otherwise. This is needed because
    /// hyper drops a body of known length after its last byte, without polling for the end.
    fn drop(&mut self) {
        let outcome = if self.body.is_end_stream() {
            SessionOutcome::Closed
        } else {
            SessionOutcome::Reset(ResetReason::CallerDisconnected)
        };
        if outcome == SessionOutcome::Closed
            && let Some(client) = self.client.take()
        {
            drop(client.detach());
        }
        self.end_session(outcome, "");
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stalled_caller_is_abandoned_but_waiting_caller_is_not() {
        let hour = Duration::from_secs(3_600);
        let waiting = StallDetector::default();
        waiting.record_poll(true);
        waiting.record_poll(false);
        assert!(timeout(hour, waiting.run_until_stalled(std::future::pending::<()>())).await.is_err());
        let (stall_detector, start) = (StallDetector::default(), Instant::now());
        stall_detector.record_poll(true);
        stall_detector.run_until_stalled(std::future::pending::<()>()).await;
        assert!(start.elapsed() <= 4 * STALL_CHECK_INTERVAL, "{:?}", start.elapsed());
    }
}
