//! The stream under an HTTP request whose session is still being opened.
//!
//! The HTTP client writes the request at once. The dispatcher opens the session and sends these bytes along, so that the request
//! costs no further round trip. Once the session is open, the client reads and writes it directly.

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

use super::early::EARLY_MAX;

/// Cheap to clone: the HTTP client has one, and the dispatcher the other.
#[derive(Debug, Clone, Default)]
pub(crate) struct Leg(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    session: Option<SessionStream>,
    /// Written and not sent yet.
    said: VecDeque<Bytes>,
    /// Bytes written before the session was open.
    length: usize,
    /// The client, while it waits for the session.
    client: Option<Waker>,
    /// The dispatcher, while it waits for bytes.
    opener: Option<Waker>,
    /// The client has said all.
    is_shut: bool,
}

impl Drop for State {
    /// A session that is dropped before the agent has ended its side, too, would be cut.
    fn drop(&mut self) {
        if let (Some(session), true, Ok(runtime)) = (self.session.take(), self.is_shut, Handle::try_current())
        {
            runtime.spawn(session.part());
        }
    }
}

impl Leg {
    /// The next bytes of the request. May be dropped at any time without losing a byte.
    pub(super) async fn said(&self) -> Bytes {
        poll_fn(|cx| {
            let mut state = self.0.lock();
            match state.said.pop_front() {
                Some(bytes) => Poll::Ready(bytes),
                None => {
                    state.opener = Some(cx.waker().clone());
                    Poll::Pending
                }
            }
        })
        .await
    }

    pub(super) fn open(&self, session: SessionStream) {
        let mut state = self.0.lock();
        state.session = Some(session);
        if let Some(client) = state.client.take() {
            client.wake();
        }
    }
}

impl State {
    /// The session, once what was written before it has been sent.
    fn poll_session(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<&mut SessionStream>> {
        let Some(session) = &mut self.session else {
            self.client = Some(cx.waker().clone());
            return Poll::Pending;
        };
        while let Some(first) = self.said.front_mut() {
            ready!(session.poll_send_bytes(cx, first))?;
            if first.is_empty() {
                self.said.pop_front();
            }
        }
        Poll::Ready(Ok(session))
    }
}

impl AsyncRead for Leg {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        match &mut state.session {
            Some(session) => Pin::new(session).poll_read(cx, out),
            None => {
                state.client = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}

impl AsyncWrite for Leg {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(bytes)])
    }

    /// Otherwise hyper copies each upload into a buffer of its own first.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.0.lock();
        if state.session.is_none() && state.length < EARLY_MAX {
            let mut early = Vec::new();
            for slice in slices {
                early.extend_from_slice(&slice[..slice.len().min(EARLY_MAX - state.length - early.len())]);
            }
            let count = early.len();
            state.length += count;
            state.said.push_back(early.into());
            if let Some(opener) = state.opener.take() {
                opener.wake();
            }
            return Poll::Ready(Ok(count));
        }
        let session = ready!(state.poll_session(cx))?;
        Pin::new(session).poll_write_vectored(cx, slices)
    }

    /// Pending until the session is open, so that the client comes back and sends what is left.
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.lock().poll_session(cx).map_ok(drop)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        let session = ready!(state.poll_session(cx))?;
        let shut = ready!(Pin::new(session).poll_shutdown(cx));
        state.is_shut = true;
        Poll::Ready(shut)
    }
}
