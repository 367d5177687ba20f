//! The receiving direction of a session, with automatic window tuning.

use std::{
    num::NonZeroU32,
    time::{Duration, Instant},
};

use bytes::{Buf, Bytes};

use super::{ChunkQueue, ReorderBuffer, SessionViolation};
use crate::{frame::ResumePoint, memory_budget::Budget};

/// At or above this RTT, windows grow in larger steps.
const HIGH_RTT: Duration = Duration::from_millis(5);

/// A window limits throughput if it is consumed in fewer round trips than this.
const MAX_FILL_RTTS: u32 = 2;

/// The window does not shrink below this many bytes while the budget is exhausted.
const LOW_MEMORY_WINDOW: u32 = 64 * 1024;

/// Maximum number of bytes that are consumed before a credit frame is sent. A credit is normally
/// sent after a quarter of the window, but that would leave too much of a large window unused.
const MAX_CREDIT_STEP: u32 = 1 << 20;

/// Minimum number of bytes that a paced reader consumes before a credit frame is sent without
/// delay.
const MIN_PACED_STEP: u32 = 1024;

/// The reorder buffer may hold this many fragments, plus one for each `BYTES_PER_FRAGMENT` of the
/// window.
const BASE_FRAGMENTS: usize = 64;
const BYTES_PER_FRAGMENT: usize = 2048;

/// A throughput measurement ends once more than this fraction of the window has been consumed.
const MEASURED_WINDOW_FRACTION: f64 = 0.75;

/// The factors by which a window may grow. The largest that the budget allows is used.
const GROWTH_FACTORS: [u32; 4] = [16, 8, 4, 2];

/// A path that could carry this many windows per round trip gets the largest growth factor.
const FAST_PATH_WINDOWS_PER_RTT: f64 = 4.0;

/// Received bytes that have not been read yet.
///
/// ```text
///     credited  consumed       received          limit
/// ───────┼──────────┼──────────────┼───────────────┼───────▶ offset
///        │uncredited│←── queue ───▶│  free window  │
/// ```
#[derive(Debug, Default)]
pub(crate) struct RecvSide {
    queue: ChunkQueue,
    received: u64,
    consumed: u64,
    /// The `consumed` field of the last credit, which counts the fin as one byte.
    credited: u64,
    /// The offset up to which the peer may send. It never decreases.
    limit: u64,
    window: u32,
    initial_window: u32,
    /// The time and `consumed` offset at which the current throughput measurement began. If `None`,
    /// the next read starts one.
    measurement_start: Option<(Instant, u64)>,
    /// The RTT at the last credit.
    rtt: Option<Duration>,
    /// Set once the fin and all data before it have arrived.
    fin: Option<u64>,
    /// What has arrived beyond `received`.
    reorder: Option<Box<ReorderBuffer>>,
    /// While a bandwidth limit paces the reader, the consumed bytes after which a credit is due.
    paced_step: Option<NonZeroU32>,
    /// Bytes that paced credits have granted beyond those consumed, and that the limit has yet to
    /// count.
    paced_growth: u32,
}

/// How urgently consumed bytes need a credit frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CreditDue {
    No,
    /// The credit can be delayed. The peer is not blocked, and needs it only to free its
    /// retransmission buffer.
    Later,
    Now,
}

impl RecvSide {
    pub(super) fn new(window: u32) -> Self {
        Self {
            limit: window.into(),
            window,
            initial_window: window,
            ..Self::default()
        }
    }

    pub(super) fn handle_data(
        &mut self,
        offset: u64,
        bytes: Bytes,
    ) -> Result<(), SessionViolation> {
        self.check_in_order(offset)?;
        let end = offset.saturating_add(bytes.len() as u64);
        if end > self.limit {
            return Err(SessionViolation::OverWindow {
                end,
                limit: self.limit,
            });
        }
        self.received = end;
        self.queue.push(bytes);
        Ok(())
    }

    pub(crate) fn handle_fin(&mut self, offset: u64) -> Result<(), SessionViolation> {
        self.check_in_order(offset)?;
        self.fin = Some(offset);
        Ok(())
    }

    fn check_in_order(&self, offset: u64) -> Result<(), SessionViolation> {
        if let Some(fin) = self.fin {
            return Err(SessionViolation::AfterFin { fin });
        }
        if offset != self.received {
            return Err(SessionViolation::Offset {
                offset,
                expected: self.received,
            });
        }
        Ok(())
    }

    pub(super) fn is_next_in_order(&self, offset: u64) -> bool {
        offset == self.received && self.reorder.is_none()
    }

    /// The number of fragments at which their bookkeeping reaches about a tenth of the window.
    pub(super) fn max_fragments(&self) -> usize {
        BASE_FRAGMENTS + (self.limit - self.consumed) as usize / BYTES_PER_FRAGMENT
    }

    /// Buffers data at any offset within the window, and ignores the bytes that have already
    /// arrived.
    pub(super) fn buffer_data(
        &mut self,
        offset: u64,
        mut bytes: Bytes,
        max_fragments: usize,
    ) -> Result<(), SessionViolation> {
        let end = offset.saturating_add(bytes.len() as u64);
        if let Some(fin) = self.announced_fin()
            && end > fin
        {
            return Err(SessionViolation::AfterFin { fin });
        }
        if end > self.limit {
            return Err(SessionViolation::OverWindow {
                end,
                limit: self.limit,
            });
        }
        if end <= self.received {
            return Ok(());
        }

        let start = offset.max(self.received);
        let reorder = self.reorder.get_or_insert_default();

        // Data that is next in order is accepted at the limit too, or the gaps could never be filled.
        if reorder.run_count() >= max_fragments && start > self.received {
            return Err(SessionViolation::Fragments { max: max_fragments });
        }

        bytes.advance((start - offset) as usize);
        reorder.insert(start, bytes);
        Ok(())
    }

    /// Records a fin that takes effect once all data before it has arrived.
    pub(super) fn buffer_fin(&mut self, offset: u64) -> Result<(), SessionViolation> {
        if let Some(fin) = self.announced_fin() {
            return Err(SessionViolation::AfterFin { fin });
        }
        if self.is_next_in_order(offset) {
            return self.handle_fin(offset);
        }
        let expected = self.received + self.reorder_span();
        if !(expected..=self.limit).contains(&offset) {
            return Err(SessionViolation::Offset { offset, expected });
        }
        self.reorder.get_or_insert_default().fin = Some(offset);
        Ok(())
    }

    /// Moves what is next in order out of the reorder buffer. Returns whether there was anything.
    pub(crate) fn reassemble(&mut self) -> bool {
        let Some(reorder) = &mut self.reorder else {
            return false;
        };

        let before = (self.received, self.fin);
        while let Some(mut run) = reorder.take_run(self.received) {
            self.received += run.len() as u64;
            while let Some(chunk) = run.pop(usize::MAX) {
                self.queue.push(chunk);
            }
        }

        if reorder.fin == Some(self.received) {
            self.fin = reorder.fin.take();
        }
        if reorder.run_count() == 0 && reorder.fin.is_none() {
            self.reorder = None;
        }
        before != (self.received, self.fin)
    }

    fn announced_fin(&self) -> Option<u64> {
        self.fin.or_else(|| self.reorder.as_ref()?.fin)
    }

    /// How far the data that has arrived extends beyond the first gap, in bytes.
    fn reorder_span(&self) -> u64 {
        self.reorder
            .as_ref()
            .map_or(0, |reorder| reorder.end().saturating_sub(self.received))
    }

    pub(super) fn read(&mut self, max: usize, now: Instant) -> Option<Bytes> {
        let bytes = self.queue.pop(max)?;

        // A measurement that has taken this long cannot grow the window. It must not hide a burst
        // that follows a pause, such as a result on a pooled connection.
        if let Some(rtt) = self.rtt {
            self.measurement_start
                .take_if(|(since, _)| now >= *since + rtt * MAX_FILL_RTTS);
        }
        self.measurement_start.get_or_insert((now, self.consumed));
        self.consumed += bytes.len() as u64;
        Some(bytes)
    }

    /// Returns the first chunk of unread bytes without consuming it.
    pub(crate) fn peek(&mut self) -> Option<Bytes> {
        self.queue.peek()
    }

    /// Discards the unread bytes and counts them as consumed. Returns their number.
    pub(super) fn discard(&mut self) -> usize {
        let count = self.queue.len();
        self.queue = ChunkQueue::default();
        self.consumed += count as u64;
        count
    }

    pub(crate) fn credit_due(&self) -> CreditDue {
        let uncredited = self.credit_offset() - self.credited;
        if uncredited == 0 {
            CreditDue::No
        } else if uncredited >= self.credit_step().into() || self.is_read_to_end() {
            CreditDue::Now
        } else {
            CreditDue::Later
        }
    }

    fn credit_step(&self) -> u32 {
        let max_step = self.paced_step.map_or(MAX_CREDIT_STEP, NonZeroU32::get);
        (self.window / 4).min(max_step)
    }

    /// Announces a read of at most `allowance` bytes that a bandwidth limit has granted. The next
    /// credit then passes that pace on to the peer. Returns the bytes by which such credits have
    /// enlarged the peer's window since the last call.
    pub(crate) fn pace_next_credit(&mut self, allowance: usize) -> u64 {
        let step = u32::try_from(allowance)
            .unwrap_or(u32::MAX)
            .clamp(MIN_PACED_STEP, MAX_CREDIT_STEP);
        self.paced_step = NonZeroU32::new(step);
        std::mem::take(&mut self.paced_growth).into()
    }

    /// Returns the offset to acknowledge in a credit frame: the bytes consumed, plus one for the
    /// `Fin` once the reader has reached EOF.
    fn credit_offset(&self) -> u64 {
        self.consumed + u64::from(self.is_read_to_end())
    }

    /// Tunes the window, and returns the `consumed` and `window` fields of the next credit frame.
    pub(super) fn next_credit(
        &mut self,
        now: Instant,
        rtt: Option<Duration>,
        max_window: u32,
        budget: &Budget,
    ) -> (u64, u32) {
        if self.paced_step.take().is_some() {
            let max_window = max_window.min(self.window.saturating_mul(2));
            self.tune_window(now, rtt, max_window, budget);
            self.open_paced_window();
        } else {
            self.tune_window(now, rtt, max_window, budget);
            self.limit = self.limit.max(self.consumed + u64::from(self.window));
        }

        self.credited = self.credit_offset();
        (self.credited, (self.limit - self.consumed) as u32)
    }

    /// Raises the limit by at most twice what was read since the last credit. A window that opened
    /// all at once would let the peer send a burst.
    fn open_paced_window(&mut self) {
        let read = self.consumed.saturating_sub(self.credited);
        let step = (self.consumed + u64::from(self.window))
            .saturating_sub(self.limit)
            .min(2 * read);

        self.limit += step;
        self.paced_growth = self
            .paced_growth
            .saturating_add(step.saturating_sub(read) as u32);
    }

    /// Returns the receive state from which the peer resumes sending on a new tunnel. The bytes
    /// consumed so far count as credited, and the throughput measurement restarts.
    pub(crate) fn resume_point(&mut self) -> ResumePoint {
        // The peer sends its fin again unless the resume point reports it.
        if let Some(reorder) = &mut self.reorder {
            reorder.fin = None;
        }
        self.measurement_start = None;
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
    pub(crate) fn has_received_fin(&self) -> bool {
        self.fin.is_some()
    }

    /// Whether the fin has arrived and all data has been read.
    pub(crate) fn is_read_to_end(&self) -> bool {
        self.fin == Some(self.consumed)
    }

    /// The number of bytes received.
    pub(super) fn received(&self) -> u64 {
        self.received
    }

    /// The number of received bytes that the reader has taken.
    pub(super) fn consumed(&self) -> u64 {
        self.consumed
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.queue.len() + self.reorder.as_ref().map_or(0, |reorder| reorder.len())
    }

    pub(super) fn window_growth(&self) -> usize {
        self.window.saturating_sub(self.initial_window) as usize
    }

    /// Adjusts the receive window. It grows if it was consumed in under two round trips, since it
    /// then limits throughput, and if reordering takes up much of it. It is halved while the memory
    /// budget is exhausted.
    fn tune_window(
        &mut self,
        now: Instant,
        rtt: Option<Duration>,
        max_window: u32,
        budget: &Budget,
    ) {
        self.rtt = rtt;
        if budget.is_exhausted() {
            let before = self.window_growth();
            self.window = (self.window / 2).max(LOW_MEMORY_WINDOW.min(self.initial_window));
            budget.release_growth(before - self.window_growth());
            self.measurement_start = None;
            return;
        }

        if self.reorder_span() > u64::from(self.window / 4) {
            self.try_grow_window(2, max_window, budget);
        }
        let Some((since, from)) = self.measurement_start else {
            return;
        };

        // The last quarter of a window may get no credit of its own. Waiting for the data that
        // follows it would cost a round trip.
        let fraction = (self.consumed - from) as f64 / f64::from(self.window);
        if fraction <= MEASURED_WINDOW_FRACTION {
            return;
        }

        // Start the next measurement with the next read, to exclude the wait for this credit.
        self.measurement_start = None;
        let elapsed = now
            .saturating_duration_since(since)
            .div_f64(fraction.min(1.0));
        let Some(rtt) = rtt.filter(|rtt| elapsed < *rtt * MAX_FILL_RTTS) else {
            return;
        };

        let max_factor = max_growth_factor(elapsed, rtt);
        for factor in GROWTH_FACTORS {
            if factor <= max_factor && self.try_grow_window(factor, max_window, budget) {
                return;
            }
        }
    }

    fn try_grow_window(&mut self, factor: u32, max_window: u32, budget: &Budget) -> bool {
        let next = self.window.saturating_mul(factor).min(max_window);
        // Growth back to the initial window needs no reservation.
        let extra = next.saturating_sub(self.initial_window) as usize;
        let grows = next > self.window
            && budget.try_reserve_growth(extra.saturating_sub(self.window_growth()));
        if grows {
            self.window = next;
        }
        grows
    }
}

/// The maximum growth factor for a window that was consumed in `elapsed`.
///
/// At a low RTT, the window doubles. At a high RTT, each step costs more time, so the steps are
/// larger. If a window arrives within a small fraction of the RTT, the path can carry several. This
/// is packet train dispersion: see Dovrolis, Ramanathan and Moore, "What do packet dispersion
/// techniques measure?" (INFOCOM 2001).
fn max_growth_factor(elapsed: Duration, rtt: Duration) -> u32 {
    if rtt < HIGH_RTT {
        return 2;
    }
    let windows_per_rtt = rtt.as_secs_f64() / elapsed.as_secs_f64().max(1e-6);
    if windows_per_rtt >= FAST_PATH_WINDOWS_PER_RTT {
        16
    } else {
        4
    }
}
