//! Retires a database session: closes it between two transactions, as a server that shuts down
//! would.
//!
//! ```text
//! client                        gate                          server
//!   │ ◀────────── the response that ends a transaction ───────── │
//!   │ a request ──▶ (discarded)  │ ── quit, EOF ───────────────▶ │
//!   │ ◀── shutdown error, EOF ── │ ◀──────────────────────── EOF │
//! ```
//!
//! One lock covers both the decision and the forwarding of the client's bytes. A request is
//! therefore either answered by the server, or never reaches it.

use std::{
    future::poll_fn,
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    time::{Sleep, sleep},
};
use warren_net::tls::SocketStream;
use warren_tunnel::{SessionError, SessionStream, relay::RelayEndpoint};

use crate::activity::{Activity, ActivityTracker};

/// How long a retirement waits for an [expected request](Activity::RequestExpected). Closing a
/// connection that a pool has just validated would pass the error on to the application.
const EXPECTED_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a client's input is discarded after the shutdown error. Closing a socket that has
/// unread bytes resets it, and the client could lose the last response.
const LINGER_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum size of one read from a client's session, in bytes.
const MAX_RECV_LEN: usize = 64 << 10;

/// Decides which of a client's bytes still reach the server. Clones share the state.
#[derive(Debug, Clone)]
pub struct IdleGate(Arc<Mutex<GateState>>);

#[derive(Debug)]
struct GateState {
    tracker: Box<dyn ActivityTracker>,
    phase: GatePhase,
    /// Why the session is retired.
    reason: String,
    /// The task that waits for the client's bytes.
    reader: Option<Waker>,
}

#[derive(Debug)]
enum GatePhase {
    Open,
    Retiring {
        waits_for_expected_request: bool,
    },
    /// Holds what the server has yet to be sent.
    Retired {
        quit: Bytes,
    },
    /// The client has closed its side first.
    ClientClosed,
}

impl IdleGate {
    pub fn new(tracker: Box<dyn ActivityTracker>) -> Self {
        let state = GateState {
            tracker,
            phase: GatePhase::Open,
            reason: String::new(),
            reader: None,
        };
        Self(Arc::new(Mutex::new(state)))
    }

    /// Makes the session close when it is next between transactions, which may be after this
    /// returns. `reason` becomes part of the client's error message.
    pub async fn retire(&self, reason: String) {
        self.0.lock().reason = reason;
        self.0.lock().start_retiring(true);
        sleep(EXPECTED_REQUEST_TIMEOUT).await;
        self.0.lock().start_retiring(false);
    }

    /// Returns the reason if the gate has closed the session.
    pub fn retirement_reason(&self) -> Option<String> {
        let state = self.0.lock();
        matches!(state.phase, GatePhase::Retired { .. }).then(|| state.reason.clone())
    }

    /// Returns up to `max_len` bytes to send to the server in place of the client's, which are
    /// empty for EOF. While the gate is open, returns `None` and wakes the task when it closes.
    fn take_quit(&self, cx: &Context<'_>, max_len: usize) -> Option<Bytes> {
        let mut state = self.0.lock();
        if let GatePhase::Retired { quit } = &mut state.phase {
            return Some(quit.split_to(max_len.min(quit.len())));
        }
        if !state
            .reader
            .as_ref()
            .is_some_and(|reader| reader.will_wake(cx.waker()))
        {
            state.reader = Some(cx.waker().clone());
        }
        None
    }

    /// Returns whether the client's `bytes`, which are empty at EOF, may be forwarded.
    fn admit_client_bytes(&self, bytes: &[u8]) -> bool {
        let mut state = self.0.lock();
        if matches!(state.phase, GatePhase::Retired { .. }) {
            return false;
        }
        if bytes.is_empty() {
            state.phase = GatePhase::ClientClosed;
        }
        state.tracker.observe_client(bytes);
        state.close_if_idle();
        true
    }

    /// Observes the first `len` bytes of `slices`.
    fn observe_server_bytes(&self, slices: &[IoSlice<'_>], mut len: usize) {
        let mut state = self.0.lock();
        for slice in slices {
            let written = &slice[..len.min(slice.len())];
            state.tracker.observe_server(written);
            len -= written.len();
        }
        state.close_if_idle();
    }

    /// Returns the client's last message if the gate has closed the session.
    fn shutdown_error(&self) -> Option<Bytes> {
        let message = format!(
            "closing the connection between transactions: {}",
            self.retirement_reason()?
        );
        Some(self.0.lock().tracker.encode_shutdown_error(&message))
    }
}

impl GateState {
    fn start_retiring(&mut self, waits_for_expected_request: bool) {
        if matches!(self.phase, GatePhase::Open | GatePhase::Retiring { .. }) {
            self.phase = GatePhase::Retiring {
                waits_for_expected_request,
            };
            self.close_if_idle();
        }
    }

    fn close_if_idle(&mut self) {
        let GatePhase::Retiring {
            waits_for_expected_request,
        } = self.phase
        else {
            return;
        };
        match self.tracker.activity() {
            Activity::Busy => return,
            Activity::RequestExpected if waits_for_expected_request => return,
            Activity::RequestExpected | Activity::Idle => {}
        }
        self.phase = GatePhase::Retired {
            quit: self.tracker.encode_quit(),
        };
        if let Some(reader) = self.reader.take() {
            reader.wake();
        }
    }
}

/// A client's stream behind a gate. Without a gate, it changes nothing.
#[derive(Debug)]
pub struct GatedStream<S> {
    stream: S,
    gate: Option<IdleGate>,
    closing: Option<Closing>,
}

/// The progress of closing a retired client's stream.
#[derive(Debug)]
enum Closing {
    /// Holds the unsent part of the shutdown error.
    Sending(Bytes),
    Lingering(Pin<Box<Sleep>>),
}

impl<S> GatedStream<S> {
    pub const fn new(stream: S, gate: Option<IdleGate>) -> Self {
        Self {
            stream,
            gate,
            closing: None,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for GatedStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { stream, gate, .. } = self.get_mut();
        let Some(gate) = gate.as_ref().filter(|_| out.remaining() > 0) else {
            return Pin::new(stream).poll_read(cx, out);
        };
        let start = out.filled().len();
        loop {
            if let Some(quit) = gate.take_quit(cx, out.remaining()) {
                out.put_slice(&quit);
                return Poll::Ready(Ok(()));
            }
            ready!(Pin::new(&mut *stream).poll_read(cx, out))?;
            if gate.admit_client_bytes(&out.filled()[start..]) {
                return Poll::Ready(Ok(()));
            }
            out.set_filled(start);
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for GatedStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = ready!(Pin::new(&mut this.stream).poll_write(cx, bytes))?;
        if let Some(gate) = &this.gate {
            gate.observe_server_bytes(&[IoSlice::new(bytes)], written);
        }
        Poll::Ready(Ok(written))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = ready!(Pin::new(&mut this.stream).poll_write_vectored(cx, slices))?;
        if let Some(gate) = &this.gate {
            gate.observe_server_bytes(slices, written);
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self {
            stream,
            gate,
            closing,
        } = self.get_mut();
        if closing.is_none() {
            *closing = gate
                .as_ref()
                .and_then(IdleGate::shutdown_error)
                .map(Closing::Sending);
        }
        let mut stream = Pin::new(stream);
        loop {
            match closing {
                None => return stream.poll_shutdown(cx),
                Some(Closing::Sending(error)) if error.is_empty() => {
                    ready!(stream.as_mut().poll_shutdown(cx))?;
                    *closing = Some(Closing::Lingering(Box::pin(sleep(LINGER_TIMEOUT))));
                }
                Some(Closing::Sending(error)) => {
                    match ready!(stream.as_mut().poll_write(cx, error))? {
                        0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                        written => error.advance(written),
                    }
                }
                Some(Closing::Lingering(timer)) => {
                    if timer.as_mut().poll(cx).is_ready() {
                        return Poll::Ready(Ok(()));
                    }
                    let mut buffer = [0; 1_024];
                    let mut discarded = ReadBuf::new(&mut buffer);
                    let read = ready!(stream.as_mut().poll_read(cx, &mut discarded));
                    if read.is_err() || discarded.filled().is_empty() {
                        return Poll::Ready(Ok(()));
                    }
                }
            }
        }
    }
}

impl<S: SocketStream> SocketStream for GatedStream<S> {
    fn socket(&self) -> &TcpStream {
        self.stream.socket()
    }
}

/// Like [`GatedStream`], for a client on a caller tunnel.
#[derive(Debug)]
pub struct GatedSession {
    session: SessionStream,
    gate: Option<IdleGate>,
}

impl GatedSession {
    pub const fn new(session: SessionStream, gate: Option<IdleGate>) -> Self {
        Self { session, gate }
    }

    fn poll_recv(&self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, SessionError>> {
        let Some(gate) = &self.gate else {
            return self.session.poll_recv_bytes(cx, MAX_RECV_LEN);
        };
        loop {
            if let Some(quit) = gate.take_quit(cx, MAX_RECV_LEN) {
                return Poll::Ready(Ok(Some(quit).filter(|quit| !quit.is_empty())));
            }
            let received = ready!(self.session.poll_recv_bytes(cx, MAX_RECV_LEN))?;
            if gate.admit_client_bytes(received.as_deref().unwrap_or_default()) {
                return Poll::Ready(Ok(received));
            }
        }
    }
}

impl RelayEndpoint for GatedSession {
    fn session(&self) -> &SessionStream {
        &self.session
    }

    async fn recv(&self) -> Result<Option<Bytes>, SessionError> {
        poll_fn(|cx| self.poll_recv(cx)).await
    }

    async fn send(&self, bytes: Bytes) -> io::Result<()> {
        if let Some(gate) = &self.gate {
            gate.observe_server_bytes(&[IoSlice::new(&bytes)], bytes.len());
        }
        self.session.send_bytes(bytes).await
    }

    async fn close(&self) {
        let Some(error) = self.gate.as_ref().and_then(IdleGate::shutdown_error) else {
            return self.session.finish();
        };
        // If this fails, the client has gone.
        let _ = self.session.send_bytes(error).await;
        self.session.close_retired().await;
    }
}

#[cfg(test)]
mod tests;
