//! Retires a database session: closes it at a moment when its client can cope with that.
//!
//! The end of a transaction is no such moment. One call of an application is several exchanges, and
//! pools skip validation for about a second after use. A session is closed when it is quiet, or in
//! place of a ping. Only at the end of a drain is new work refused too. A replication stream has no
//! such moments and needs none, so its session is simply reset.
//!
//! ```text
//! client                        gate                          server
//!   │ ◀───────────────── EOF ─── │                               │
//!   │ a request ──▶ (discarded)  │ ── quit, EOF ───────────────▶ │
//! ```
//!
//! One lock covers both the decision and the forwarding of the client's bytes. A request is
//! therefore either answered by the server, or never reaches it.

use std::{
    future::{pending, poll_fn},
    io::{self, IoSlice},
    ops::ControlFlow,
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
    time::{Instant, Sleep, sleep},
};
use warren_core::limits::retirement::RetirementStage;
use warren_net::tls::SocketStream;
use warren_tunnel::{SessionError, SessionStream, relay::RelayEndpoint};

use crate::activity::{Activity, ActivityTracker, RequestKind};

/// A session is quiet after this long. HikariCP validates a connection that has been unused for 0.5 s,
/// and pgx one that has been unused for 1 s.
const QUIET_PERIOD: Duration = Duration::from_millis(1_500);
/// The same at the end of a drain. A pool's cleanup follows a commit sooner.
const URGENT_QUIET_PERIOD: Duration = Duration::from_millis(400);
/// A [`RequestKind::PossiblePing`] that follows a response sooner is answered.
const MIN_PAUSE_BEFORE_PING: Duration = Duration::from_millis(50);
/// How long a client's input is discarded after its EOF was sent. Closing a socket that has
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
    /// When a request or its response was last forwarded.
    last_used: Instant,
    /// Why the session is retired.
    reason: String,
    /// The task that waits for the client's bytes.
    reader: Option<Waker>,
}

#[derive(Debug)]
enum GatePhase {
    Open(RetirementStage),
    /// Holds what the server and the client have yet to be sent.
    Retired {
        quit: Bytes,
        farewell: Option<Farewell>,
    },
    /// The client has closed its side first.
    ClientClosed,
    /// See [`GateOutcome::MustReset`].
    Interrupted,
}

/// How the stream to a retired session's client ends.
#[derive(Debug)]
enum Farewell {
    Eof,
    /// An encoded error, followed by EOF.
    Error(Bytes),
}

/// How a gate has ended its part in a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GateOutcome {
    /// The gate or the client has closed the session.
    Closed,
    /// The session is a replication stream, which the caller must reset. A MySQL server would not
    /// read a request to quit, and some clients notice a normal close only after a minute.
    MustReset,
}

impl IdleGate {
    pub fn new(tracker: Box<dyn ActivityTracker>) -> Self {
        let state = GateState {
            tracker,
            phase: GatePhase::Open(RetirementStage::Keep),
            last_used: Instant::now(),
            reason: String::new(),
            reader: None,
        };
        Self(Arc::new(Mutex::new(state)))
    }

    /// Closes the session at the first moment that `stage` allows, which may never come. A refusal
    /// of new work includes `reason`. To change the stage, drop the future and call this again.
    pub async fn retire(&self, stage: RetirementStage, reason: &str) -> GateOutcome {
        loop {
            let step = self.0.lock().close_if_quiet(stage, reason, Instant::now());
            match step {
                ControlFlow::Break(outcome) => return outcome,
                ControlFlow::Continue(_) if stage == RetirementStage::Keep => pending().await,
                ControlFlow::Continue(remaining) => sleep(remaining).await,
            }
        }
    }

    pub fn activity(&self) -> Activity {
        self.0.lock().tracker.activity()
    }

    /// Returns the reason if the gate has closed the session.
    pub fn retirement_reason(&self) -> Option<String> {
        let state = self.0.lock();
        matches!(
            state.phase,
            GatePhase::Retired { .. } | GatePhase::Interrupted
        )
        .then(|| state.reason.clone())
    }

    /// Returns up to `max_len` bytes to send to the server in place of the client's, which are
    /// empty for EOF. While the gate is open, returns `None` and wakes the task when it closes.
    fn take_quit(&self, cx: &Context<'_>, max_len: usize) -> Option<Bytes> {
        let mut state = self.0.lock();
        if let GatePhase::Retired { quit, .. } = &mut state.phase {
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
        let now = Instant::now();
        state.close_in_place_of(bytes, now);
        if matches!(state.phase, GatePhase::Retired { .. }) {
            return false;
        }
        if bytes.is_empty() && matches!(state.phase, GatePhase::Open(_)) {
            state.phase = GatePhase::ClientClosed;
        }
        state.tracker.observe_client(bytes);
        state.last_used = now;
        true
    }

    /// Observes the first `len` bytes of `slices`.
    fn observe_server_bytes(&self, slices: &[IoSlice<'_>], mut len: usize) {
        let mut state = self.0.lock();
        // A notification does not show that the client is using the session.
        if state.tracker.activity() != Activity::Idle {
            state.last_used = Instant::now();
        }
        for slice in slices {
            let written = &slice[..len.min(slice.len())];
            state.tracker.observe_server(written);
            len -= written.len();
        }
    }

    /// Once the gate has closed, returns what the client has yet to be sent. Does so once.
    fn take_farewell(&self) -> Option<Farewell> {
        match &mut self.0.lock().phase {
            GatePhase::Retired { farewell, .. } => farewell.take(),
            _ => None,
        }
    }
}

impl GateState {
    /// Sets the stage. Unless that ends the session, returns how soon it can be quiet.
    fn close_if_quiet(
        &mut self,
        stage: RetirementStage,
        reason: &str,
        now: Instant,
    ) -> ControlFlow<GateOutcome, Duration> {
        if !matches!(self.phase, GatePhase::Open(_)) {
            return ControlFlow::Break(GateOutcome::Closed);
        }

        self.phase = GatePhase::Open(stage);
        reason.clone_into(&mut self.reason);

        let period = match stage {
            RetirementStage::Urgent => URGENT_QUIET_PERIOD,
            _ => QUIET_PERIOD,
        };
        match self.tracker.activity() {
            Activity::Streaming if stage >= RetirementStage::Streams => {
                self.phase = GatePhase::Interrupted;
                ControlFlow::Break(GateOutcome::MustReset)
            }
            Activity::Idle if now < self.last_used + period => {
                ControlFlow::Continue(self.last_used + period - now)
            }
            Activity::Idle if stage >= RetirementStage::Quiet => {
                // Some pools would take an error for the answer to their validation, and pass it on.
                self.close(Farewell::Eof);
                ControlFlow::Break(GateOutcome::Closed)
            }
            _ => ControlFlow::Continue(period),
        }
    }

    /// Closes the session if the client can do without an answer to `request`.
    fn close_in_place_of(&mut self, request: &[u8], now: Instant) {
        let GatePhase::Open(stage) = self.phase else {
            return;
        };
        if stage == RetirementStage::Keep || self.tracker.activity() != Activity::Idle {
            return;
        }

        match self.tracker.classify_request(request) {
            RequestKind::Ping => self.close(Farewell::Eof),
            RequestKind::PossiblePing if now >= self.last_used + MIN_PAUSE_BEFORE_PING => {
                self.close(Farewell::Eof)
            }
            RequestKind::NewWork if stage == RetirementStage::Urgent => {
                let message = format!(
                    "closing the connection between transactions: {}",
                    self.reason
                );
                self.close(Farewell::Error(
                    self.tracker.encode_shutdown_error(&message),
                ));
            }
            _ => {}
        }
    }

    fn close(&mut self, farewell: Farewell) {
        self.phase = GatePhase::Retired {
            quit: self.tracker.encode_quit(),
            farewell: Some(farewell),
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
    /// The timer starts once the server has closed too.
    Lingering(Option<Pin<Box<Sleep>>>),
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

impl<S: AsyncWrite + Unpin> GatedStream<S> {
    /// Sends the client its last bytes and EOF, if the gate has closed.
    fn poll_close_client(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match self.gate.as_ref().and_then(IdleGate::take_farewell) {
            Some(Farewell::Eof) => self.closing = Some(Closing::Sending(Bytes::new())),
            Some(Farewell::Error(error)) => self.closing = Some(Closing::Sending(error)),
            None => {}
        }

        if let Some(Closing::Sending(error)) = &mut self.closing {
            let mut stream = Pin::new(&mut self.stream);
            // If these fail, the client has gone.
            while !error.is_empty()
                && let Ok(written @ 1..) = ready!(stream.as_mut().poll_write(cx, error))
            {
                error.advance(written);
            }
            let _ = ready!(stream.poll_shutdown(cx));
            self.closing = Some(Closing::Lingering(None));
        }
        Poll::Ready(())
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for GatedStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let start = out.filled().len();
        loop {
            // Until it gets EOF, the client takes the connection for a healthy one.
            ready!(this.poll_close_client(cx));
            let stream = Pin::new(&mut this.stream);
            let gate = match this.gate.as_ref() {
                Some(gate) if out.remaining() > 0 => gate,
                _ => return stream.poll_read(cx, out),
            };

            if let Some(quit) = gate.take_quit(cx, out.remaining()) {
                out.put_slice(&quit);
                return Poll::Ready(Ok(()));
            }
            ready!(stream.poll_read(cx, out))?;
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
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        if this.closing.is_some() {
            // Only notifications can follow.
            return Poll::Ready(Ok(slices.iter().map(|slice| slice.len()).sum()));
        }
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
        let this = self.get_mut();
        ready!(this.poll_close_client(cx));

        let mut stream = Pin::new(&mut this.stream);
        let Some(Closing::Lingering(timer)) = &mut this.closing else {
            return stream.poll_shutdown(cx);
        };

        let timer = timer.get_or_insert_with(|| Box::pin(sleep(LINGER_TIMEOUT)));
        while timer.as_mut().poll(cx).is_pending() {
            let mut buffer = [0; 1_024];
            let mut discarded = ReadBuf::new(&mut buffer);
            let read = ready!(stream.as_mut().poll_read(cx, &mut discarded));
            if read.is_err() || discarded.filled().is_empty() {
                break;
            }
        }

        Poll::Ready(Ok(()))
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
    /// Whether the client has been sent EOF. Locked while sending, so that EOF follows a whole chunk.
    is_finished: tokio::sync::Mutex<bool>,
}

impl GatedSession {
    pub const fn new(session: SessionStream, gate: Option<IdleGate>) -> Self {
        Self {
            session,
            gate,
            is_finished: tokio::sync::Mutex::const_new(false),
        }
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
        let received = poll_fn(|cx| self.poll_recv(cx)).await;
        if let Some(farewell) = self.gate.as_ref().and_then(IdleGate::take_farewell) {
            let mut is_finished = self.is_finished.lock().await;
            if let Farewell::Error(error) = farewell {
                // If this fails, the client has gone.
                let _ = self.session.send_bytes(error).await;
            }
            self.session.finish();
            *is_finished = true;
        }
        received
    }

    async fn send(&self, bytes: Bytes) -> io::Result<()> {
        let Some(gate) = &self.gate else {
            return self.session.send_bytes(bytes).await;
        };
        let is_finished = self.is_finished.lock().await;
        if !*is_finished {
            self.session.send_bytes(bytes.clone()).await?;
            gate.observe_server_bytes(&[IoSlice::new(&bytes)], bytes.len());
        }
        Ok(())
    }

    async fn close(&self) {
        match self.gate.as_ref().and_then(IdleGate::retirement_reason) {
            Some(_) => self.session.close_retired().await,
            None => self.session.finish(),
        }
    }
}

#[cfg(test)]
mod tests;
