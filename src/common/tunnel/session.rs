//! The buffers and flow control of one session.
//!
//! [`SessionBuffers`] tracks offsets and memory, but knows neither its session ID nor its tunnel,
//! so it can move between tunnels. A peer's error is returned as a [`SessionViolation`], which
//! closes the tunnel.

use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::{frame::ResumePoint, memory_budget::Budget};

mod chunks;
mod recv;
mod reorder;
mod send;
#[cfg(test)]
mod tests;

use chunks::ChunkQueue;
pub(crate) use recv::CreditDue;
use recv::RecvSide;
use reorder::ReorderBuffer;
use send::SendSide;

/// A flow control or sequencing violation by the peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SessionViolation {
    #[error("received data at offset {offset}, expected {expected}")]
    Offset { offset: u64, expected: u64 },
    #[error("flow control violation: data ends at offset {end}, but the limit is {limit}")]
    OverWindow { end: u64, limit: u64 },
    #[error("received data after the end of the stream at offset {fin}")]
    AfterFin { fin: u64 },
    #[error("invalid flow control credit of {consumed} bytes ({acked} acknowledged, {sent} sent)")]
    Credit {
        consumed: u64,
        acked: u64,
        sent: u64,
    },
    #[error("invalid resume offset {received} ({acked} acknowledged, {sent} sent)")]
    Resume {
        received: u64,
        acked: u64,
        sent: u64,
    },
    #[error("data that is out of order has more than {max} fragments")]
    Fragments { max: usize },
}

/// Both directions of one session. Dropping it releases its memory from the budget.
///
/// Operations that change the amount of buffered data are methods of this type, which keeps the
/// budget current. The others are called on `send` or `recv`.
#[derive(Debug)]
pub struct SessionBuffers {
    pub(crate) send: SendSide,
    pub(crate) recv: RecvSide,
    budget: Budget,
}

impl SessionBuffers {
    /// Creates a session that may send `send_window` bytes and receive `recv_window` bytes before
    /// any credit.
    pub fn new(send_window: u32, recv_window: u32, budget: Budget) -> Self {
        Self {
            send: SendSide::new(send_window),
            recv: RecvSide::new(recv_window),
            budget,
        }
    }

    pub(crate) fn budget(&self) -> &Budget {
        &self.budget
    }

    /// Transfers the session's memory accounting to the budget of its new tunnel.
    pub(crate) fn move_to_budget(&mut self, budget: Budget) {
        let held = self.send.held_bytes() + self.recv.held_bytes();
        let grown = self.recv.window_growth();
        budget.charge(held);
        budget.transfer_growth(grown);
        let old = std::mem::replace(&mut self.budget, budget);
        old.release(held);
        old.release_growth(grown);
    }

    /// Rewinds the sending direction to the peer's resume point.
    pub(crate) fn resume(&mut self, point: &ResumePoint) -> Result<(), SessionViolation> {
        let freed = self.send.rewind(point)?;
        self.budget.release(freed);
        Ok(())
    }

    /// Queues bytes from the front of `bytes` until `queue_limit` bytes are unsent. Returns the
    /// number taken.
    pub(crate) fn push(&mut self, bytes: &mut Bytes, queue_limit: usize) -> usize {
        let count = self.send.push(bytes, queue_limit);
        self.budget.charge(count);
        count
    }

    pub(crate) fn handle_credit(
        &mut self,
        consumed: u64,
        window: u32,
    ) -> Result<(), SessionViolation> {
        let freed = self.send.handle_credit(consumed, window)?;
        self.budget.release(freed);
        Ok(())
    }

    /// Applies the window from the `OpenAck`.
    pub(crate) fn handle_window(&mut self, window: u32) {
        self.send.open_window(0, window);
    }

    pub(crate) fn handle_data(
        &mut self,
        offset: u64,
        bytes: Bytes,
    ) -> Result<(), SessionViolation> {
        let count = bytes.len();
        self.recv.handle_data(offset, bytes)?;
        self.budget.charge(count);
        Ok(())
    }

    /// Handles data from the session's own tunnel, where it may be duplicated or ahead of data that
    /// is still on a bulk connection.
    pub(crate) fn handle_unordered_data(
        &mut self,
        offset: u64,
        bytes: Bytes,
    ) -> Result<(), SessionViolation> {
        if self.recv.is_next_in_order(offset) {
            return self.handle_data(offset, bytes);
        }
        // The higher limit makes a bulk connection fail first, which ends no session.
        self.buffer_data(offset, bytes, 2 * self.recv.max_fragments())?;
        self.recv.reassemble();
        Ok(())
    }

    /// Buffers data from a bulk connection. Only [`RecvSide::reassemble`] makes it readable.
    pub(crate) fn handle_bulk_data(
        &mut self,
        offset: u64,
        bytes: Bytes,
    ) -> Result<(), SessionViolation> {
        self.buffer_data(offset, bytes, self.recv.max_fragments())
    }

    /// Handles a fin that may be ahead of data that is still on a bulk connection.
    pub(crate) fn handle_unordered_fin(&mut self, offset: u64) -> Result<(), SessionViolation> {
        self.recv.buffer_fin(offset)?;
        self.recv.reassemble();
        Ok(())
    }

    fn buffer_data(
        &mut self,
        offset: u64,
        bytes: Bytes,
        max_fragments: usize,
    ) -> Result<(), SessionViolation> {
        let before = self.recv.held_bytes();
        let result = self.recv.buffer_data(offset, bytes, max_fragments);
        self.budget.charge(self.recv.held_bytes() - before);
        result
    }

    /// Returns up to `max` received bytes.
    pub(crate) fn read(&mut self, max: usize, now: Instant) -> Option<Bytes> {
        let bytes = self.recv.read(max, now)?;
        self.budget.release(bytes.len());
        Some(bytes)
    }

    /// Discards the unread bytes and counts them as consumed, because the reader is gone.
    pub(crate) fn discard_received(&mut self) {
        let count = self.recv.discard();
        self.budget.release(count);
    }

    /// The number of received bytes that have not been read.
    pub(crate) fn unread_len(&self) -> usize {
        (self.recv.received() - self.recv.consumed()) as usize
    }

    /// Returns the `consumed` and `window` fields of the next credit frame.
    pub(crate) fn next_credit(
        &mut self,
        now: Instant,
        rtt: Option<Duration>,
        max_window: u32,
    ) -> (u64, u32) {
        self.recv.next_credit(now, rtt, max_window, &self.budget)
    }

    /// The number of queued or sent bytes that the peer has not consumed.
    pub(crate) fn unacknowledged(&self) -> u64 {
        self.send.held_bytes() as u64
    }

    /// Whether both directions are closed and fully acknowledged.
    pub(crate) fn is_complete(&self) -> bool {
        self.send.is_fin_acknowledged()
            && self.recv.is_read_to_end()
            && self.recv.credit_due() == CreditDue::No
    }
}

impl Drop for SessionBuffers {
    fn drop(&mut self) {
        self.budget
            .release(self.send.held_bytes() + self.recv.held_bytes());
        self.budget.release_growth(self.recv.window_growth());
    }
}
