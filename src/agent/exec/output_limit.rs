//! How much a program may still say.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use tokio_util::sync::CancellationToken;

/// For its output and its errors together.
#[derive(Debug)]
pub(crate) struct Allowance {
    max: u64,
    said: AtomicU64,
    /// Cancelled by the first byte too many.
    pub(crate) spent: CancellationToken,
}

impl Allowance {
    pub(crate) fn new(max: Option<u64>) -> Self {
        Self { max: max.unwrap_or(u64::MAX), said: AtomicU64::new(0), spent: CancellationToken::new() }
    }

    /// How many of `count` more bytes are passed on.
    pub(crate) fn take(&self, count: usize) -> usize {
        let left = self.max.saturating_sub(self.said.fetch_add(count as u64, Relaxed));
        let left = usize::try_from(left).unwrap_or(usize::MAX);
        if count > left {
            self.spent.cancel();
        }
        count.min(left)
    }
}
