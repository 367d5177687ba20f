//! A session as an `AsyncRead + AsyncWrite` stream.
//!
//! A peer chooses how much work its bytes cause, and a parser may discard them without any caller's
//! backpressure. Every read therefore uses up the task's cooperative budget by its size.

use std::{
    collections::VecDeque,
    future::poll_fn,
    io,
    pin::Pin,
    sync::{Arc, Weak, atomic::Ordering::Relaxed},
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::oneshot,
    task::coop::poll_proceed,
    time::{sleep, timeout},
};

use super::{
    FirstRead, RetirementHandle, SessionMeter, SessionSink,
    bundle_state::{BundleState, SharedBundle, now, register_waker},
    session_slot::SessionSlot,
};
use crate::{
    frame::ResetReason,
    machine::{RecvOutcome, SessionSendError},
    shaper::{ShapedFlow, ShaperPair},
};

mod compressed;

pub(super) use compressed::CompressedSession;

/// Maximum bytes returned by one read, so that a session cannot starve other tasks.
const MAX_RECV_SIZE: usize = 64 * 1024;
/// A read costs one unit of the task's cooperative budget, and another for each this many bytes.
/// Tokio grants 128 units, so a task yields after about 512 KiB.
const BYTES_PER_BUDGET_UNIT: usize = 4 * 1024;
/// A graceful close gives up if the peer reads nothing for this long.
const CLOSE_PROGRESS_TIMEOUT: Duration = Duration::from_secs(20);
/// How often a retired session checks whether the peer has read all of its data.
const DELIVERY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Why a session was reset. [`SessionStream`] wraps it in `io::Error`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("session reset{} ({reason}): {detail}", if *by_peer { " by the peer" } else { "" })]
pub struct SessionError {
    pub reason: ResetReason,
    pub detail: String,
    pub by_peer: bool,
}

impl SessionError {
    /// Creates the error for a reset by this side.
    pub(super) fn local(reason: ResetReason, detail: &str) -> Self {
        Self {
            reason,
            detail: detail.to_owned(),
            by_peer: false,
        }
    }

    /// Returns the session error that `error` wraps, if any.
    pub fn from_io_error(error: &io::Error) -> Option<&Self> {
        error.get_ref().and_then(|inner| inner.downcast_ref())
    }
}

impl From<SessionError> for io::Error {
    fn from(error: SessionError) -> Self {
        Self::new(io::ErrorKind::ConnectionReset, error)
    }
}

/// A bidirectional session. `shutdown` closes only the sending direction. Dropping the stream
/// before both directions have closed resets the session.
///
/// One reader and one writer may use it concurrently, including through shared references.
///
/// Reads use up the task's [cooperative budget](tokio::task::coop), so that a parser that discards
/// its input cannot keep a thread from other sessions. A read can therefore be pending although
/// data has arrived.
#[derive(Debug)]
pub struct SessionStream {
    shared: Arc<SharedBundle>,
    session: u64,
    meter: Arc<SessionMeter>,
    flows: Option<Box<SessionFlows>>,
    compressed: Option<Box<Mutex<CompressedSession>>>,
}

/// The bandwidth limits of a session's two directions.
#[derive(Debug)]
struct SessionFlows {
    send: ShapedFlow,
    recv: ShapedFlow,
}

impl SessionStream {
    pub(super) fn new(
        shared: Arc<SharedBundle>,
        session: u64,
        meter: Arc<SessionMeter>,
        compressed: Option<CompressedSession>,
    ) -> Self {
        Self {
            shared,
            session,
            meter,
            flows: None,
            compressed: compressed.map(|state| Box::new(Mutex::new(state))),
        }
    }

    /// Subjects the session's data to the limits of `inner`, and then to those of `outer`. Shapers
    /// that are inner for one session must not be outer for another.
    #[must_use]
    pub fn with_shapers(mut self, inner: ShaperPair, outer: ShaperPair) -> Self {
        let send = ShapedFlow::new([inner.send, outer.send]);
        let recv = ShapedFlow::new([inner.recv, outer.recv]);
        self.flows = Some(Box::new(SessionFlows { send, recv }));
        self
    }

    fn slot_mut<'a>(&self, state: &'a mut BundleState) -> &'a mut SessionSlot {
        state.slots.entry(self.session).or_default()
    }

    /// Waits until the task's budget and the bandwidth limits allow a read, and returns its size,
    /// which is at most `max` bytes.
    fn poll_recv_turn(&self, state: &mut BundleState, cx: &Context<'_>, max: usize) -> Poll<usize> {
        // Dropping the unit returns it. Only a read that gets data is charged.
        drop(ready!(poll_proceed(&mut Context::from_waker(cx.waker()))));

        let flow = match &self.flows {
            Some(flows) if flows.recv.is_limited() => &flows.recv,
            _ => return Poll::Ready(max),
        };
        let buffers = match state.bundle.buffers_mut(self.session) {
            Some(buffers) if buffers.unread_len() > 0 => buffers,
            _ => return Poll::Ready(max),
        };

        let allowance = ready!(flow.poll_allowance(cx, buffers.unread_len()));
        flow.add_debt(buffers.recv.pace_next_credit(allowance));
        Poll::Ready(allowance.min(max))
    }

    fn consume_recv_allowance(&self, count: usize) {
        spend_task_budget(count);
        if let Some(flows) = self.flows.as_ref().filter(|flows| flows.recv.is_limited()) {
            flows.recv.consume(count);
        }
    }

    /// Receives up to `max` bytes as they were in the tunnel. Returns `None` at EOF.
    fn poll_recv_wire(
        &self,
        state: &mut BundleState,
        cx: &Context<'_>,
        max: usize,
    ) -> Poll<Result<Option<Bytes>, SessionError>> {
        let max = ready!(self.poll_recv_turn(state, cx, max));
        match state.bundle.recv(self.session, max, now()) {
            RecvOutcome::Bytes(bytes) => {
                self.consume_recv_allowance(bytes.len());
                Poll::Ready(Ok(Some(bytes)))
            }
            RecvOutcome::Finished => Poll::Ready(Ok(None)),
            RecvOutcome::Gone => Poll::Ready(Err(state.session_error(self.session))),
            RecvOutcome::WouldBlock => state.register_reader(self.session, cx),
        }
    }

    /// Records that the application gets `data`, or EOF.
    fn record_read(&self, state: &mut BundleState, data: Option<&Bytes>) {
        self.report_first_read(state, || {
            data.cloned().map_or(FirstRead::Eof, FirstRead::Data)
        });
        let count = data.map_or(0, Bytes::len);
        self.meter.received.fetch_add(count as u64, Relaxed);
    }

    /// Passes the result of a read to [`Self::watch_first_read`], if it is the first.
    fn report_first_read(&self, state: &mut BundleState, read: impl FnOnce() -> FirstRead) {
        if self.meter.received() == 0
            && let Some(watcher) = state
                .slots
                .get_mut(&self.session)
                .and_then(|slot| slot.first_read.take())
        {
            // The watcher may have stopped waiting.
            let _ = watcher.send(read());
        }
    }

    /// Returns the sending direction if a bandwidth limit applies to it.
    fn limited_send_flow(&self) -> Option<&ShapedFlow> {
        self.flows
            .as_ref()
            .map(|flows| &flows.send)
            .filter(|flow| flow.is_limited())
    }

    /// Waits for the session's turn, then queues the result of `take`, which returns as many of the
    /// first `len` bytes as it is asked for.
    fn poll_send_shaped(
        &self,
        cx: &Context<'_>,
        flow: &ShapedFlow,
        len: usize,
        take: impl FnOnce(usize) -> Bytes,
    ) -> Poll<io::Result<usize>> {
        self.shared.with_session(self.session, |state| {
            let sent = match state.bundle.paced_send_capacity(self.session) {
                Ok(capacity) if capacity > 0 => {
                    let wanted = len.min(capacity);
                    let mut bytes = take(ready!(flow.poll_allowance(cx, wanted)).min(wanted));
                    state
                        .bundle
                        .send(self.session, &mut bytes)
                        .inspect(|count| flow.consume(*count))
                }
                other => other,
            };
            self.handle_send_result(state, cx, sent)
        })
    }

    /// The session's ID, which is the same on both sides.
    pub fn id(&self) -> u64 {
        self.session
    }

    /// Replaces the configured resume timeout for a session that this side has just opened.
    pub fn set_resume_timeout(&self, timeout: Duration) {
        // The other side rejects a request that was delayed.
        self.shared
            .state
            .lock()
            .bundle
            .set_resume_timeout(self.session, timeout);
    }

    /// Sets what reads for the session's reader when data arrives. Decompression would take too much
    /// of the driver's time, so a compressed session ignores it.
    pub(crate) fn set_sink(&self, sink: Option<Weak<dyn SessionSink>>) {
        let mut state = self.shared.state.lock();
        let slot = self.slot_mut(&mut state);
        slot.sink = if self.compressed.is_some() {
            None
        } else {
            sink
        };
    }

    /// The session's byte counters, which outlive the stream.
    pub fn meter(&self) -> Arc<SessionMeter> {
        self.meter.clone()
    }

    /// Returns a receiver for the result of the first read, whichever task performs it. A reset is
    /// reported when the stream is dropped. The receiver fails if the stream is dropped before any
    /// of that has happened.
    pub fn watch_first_read(&self) -> oneshot::Receiver<FirstRead> {
        let (sender, receiver) = oneshot::channel();
        self.slot_mut(&mut self.shared.state.lock()).first_read = Some(sender);
        receiver
    }

    /// Waits for what the first read would return, without consuming it. Counts as the reader.
    /// Cancel safe.
    pub async fn peek_first_read(&self) -> FirstRead {
        let peek = poll_fn(|cx| {
            if let Some(compressed) = &self.compressed {
                return self.poll_peek_compressed(cx, compressed);
            }

            self.shared.with_session(self.session, |state| {
                if let Some(bytes) = state
                    .bundle
                    .buffers_mut(self.session)
                    .and_then(|buffers| buffers.recv.peek())
                {
                    return Poll::Ready(Ok(FirstRead::Data(bytes)));
                }

                // A read of no bytes consumes nothing, but reports an EOF or a reset.
                match state.bundle.recv(self.session, 0, now()) {
                    RecvOutcome::Finished => Poll::Ready(Ok(FirstRead::Eof)),
                    RecvOutcome::Gone => Poll::Ready(Err(state.session_error(self.session))),
                    RecvOutcome::WouldBlock | RecvOutcome::Bytes(_) => {
                        state.register_reader(self.session, cx)
                    }
                }
            })
        });
        peek.await
            .unwrap_or_else(|error| FirstRead::Reset(error.reason))
    }

    /// Receives up to 64 KiB without copying. Returns `None` at EOF.
    ///
    /// # Errors
    ///
    /// Fails if the session is reset.
    pub async fn recv_bytes(&self) -> Result<Option<Bytes>, SessionError> {
        poll_fn(|cx| self.poll_recv_bytes(cx, MAX_RECV_SIZE)).await
    }

    /// Waits for data, then appends all available chunks, up to `max` bytes, without copying.
    /// Returns `false` at EOF.
    ///
    /// # Errors
    ///
    /// Fails if the session is reset.
    pub async fn recv_many(
        &self,
        max: usize,
        out: &mut VecDeque<Bytes>,
    ) -> Result<bool, SessionError> {
        poll_fn(|cx| self.poll_recv_many(cx, max, out)).await
    }

    pub(crate) fn poll_recv_many(
        &self,
        cx: &mut Context<'_>,
        max: usize,
        out: &mut VecDeque<Bytes>,
    ) -> Poll<Result<bool, SessionError>> {
        if let Some(compressed) = &self.compressed {
            return self.poll_recv_many_compressed(cx, compressed, max, out);
        }

        self.shared.with_session(self.session, |state| {
            let max = ready!(self.poll_recv_turn(state, cx, max));
            let mut count = 0;
            let now = now();
            loop {
                match state.bundle.recv(self.session, max - count, now) {
                    RecvOutcome::Bytes(bytes) => {
                        self.report_first_read(state, || FirstRead::Data(bytes.clone()));
                        count += bytes.len();
                        out.push_back(bytes);
                        if count == max {
                            break;
                        }
                    }
                    RecvOutcome::WouldBlock => break,
                    // An EOF or error that follows data is reported by the next call.
                    RecvOutcome::Finished | RecvOutcome::Gone if count > 0 => break,
                    RecvOutcome::Finished => {
                        self.report_first_read(state, || FirstRead::Eof);
                        return Poll::Ready(Ok(false));
                    }
                    RecvOutcome::Gone => {
                        return Poll::Ready(Err(state.session_error(self.session)));
                    }
                }
            }

            if count == 0 {
                return state.register_reader(self.session, cx);
            }

            self.meter.received.fetch_add(count as u64, Relaxed);
            self.consume_recv_allowance(count);
            Poll::Ready(Ok(true))
        })
    }

    /// Queues all of `bytes` without copying, and waits for queue space as needed.
    ///
    /// # Errors
    ///
    /// Fails if the session is reset or already closed for writing.
    pub async fn send_bytes(&self, mut bytes: Bytes) -> io::Result<()> {
        poll_fn(|cx| {
            while !bytes.is_empty() {
                ready!(self.poll_send_bytes(cx, &mut bytes))?;
            }
            Poll::Ready(Ok(()))
        })
        .await
    }

    /// Receives up to `max` bytes without copying. Returns `None` at EOF.
    ///
    /// # Errors
    ///
    /// Fails if the session is reset.
    pub fn poll_recv_bytes(
        &self,
        cx: &mut Context<'_>,
        max: usize,
    ) -> Poll<Result<Option<Bytes>, SessionError>> {
        if let Some(compressed) = &self.compressed {
            return self.poll_recv_compressed(cx, compressed, max);
        }
        self.shared.with_session(self.session, |state| {
            let data = ready!(self.poll_recv_wire(state, cx, max))?;
            self.record_read(state, data.as_ref());
            Poll::Ready(Ok(data))
        })
    }

    /// Queues as much of `bytes` as fits, and returns the number of bytes taken. That is 0 only if
    /// `bytes` is empty.
    ///
    /// # Errors
    ///
    /// Fails if the session is reset or already closed for writing.
    pub fn poll_send_bytes(
        &self,
        cx: &mut Context<'_>,
        bytes: &mut Bytes,
    ) -> Poll<io::Result<usize>> {
        if bytes.is_empty() {
            return Poll::Ready(Ok(0));
        }

        let len = bytes.len();
        let count = if let Some(compressed) = &self.compressed {
            ready!(self.poll_send_compressed(cx, compressed, len, |count| bytes.slice(..count)))?
        } else if let Some(flow) = self.limited_send_flow() {
            ready!(self.poll_send_shaped(cx, flow, len, |count| bytes.slice(..count)))?
        } else {
            // This advances `bytes` itself.
            return self.shared.with_session(self.session, |state| {
                let sent = state.bundle.send(self.session, bytes);
                self.handle_send_result(state, cx, sent)
            });
        };

        bytes.advance(count);
        Poll::Ready(Ok(count))
    }

    /// Waits until all queued bytes are sent or the session is reset. No other task may write to
    /// the session meanwhile.
    pub(crate) async fn wait_until_backlog_sent(&self) {
        poll_fn(|cx| {
            let mut state = self.shared.state.lock();
            if !state.bundle.watch_backlog(self.session) {
                return Poll::Ready(());
            }
            register_waker(&mut self.slot_mut(&mut state).writer, cx);
            Poll::Pending
        })
        .await;
    }

    /// The number of queued or sent bytes that the peer's application has not read yet.
    pub fn unacknowledged(&self) -> u64 {
        self.shared.state.lock().bundle.unacknowledged(self.session)
    }

    /// Closes the sending direction once the queued bytes are sent.
    pub fn finish(&self) {
        self.meter.is_finished.store(true, Relaxed);
        self.shared
            .with_session(self.session, |state| state.bundle.finish(self.session));
    }

    /// Resets the session in both directions, and sends the reason to the peer.
    pub fn reset(&self, reason: ResetReason, detail: &str) {
        self.shared.with_session(self.session, |state| {
            state.bundle.reset(self.session, reason, detail);
            let error = SessionError::local(reason, detail);
            self.slot_mut(state).error.get_or_insert(error);
        });
    }

    /// Returns a handle with which another task can reset the session.
    pub fn resetter(&self) -> SessionResetter {
        SessionResetter {
            shared: self.shared.clone(),
            session: self.session,
        }
    }

    /// Returns a handle with which another task can learn that the session should be retired.
    pub fn retirement_handle(&self) -> RetirementHandle {
        RetirementHandle {
            shared: self.shared.clone(),
            session: self.session,
        }
    }

    /// Closes the sending direction, waits until the peer has read everything, and ends the session
    /// without waiting for the peer to close. A connection pool does that only when it next uses
    /// the connection.
    pub async fn close_retired(&self) {
        self.finish();
        while self.unacknowledged() > 0 {
            sleep(DELIVERY_POLL_INTERVAL).await;
        }
        self.reset(ResetReason::Retired, "closed between transactions");
    }

    /// Closes the sending direction, then discards input until the peer closes too. Gives up if the
    /// peer reads nothing for 20 s. Simply dropping the stream would reset the session and could
    /// lose unread data.
    pub async fn close_gracefully(self) {
        self.finish();
        tokio::select! {
            () = self.discard_input() => {}
            () = self.wait_until_stalled(CLOSE_PROGRESS_TIMEOUT) => {}
        }
    }

    /// Resolves once the peer has read nothing for `limit` plus the path's slack.
    pub(crate) async fn wait_until_stalled(&self, limit: Duration) {
        self.shared
            .wait_until_stalled(limit, || {
                self.meter.sent().wrapping_sub(self.unacknowledged())
            })
            .await;
    }

    /// Like [`Self::close_gracefully`], but waits for as long as the peer has data to read. A whole
    /// response may fit in the window, and its reader may pause.
    pub async fn close_after_delivery(self) {
        self.finish();
        while timeout(CLOSE_PROGRESS_TIMEOUT, self.discard_input())
            .await
            .is_err()
            && self.unacknowledged() > 0
        {}
    }

    /// Discards input until EOF or a reset. It is not decompressed, because a window of compressed
    /// data can expand to gigabytes. Do not read from the session afterward.
    pub async fn discard_input(&self) {
        while let Ok(Some(_)) = poll_fn(|cx| self.poll_discard(cx)).await {}
    }

    /// Reads the next bytes as they are on the wire. Returns `None` at EOF.
    fn poll_discard(&self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, SessionError>> {
        self.shared.with_session(self.session, |state| {
            let data = ready!(self.poll_recv_wire(state, cx, MAX_RECV_SIZE))?;
            if self.compressed.is_none() {
                self.record_read(state, data.as_ref());
            }
            Poll::Ready(Ok(data))
        })
    }

    /// Resolves when the session is reset, for use while neither reading nor writing. Only one task
    /// may wait at a time. If the tunnel broke after all data had arrived, the session stays
    /// readable and this does not resolve.
    pub async fn wait_for_reset(&self) -> SessionError {
        poll_fn(|cx| {
            let mut state = self.shared.state.lock();
            let BundleState { slots, bundle, .. } = &mut *state;
            let slot = slots.entry(self.session).or_default();
            match &slot.error {
                Some(error) if !bundle.is_readable_after_close(self.session) => {
                    Poll::Ready(error.clone())
                }
                _ => {
                    register_waker(&mut slot.reset_watcher, cx);
                    Poll::Pending
                }
            }
        })
        .await
    }

    /// Converts the result of a send into a byte count or an error, or registers the writer if the
    /// queue is full.
    fn handle_send_result(
        &self,
        state: &mut BundleState,
        cx: &Context<'_>,
        sent: Result<usize, SessionSendError>,
    ) -> Poll<io::Result<usize>> {
        match sent {
            Ok(0) => {
                register_waker(&mut self.slot_mut(state).writer, cx);
                Poll::Pending
            }
            Ok(count) => {
                self.meter.count_sent(count);
                Poll::Ready(Ok(count))
            }
            Err(SessionSendError::Finished) => Poll::Ready(Err(io::Error::new(
                io::ErrorKind::BrokenPipe,
                "the session is already closed for writing",
            ))),
            Err(SessionSendError::Gone) => {
                Poll::Ready(Err(state.session_error(self.session).into()))
            }
        }
    }
}

/// Charges the current task for processing `len` bytes, as far as its budget goes.
fn spend_task_budget(len: usize) {
    let mut cx = Context::from_waker(Waker::noop());
    for _ in 0..=len / BYTES_PER_BUDGET_UNIT {
        let Poll::Ready(unit) = poll_proceed(&mut cx) else {
            return;
        };
        unit.made_progress();
    }
}

/// Resets a session that another task is using.
#[derive(Debug, Clone)]
pub struct SessionResetter {
    shared: Arc<SharedBundle>,
    session: u64,
}

impl SessionResetter {
    /// See [`SessionStream::unacknowledged`].
    pub fn unacknowledged(&self) -> u64 {
        self.shared.state.lock().bundle.unacknowledged(self.session)
    }

    /// Resets the session if, after `limit` plus the path's slack, the peer has not read all of its data
    /// and has stopped responding.
    pub async fn reset_if_stalled(&self, limit: Duration, detail: &str) {
        // With a progress that never changes, this waits only once.
        self.shared.wait_until_stalled(limit, || 0).await;

        let is_stalled = self.shared.state.lock().bundle.is_stalled(self.session);
        if is_stalled {
            self.reset(ResetReason::TunnelLost, detail);
        }
    }

    /// Like [`SessionStream::reset`], and wakes the tasks that use the stream. Does nothing once it
    /// has been dropped.
    pub fn reset(&self, reason: ResetReason, detail: &str) {
        let mut wakers = Vec::new();
        self.shared.with_session(self.session, |state| {
            if let Some(slot) = state.slots.get_mut(&self.session) {
                slot.fail(SessionError::local(reason, detail), &mut wakers);
                state.bundle.reset(self.session, reason, detail);
            }
        });
        wakers.into_iter().for_each(Waker::wake);
    }
}

impl AsyncRead for SessionStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let filled = buf.filled().len();
        while buf.remaining() > 0 {
            match self.poll_recv_bytes(cx, buf.remaining()) {
                Poll::Ready(Ok(Some(bytes))) => buf.put_slice(&bytes),
                // Return the bytes read so far. The next read encounters the EOF, error or wait
                // again.
                _ if buf.filled().len() > filled => break,
                Poll::Ready(Ok(None)) => break,
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error.into())),
                Poll::Pending => return Poll::Pending,
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for SessionStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(buf)])
    }

    /// Returns `true`, because hyper would otherwise copy the head and the body into its own buffer
    /// first.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length: usize = slices.iter().map(|slice| slice.len()).sum();
        if length == 0 {
            return Poll::Ready(Ok(0));
        }

        if let Some(compressed) = &self.compressed {
            return self
                .poll_send_compressed(cx, compressed, length, |count| copy_front(slices, count));
        }
        if let Some(flow) = self.limited_send_flow() {
            return self.poll_send_shaped(cx, flow, length, |count| copy_front(slices, count));
        }

        self.shared.with_session(self.session, |state| {
            // Check the capacity first, to avoid copying bytes that cannot be queued.
            let sent = match state.bundle.send_capacity(self.session) {
                Ok(capacity) if capacity > 0 => state
                    .bundle
                    .send(self.session, &mut copy_front(slices, capacity.min(length))),
                other => other,
            };
            self.handle_send_result(state, cx, sent)
        })
    }

    /// Does nothing, because the driver sends queued data on its own.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.finish();
        Poll::Ready(Ok(()))
    }
}

/// Copies the first `count` bytes of `slices`.
fn copy_front(slices: &[io::IoSlice<'_>], count: usize) -> Bytes {
    let mut bytes = Vec::with_capacity(count);
    for slice in slices {
        bytes.extend_from_slice(&slice[..slice.len().min(count - bytes.len())]);
    }
    Bytes::from(bytes)
}

impl Drop for SessionStream {
    fn drop(&mut self) {
        self.shared.with_session(self.session, |state| {
            if let Some(error) = state
                .slots
                .get(&self.session)
                .and_then(|slot| slot.error.as_ref())
            {
                let reason = error.reason;
                self.report_first_read(state, || FirstRead::Reset(reason));
            }
            state.bundle.release(self.session, now());
            state.remove_session(self.session);
        });
    }
}

impl tonic::transport::server::Connected for SessionStream {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}
