//! A streamed response body, which ends its record and releases its session when it ends.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use hyper::body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use thiserror::Error;
use tokio::{
    runtime::Handle,
    task::AbortHandle,
    time::{Instant, sleep},
};
use tokio_util::task::AbortOnDropHandle;
use warren_access::Access;
use warren_records::SessionOutcome;
use warren_tunnel::ResetReason;

use super::{
    HttpConnection, STALL_TIMEOUT, agent_request::describe_error, command_outcome,
    pool::PooledSession, prefetched_body::PrefetchedBody, upload::finish_upload,
};
use crate::dispatch::RequestSession;

/// Keeps paused responses from holding all the memory that a tunnel's sessions share.
const MAX_PAUSED_PER_TENANT: usize = 64;

/// The session from which a body is read. Dropping it resets that session.
pub(super) enum BodySource {
    Reusable(Box<PooledSession>),
    /// The task that drives an HTTP/2 connection, which carries one request.
    Single(AbortOnDropHandle<()>),
}

pub(super) struct StreamedBody {
    body: PrefetchedBody,
    session: Arc<Mutex<StreamedSession>>,
    /// Owns the task that reads the response, and releases the session after a complete response.
    finish: Option<BoxFuture<'static, ()>>,
    /// Ends the session when the caller loses access or stalls. It is a task, because the body is
    /// not polled while the caller is not reading.
    watcher: Option<AbortOnDropHandle<()>>,
    /// Whether the trailers hold a command's result, which is recorded instead of forwarded.
    pub(super) is_command: bool,
}

struct StreamedSession {
    /// The session that carries the request, and a summary of the request for the session record.
    open: Option<(RequestSession, String)>,
    is_aborted: bool,
    /// When the caller last took a frame. `None` while it waits for the application.
    unread_since: Option<Instant>,
}

/// Why a response body ended early.
#[derive(Debug, Error)]
pub(super) enum BodyError {
    #[error(transparent)]
    Lost(#[from] hyper::Error),
    #[error("the gateway ended the session")]
    Aborted,
}

impl StreamedBody {
    pub(super) fn new(
        body: PrefetchedBody,
        session: RequestSession,
        summary: String,
        source: BodySource,
        connection: &HttpConnection,
        access: Access,
    ) -> Self {
        let reader = match &source {
            BodySource::Reusable(pooled) => pooled.client.abort_handle(),
            BodySource::Single(client) => client.abort_handle(),
        };

        let finish = release_session(&session, source, connection, access.clone());
        let session = Arc::new(Mutex::new(StreamedSession {
            open: Some((session, summary)),
            is_aborted: false,
            unread_since: Some(Instant::now()),
        }));
        let watcher = spawn_watcher(session.clone(), reader, connection, access);

        Self {
            body,
            session,
            finish: Some(finish),
            watcher: Some(watcher),
            is_command: false,
        }
    }

    fn complete(&mut self) {
        // This comes first, because the record must not count the bytes of the next request.
        self.end_session(SessionOutcome::Closed, "");
        if let Some((finish, runtime)) = self.finish.take().zip(Handle::try_current().ok()) {
            runtime.spawn(finish);
        }
    }

    fn end_session(&self, outcome: SessionOutcome, detail: &str) {
        self.session.lock().end(outcome, detail);
    }
}

/// Returns the future that releases the session after a complete response.
fn release_session(
    session: &RequestSession,
    source: BodySource,
    connection: &HttpConnection,
    access: Access,
) -> BoxFuture<'static, ()> {
    let permit = session.share_permit();
    let reusable = session.reusable.clone();
    let busy = Arc::downgrade(&connection.busy);
    let pool = connection.frontend.session_pool.clone();

    Box::pin(async move {
        let busy = busy.upgrade().unwrap_or_default();
        match source {
            BodySource::Reusable(pooled) => pool.put(&access, *pooled, &busy, permit),
            BodySource::Single(client) => finish_upload(client, &reusable, &access, permit).await,
        }
    })
}

/// Spawns the task that ends the session and aborts its `reader` when the caller loses access or
/// stalls.
fn spawn_watcher(
    watched: Arc<Mutex<StreamedSession>>,
    reader: AbortHandle,
    connection: &HttpConnection,
    access: Access,
) -> AbortOnDropHandle<()> {
    let busy = connection.busy.clone();
    let limiter = connection.frontend.pause_limiter.clone();
    let min_pause = connection.frontend.timeouts.min_pause;

    AbortOnDropHandle::new(tokio::spawn(async move {
        let stall = wait_for_stall(
            &watched,
            || {
                limiter
                    .try_acquire_up_to(access.tenant(), MAX_PAUSED_PER_TENANT)
                    .ok()
            },
            min_pause,
        );
        let (reason, detail) = tokio::select! {
            denial = access.revoked() => (ResetReason::Revoked, denial.to_string()),
            pause = stall => (
                ResetReason::CallerStalled,
                format!("ended by the gateway after {} s without progress", pause.as_secs()),
            ),
        };

        let mut session = watched.lock();
        // After a complete body, the reader may already serve another request.
        if session.open.is_none() {
            return;
        }

        session.is_aborted = true;
        session.end(SessionOutcome::Reset(reason), &detail);
        reader.abort();
        drop(busy);
    }))
}

impl StreamedSession {
    fn end(&mut self, outcome: SessionOutcome, detail: &str) {
        let Some((session, summary)) = self.open.take() else {
            return;
        };

        let message = if detail.is_empty() {
            summary
        } else {
            format!("{summary}: {detail}")
        };
        session.end(outcome, message);
    }
}

impl Body for StreamedBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        // Polling the watcher makes it wake this task when it aborts the session. It must not be
        // polled again after that.
        if let Some(watcher) = &mut self.watcher
            && Pin::new(watcher).poll(cx).is_ready()
        {
            self.watcher = None;
        }

        let polled = Pin::new(&mut self.body).poll_frame(cx);

        // Check this second, so that an aborted body never passes for a complete one.
        let mut session = self.session.lock();
        if session.is_aborted {
            return Poll::Ready(Some(Err(BodyError::Aborted)));
        }
        session.unread_since = polled.is_ready().then(Instant::now);
        drop(session);

        match ready!(polled) {
            Some(Ok(frame)) if self.is_command && frame.is_trailers() => {
                let result = frame
                    .trailers_ref()
                    .and_then(command_outcome::command_result);
                self.end_session(SessionOutcome::Closed, result.unwrap_or_default());
                Poll::Ready(None)
            }
            Some(Ok(frame)) => {
                // hyper does not poll for the end after trailers.
                if frame.is_trailers() {
                    self.complete();
                }
                Poll::Ready(Some(Ok(frame)))
            }
            Some(Err(error)) => {
                self.end_session(
                    SessionOutcome::Reset(ResetReason::TargetReset),
                    &describe_error(&error),
                );
                Poll::Ready(Some(Err(error.into())))
            }
            None => {
                self.complete();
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
        if self.body.is_end_stream() {
            self.complete();
        }
        self.end_session(SessionOutcome::Reset(ResetReason::CallerDisconnected), "");
    }
}

/// Resolves with the length of a pause that reaches [`STALL_TIMEOUT`] or gets no permit.
async fn wait_for_stall<P>(
    session: &Mutex<StreamedSession>,
    acquire: impl Fn() -> Option<P>,
    min_pause: Duration,
) -> Duration {
    let mut permit = None;
    loop {
        sleep(min_pause / 4).await;
        let unread_since = session.lock().unread_since;
        let pause = unread_since.map_or(Duration::ZERO, |since| since.elapsed());
        if pause < min_pause {
            permit = None;
            continue;
        }
        permit = permit.or_else(&acquire);
        if permit.is_none() || pause >= STALL_TIMEOUT {
            return pause;
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::timeouts::HttpTimeouts;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pause_is_a_stall_only_if_it_is_very_long_or_one_too_many() {
        for (is_unread, permit, minutes, is_stall) in [
            // A Linux client that reads 1 KiB/s can keep its receive window closed for this long.
            (true, Some(()), 35, false),
            (true, Some(()), 61, true),
            (true, None, 3, true),
            (false, None, 600, false),
        ] {
            let session = Mutex::new(StreamedSession {
                open: None,
                is_aborted: false,
                unread_since: is_unread.then(Instant::now),
            });
            let stall = wait_for_stall(&session, || permit, HttpTimeouts::DEFAULT.min_pause);
            let result = timeout(Duration::from_secs(minutes * 60), stall).await;
            assert_eq!(result.is_ok(), is_stall, "{minutes} minutes");
        }
    }
}
