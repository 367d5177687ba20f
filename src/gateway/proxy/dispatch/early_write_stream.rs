//! A stream that an HTTP client can write to while its session is still being opened.
//!
//! The client writes its request immediately, and the dispatcher sends those bytes as early data,
//! which saves a round trip. Once the session is open, reads and writes go straight to it.

use std::{
    collections::VecDeque,
    future::poll_fn,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    runtime::Handle,
};
use warren_tunnel::SessionStream;

use super::early_data::MAX_EARLY_DATA_BYTES;

/// A stream that buffers writes until its session is open. The HTTP client and the dispatcher each
/// hold a clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct PendingStream(Arc<Mutex<PendingStreamState>>);

#[derive(Debug, Default)]
struct PendingStreamState {
    session: Option<SessionStream>,
    /// Bytes that have been written but not sent yet.
    buffered: VecDeque<Bytes>,
    /// Number of bytes written before the session was open.
    length: usize,
    /// Wakes the HTTP client when the session opens.
    client_waker: Option<Waker>,
    /// Wakes the dispatcher when bytes are written.
    dispatcher_waker: Option<Waker>,
    /// The client has shut down its write side.
    is_shut_down: bool,
}

impl Drop for PendingStreamState {
    /// Closes the session gracefully in the background if the client has shut down its write side.
    /// Simply dropping the session before the agent has finished would reset it.
    fn drop(&mut self) {
        if let (Some(session), true, Ok(runtime)) = (
            self.session.take(),
            self.is_shut_down,
            Handle::try_current(),
        ) {
            runtime.spawn(session.close_gracefully());
        }
    }
}

impl PendingStream {
    /// Waits for the next bytes that the client writes. Cancel safe.
    pub(super) async fn next_buffered_write(&self) -> Bytes {
        poll_fn(|cx| {
            let mut state = self.0.lock();
            match state.buffered.pop_front() {
                Some(bytes) => Poll::Ready(bytes),
                None => {
                    state.dispatcher_waker = Some(cx.waker().clone());
                    Poll::Pending
                }
            }
        })
        .await
    }

    pub(super) fn attach_session(&self, session: SessionStream) {
        let mut state = self.0.lock();
        state.session = Some(session);
        if let Some(client) = state.client_waker.take() {
            client.wake();
        }
    }
}

impl PendingStreamState {
    /// Waits until the session is open and all buffered bytes are sent, then returns the session.
    fn poll_session(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<&mut SessionStream>> {
        let Some(session) = &mut self.session else {
            self.client_waker = Some(cx.waker().clone());
            return Poll::Pending;
        };
        while let Some(first) = self.buffered.front_mut() {
            ready!(session.poll_send_bytes(cx, first))?;
            if first.is_empty() {
                self.buffered.pop_front();
            }
        }
        Poll::Ready(Ok(session))
    }
}

impl AsyncRead for PendingStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        match &mut state.session {
            Some(session) => Pin::new(session).poll_read(cx, out),
            None => {
                state.client_waker = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}

impl AsyncWrite for PendingStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(bytes)])
    }

    /// Always returns `true`, so that hyper does not copy each request body into its own buffer
    /// first.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.0.lock();
        if state.session.is_none() && state.length < MAX_EARLY_DATA_BYTES {
            let mut early = Vec::new();
            for slice in slices {
                let remaining = MAX_EARLY_DATA_BYTES - state.length - early.len();
                early.extend_from_slice(&slice[..slice.len().min(remaining)]);
            }

            let count = early.len();
            state.length += count;
            state.buffered.push_back(early.into());
            if let Some(dispatcher) = state.dispatcher_waker.take() {
                dispatcher.wake();
            }
            return Poll::Ready(Ok(count));
        }

        let session = ready!(state.poll_session(cx))?;
        Pin::new(session).poll_write_vectored(cx, slices)
    }

    /// Sends the buffered bytes. Returns `Pending` until the session is open, which makes the HTTP
    /// client poll again.
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.lock().poll_session(cx).map_ok(drop)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        let session = ready!(state.poll_session(cx))?;
        let result = ready!(Pin::new(session).poll_shutdown(cx));
        state.is_shut_down = true;
        Poll::Ready(result)
    }
}
