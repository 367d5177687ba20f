//! A byte queue that stores large chunks without copying and coalesces small ones.

use std::collections::VecDeque;

use bytes::{Buf, Bytes, BytesMut};

/// Chunks below this size, half of a tunnel's read buffer, are copied. A tiny slice would keep a
/// whole read buffer alive, and a million one-byte chunks would use far more memory than the budget
/// counts.
const COALESCE_THRESHOLD: usize = 8 * 1024;
const MAX_TAIL_LEN: usize = 16 * 1024;
/// The capacity, in chunks, that an empty queue may retain.
const MAX_IDLE_CAPACITY: usize = 4;

#[derive(Debug, Default)]
pub(super) struct ChunkQueue {
    sealed: VecDeque<Bytes>,
    /// The end of the queue, into which small chunks are copied. These bytes come after those in
    /// `sealed`.
    tail: BytesMut,
    len: usize,
}

impl ChunkQueue {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn push(&mut self, chunk: Bytes) {
        self.len += chunk.len();
        if chunk.len() < COALESCE_THRESHOLD {
            if self.tail.len() + chunk.len() > MAX_TAIL_LEN {
                self.seal_tail();
            }
            self.tail.extend_from_slice(&chunk);
        } else {
            self.seal_tail();
            self.sealed.push_back(chunk);
        }
    }

    /// Removes and returns up to `max` bytes of the first chunk.
    pub(super) fn pop(&mut self, max: usize) -> Option<Bytes> {
        if self.sealed.is_empty() {
            self.seal_tail();
        }
        if max == 0 {
            return None;
        }

        let front = self.sealed.front_mut()?;
        let chunk = if front.len() <= max {
            self.sealed.pop_front()?
        } else {
            front.split_to(max)
        };
        self.len -= chunk.len();
        self.release_if_empty();
        Some(chunk)
    }

    /// Returns the first chunk without removing it.
    pub(super) fn peek(&mut self) -> Option<Bytes> {
        if self.sealed.is_empty() {
            self.seal_tail();
        }
        self.sealed.front().cloned()
    }

    /// Discards the first `count` bytes.
    pub(super) fn drop_front(&mut self, mut count: usize) {
        debug_assert!(count <= self.len);
        self.len -= count;

        while count > 0
            && let Some(front) = self.sealed.front_mut()
        {
            if front.len() > count {
                front.advance(count);
                return;
            }
            count -= front.len();
            self.sealed.pop_front();
        }
        self.tail.advance(count);
        self.release_if_empty();
    }

    /// Removes and returns all but the first `count` bytes.
    pub(super) fn split_off(&mut self, count: usize) -> Self {
        debug_assert!(count <= self.len);
        self.seal_tail();
        let mut kept = Self::default();
        while kept.len < count {
            let Some(chunk) = self.pop(count - kept.len) else {
                break;
            };
            kept.len += chunk.len();
            kept.sealed.push_back(chunk);
        }
        std::mem::replace(self, kept)
    }

    /// Appends the bytes of `more`.
    pub(super) fn append(&mut self, mut more: Self) {
        self.seal_tail();
        self.len += more.len;
        self.sealed.append(&mut more.sealed);
        self.tail = more.tail;
    }

    /// Frees the allocations of an empty queue, so that an idle session holds none.
    fn release_if_empty(&mut self) {
        if self.len == 0 {
            self.tail = BytesMut::new();
            if self.sealed.capacity() > MAX_IDLE_CAPACITY {
                self.sealed = VecDeque::new();
            }
        }
    }

    fn seal_tail(&mut self) {
        if !self.tail.is_empty() {
            self.sealed
                .push_back(std::mem::take(&mut self.tail).freeze());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pop_returns_pushed_bytes_in_order() {
        let mut chunks = ChunkQueue::default();
        let bytes: Vec<u8> = (0..60_000u32).map(|i| (i * 7 % 251) as u8).collect();
        let mut rest = Bytes::from(bytes.clone());
        for len in [
            1, 2, 5000, 3, 4, 20_000, 10, 4095, 4096, 4095, 4095, 4095, 4095,
        ] {
            chunks.push(rest.split_to(len));
        }
        let total = chunks.len();
        assert_eq!(total, 60_000 - rest.len());
        let mut out = Vec::new();
        while let Some(chunk) = chunks.pop(999) {
            out.extend_from_slice(&chunk);
        }
        assert_eq!(out, bytes[..total]);
        assert!(chunks.is_empty());
    }

    #[test]
    fn drop_front_crosses_chunk_boundaries() {
        let mut chunks = ChunkQueue::default();
        chunks.push(Bytes::from(vec![1; 5000]));
        chunks.push(Bytes::from(vec![2; 100]));
        chunks.drop_front(4999);
        chunks.drop_front(51);
        assert_eq!(chunks.pop(1000).unwrap(), vec![2; 50]);
        chunks.push(Bytes::from_static(b"x"));
        chunks.drop_front(1);
        assert!(chunks.is_empty() && chunks.pop(1).is_none());
    }

    #[test]
    fn split_and_append_preserve_bytes() {
        let bytes: Vec<u8> = (0..12_000u32).map(|i| (i % 251) as u8).collect();
        for at in [0, 1, 3, 5003, 5004, 9000, 11_999, 12_000] {
            let mut chunks = ChunkQueue::default();
            let mut rest = Bytes::from(bytes.clone());
            for len in [3, 5000, 1, 4996, 2000] {
                chunks.push(rest.split_to(len));
            }
            let back = chunks.split_off(at);
            assert_eq!((chunks.len(), back.len()), (at, 12_000 - at));
            chunks.append(back);
            let mut out = Vec::new();
            while let Some(chunk) = chunks.pop(usize::MAX) {
                out.extend_from_slice(&chunk);
            }
            assert_eq!(out, bytes);
        }
    }

    #[test]
    fn small_chunk_does_not_pin_its_buffer() {
        let big = Bytes::from(vec![0; 64 * 1024]);
        let mut chunks = ChunkQueue::default();
        chunks.push(big.slice(0..10));
        assert!(big.is_unique());
    }
}
