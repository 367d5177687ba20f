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
use parking_lot::Mutex;
use thiserror::Error;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use warren_tunnel::ResetReason;

use super::{agent_request::describe_error, command_outcome};
use crate::{
    access::{Access, Denial},
    dispatch::RequestSession,
    sessions::SessionOutcome,
};

pub(super) struct StreamedBody {
    body: Incoming,
    session: Arc<Mutex<StreamedSession>>,
    /// The task that reads the response. It closes the session after a complete response.
    client: Option<AbortOnDropHandle<()>>,
    stall_detector: StallDetector,
    /// Keeps the caller's connection from counting as idle.
    _busy: Arc<()>,
    /// Ends the session when the caller loses access. It is a task, because a caller that stops
    /// reading the response can still send a request body.
    watcher: Option<AbortOnDropHandle<()>>,
    /// Whether the trailers hold a command's result, which is recorded instead of forwarded.
    pub(super) is_command: bool,
}

struct StreamedSession {
    /// The session that carries the request, and a summary of the request for the session record.
    open: Option<(RequestSession, String)>,
    denial: Option<Denial>,
}

/// Detects callers that stop reading a response. They could otherwise hold all the memory that
/// sessions share.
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
            let mut last = 0;
            let mut stalled_checks = 0;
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
    #[error(transparent)]
    Revoked(Denial),
}

impl StreamedBody {
    pub(super) fn new(
        body: Incoming,
        session: RequestSession,
        summary: String,
        client: AbortOnDropHandle<()>,
        stall_detector: StallDetector,
        busy: Arc<()>,
        access: Access,
    ) -> Self {
        let session = Arc::new(Mutex::new(StreamedSession {
            open: Some((session, summary)),
            denial: None,
        }));
        let watched = session.clone();
        let reader = client.abort_handle();
        let watcher = tokio::spawn(async move {
            let denial = access.revoked().await;
            let mut session = watched.lock();
            session.denial = Some(denial);
            session.end(
                SessionOutcome::Reset(ResetReason::Revoked),
                &denial.to_string(),
            );
            reader.abort();
        });
        let watcher = Some(AbortOnDropHandle::new(watcher));
        Self {
            body,
            session,
            client: Some(client),
            stall_detector,
            _busy: busy,
            watcher,
            is_command: false,
        }
    }

    fn end_session(&self, outcome: SessionOutcome, detail: &str) {
        self.session.lock().end(outcome, detail);
    }
}

impl StreamedSession {
    fn end(&mut self, outcome: SessionOutcome, detail: &str) {
        if let Some((session, summary)) = self.open.take() {
            session.end(
                outcome,
                if detail.is_empty() {
                    summary
                } else {
                    format!("{summary}: {detail}")
                },
            );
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
        self.watcher
            .take_if(|watcher| Pin::new(watcher).poll(cx).is_ready());
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        // Check this second, so that an aborted body never passes for a complete one.
        if let Some(denial) = self.session.lock().denial {
            return Poll::Ready(Some(Err(BodyError::Revoked(denial))));
        }
        self.stall_detector.record_poll(polled.is_ready());
        match ready!(polled) {
            Some(Ok(frame)) if self.is_command && frame.is_trailers() => {
                let result = frame
                    .trailers_ref()
                    .and_then(command_outcome::command_result);
                self.end_session(SessionOutcome::Closed, result.unwrap_or_default());
                Poll::Ready(None)
            }
            Some(Ok(frame)) => Poll::Ready(Some(Ok(frame))),
            Some(Err(error)) => {
                self.end_session(
                    SessionOutcome::Reset(ResetReason::TargetReset),
                    &describe_error(&error),
                );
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
    /// Ends the session, as closed if the whole body was sent and as reset otherwise. This is
    /// needed because hyper drops a body of known length after its last byte, without polling for
    /// the end.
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
        assert!(
            timeout(
                hour,
                waiting.run_until_stalled(std::future::pending::<()>())
            )
            .await
            .is_err()
        );
        let stall_detector = StallDetector::default();
        let start = Instant::now();
        stall_detector.record_poll(true);
        stall_detector
            .run_until_stalled(std::future::pending::<()>())
            .await;
        assert!(
            start.elapsed() <= 4 * STALL_CHECK_INTERVAL,
            "{:?}",
            start.elapsed()
        );
    }
}
