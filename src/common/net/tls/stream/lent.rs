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

/// Limit per connection, about 8 MiB.
pub(super) const LENT_MAX: usize = 32;
/// Limit per process, about 64 MiB. Beyond it, all connections return copies.
const ORPHANS_MAX: usize = 256;
const COLLECT_EVERY: Duration = Duration::from_millis(100);

static ORPHANS: Orphans = Orphans::new();

/// A connection's former read buffers that readers still reference.
#[derive(Debug, Default)]
pub(super) struct Lent(Vec<Bytes>);

/// Buffers of closed connections. Sessions outlive their tunnel, so a peer could otherwise evade the limit by
/// reconnecting.
struct Orphans {
    count: AtomicUsize,
    /// The buffers, and the time of the last sweep.
    held: Mutex<(Vec<Bytes>, Option<Instant>)>,
}

impl Lent {
    /// Moves the contents of `buffer` to a new allocation with `additional` spare bytes. Tracks the old
    /// allocation if readers still reference it.
    pub(super) fn renew(&mut self, buffer: &mut BytesMut, room: usize) {
        let former = buffer.split().freeze();
        *buffer = BytesMut::with_capacity(former.len() + room);
        buffer.extend_from_slice(&former);
        if !former.is_unique() {
            self.0.push(former);
        }
    }

    /// Frees the buffers that no reader references.
    pub(super) fn collect(&mut self) {
        self.0.retain(|buffer| !buffer.is_unique());
    }

    /// Replaces each chunk with a copy if too many buffers are shared.
    pub(super) fn limit(&self, pieces: &mut [BytesMut]) {
        if ORPHANS.are_too_many(Instant::now) || self.0.len() >= LENT_MAX {
            pieces.iter_mut().for_each(|piece| *piece = BytesMut::from(&piece[..]));
        }
    }

    #[cfg(test)]
    pub(super) fn count(&self) -> usize {
        self.0.len()
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        self.collect();
        if !self.0.is_empty() {
            ORPHANS.adopt(&mut self.0);
        }
    }
}

impl Orphans {
    const fn new() -> Self {
        Self { count: AtomicUsize::new(0), held: Mutex::new((Vec::new(), None)) }
    }

    fn adopt(&self, buffers: &mut Vec<Bytes>) {
        let mut held = self.held.lock();
        held.0.append(buffers);
        self.count.store(held.0.len(), Relaxed);
    }

    /// Whether the process-wide limit is reached. Also frees unreferenced buffers, at most once per interval.
    fn are_too_many(&self, now: impl FnOnce() -> Instant) -> bool {
        if self.count.load(Relaxed) > 0
            && let Some(mut held) = self.held.try_lock()
        {
            let ((buffers, collected), now) = (&mut *held, now());
            if collected.is_none_or(|collected| now >= collected + COLLECT_EVERY) {
                buffers.retain(|buffer| !buffer.is_unique());
                *collected = Some(now);
                self.count.store(buffers.len(), Relaxed);
            }
        }
        self.count.load(Relaxed) >= ORPHANS_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_of_ended_connections_count_until_their_pieces_are_gone() {
        let (orphans, now) = (Orphans::new(), Instant::now());
        let mut pieces: Vec<_> = (0..ORPHANS_MAX).map(|_| Bytes::from(vec![1; 9])).collect();
        orphans.adopt(&mut pieces.clone());
        assert!(orphans.are_too_many(|| now));
        pieces.pop();
        assert!(!orphans.are_too_many(|| now + COLLECT_EVERY));
    }
}
