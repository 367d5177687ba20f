//! Enforces a command's `max_output` limit.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use tokio_util::sync::CancellationToken;

/// The byte budget that a command's stdout and stderr share.
#[derive(Debug)]
pub(crate) struct OutputLimit {
    max: u64,
    used: AtomicU64,
    /// Canceled when the limit is exceeded.
    pub(crate) exceeded: CancellationToken,
}

impl OutputLimit {
    pub(crate) fn new(max: Option<u64>) -> Self {
        Self {
            max: max.unwrap_or(u64::MAX),
            used: AtomicU64::new(0),
            exceeded: CancellationToken::new(),
        }
    }

    /// Accounts for `count` more bytes, and returns how many of them fit within the limit.
    pub(crate) fn consume(&self, count: usize) -> usize {
        let remaining = self
            .max
            .saturating_sub(self.used.fetch_add(count as u64, Relaxed));
        let remaining = usize::try_from(remaining).unwrap_or(usize::MAX);
        if count > remaining {
            self.exceeded.cancel();
        }
        count.min(remaining)
    }
}
