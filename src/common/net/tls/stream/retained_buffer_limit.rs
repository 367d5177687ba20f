//! Limits the read buffers that stay allocated because readers reference chunks of them.
//!
//! A chunk keeps its whole buffer alive, but memory budgets count only the chunk. A peer that interleaves a
//! slow session with a fast one could therefore pin far more memory than its budget. Each connection shares a
//! limited number of buffers, and returns copies beyond that.

use std::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;

/// Maximum number of old read buffers (about 8 MiB) that the readers of one connection may keep allocated.
pub(super) const MAX_SHARED_BUFFERS: usize = 32;
/// Maximum number of read buffers of closed connections (about 64 MiB) that readers may keep allocated. At
/// this limit, all connections copy data for their readers instead of sharing buffers.
const MAX_ORPHANED_BUFFERS: usize = 256;
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);

static ORPHANS: OrphanedBuffers = OrphanedBuffers::new();

/// A connection's former read buffers that readers still reference.
#[derive(Debug, Default)]
pub(super) struct SharedBuffers(Vec<Bytes>);

/// Read buffers of closed connections that readers still reference. They are counted so that a peer cannot
/// evade the per-connection limit by reconnecting.
struct OrphanedBuffers {
    count: AtomicUsize,
    /// The buffers, and the time of the last sweep.
    held: Mutex<(Vec<Bytes>, Option<Instant>)>,
}

impl SharedBuffers {
    /// Moves the contents of `buffer` to a new allocation with `additional` spare bytes. Tracks the old
    /// allocation if readers still reference it.
    pub(super) fn replace_buffer(&mut self, buffer: &mut BytesMut, additional: usize) {
        let old = buffer.split().freeze();
        *buffer = BytesMut::with_capacity(old.len() + additional);
        buffer.extend_from_slice(&old);
        if !old.is_unique() {
            self.0.push(old);
        }
    }

    /// Frees the buffers that no reader references.
    pub(super) fn release_unreferenced(&mut self) {
        self.0.retain(|buffer| !buffer.is_unique());
    }

    /// Replaces each chunk with a copy if too many buffers are shared.
    pub(super) fn copy_if_over_limit(&self, chunks: &mut [BytesMut]) {
        if ORPHANS.is_over_limit(Instant::now) || self.0.len() >= MAX_SHARED_BUFFERS {
            chunks.iter_mut().for_each(|chunk| *chunk = BytesMut::from(&chunk[..]));
        }
    }

    #[cfg(test)]
    pub(super) fn count(&self) -> usize {
        self.0.len()
    }
}

impl Drop for SharedBuffers {
    fn drop(&mut self) {
        self.release_unreferenced();
        if !self.0.is_empty() {
            ORPHANS.add_buffers(&mut self.0);
        }
    }
}

impl OrphanedBuffers {
    const fn new() -> Self {
        Self { count: AtomicUsize::new(0), held: Mutex::new((Vec::new(), None)) }
    }

    fn add_buffers(&self, buffers: &mut Vec<Bytes>) {
        let mut held = self.held.lock();
        held.0.append(buffers);
        self.count.store(held.0.len(), Relaxed);
    }

    /// Whether the process-wide limit is reached. Also frees unreferenced buffers, at most once per interval.
    fn is_over_limit(&self, now: impl FnOnce() -> Instant) -> bool {
        if self.count.load(Relaxed) > 0
            && let Some(mut held) = self.held.try_lock()
        {
            let ((buffers, last_sweep), now) = (&mut *held, now());
            if last_sweep.is_none_or(|last_sweep| now >= last_sweep + SWEEP_INTERVAL) {
                buffers.retain(|buffer| !buffer.is_unique());
                *last_sweep = Some(now);
                self.count.store(buffers.len(), Relaxed);
            }
        }
        self.count.load(Relaxed) >= MAX_ORPHANED_BUFFERS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orphaned_buffers_count_until_unreferenced() {
        let (orphans, now) = (OrphanedBuffers::new(), Instant::now());
        let mut chunks: Vec<_> = (0..MAX_ORPHANED_BUFFERS).map(|_| Bytes::from(vec![1; 9])).collect();
        orphans.add_buffers(&mut chunks.clone());
        assert!(orphans.is_over_limit(|| now));
        chunks.pop();
        assert!(!orphans.is_over_limit(|| now + SWEEP_INTERVAL));
    }
}
