//! The future that performs a tunnel's I/O and runs its timers.

use std::{
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use futures_util::future::BoxFuture;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::{Instant, Sleep, sleep_until},
};
use tracing::{debug, trace, warn};
use warren_core::message_formatting::error_chain;
use warren_net::tls::TlsStream;

use super::{
    TunnelClosed, TunnelSignals,
    bundle_state::{BundleState, DeferredActions, SharedBundle, now},
    websocket_io::{ReadOutcome, Transport},
};
use crate::{
    frame::{CloseReason, Frame},
    machine::{PACKET_PAYLOAD_SIZE, ProtocolError, Tunnel, TunnelRole},
    metrics::{self, Direction, TrafficCounters},
};

/// Bytes read, and bytes written, before the driver yields to other tasks.
const MAX_BYTES_PER_POLL: usize = 64 * 1024;
/// Maximum size of a write batch, in bytes. No more than one batch is queued for the stream.
const MAX_BATCH_SIZE: usize = 2 * PACKET_PAYLOAD_SIZE;

/// Moves bytes between the stream and the state machine, and resolves to the reason when the tunnel
/// closes. Spawn it, or poll it along with other futures. Dropping it closes the tunnel
/// immediately.
#[derive(Debug)]
#[must_use = "the tunnel does nothing unless the driver is polled"]
pub struct Driver<S> {
    wire: Transport<S>,
    role: TunnelRole,
    shared: Arc<SharedBundle>,
    signals: Arc<TunnelSignals>,
    timer: Pin<Box<Sleep>>,
    frames: Vec<Frame>,
    deferred: DeferredActions,
    phase: DriverPhase,
    /// The peer has closed the byte stream.
    peer_closed: bool,
    inbound: DirectionMeter,
    outbound: DirectionMeter,
    coalescer: WriteCoalescer,
    /// When the current turn began.
    now: std::time::Instant,
}

/// Counts what the stream has carried in one direction.
#[derive(Debug)]
struct DirectionMeter {
    counters: TrafficCounters,
    bytes: u64,
    /// The state machine's frame count when it was last added to `counters`.
    frames: u64,
}

impl DirectionMeter {
    fn new(direction: Direction) -> Self {
        Self {
            counters: TrafficCounters::for_direction(direction),
            bytes: 0,
            frames: 0,
        }
    }

    fn add_bytes(&mut self, count: usize) {
        self.bytes += count as u64;
        self.counters.bytes.increment(count as u64);
    }

    fn set_frames(&mut self, total: u64) {
        self.counters.frames.increment(total - self.frames);
        self.frames = total;
    }
}

/// Detects many sessions that each send a little. The driver then yields before writing, so that
/// their data goes out in one write rather than one each.
#[derive(Debug, Default)]
struct WriteCoalescer {
    /// Moving average of the number of frames per batch, multiplied by [`Self::SCALE`]. A batch of
    /// large frames resets it to 0.
    average_frames: u64,
    /// The driver has already yielded for this batch.
    yielded: bool,
}

impl WriteCoalescer {
    /// Frames below this average size, in bytes, are worth coalescing.
    const SMALL_FRAME_SIZE: usize = 4 * 1024;
    /// The fixed-point scale of the average.
    const SCALE: u64 = 16;
    /// The latest batch makes up `1 / SMOOTHING` of the average.
    const SMOOTHING: u64 = 4;
    /// A batch counts as at most this many frames.
    const MAX_FRAMES: u64 = 64;
    /// Coalescing starts at an average of 1.5 frames per batch.
    const YIELD_THRESHOLD: u64 = Self::SCALE * 3 / 2;

    fn record_batch(&mut self, frames: u64, bytes: usize) {
        let small = bytes < Self::SMALL_FRAME_SIZE * frames.max(1) as usize;
        self.average_frames = if small {
            let sample = frames.min(Self::MAX_FRAMES) * Self::SCALE;
            (self.average_frames * (Self::SMOOTHING - 1) + sample) / Self::SMOOTHING
        } else {
            0
        };
    }

    /// Returns `true` once before each batch while coalescing is worthwhile.
    fn should_yield(&mut self) -> bool {
        self.yielded = !self.yielded && self.average_frames >= Self::YIELD_THRESHOLD;
        self.yielded
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DriverPhase {
    /// The driver has yet to decode the bytes that were read before the tunnel started.
    Starting,
    Running,
    /// The tunnel has ended, and its last frames are being sent.
    Closing {
        deadline: Instant,
    },
    /// Everything is sent. Waits for the peer to close too, so that a TCP reset cannot overtake the
    /// last frame.
    Lingering {
        deadline: Instant,
    },
    Done,
}

impl DriverPhase {
    /// Starts closing the stream if the tunnel has ended.
    fn begin_close_if_ended(&mut self, tunnel: Option<&Tunnel>) {
        if matches!(self, Self::Starting | Self::Running)
            && let Some(tunnel) = tunnel.filter(|tunnel| tunnel.is_ended())
        {
            let deadline = Instant::now() + tunnel.config().close_timeout;
            *self = Self::Closing { deadline };
        }
    }
}

impl Driver<TlsStream> {
    /// Boxes the driver, so that its code is instantiated once and with this crate's optimization
    /// level.
    #[inline(never)]
    pub fn into_task(self) -> BoxFuture<'static, TunnelClosed> {
        Box::pin(self)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Driver<S> {
    /// Creates a driver. `frames` arrived during the handshake, and are handled on the first poll.
    pub(super) fn new(
        wire: Transport<S>,
        frames: Vec<Frame>,
        role: TunnelRole,
        shared: Arc<SharedBundle>,
        signals: Arc<TunnelSignals>,
    ) -> Self {
        Self {
            wire,
            role,
            shared,
            signals,
            timer: Box::pin(sleep_until(Instant::now())),
            frames,
            deferred: DeferredActions::default(),
            phase: DriverPhase::Starting,
            peer_closed: false,
            inbound: DirectionMeter::new(Direction::In),
            outbound: DirectionMeter::new(Direction::Out),
            coalescer: WriteCoalescer::default(),
            now: now(),
        }
    }

    /// Reads until the stream would block or the per-poll limit is reached. Returns whether more
    /// may be available.
    fn read(&mut self, cx: &mut Context<'_>) -> bool {
        let mut bytes_moved = 0;
        while bytes_moved < MAX_BYTES_PER_POLL {
            if matches!(
                self.phase,
                DriverPhase::Closing { .. } | DriverPhase::Lingering { .. } | DriverPhase::Done
            ) {
                // Frames no longer matter, but closing a socket with unread data would reset it,
                // and the peer could lose the close frame.
                self.peer_closed |=
                    self.phase != DriverPhase::Done && self.wire.poll_discard(cx).is_ready();
                return false;
            }

            // The handshake may have read past its end. The socket will not wake the driver for
            // those bytes.
            let read_result = if self.phase == DriverPhase::Starting {
                self.phase = DriverPhase::Running;
                self.wire.decode(&mut self.frames)
            } else {
                match self.wire.poll_read(cx, &mut self.frames) {
                    Poll::Ready(Ok(read_result)) => read_result,
                    Poll::Ready(Err(error)) => {
                        self.handle_connection_lost(&format!("read failed: {error}"));
                        return false;
                    }
                    Poll::Pending => return false,
                }
            };
            bytes_moved += self.handle_received(read_result);
        }
        true
    }

    /// Passes the decoded frames to the state machine. Returns the number of bytes read.
    fn handle_received(&mut self, read_result: Result<ReadOutcome, ProtocolError>) -> usize {
        let now = self.now;
        let role = self.role;
        let key = self.signals.key;
        let (count, violation) = self.with_state(|state, frames| {
            let mut violation = None;
            for frame in frames.drain(..) {
                trace!(
                    role = role.into_str(),
                    frame = frame.name(),
                    session = frame.session(),
                    "frame received"
                );
                // The first violation is the cause, and any later one only its result.
                if let Err(error) = state.bundle.handle_frame(key, frame, now) {
                    violation.get_or_insert(error);
                }
            }

            match read_result {
                Ok(ReadOutcome::Bytes(count)) => return (count, violation),
                Ok(ReadOutcome::Eof) => {
                    state.bundle.with_tunnel(key, now, |tunnel| {
                        tunnel.handle_connection_lost("the peer closed the connection")
                    });
                }
                Err(error) => {
                    let had_ended = state.bundle.with_tunnel(key, now, |tunnel| {
                        let had_ended = tunnel.is_ended();
                        tunnel.close_with_protocol_error(&error);
                        had_ended
                    });
                    if had_ended == Some(false) {
                        violation.get_or_insert(error);
                    }
                }
            }
            (0, violation)
        });

        self.inbound.add_bytes(count);
        if let Some(error) = violation {
            warn!(
                role = role.into_str(),
                error = error_chain(&error),
                "tunnel protocol violation"
            );
        }
        count
    }

    /// Writes until nothing is left, the stream would block or the per-poll limit is reached.
    /// Returns whether the driver should be polled again.
    fn write(&mut self, cx: &mut Context<'_>) -> bool {
        let mut bytes_moved = 0;
        while self.phase != DriverPhase::Done {
            // An idle driver runs right after the session that wakes it, while that session's data
            // is still in the CPU cache. It therefore reschedules itself only if there is more to
            // send.
            if bytes_moved >= MAX_BYTES_PER_POLL && (self.wire.has_batch() || self.has_transmit()) {
                return true;
            }

            if !self.wire.has_batch() && !self.fill_batch() {
                // TLS may still buffer the last batch, and nothing else would send it.
                if let Poll::Ready(Err(error)) = self.wire.poll_flush(cx) {
                    self.handle_connection_lost(&format!("write failed: {error}"));
                }
                return false;
            }

            match self.wire.poll_write(cx) {
                Poll::Ready(Ok(count)) => {
                    bytes_moved += count;
                    self.outbound.add_bytes(count);
                }
                Poll::Ready(Err(error)) => {
                    self.handle_connection_lost(&format!("write failed: {error}"))
                }
                Poll::Pending => return false,
            }
        }
        false
    }

    fn has_transmit(&self) -> bool {
        self.read_tunnel(Tunnel::has_transmit).unwrap_or(false)
    }

    /// Reads the state machine under the lock. Returns `None` once the bundle has dropped it.
    fn read_tunnel<T>(&self, read: impl FnOnce(&Tunnel) -> T) -> Option<T> {
        let state = self.shared.state.lock();
        state.bundle.tunnel(self.signals.key).map(read)
    }

    /// Builds the next batch. Returns `false` if there is nothing to send or the peer has closed
    /// the connection.
    ///
    /// A busy runtime may notice a close late, so the socket is checked directly before an open or
    /// resume frame is sent. That keeps callers from being routed to a closed tunnel.
    fn fill_batch(&mut self) -> bool {
        let mut state = self.shared.state.lock();
        let key = self.signals.key;
        let tunnel = match state.bundle.tunnel(key) {
            Some(tunnel)
                if tunnel.has_transmit() || tunnel.has_events() || tunnel.has_bundle_events() =>
            {
                tunnel
            }
            // A WebSocket pong may still be due.
            _ => return self.wire.fill_batch(|_| 0),
        };
        if tunnel.has_unsent_open_or_resume() && self.wire.is_peer_closed() {
            drop(state);
            self.handle_connection_lost("the peer closed the connection");
            return false;
        }

        let frames_before = tunnel.frames_sent();
        let mut bytes = 0;
        let filled = self.wire.fill_batch(|batch| {
            bytes = state
                .bundle
                .poll_transmit(key, self.now, MAX_BATCH_SIZE, batch);
            bytes
        });
        if filled && let Some(tunnel) = state.bundle.tunnel(key) {
            self.coalescer
                .record_batch(tunnel.frames_sent() - frames_before, bytes);
        }

        self.phase.begin_close_if_ended(state.bundle.tunnel(key));
        state.dispatch_events(key, &mut self.deferred);
        drop(state);
        self.shared.run_deferred(&self.signals, &mut self.deferred);
        filled
    }

    /// Closes the tunnel without a close frame, because the stream has failed.
    fn handle_connection_lost(&mut self, detail: &str) {
        let key = self.signals.key;
        self.with_state(|state, _| {
            state
                .bundle
                .with_tunnel(key, now(), |tunnel| tunnel.handle_connection_lost(detail))
        });
        self.phase = DriverPhase::Done;
    }

    /// Reads the clock for this turn, and handles the timeouts.
    fn begin_turn(&mut self, cx: &Context<'_>) {
        let key = self.signals.key;
        let now = now();
        self.now = now;
        self.with_state(|state, _| {
            state.register_driver(key, cx);
            state.bundle.handle_timeout(key, now);
        });
    }

    /// Runs `act` under the lock, then dispatches the resulting events.
    fn with_state<T>(&mut self, act: impl FnOnce(&mut BundleState, &mut Vec<Frame>) -> T) -> T {
        let mut state = self.shared.state.lock();
        let result = act(&mut state, &mut self.frames);
        self.phase
            .begin_close_if_ended(state.bundle.tunnel(self.signals.key));
        state.dispatch_events(self.signals.key, &mut self.deferred);
        // Deferred actions wake sessions and write to their sockets. Those take the lock
        // themselves.
        drop(state);
        self.shared.run_deferred(&self.signals, &mut self.deferred);
        result
    }

    /// Closes the WebSocket and the stream, and waits for the peer to do the same.
    fn poll_close(&mut self, cx: &mut Context<'_>) {
        if let DriverPhase::Closing { deadline } = self.phase
            && !self.wire.has_batch()
            && self.is_closed()
        {
            match self.wire.poll_close(cx) {
                Poll::Ready(Ok(())) => self.phase = DriverPhase::Lingering { deadline },
                Poll::Ready(Err(_)) => self.phase = DriverPhase::Done,
                Poll::Pending => {}
            }
        }

        match self.phase {
            DriverPhase::Lingering { .. } if self.peer_closed => self.phase = DriverPhase::Done,
            // A peer that neither reads nor closes must not keep the task alive.
            DriverPhase::Closing { deadline } | DriverPhase::Lingering { deadline }
                if Instant::now() >= deadline =>
            {
                self.phase = DriverPhase::Done;
            }
            _ => {}
        }
    }

    /// Sets the timer to the next deadline and publishes the counters. Returns whether the deadline
    /// has passed.
    fn arm_timer(&mut self, cx: &mut Context<'_>) -> bool {
        let mut state = self.shared.state.lock();
        let key = self.signals.key;
        let next = state.record_driver_state(key, self.inbound.bytes, self.outbound.bytes);
        let tunnel = state.bundle.tunnel(key);
        let frames = tunnel.map(|tunnel| (tunnel.frames_received(), tunnel.frames_sent()));
        drop(state);

        if let Some((received, sent)) = frames {
            self.inbound.set_frames(received);
            self.outbound.set_frames(sent);
        }

        let deadline = match self.phase {
            DriverPhase::Closing { deadline } | DriverPhase::Lingering { deadline } => {
                Some(deadline)
            }
            DriverPhase::Starting | DriverPhase::Running | DriverPhase::Done => {
                next.map(Instant::from_std)
            }
        };
        let Some(deadline) = deadline else {
            return false;
        };

        // A timer that fires early costs one empty turn, which is cheaper than moving it for each frame.
        if deadline < self.timer.deadline() || self.timer.is_elapsed() {
            self.timer.as_mut().reset(deadline);
        }
        self.timer.as_mut().poll(cx).is_ready()
    }

    fn is_closed(&self) -> bool {
        self.read_tunnel(Tunnel::is_closed).unwrap_or(true)
    }

    fn close_reason(&self) -> TunnelClosed {
        let closed = self.shared.state.lock().closed(self.signals.key).cloned();
        closed.unwrap_or_else(|| TunnelClosed {
            reason: CloseReason::ConnectionLost,
            detail: "the tunnel task was stopped".to_owned(),
            by_peer: false,
        })
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Future for Driver<S> {
    type Output = TunnelClosed;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<TunnelClosed> {
        let this = self.get_mut();
        if this.coalescer.should_yield() {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        this.begin_turn(cx);
        loop {
            let more_in = this.read(cx);
            let more_out = this.write(cx);
            let before = this.phase;
            this.poll_close(cx);
            if this.phase == DriverPhase::Done {
                return Poll::Ready(this.close_reason());
            }

            if this.arm_timer(cx) {
                // The deadline has passed already, so the timer will not wake the task.
                this.begin_turn(cx);
            } else if more_in || more_out {
                // The stream is still ready, so it will not wake the task either. Yield anyway, or
                // a fast peer would starve the other tasks.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            } else if this.phase == before {
                // Only now has every source of work registered the waker. A new phase waits for
                // other things, and so needs another round.
                return Poll::Pending;
            }
        }
    }
}

impl<S> Drop for Driver<S> {
    fn drop(&mut self) {
        let key = self.signals.key;
        let mut state = self.shared.state.lock();
        state.bundle.with_tunnel(key, now(), |tunnel| {
            tunnel.handle_connection_lost("the tunnel task was stopped")
        });
        state.dispatch_events(key, &mut self.deferred);

        // Bulk connections come and go with the load, so their end is not reported.
        let is_bulk = state.bundle.tunnel(key).is_some_and(Tunnel::is_bulk);
        let closed = if is_bulk {
            None
        } else {
            state.closed(key).cloned()
        };

        state.remove_closed_tunnel(key);
        state.bundle.handle_driver_stopped(key);
        drop(state);
        self.shared.run_deferred(&self.signals, &mut self.deferred);

        if let Some(TunnelClosed {
            reason,
            detail,
            by_peer,
        }) = closed
        {
            metrics::record_close(reason);
            debug!(role = self.role.into_str(), %reason, detail, by_peer, "tunnel closed");
        }
    }
}
