//! The receiving direction of a session, with automatic window tuning.

use std::time::{Duration, Instant};

use bytes::Bytes;

use super::{Chunks, Violation};
use crate::{budget::Budget, frame::ResumePoint};

/// At or above this RTT, windows grow in larger steps.
const FAR: Duration = Duration::from_millis(5);

/// The window does not shrink below this many bytes while the budget is exhausted.
const WINDOW_FLOOR: u32 = 64 * 1024;

/// A credit is sent after a quarter of the window or this many bytes are consumed, whichever is less. The
/// peer cannot reuse uncredited space, and a quarter of a large window would waste too much on a high-latency
/// path.
const CREDIT_STEP_MAX: u32 = 1 << 20;

/// Received bytes that have not been read yet.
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
    /// The `consumed` field of the last credit, which counts the fin as one byte.
    credited: u64,
    /// The offset up to which the peer may send. It never decreases.
    limit: u64,
    window: u32,
    window_initial: u32,
    /// The time and `consumed` offset at which the current throughput measurement began. If `None`, the next
    /// read starts one.
    epoch: Option<(Instant, u64)>,
    fin: Option<u64>,
}

/// How urgently consumed bytes need a credit frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CreditDue {
    No,
    /// The credit can be delayed, since the peer needs it only to free retained bytes.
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

    /// Discards the unread bytes and counts them as consumed. Returns their number.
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

    /// The bytes consumed, plus one once the reader has reached the fin. That acknowledges the fin.
    fn position(&self) -> u64 {
        self.consumed + u64::from(self.is_finished())
    }

    /// Tunes the window, and returns the `consumed` and `window` fields of the next credit frame.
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

    /// Returns the point from which the peer resumes. It also acts as a credit, except for the fin. Discards
    /// the old tunnel's throughput measurement.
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

    /// Whether the fin has arrived, even if data is still unread.
    pub(super) fn is_complete(&self) -> bool {
        self.fin.is_some()
    }

    /// Whether the fin has arrived and all data has been read.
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

    /// Grows a window that was consumed in under two round trips, since it is then limiting throughput, if
    /// the budget allows. Halves the window instead while the budget is exhausted.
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
        // Start the next measurement with the next read, to exclude the wait for this credit.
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

/// The maximum growth factor for a window that was consumed in `elapsed`.
///
/// At a low RTT, the window doubles. At a high RTT, each step costs more time, so the steps are larger. If a
/// window arrives within a small fraction of the RTT, the path can carry several. This is packet train
/// dispersion: see Dovrolis, Ramanathan and Moore, "What do packet dispersion techniques measure?" (INFOCOM
/// 2001).
fn growth_max(elapsed: Duration, rtt: Duration) -> u32 {
    if rtt < FAR {
        return 2;
    }
    let trains = rtt.as_secs_f64() / elapsed.as_secs_f64().max(1e-6);
    if trains >= 4.0 { 16 } else { 4 }
}
