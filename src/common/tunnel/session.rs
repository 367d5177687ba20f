//! One session's bytes: those to send, those received and not read yet, and how many more the peer may send.
//!
//! A [`Session`] knows offsets and memory, but neither its id nor its tunnel, so that it can move from a
//! broken tunnel to another one. All methods are plain bookkeeping. An error of the peer is returned as a
//! [`Violation`], which ends the tunnel.

use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::{budget::Budget, frame::ResumePoint};

mod chunks;
mod recv;
mod send;
#[cfg(test)]
mod tests;

use chunks::Chunks;
pub(crate) use recv::CreditDue;
use recv::RecvSide;
use send::SendSide;

/// How a peer broke the rules of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("received data at offset {offset}, expected {expected}")]
    Offset { offset: u64, expected: u64 },
    #[error("flow control violation: data ends at offset {end}, but the limit is {limit}")]
    OverWindow { end: u64, limit: u64 },
    #[error("received data after the end of the stream at offset {fin}")]
    AfterFin { fin: u64 },
    #[error("invalid flow control credit of {consumed} bytes ({acked} acknowledged, {sent} sent)")]
    Credit { consumed: u64, acked: u64, sent: u64 },
    #[error("invalid resume offset {received} ({acked} acknowledged, {sent} sent)")]
    Resume { received: u64, acked: u64, sent: u64 },
}

/// Both directions of one session. Gives its memory back to the budget when it is dropped.
#[derive(Debug)]
pub struct Session {
    send: SendSide,
    recv: RecvSide,
    budget: Budget,
}

impl Session {
    /// A fresh session: `send_window` bytes may be sent, `recv_window` received, before any credit.
    pub fn new(send_window: u32, recv_window: u32, budget: Budget) -> Self {
        Self { send: SendSide::new(send_window), recv: RecvSide::new(recv_window), budget }
    }

    pub(crate) fn budget(&self) -> &Budget {
        &self.budget
    }

    /// Moves the session's memory to `budget`, the one of its new tunnel.
    pub(crate) fn rebind(&mut self, budget: Budget) {
        let (held, grown) = (self.send.held() + self.recv.held(), self.recv.grown());
        budget.take(held);
        budget.move_grown(grown);
        let old = std::mem::replace(&mut self.budget, budget);
        old.give(held);
        old.shrink(grown);
    }

    /// What this side has received: the peer continues from there.
    pub(crate) fn resume_point(&mut self) -> ResumePoint {
        self.recv.point()
    }

    /// Continues from what the peer has received.
    pub(crate) fn resume(&mut self, point: &ResumePoint) -> Result<(), Violation> {
        let freed = self.send.rewind(point)?;
        self.budget.give(freed);
        Ok(())
    }

    /// Queues the first bytes of `bytes`, until `queue_max` unsent bytes are queued. Returns their count.
    pub(crate) fn push(&mut self, bytes: &mut Bytes, queue_max: usize) -> usize {
        let count = self.send.push(bytes, queue_max);
        self.budget.take(count);
        count
    }

    /// Ends the sending direction after the queued bytes.
    pub(crate) fn finish(&mut self) {
        self.send.finish();
    }

    /// Queued bytes that the credit allows to send now.
    pub(crate) fn sendable(&self) -> usize {
        self.send.sendable()
    }

    pub(crate) fn fin_sendable(&self) -> bool {
        self.send.fin_sendable()
    }

    /// Appends at most `max` bytes to `out`, in pieces. Returns their offset and count.
    pub(crate) fn next_data(&mut self, max: usize, out: &mut Vec<Bytes>) -> (u64, usize) {
        self.send.next(max, out)
    }

    pub(crate) fn next_fin(&mut self) -> u64 {
        self.send.next_fin()
    }

    pub(crate) fn handle_credit(&mut self, consumed: u64, window: u32) -> Result<(), Violation> {
        let freed = self.send.credit(consumed, window)?;
        self.budget.give(freed);
        Ok(())
    }

    /// Takes the window from the answer to an open.
    pub(crate) fn handle_window(&mut self, window: u32) {
        self.send.open_window(0, window);
    }

    pub(crate) fn handle_data(&mut self, offset: u64, bytes: Bytes) -> Result<(), Violation> {
        let count = bytes.len();
        self.recv.data(offset, bytes)?;
        self.budget.take(count);
        Ok(())
    }

    pub(crate) fn handle_fin(&mut self, offset: u64) -> Result<(), Violation> {
        self.recv.fin(offset)
    }

    /// The next received bytes, at most `max`.
    pub(crate) fn take(&mut self, max: usize, now: Instant) -> Option<Bytes> {
        let bytes = self.recv.take(max, now)?;
        self.budget.give(bytes.len());
        Some(bytes)
    }

    /// The reader is gone: counts all waiting bytes as read.
    pub(crate) fn discard_received(&mut self) {
        let count = self.recv.discard();
        self.budget.give(count);
    }

    pub(crate) fn credit_due(&self) -> CreditDue {
        self.recv.credit_due()
    }

    /// The credit to send, as consumed and window.
    pub(crate) fn credit(&mut self, now: Instant, rtt: Option<Duration>, window_max: u32) -> (u64, u32) {
        self.recv.credit(now, rtt, window_max, &self.budget)
    }

    /// Unsent bytes.
    pub(crate) fn queued(&self) -> usize {
        self.send.queued()
    }

    /// Bytes queued or sent that the peer has not consumed.
    pub(crate) fn unacknowledged(&self) -> u64 {
        self.send.held() as u64
    }

    pub(crate) fn is_send_finished(&self) -> bool {
        self.send.is_finished()
    }

    /// All of the peer's bytes are received.
    pub(crate) fn is_recv_complete(&self) -> bool {
        self.recv.is_complete()
    }

    /// All of the peer's bytes are received and read.
    pub(crate) fn is_recv_finished(&self) -> bool {
        self.recv.is_finished()
    }

    /// Nothing is left to send in either direction.
    pub(crate) fn is_over(&self) -> bool {
        self.send.is_settled() && self.recv.is_finished() && self.recv.credit_due() == CreditDue::No
    }

    /// Bytes sent so far.
    pub fn sent(&self) -> u64 {
        self.send.sent()
    }

    /// Bytes received so far.
    pub fn received(&self) -> u64 {
        self.recv.received()
    }

    /// Received bytes that the reader has taken.
    pub fn consumed(&self) -> u64 {
        self.recv.consumed()
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.budget.give(self.send.held() + self.recv.held());
        self.budget.shrink(self.recv.grown());
    }
}
