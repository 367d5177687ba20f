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
use warren_core::text::causes;
use warren_net::tls::TlsStream;

use super::{
    Closed, Port,
    shared::{Aftermath, Shared, State, now},
    wire::{Arrival, Wire},
};
use crate::{
    frame::{CloseReason, Frame},
    machine::{PACKET, ProtocolError, Role, Tunnel},
    metrics::{self, Traffic},
};

/// Bytes read, and bytes written, before the driver yields to other tasks.
const TURN_MAX: usize = 64 * 1024;
/// Maximum size of a write batch, in bytes. No more than one batch is queued for the stream.
const BATCH_MAX: usize = 2 * PACKET;

/// Moves bytes between the stream and the state machine, and resolves to the reason when the tunnel closes.
/// Spawn it, or poll it along with other futures. Dropping it closes the tunnel immediately.
#[derive(Debug)]
#[must_use = "the tunnel does nothing unless the driver is polled"]
pub struct Driver<S> {
    wire: Wire<S>,
    role: Role,
    shared: Arc<Shared>,
    port: Arc<Port>,
    timer: Pin<Box<Sleep>>,
    frames: Vec<Frame>,
    after: Aftermath,
    phase: Phase,
    /// The peer has closed the byte stream.
    peer_ended: bool,
    /// Inbound and outbound counters.
    traffic: [Traffic; 2],
    bytes: (u64, u64),
    frames_counted: (u64, u64),
    crowd: Crowd,
}

/// Detects many sessions that each send a little. The driver then yields before writing, so that their data
/// goes out in one write rather than one each.
#[derive(Debug, Default)]
struct Crowd {
    /// Moving average of frames per batch, in sixteenths. Reset to 0 by a batch of large frames.
    frames: u64,
    /// The driver has already yielded for this batch.
    waited: bool,
}

impl Crowd {
    /// Frames below this average size, in bytes, are worth coalescing.
    const SMALL: usize = 4 * 1024;
    /// 1.5 frames per batch, in sixteenths.
    const ENOUGH: u64 = 24;

    fn note(&mut self, frames: u64, bytes: usize) {
        let small = bytes < Self::SMALL * frames.max(1) as usize;
        self.frames = if small { (self.frames * 3 + frames.min(64) * 16) / 4 } else { 0 };
    }

    /// Returns `true` once before each batch while coalescing is worthwhile.
    fn should_wait(&mut self) -> bool {
        self.waited = !self.waited && self.frames >= Self::ENOUGH;
        self.waited
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Bytes that were buffered before the tunnel started have not been decoded yet.
    Fresh,
    Running,
    /// The tunnel has ended, and its last frames are being sent.
    Parting {
        until: Instant,
    },
    /// Everything is sent. Waits for the peer to close too, so that a TCP reset cannot overtake the last
    /// frame.
    Lingering {
        until: Instant,
    },
    Done,
}

impl Driver<TlsStream> {
    /// Boxes the driver, so that its code is instantiated once and with this crate's optimization level.
    #[inline(never)]
    pub fn into_task(self) -> BoxFuture<'static, Closed> {
        Box::pin(self)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Driver<S> {
    /// `frames` were received earlier and have not been handled yet.
    pub(super) fn new(
        wire: Wire<S>,
        frames: Vec<Frame>,
        role: Role,
        shared: Arc<Shared>,
        port: Arc<Port>,
    ) -> Self {
        Self {
            wire,
            role,
            shared,
            port,
            timer: Box::pin(sleep_until(Instant::now())),
            frames,
            after: Aftermath::default(),
            phase: Phase::Fresh,
            peer_ended: false,
            traffic: [Traffic::of("in"), Traffic::of("out")],
            bytes: (0, 0),
            frames_counted: (0, 0),
            crowd: Crowd::default(),
        }
    }

    /// Reads until the stream would block or the per-poll limit is reached. Returns whether more may be
    /// available.
    fn read(&mut self, cx: &mut Context<'_>) -> bool {
        let mut turn = 0;
        while turn < TURN_MAX {
            if matches!(self.phase, Phase::Parting { .. } | Phase::Lingering { .. } | Phase::Done) {
                self.peer_ended |= self.phase != Phase::Done && self.wire.poll_discard(cx).is_ready();
                return false;
            }
            let arrival = if self.phase == Phase::Fresh {
                self.phase = Phase::Running;
                self.wire.take_early(&mut self.frames)
            } else {
                match self.wire.poll_read(cx, &mut self.frames) {
                    Poll::Ready(Ok(arrival)) => arrival,
                    Poll::Ready(Err(error)) => {
                        self.lose(&format!("read failed: {error}"));
                        return false;
                    }
                    Poll::Pending => return false,
                }
            };
            turn += self.take_in(arrival);
        }
        true
    }

    /// Passes the decoded frames to the state machine. Returns the number of bytes read.
    fn take_in(&mut self, arrival: Result<Arrival, ProtocolError>) -> usize {
        let (now, role, key) = (now(), self.role, self.port.key);
        let mut fault = None;
        let count = self.act(|state, frames| {
            for frame in frames.drain(..) {
                trace!(
                    role = role.as_str(),
                    frame = frame.name(),
                    session = frame.session(),
                    "frame received"
                );
                fault = fault.take().or(state.bundle.handle_frame(key, frame, now).err());
            }
            match arrival {
                Ok(Arrival::Bytes(count)) => return count,
                Ok(Arrival::End) => {
                    state.bundle.act(key, now, |tunnel| tunnel.lost("the peer closed the connection"));
                }
                Err(error) => {
                    let ended = state.bundle.act(key, now, |tunnel| {
                        let ended = tunnel.is_ended();
                        tunnel.fail(&error);
                        ended
                    });
                    fault = fault.take().or_else(|| (ended == Some(false)).then_some(error));
                }
            }
            0
        });
        self.bytes.0 += count as u64;
        self.traffic[0].bytes.increment(count as u64);
        if let Some(error) = fault {
            metrics::protocol_error();
            warn!(role = role.as_str(), error = causes(&error), "tunnel protocol violation");
        }
        self.note_end();
        count
    }

    /// Writes until nothing is left, the stream would block or the per-poll limit is reached. Returns whether
    /// the driver should be polled again.
    fn write(&mut self, cx: &mut Context<'_>) -> bool {
        let mut turn = 0;
        while self.phase != Phase::Done {
            // An idle driver runs right after the session that wakes it, while that session's data is still
            // in the CPU cache. It therefore reschedules itself only if there is more to send.
            if turn >= TURN_MAX && (self.wire.has_batch() || self.has_transmit()) {
                return true;
            }
            if !self.wire.has_batch() && !self.fill() {
                if let Poll::Ready(Err(error)) = self.wire.poll_flush(cx) {
                    self.lose(&format!("write failed: {error}"));
                }
                return false;
            }
            match self.wire.poll_write(cx) {
                Poll::Ready(Ok(count)) => {
                    turn += count;
                    self.bytes.1 += count as u64;
                    self.traffic[1].bytes.increment(count as u64);
                }
                Poll::Ready(Err(error)) => self.lose(&format!("write failed: {error}")),
                Poll::Pending => return false,
            }
        }
        false
    }

    fn has_transmit(&self) -> bool {
        self.shared.state.lock().bundle.tunnel(self.port.key).is_some_and(Tunnel::has_transmit)
    }

    /// Builds the next batch. Returns `false` if there is nothing to send or the peer has closed the
    /// connection.
    ///
    /// A busy runtime may notice a close late, so the socket is checked directly before an open or resume
    /// frame is sent. That keeps callers from being routed to a closed tunnel.
    fn fill(&mut self) -> bool {
        let mut state = self.shared.state.lock();
        let key = self.port.key;
        if state.bundle.tunnel(key).is_some_and(Tunnel::is_about_to_ask) && self.wire.has_ended() {
            drop(state);
            self.lose("the peer closed the connection");
            return false;
        }
        let frames = |state: &State| state.bundle.tunnel(key).map_or(0, |tunnel| tunnel.frames().1);
        let (before, mut bytes) = (frames(&state), 0);
        let filled = self.wire.fill(|batch| {
            bytes = state.bundle.poll_transmit(key, now(), BATCH_MAX, batch);
            bytes
        });
        if filled {
            self.crowd.note(frames(&state) - before, bytes);
        }
        state.dispatch(key, &mut self.after);
        drop(state);
        self.shared.finish(&self.port, &mut self.after);
        filled
    }

    /// Closes the tunnel without a close frame, because the stream has failed.
    fn lose(&mut self, detail: &str) {
        let key = self.port.key;
        self.act(|state, _| state.bundle.act(key, now(), |tunnel| tunnel.lost(detail)));
        self.phase = Phase::Done;
    }

    fn handle_timeout(&mut self) {
        let key = self.port.key;
        self.act(|state, _| state.bundle.handle_timeout(key, now()));
    }

    /// Runs `act` under the lock, then dispatches the resulting events.
    fn act<T>(&mut self, act: impl FnOnce(&mut State, &mut Vec<Frame>) -> T) -> T {
        let mut state = self.shared.state.lock();
        let result = act(&mut state, &mut self.frames);
        state.dispatch(self.port.key, &mut self.after);
        drop(state);
        self.shared.finish(&self.port, &mut self.after);
        result
    }

    /// Starts closing the stream if the tunnel has ended.
    fn note_end(&mut self) {
        if matches!(self.phase, Phase::Fresh | Phase::Running) {
            let state = self.shared.state.lock();
            if let Some(tunnel) = state.bundle.tunnel(self.port.key).filter(|tunnel| tunnel.is_ended()) {
                self.phase = Phase::Parting { until: Instant::now() + tunnel.config().close_within };
            }
        }
    }

    /// Closes the WebSocket and the stream, and waits for the peer to do the same.
    fn part(&mut self, cx: &mut Context<'_>) {
        self.note_end();
        if let Phase::Parting { until } = self.phase
            && !self.wire.has_batch()
            && self.is_closed()
        {
            let shut = match self.wire.poll_close(cx) {
                Poll::Ready(result) => Some(result.is_err()),
                Poll::Pending => None,
            };
            match shut {
                Some(true) => self.phase = Phase::Done,
                Some(false) => self.phase = Phase::Lingering { until },
                None => {}
            }
        }
        match self.phase {
            Phase::Lingering { .. } if self.peer_ended => self.phase = Phase::Done,
            Phase::Parting { until } | Phase::Lingering { until } if Instant::now() >= until => {
                self.phase = Phase::Done;
            }
            _ => {}
        }
    }

    /// Sets the timer to the next deadline and publishes the counters. Returns whether the deadline has
    /// passed.
    fn arm(&mut self, cx: &mut Context<'_>) -> bool {
        let mut state = self.shared.state.lock();
        let key = self.port.key;
        let next = state.arm(key, self.bytes.0, self.bytes.1);
        let (frames_in, frames_out) = state.bundle.tunnel(key).map_or((0, 0), Tunnel::frames);
        drop(state);
        self.traffic[0].frames.increment(frames_in - self.frames_counted.0);
        self.traffic[1].frames.increment(frames_out - self.frames_counted.1);
        self.frames_counted = (frames_in, frames_out);
        let due = match self.phase {
            Phase::Parting { until } | Phase::Lingering { until } => Some(until),
            Phase::Fresh | Phase::Running | Phase::Done => next.map(Instant::from_std),
        };
        let Some(due) = due else { return false };
        if self.timer.deadline() != due {
            self.timer.as_mut().reset(due);
        }
        self.timer.as_mut().poll(cx).is_ready()
    }

    fn is_closed(&self) -> bool {
        self.shared.state.lock().bundle.tunnel(self.port.key).is_none_or(Tunnel::is_closed)
    }

    fn closed(&self) -> Closed {
        let closed = self.shared.state.lock().closed(self.port.key).cloned();
        closed.unwrap_or_else(|| Closed {
            reason: CloseReason::NotAlive,
            detail: "the tunnel task was stopped".to_owned(),
            by_peer: false,
        })
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Future for Driver<S> {
    type Output = Closed;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Closed> {
        let this = self.get_mut();
        this.shared.state.lock().park(this.port.key, cx);
        if this.crowd.should_wait() {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        this.handle_timeout();
        loop {
            let more_in = this.read(cx);
            let more_out = this.write(cx);
            let before = this.phase;
            this.part(cx);
            if this.phase == Phase::Done {
                return Poll::Ready(this.closed());
            }
            if this.arm(cx) {
                this.handle_timeout();
            } else if more_in || more_out {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            } else if this.phase == before {
                return Poll::Pending;
            }
        }
    }
}

impl<S> Drop for Driver<S> {
    fn drop(&mut self) {
        let key = self.port.key;
        let mut state = self.shared.state.lock();
        state.bundle.act(key, now(), |tunnel| tunnel.lost("the tunnel task was stopped"));
        state.dispatch(key, &mut self.after);
        let closed = state.closed(key).cloned();
        state.forget_end(key);
        state.bundle.leave(key);
        drop(state);
        self.shared.finish(&self.port, &mut self.after);
        if let Some(Closed { reason, detail, by_peer }) = closed {
            metrics::closed(reason);
            debug!(role = self.role.as_str(), %reason, detail, by_peer, "tunnel closed");
        }
    }
}
