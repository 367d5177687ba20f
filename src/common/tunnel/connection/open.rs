//! Both ends of a session that is being opened.

use std::{
    future::{Future, poll_fn},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::{Bytes, BytesMut};

use super::{
    Closed, SessionError, SessionStream,
    shared::{Shared, now},
    slot::Answer,
};
use crate::{
    frame::{OpenRequest, OpenResult, ResetReason},
    machine::Received,
    metrics,
};

/// Why a session could not be opened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// The agent or a local limit rejected the open. `result` is never [`OpenResult::Ok`].
    #[error("{result}: {detail}")]
    Answered { result: OpenResult, detail: String },
    #[error("the tunnel closed before the session request was sent")]
    TunnelLost(#[source] Closed),
    #[error("the session was interrupted while it was being opened")]
    Cut(#[source] SessionError),
}

impl OpenError {
    /// The result code, if the open was rejected.
    pub fn result(&self) -> Option<OpenResult> {
        match self {
            Self::Answered { result, .. } => Some(*result),
            Self::TunnelLost(_) | Self::Cut(_) => None,
        }
    }
}

/// A future for the agent's response to an open. Dropping it does not affect the session.
#[derive(Debug)]
pub struct OpenAnswer {
    shared: Arc<Shared>,
    session: u64,
}

impl OpenAnswer {
    pub(super) fn new(shared: Arc<Shared>, session: u64) -> Self {
        Self { shared, session }
    }
}

impl Future for OpenAnswer {
    type Output = Result<(), OpenError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut state = self.shared.state.lock();
        let internal =
            |detail: &str| OpenError::Answered { result: OpenResult::Internal, detail: detail.to_owned() };
        let Some(slot) = state.slots.get_mut(&self.session) else {
            return Poll::Ready(Err(internal("the stream was dropped")));
        };
        match &slot.answer {
            Answer::Pending | Answer::Waited(_) => {
                slot.answer = Answer::Waited(cx.waker().clone());
                Poll::Pending
            }
            Answer::Given(OpenResult::Ok, _) => Poll::Ready(Ok(())),
            Answer::Given(result, detail) => {
                Poll::Ready(Err(OpenError::Answered { result: *result, detail: detail.clone() }))
            }
            Answer::Lost => Poll::Ready(Err(match &slot.error {
                Some(error) => OpenError::Cut(error.clone()),
                None => internal("session lost for an unknown reason"),
            })),
        }
    }
}

/// A session that the gateway has asked to open. Dropping it rejects the session.
#[derive(Debug)]
pub struct Incoming {
    shared: Arc<Shared>,
    session: u64,
    request: OpenRequest,
    answered: bool,
}

impl Incoming {
    pub(super) fn new(shared: Arc<Shared>, session: u64, request: OpenRequest) -> Self {
        Self { shared, session, request, answered: false }
    }

    /// The session's ID.
    pub fn session(&self) -> u64 {
        self.session
    }

    /// The gateway's request.
    pub fn request(&self) -> &OpenRequest {
        &self.request
    }

    /// Reads the preface: the first [`OpenRequest::preface`] bytes of the session, which come from the
    /// gateway rather than the caller. Call this at most once. An unread preface is delivered as ordinary
    /// data.
    ///
    /// # Errors
    ///
    /// Fails if the session is reset or closed before the preface is complete.
    pub async fn preface(&self) -> Result<Bytes, SessionError> {
        let mut left = usize::from(self.request.preface);
        let mut preface = BytesMut::with_capacity(left);
        while left > 0 {
            let piece = poll_fn(|cx| self.poll_recv(cx, left)).await?;
            left -= piece.len();
            preface.extend_from_slice(&piece);
        }
        Ok(preface.freeze())
    }

    /// Reads up to `max` bytes before the session is accepted. Returns an empty buffer at EOF. Cancel safe.
    ///
    /// # Errors
    ///
    /// Fails if the session is reset.
    pub async fn early(&self, max: usize) -> Result<Bytes, SessionError> {
        poll_fn(|cx| self.poll_early(cx, max)).await
    }

    fn poll_recv(&self, cx: &Context<'_>, max: usize) -> Poll<Result<Bytes, SessionError>> {
        self.poll_early(cx, max).map(|received| match received {
            Ok(bytes) if bytes.is_empty() => Err(SessionError {
                reason: ResetReason::CallerGone,
                detail: "session closed before its preface was complete".to_owned(),
                by_peer: true,
            }),
            received => received,
        })
    }

    fn poll_early(&self, cx: &Context<'_>, max: usize) -> Poll<Result<Bytes, SessionError>> {
        self.shared.with_session(self.session, |state| match state.bundle.recv(self.session, max, now()) {
            Received::Bytes(bytes) => Poll::Ready(Ok(bytes)),
            Received::Finished => Poll::Ready(Ok(Bytes::new())),
            Received::Gone => Poll::Ready(Err(state.why_gone(self.session))),
            Received::Nothing => state.wait_to_read(self.session, cx),
        })
    }

    /// Accepts the session. Data that arrived with the open is readable immediately.
    pub fn accept(mut self) -> SessionStream {
        self.answered = true;
        metrics::opened(OpenResult::Ok);
        let (shared, session) = (self.shared.clone(), self.session);
        let meter = shared.with_session(session, |state| {
            state.bundle.accept(session);
            state.slots.entry(session).or_default().meter.clone()
        });
        SessionStream::new(shared, session, meter)
    }

    /// Rejects the session with a reason. `result` must not be [`OpenResult::Ok`].
    pub fn refuse(mut self, result: OpenResult, detail: &str) {
        self.answered = true;
        metrics::opened(result);
        self.shared.with_session(self.session, |state| {
            state.bundle.refuse(self.session, result, detail);
            state.forget(self.session);
        });
    }

    /// Resolves when the session is reset, so that a connection attempt to the target can be canceled.
    pub async fn cancelled(&self) {
        poll_fn(|cx| {
            let mut state = self.shared.state.lock();
            match state.slots.get_mut(&self.session) {
                Some(slot) if slot.error.is_none() => {
                    slot.watcher = Some(cx.waker().clone());
                    Poll::Pending
                }
                _ => Poll::Ready(()),
            }
        })
        .await;
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        if !self.answered {
            metrics::opened(OpenResult::Internal);
            self.shared.with_session(self.session, |state| {
                state.bundle.release(self.session, now());
                state.forget(self.session);
            });
        }
    }
}
