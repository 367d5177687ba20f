//! The sending direction of a session.

use bytes::Bytes;

use super::{ChunkQueue, SessionViolation};
use crate::frame::ResumePoint;

/// Outgoing bytes. `queued` holds unsent bytes, and `retained` holds sent but unacknowledged ones.
///
/// ```text
///      acked            sent               limit
/// ───────┼───────────────┼──────────────────┼───────▶ offset
///        │←─ retained ──▶│←─ queued … (may be sent up to limit)
/// ```
#[derive(Debug, Default)]
pub(crate) struct SendSide {
    queued: ChunkQueue,
    /// Kept for retransmission if the session resumes on another tunnel.
    retained: ChunkQueue,
    sent: u64,
    /// The highest value that `sent` has had. After a rewind, data up to here may still reach the
    /// peer on a bulk connection.
    max_sent: u64,
    acked: u64,
    /// The offset up to which the peer allows sending. It never decreases.
    limit: u64,
    fin: FinState,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum FinState {
    #[default]
    Open,
    Queued,
    Sent,
    /// The peer's reader has reached EOF.
    Acknowledged,
}

/// Caps the window that a peer offers, in bytes. Sent data stays in memory until the peer
/// acknowledges it, which it may never do. This release never offers more.
const MAX_SEND_WINDOW: u32 = 32 << 20;

impl SendSide {
    pub(super) fn new(window: u32) -> Self {
        Self {
            limit: window.min(MAX_SEND_WINDOW).into(),
            ..Self::default()
        }
    }

    /// Queues bytes from the front of `bytes` until `queue_limit` bytes are unsent. Returns the
    /// number taken.
    pub(super) fn push(&mut self, bytes: &mut Bytes, queue_limit: usize) -> usize {
        debug_assert_eq!(self.fin, FinState::Open);
        let count = bytes
            .len()
            .min(queue_limit.saturating_sub(self.queued.len()));
        if count > 0 {
            self.queued.push(bytes.split_to(count));
        }
        count
    }

    /// Closes the sending direction after the queued bytes.
    pub(crate) fn finish(&mut self) {
        if self.fin == FinState::Open {
            self.fin = FinState::Queued;
        }
    }

    /// The number of queued bytes that the window allows to be sent now.
    pub(crate) fn sendable_len(&self) -> usize {
        usize::try_from(self.limit - self.sent)
            .unwrap_or(usize::MAX)
            .min(self.queued.len())
    }

    pub(crate) fn fin_sendable(&self) -> bool {
        self.fin == FinState::Queued && self.queued.is_empty()
    }

    /// Appends chunks totaling at most `max` bytes to `out`. Returns their offset and length.
    pub(crate) fn next_data(&mut self, max: usize, out: &mut Vec<Bytes>) -> (u64, usize) {
        let offset = self.sent;
        let count = max.min(self.sendable_len());
        let mut left = count;
        while let Some(chunk) = self.queued.pop(left) {
            left -= chunk.len();
            self.retained.push(chunk.clone());
            out.push(chunk);
        }
        self.sent += count as u64;
        self.max_sent = self.max_sent.max(self.sent);
        (offset, count)
    }

    /// Marks the fin as sent. Returns the length of this direction.
    pub(crate) fn next_fin(&mut self) -> u64 {
        self.fin = FinState::Sent;
        self.sent
    }

    /// Applies a cumulative credit, in which the fin counts as one more byte. Returns the number of
    /// bytes freed.
    pub(super) fn handle_credit(
        &mut self,
        consumed: u64,
        window: u32,
    ) -> Result<usize, SessionViolation> {
        let ended = self.is_fin_sent() && consumed == self.max_sent + 1;
        let bytes = consumed - u64::from(ended);
        if bytes < self.acked || bytes > self.max_sent {
            return Err(SessionViolation::Credit {
                consumed,
                acked: self.acked,
                sent: self.max_sent,
            });
        }
        if ended {
            self.fin = FinState::Acknowledged;
        }
        Ok(self.acknowledge(bytes, window))
    }

    fn acknowledge(&mut self, consumed: u64, window: u32) -> usize {
        if consumed > self.sent {
            self.seek(consumed);
        }
        let freed = (consumed - self.acked) as usize;
        self.retained.drop_front(freed);
        self.acked = consumed;
        self.open_window(consumed, window);
        freed
    }

    /// Requeues the bytes that the peer has not received, for retransmission. Returns the number of
    /// bytes freed.
    pub(super) fn rewind(&mut self, point: &ResumePoint) -> Result<usize, SessionViolation> {
        let ResumePoint {
            received,
            consumed,
            window,
            finished,
        } = *point;

        let ended = received == self.max_sent && self.is_fin_sent();
        let possible = self.acked <= consumed && consumed <= received && received <= self.max_sent;
        if !possible || (finished && !ended) || (!finished && self.fin == FinState::Acknowledged) {
            return Err(SessionViolation::Resume {
                received,
                acked: self.acked,
                sent: self.max_sent,
            });
        }

        let freed = self.acknowledge(consumed, window);
        self.seek(received);
        if self.fin == FinState::Sent && !finished {
            self.fin = FinState::Queued;
        }
        Ok(freed)
    }

    /// Requeues the unacknowledged bytes from `offset` on.
    pub(crate) fn retransmit_from(&mut self, offset: u64) {
        self.seek(offset.clamp(self.acked, self.sent));
    }

    /// Makes `offset`, which lies between `acked` and `max_sent`, the next byte to send.
    fn seek(&mut self, offset: u64) {
        if offset < self.sent {
            let mut retransmit = self.retained.split_off((offset - self.acked) as usize);
            retransmit.append(std::mem::take(&mut self.queued));
            self.queued = retransmit;
            self.sent = offset;
        }
        while let Some(chunk) = self.queued.pop((offset - self.sent) as usize) {
            self.sent += chunk.len() as u64;
            self.retained.push(chunk);
        }
    }

    /// Allows sending up to offset `consumed + window`. Never lowers the current limit.
    pub(super) fn open_window(&mut self, consumed: u64, window: u32) {
        self.limit = self
            .limit
            .max(consumed.saturating_add(window.min(MAX_SEND_WINDOW).into()));
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.fin != FinState::Open
    }

    fn is_fin_sent(&self) -> bool {
        matches!(self.fin, FinState::Sent | FinState::Acknowledged)
    }

    /// Whether the peer has consumed all bytes and the fin.
    pub(super) fn is_fin_acknowledged(&self) -> bool {
        self.fin == FinState::Acknowledged
    }

    /// The number of unsent bytes.
    pub(crate) fn queued_len(&self) -> usize {
        self.queued.len()
    }

    /// The number of bytes sent.
    pub(crate) fn sent(&self) -> u64 {
        self.sent
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.queued.len() + self.retained.len()
    }
}
