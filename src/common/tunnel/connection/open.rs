//! Both ends of a session that is being opened.

use std::{
    future::{Future, poll_fn},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::{Bytes, BytesMut};

use super::{
    SessionError, SessionStream, TunnelClosed,
    bundle_state::{SharedBundle, now},
    session_slot::OpenState,
    stream::CompressedSession,
};
use crate::{
    frame::{OpenRequest, OpenResult, ResetReason},
    machine::{RecvOutcome, TunnelRole},
    metrics,
};

/// Why a session could not be opened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// The agent or a local limit rejected the open. `result` is never [`OpenResult::Ok`].
    #[error("{result}: {detail}")]
    Rejected { result: OpenResult, detail: String },
    #[error("the tunnel closed before the session request was sent")]
    TunnelLost(#[source] TunnelClosed),
    #[error("the session was interrupted while it was being opened")]
    Reset(#[source] SessionError),
}

impl OpenError {
    /// The result code, if the open was rejected.
    pub fn result(&self) -> Option<OpenResult> {
        match self {
            Self::Rejected { result, .. } => Some(*result),
            Self::TunnelLost(_) | Self::Reset(_) => None,
        }
    }
}

/// A future for the agent's response to an open. Dropping it does not affect the session.
#[derive(Debug)]
pub struct PendingOpen {
    shared: Arc<SharedBundle>,
    session: u64,
}

impl PendingOpen {
    pub(super) fn new(shared: Arc<SharedBundle>, session: u64) -> Self {
        Self { shared, session }
    }
}

impl Future for PendingOpen {
    type Output = Result<(), OpenError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut state = self.shared.state.lock();
        let Some(slot) = state.slots.get_mut(&self.session) else {
            return Poll::Ready(Err(internal_error("the stream was dropped")));
        };

        match &slot.open_state {
            OpenState::Pending | OpenState::Awaited(_) => {
                slot.open_state = OpenState::Awaited(cx.waker().clone());
                Poll::Pending
            }
            OpenState::Completed(OpenResult::Ok, _) => Poll::Ready(Ok(())),
            OpenState::Completed(result, detail) => Poll::Ready(Err(OpenError::Rejected {
                result: *result,
                detail: detail.clone(),
            })),
            OpenState::Reset => Poll::Ready(Err(match &slot.error {
                Some(error) => OpenError::Reset(error.clone()),
                None => internal_error("session lost for an unknown reason"),
            })),
        }
    }
}

fn internal_error(detail: &str) -> OpenError {
    OpenError::Rejected {
        result: OpenResult::Internal,
        detail: detail.to_owned(),
    }
}

/// A session that the gateway has asked to open. Dropping it rejects the session.
#[derive(Debug)]
pub struct IncomingSession {
    shared: Arc<SharedBundle>,
    session: u64,
    request: OpenRequest,
    answered: bool,
}

/// A stalled tunnel has delayed the request for a session that must not deliver data late.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the tunnel stalled while the session was opening, and the resume timeout is 0s")]
pub struct DelayedOpenError;

impl IncomingSession {
    pub(super) fn new(shared: Arc<SharedBundle>, session: u64, request: OpenRequest) -> Self {
        Self {
            shared,
            session,
            request,
            answered: false,
        }
    }

    /// The session's ID.
    pub fn session(&self) -> u64 {
        self.session
    }

    /// The gateway's request.
    pub fn request(&self) -> &OpenRequest {
        &self.request
    }

    /// Replaces the configured resume timeout for this session.
    ///
    /// # Errors
    ///
    /// Fails if `timeout` is zero and a stalled tunnel has already delayed the request. Reject the
    /// session then.
    pub fn set_resume_timeout(&self, timeout: Duration) -> Result<(), DelayedOpenError> {
        let is_timely = self
            .shared
            .state
            .lock()
            .bundle
            .set_resume_timeout(self.session, timeout);
        if is_timely {
            Ok(())
        } else {
            Err(DelayedOpenError)
        }
    }

    /// Reads the preface: the first [`OpenRequest::preface`] bytes of the session, which come from
    /// the gateway rather than the caller. Call this at most once. An unread preface is delivered
    /// as ordinary data.
    ///
    /// # Errors
    ///
    /// Fails if the session is reset or closed before the preface is complete.
    pub async fn read_preface(&self) -> Result<Bytes, SessionError> {
        let mut remaining = usize::from(self.request.preface);
        let mut preface = BytesMut::with_capacity(remaining);
        while remaining > 0 {
            let chunk = self.read_early_data(remaining).await?;
            if chunk.is_empty() {
                return Err(SessionError {
                    reason: ResetReason::CallerDisconnected,
                    detail: "session closed before its preface was complete".to_owned(),
                    by_peer: true,
                });
            }
            remaining -= chunk.len();
            preface.extend_from_slice(&chunk);
        }
        Ok(preface.freeze())
    }

    /// Reads up to `max` bytes before the session is accepted. Returns an empty buffer at EOF.
    /// Cancel safe.
    ///
    /// # Errors
    ///
    /// Fails if the session is reset.
    pub async fn read_early_data(&self, max: usize) -> Result<Bytes, SessionError> {
        poll_fn(|cx| {
            self.shared.with_session(self.session, |state| {
                match state.bundle.recv(self.session, max, now()) {
                    RecvOutcome::Bytes(bytes) => Poll::Ready(Ok(bytes)),
                    RecvOutcome::Finished => Poll::Ready(Ok(Bytes::new())),
                    RecvOutcome::Gone => Poll::Ready(Err(state.session_error(self.session))),
                    RecvOutcome::WouldBlock => state.register_reader(self.session, cx),
                }
            })
        })
        .await
    }

    /// Accepts the session. Data that arrived with the open is readable immediately.
    pub fn accept(mut self) -> SessionStream {
        self.answered = true;
        metrics::record_open(OpenResult::Ok);
        let shared = self.shared.clone();
        let session = self.session;
        let meter = shared.with_session(session, |state| {
            state.bundle.accept(session);
            state.slots.entry(session).or_default().meter.clone()
        });
        let compressed = CompressedSession::for_request(TunnelRole::Agent, &self.request);
        SessionStream::new(shared, session, meter, compressed)
    }

    /// Rejects the session with a reason. `result` must not be [`OpenResult::Ok`].
    pub fn reject(mut self, result: OpenResult, detail: &str) {
        self.answered = true;
        metrics::record_open(result);
        self.shared.with_session(self.session, |state| {
            state.bundle.reject(self.session, result, detail);
            state.remove_session(self.session);
        });
    }

    /// Resolves when the session is reset, so that a connection attempt to the target can be
    /// canceled.
    pub async fn canceled(&self) {
        poll_fn(|cx| {
            let mut state = self.shared.state.lock();
            match state.slots.get_mut(&self.session) {
                Some(slot) if slot.error.is_none() => {
                    slot.reset_watcher = Some(cx.waker().clone());
                    Poll::Pending
                }
                _ => Poll::Ready(()),
            }
        })
        .await;
    }
}

impl Drop for IncomingSession {
    fn drop(&mut self) {
        if !self.answered {
            metrics::record_open(OpenResult::Internal);
            self.shared.with_session(self.session, |state| {
                state.bundle.release(self.session, now());
                state.remove_session(self.session);
            });
        }
    }
}
