//! What slows down a session that uses compression.
//!
//! Limits that count the bytes in the tunnel do not know what a block costs before it is encoded, or
//! what it costs the receiver after it is decoded. [`WritePacer`] covers the first case, and
//! [`ExpansionThrottle`] the second.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use tokio::sync::oneshot;

use crate::{
    compression::ExpansionLimit, connection::stream::spend_task_budget, shaper::ShapedFlow,
};

/// A byte that the peer did not have to send costs more of the task's budget. The reader then
/// yields after each block that expands to its full size.
const GAINED_BYTE_WEIGHT: usize = 8;
/// Under a bandwidth limit, a large write waits until it may send this many bytes.
const MIN_PACED_LEN: isize = 4 * 1024;
/// The highest compression ratio that pacing relies on. It bounds the burst if the ratio drops.
const MAX_EXPECTED_RATIO: usize = 8;

/// Sizes writes so that their blocks fit a bandwidth limit, judging by the ratio of the last block.
#[derive(Debug)]
pub(super) struct WritePacer {
    /// Bytes that the bandwidth limits have granted, less those sent. Negative after a block that
    /// was larger than expected.
    balance: isize,
    expected_ratio: usize,
}

impl WritePacer {
    pub(super) const fn new() -> Self {
        Self {
            balance: 0,
            expected_ratio: 1,
        }
    }

    /// Waits until the bandwidth limits allow a write, and returns how many of `len` bytes it may
    /// take.
    pub(super) fn poll_len(
        &mut self,
        cx: &Context<'_>,
        flow: &ShapedFlow,
        len: usize,
    ) -> Poll<usize> {
        let cost = len.div_ceil(self.expected_ratio) as isize;
        while self.balance < cost.min(MIN_PACED_LEN) {
            let granted = ready!(flow.poll_allowance(cx, (cost - self.balance) as usize));
            flow.consume(granted);
            self.balance += granted as isize;
        }

        Poll::Ready(len.min(self.balance as usize * self.expected_ratio))
    }

    /// Records that `data_len` bytes were encoded as `wire_len`, which is not 0.
    pub(super) fn record_ratio(&mut self, data_len: usize, wire_len: usize) {
        self.expected_ratio = (data_len / wire_len).clamp(1, MAX_EXPECTED_RATIO);
    }

    /// Pays for a write that [`Self::poll_len`] has allowed.
    pub(super) const fn spend(&mut self, wire_len: usize) {
        self.balance -= wire_len as isize;
    }
}

/// Charges a reader for the bytes that its data gains by decompression. They cost the peer no
/// bandwidth, so no link limits them.
#[derive(Debug, Default)]
pub(super) struct ExpansionThrottle {
    /// Shared with other sessions. Without it, only the task's budget is charged.
    limit: Option<Arc<ExpansionLimit>>,
    /// Set until `limit` allows the last block to be read.
    turn: Option<oneshot::Receiver<()>>,
}

impl ExpansionThrottle {
    pub(super) fn limit_to(&mut self, limit: Arc<ExpansionLimit>) {
        self.limit = Some(limit);
    }

    pub(super) fn charge(&mut self, data_len: usize, wire_len: usize) {
        // The read has paid for the bytes in the tunnel.
        let gained = data_len.saturating_sub(wire_len);
        if gained == 0 {
            return;
        }

        spend_task_budget(gained * GAINED_BYTE_WEIGHT);
        self.turn = self.limit.as_ref().and_then(|limit| limit.charge(gained));
    }

    /// Waits until the block that was last charged may be read.
    pub(super) fn poll_turn(&mut self, cx: &Context<'_>) -> Poll<()> {
        if let Some(turn) = &mut self.turn {
            // An error means that the runtime is shutting down.
            let _ = ready!(Pin::new(turn).poll(&mut Context::from_waker(cx.waker())));
            self.turn = None;
        }
        Poll::Ready(())
    }
}
