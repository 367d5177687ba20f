//! Enforces a command's `max_output` limit.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use tokio_util::sync::CancellationToken;

/// The byte budget that a command's stdout and stderr share.
#[derive(Debug)]
pub(crate) struct Allowance {
    max: u64,
    said: AtomicU64,
    /// Canceled when the limit is exceeded.
    pub(crate) spent: CancellationToken,
}

impl Allowance {
    pub(crate) fn new(max: Option<u64>) -> Self {
        Self { max: max.unwrap_or(u64::MAX), said: AtomicU64::new(0), spent: CancellationToken::new() }
    }

    /// Accounts for `count` more bytes, and returns how many of them fit within the limit.
    pub(crate) fn take(&self, count: usize) -> usize {
        let left = self.max.saturating_sub(self.said.fetch_add(count as u64, Relaxed));
        let left = usize::try_from(left).unwrap_or(usize::MAX);
        if count > left {
            self.spent.cancel();
        }
        count.min(left)
    }
}
