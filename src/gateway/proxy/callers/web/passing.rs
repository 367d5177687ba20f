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

use super::{commands, exchange::ended};
use crate::{
    callers::passes::Pass,
    dispatch::{GONE, Lent},
    sessions::Outcome,
};

pub(super) struct Passing {
    body: Incoming,
    /// The session, and the request's summary for its record.
    lent: Option<(Lent, String)>,
    /// The task that reads the response. It closes the session after a complete response.
    client: Option<AbortOnDropHandle<()>>,
    taker: Taker,
    /// Keeps the caller's connection from counting as idle.
    _busy: Arc<()>,
    ended: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    /// Whether the trailers hold a command's result, which is recorded instead of forwarded.
    pub(super) is_command: bool,
}

/// Detects callers that stop reading a response. They could otherwise hold all the memory that sessions
/// share.
#[derive(Debug, Clone, Default)]
pub(super) struct Taker(Arc<Taken>);

#[derive(Debug, Default)]
struct Taken {
    pieces: AtomicU64,
    /// Whether the caller is waiting for the application, which is not a stall.
    waits: AtomicBool,
}

/// A response is abandoned after its caller has read nothing for two to three of these intervals.
const LOOK_EVERY: Duration = Duration::from_secs(40);

impl Taker {
    /// Records that the caller polled the body, and whether it received a frame.
    fn took(&self, has_piece: bool) {
        self.0.pieces.fetch_add(has_piece.into(), Relaxed);
        self.0.waits.store(!has_piece, Relaxed);
    }

    /// Runs `reading` until it completes or the caller stalls.
    pub(super) async fn while_taking<T>(self, reading: impl Future<Output = T>) {
        let stalls = async {
            let (mut last, mut same) = (0, 0);
            while same < 2 {
                sleep(LOOK_EVERY).await;
                let now = self.0.pieces.load(Relaxed);
                let is_stuck = now == last && now > 0 && !self.0.waits.load(Relaxed);
                same = if is_stuck { same + 1 } else { 0 };
                last = now;
            }
        };
        tokio::select! {
            _ = reading => {}
            () = stalls => {}
        }
    }
}

/// Why a response body ended early.
#[derive(Debug, Error)]
pub(super) enum Broken {
    #[error(transparent)]
    Lost(#[from] hyper::Error),
    #[error("{GONE}")]
    Gone,
}

impl Passing {
    pub(super) fn new(
        body: Incoming,
        lent: Lent,
        said: String,
        client: AbortOnDropHandle<()>,
        taker: Taker,
        busy: Arc<()>,
        pass: Option<Arc<Pass>>,
    ) -> Self {
        let ended = pass.map(|pass| Box::pin(ended(Some(pass))) as _);
        Self {
            body,
            lent: Some((lent, said)),
            client: Some(client),
            taker,
            _busy: busy,
            ended,
            is_command: false,
        }
    }

    fn end(&mut self, outcome: Outcome, detail: &str) {
        if let Some((lent, said)) = self.lent.take() {
            lent.end(outcome, if detail.is_empty() { said } else { format!("{said}: {detail}") });
        }
    }
}

impl Body for Passing {
    type Data = Bytes;
    type Error = Broken;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Broken>>> {
        if let Some(ended) = &mut self.ended
            && ended.as_mut().poll(cx).is_ready()
        {
            self.ended = None;
            self.end(Outcome::Cut(ResetReason::Revoked), GONE);
            return Poll::Ready(Some(Err(Broken::Gone)));
        }
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        self.taker.took(polled.is_ready());
        match ready!(polled) {
            Some(Ok(frame)) if self.is_command && frame.is_trailers() => {
                self.end(Outcome::Closed, frame.trailers_ref().and_then(commands::ran).unwrap_or_default());
                Poll::Ready(None)
            }
            Some(Ok(frame)) => Poll::Ready(Some(Ok(frame))),
            Some(Err(error)) => {
                self.end(Outcome::Cut(ResetReason::TargetReset), &error.to_string());
                Poll::Ready(Some(Err(error.into())))
            }
            None => {
                self.end(Outcome::Closed, "");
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

impl Drop for Passing {
    /// hyper drops a body of known length after its last byte, without polling for the end.
    fn drop(&mut self) {
        let outcome =
            if self.body.is_end_stream() { Outcome::Closed } else { Outcome::Cut(ResetReason::CallerGone) };
        if outcome == Outcome::Closed
            && let Some(client) = self.client.take()
        {
            drop(client.detach());
        }
        self.end(outcome, "");
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_answer_that_nobody_takes_is_given_up_and_one_that_is_waited_for_is_not() {
        let hour = Duration::from_secs(3_600);
        let waits = Taker::default();
        waits.took(true);
        waits.took(false);
        assert!(timeout(hour, waits.while_taking(std::future::pending::<()>())).await.is_err());
        let (taker, begun) = (Taker::default(), Instant::now());
        taker.took(true);
        taker.while_taking(std::future::pending::<()>()).await;
        assert!(begun.elapsed() <= 4 * LOOK_EVERY, "{:?}", begun.elapsed());
    }
}
