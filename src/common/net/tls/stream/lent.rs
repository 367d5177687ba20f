//! Read buffers of which readers still hold pieces.
//!
//! A piece keeps its whole buffer in memory, and budgets count the piece alone. A peer that mixes a slow session with a fast one
//! would so hold far more than its share. Therefore a connection lends only so many buffers, and gives copies beyond that.

use std::{
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};

/// About 8 MiB at most.
pub(super) const LENT_MAX: usize = 32;
/// About 64 MiB at most. From here on, no connection of the process lends.
const ORPHANS_MAX: usize = 256;
const COLLECT_EVERY: Duration = Duration::from_millis(100);

static ORPHANS: Orphans = Orphans::new();

#[derive(Debug, Default)]
pub(super) struct Lent(Vec<Bytes>);

/// Buffers of connections that have ended. Sessions outlive their tunnel, and a peer could begin anew with each one.
struct Orphans {
    count: AtomicUsize,
    /// The buffers, and when they were last collected.
    held: Mutex<(Vec<Bytes>, Option<Instant>)>,
}

impl Lent {
    /// Gives `buffer` new memory, with its bytes and `room` for more.
    pub(super) fn renew(&mut self, buffer: &mut BytesMut, room: usize) {
        let former = buffer.split().freeze();
        *buffer = BytesMut::with_capacity(former.len() + room);
        buffer.extend_from_slice(&former);
        if !former.is_unique() {
            self.0.push(former);
        }
    }

    /// Frees the buffers whose pieces are all gone.
    pub(super) fn collect(&mut self) {
        self.0.retain(|buffer| !buffer.is_unique());
    }

    /// Replaces the pieces by copies while too many buffers are lent.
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
        let mut held = self.held.lock().unwrap_or_else(PoisonError::into_inner);
        held.0.append(buffers);
        self.count.store(held.0.len(), Relaxed);
    }

    /// Also frees those whose pieces are gone.
    fn are_too_many(&self, now: impl FnOnce() -> Instant) -> bool {
        if self.count.load(Relaxed) > 0
            && let Ok(mut held) = self.held.try_lock()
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
