//! The receiving direction of a session.

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::{Chunks, Violation};
use crate::{budget::Budget, frame::ResumePoint};

/// From this round-trip time on, the peer counts as far away.
const FAR: Duration = Duration::from_millis(5);

/// The smallest window that a session keeps while the budget is spent.
const WINDOW_FLOOR: u32 = 64 * 1024;

/// A credit is sent after a quarter of the window was consumed, and after this many bytes at the latest.
/// Before that the peer cannot use the quarter, which costs too much with a large window over a long
/// distance.
const CREDIT_STEP_MAX: u32 = 1 << 20;

/// Received bytes that wait for their reader.
///
/// ```text
///     credited  consumed       received          limit
/// ───────┼──────────┼──────────────┼───────────────┼───────▶ offset
///        │uncredited│←── queue ───▶│  free window  │
/// ```
#[derive(Debug)]
pub(super) struct RecvSide {
    queue: Chunks,
    received: u64,
    consumed: u64,
    /// `consumed` in the last credit, plus one if the reader had reached the fin.
    credited: u64,
    /// The offset up to which the peer may send; never falls.
    limit: u64,
    window: u32,
    window_initial: u32,
    /// Start of the current measurement of the reading speed. If there is none, the next read starts one.
    epoch: Option<(Instant, u64)>,
    fin: Option<u64>,
}

/// When to send a credit for consumed bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CreditDue {
    No,
    /// The peer needs it only to free retained bytes.
    Later,
    Now,
}

impl RecvSide {
    pub(super) fn new(window: u32) -> Self {
        Self {
            queue: Chunks::default(),
            received: 0,
            consumed: 0,
            credited: 0,
            limit: window.into(),
            window,
            window_initial: window,
            epoch: None,
            fin: None,
        }
    }

    pub(super) fn data(&mut self, offset: u64, bytes: Bytes) -> Result<(), Violation> {
        if let Some(fin) = self.fin {
            return Err(Violation::AfterFin { fin });
        }
        if offset != self.received {
            return Err(Violation::Offset { offset, expected: self.received });
        }
        let end = offset.saturating_add(bytes.len() as u64);
        if end > self.limit {
            return Err(Violation::OverWindow { end, limit: self.limit });
        }
        self.received = end;
        self.queue.push(bytes);
        Ok(())
    }

    pub(super) fn fin(&mut self, offset: u64) -> Result<(), Violation> {
        if let Some(fin) = self.fin {
            return Err(Violation::AfterFin { fin });
        }
        if offset != self.received {
            return Err(Violation::Offset { offset, expected: self.received });
        }
        self.fin = Some(offset);
        Ok(())
    }

    pub(super) fn take(&mut self, max: usize, now: Instant) -> Option<Bytes> {
        let bytes = self.queue.pop(max)?;
        self.epoch.get_or_insert((now, self.consumed));
        self.consumed += bytes.len() as u64;
        Some(bytes)
    }

    /// Counts all waiting bytes as consumed, because the reader is gone. Returns the number of bytes freed.
    pub(super) fn discard(&mut self) -> usize {
        let count = self.queue.len();
        self.queue = Chunks::default();
        self.consumed += count as u64;
        count
    }

    pub(super) fn credit_due(&self) -> CreditDue {
        let untold = self.position() - self.credited;
        if untold == 0 {
            CreditDue::No
        } else if untold >= u64::from((self.window / 4).min(CREDIT_STEP_MAX)) || self.is_finished() {
            CreditDue::Now
        } else {
            CreditDue::Later
        }
    }

    /// Bytes consumed, plus one when the reader has reached the fin. This tells the peer that its fin
    /// arrived.
    fn position(&self) -> u64 {
        self.consumed + u64::from(self.is_finished())
    }

    /// Tunes the window, then gives the credit to send: bytes consumed, with the fin, and window.
    pub(super) fn credit(
        &mut self,
        now: Instant,
        rtt: Option<Duration>,
        window_max: u32,
        budget: &Budget,
    ) -> (u64, u32) {
        self.tune(now, rtt, window_max, budget);
        self.limit = self.limit.max(self.consumed + u64::from(self.window));
        self.credited = self.position();
        (self.credited, (self.limit - self.consumed) as u32)
    }

    /// The point from which the peer continues. It counts as a credit for all but the fin. Forgets the
    /// measurement of the old tunnel.
    pub(super) fn point(&mut self) -> ResumePoint {
        self.epoch = None;
        self.limit = self.limit.max(self.consumed + u64::from(self.window));
        self.credited = self.consumed;
        ResumePoint {
            received: self.received,
            consumed: self.consumed,
            window: (self.limit - self.consumed) as u32,
            finished: self.fin.is_some(),
        }
    }

    /// Whether all bytes are received, read or not.
    pub(super) fn is_complete(&self) -> bool {
        self.fin.is_some()
    }

    /// Whether all bytes are received and read.
    pub(super) fn is_finished(&self) -> bool {
        self.fin == Some(self.consumed)
    }

    pub(super) fn received(&self) -> u64 {
        self.received
    }

    pub(super) fn consumed(&self) -> u64 {
        self.consumed
    }

    pub(super) fn held(&self) -> usize {
        self.queue.len()
    }

    pub(super) fn grown(&self) -> usize {
        self.window.saturating_sub(self.window_initial) as usize
    }

    /// Grows a window that was used up in less than two round trips, if the budget has room: such a window
    /// limits the session's speed. Halves the window instead when the budget is spent.
    fn tune(&mut self, now: Instant, rtt: Option<Duration>, window_max: u32, budget: &Budget) {
        if budget.is_spent() {
            let before = self.grown();
            self.window = (self.window / 2).max(WINDOW_FLOOR.min(self.window_initial));
            budget.shrink(before - self.grown());
            self.epoch = None;
            return;
        }
        let Some((since, from)) = self.epoch else { return };
        if self.consumed - from < u64::from(self.window) {
            return;
        }
        // The next measurement starts with the next bytes, so that it leaves out the wait for this credit.
        self.epoch = None;
        let elapsed = now.saturating_duration_since(since);
        let Some(rtt) = rtt.filter(|rtt| elapsed < *rtt * 2) else { return };
        for factor in [16, 8, 4, 2].into_iter().skip_while(|factor| *factor > growth_max(elapsed, rtt)) {
            let next = self.window.saturating_mul(factor).min(window_max);
            // Growth back to the initial window needs no reservation.
            let extra = next.saturating_sub(self.window_initial) as usize;
            if next > self.window && budget.grow(extra.saturating_sub(self.grown())) {
                self.window = next;
                return;
            }
        }
    }
}

/// By what factor a window may grow that was used up in `elapsed`. For a near peer it doubles. For a far peer
/// each step costs round trips, so the steps are larger. When a window arrives in a small part of a round
/// trip, the path can carry several such windows. This is the dispersion of a packet train, as in Dovrolis,
/// Ramanathan and Moore, "What do packet dispersion techniques measure?" (INFOCOM 2001).
fn growth_max(elapsed: Duration, rtt: Duration) -> u32 {
    if rtt < FAR {
        return 2;
    }
    let trains = rtt.as_secs_f64() / elapsed.as_secs_f64().max(1e-6);
    if trains >= 4.0 { 16 } else { 4 }
}
