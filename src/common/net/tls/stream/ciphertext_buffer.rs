//! The buffer for ciphertext that has not been written to the socket yet.

use std::cell::Cell;

/// The largest buffer that an idle connection retains, in bytes.
const MAX_IDLE_BUFFER_SIZE: usize = 8 * 1024;

thread_local! {
    /// A large buffer that no connection is using. A socket usually accepts a whole write, so all connections
    /// on a thread can reuse one buffer, which stays in the CPU cache. It only ever holds ciphertext.
    static SPARE: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Unsent ciphertext. The buffer fills from the front and is reused once it is drained.
#[derive(Debug, Default)]
pub(super) struct CiphertextBuffer {
    buffer: Vec<u8>,
    start: usize,
    end: usize,
}

impl CiphertextBuffer {
    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.buffer.capacity()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.start == self.end
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.buffer[self.start..self.end]
    }

    /// Called when the socket would block. Swaps a mostly empty large buffer for one that just fits the
    /// unsent bytes.
    pub(super) fn shrink_while_blocked(&mut self) {
        if self.buffer.len() > MAX_IDLE_BUFFER_SIZE.max(4 * self.end) {
            let unsent = self.bytes().to_vec();
            (self.start, self.end) = (0, unsent.len());
            SPARE.set(std::mem::replace(&mut self.buffer, unsent));
        }
    }

    /// Marks `count` bytes as sent.
    pub(super) fn mark_sent(&mut self, count: usize) {
        self.start += count;
        if self.is_empty() {
            if self.buffer.len() > MAX_IDLE_BUFFER_SIZE {
                SPARE.set(std::mem::take(&mut self.buffer));
            }
            (self.start, self.end) = (0, 0);
        }
    }

    /// Returns at least `size` writable bytes. They are zeroed only when first allocated.
    fn reserve(&mut self, size: usize) -> &mut [u8] {
        let needed = self.end + size;
        if needed > MAX_IDLE_BUFFER_SIZE && self.buffer.len() <= MAX_IDLE_BUFFER_SIZE {
            let mut spare = SPARE.take();
            spare.resize(spare.len().max(needed), 0);
            spare[..self.end].copy_from_slice(&self.buffer[..self.end]);
            self.buffer = spare;
        } else if self.buffer.len() < needed {
            self.buffer.resize(needed, 0);
        }
        &mut self.buffer[self.end..]
    }

    /// Lets `write` append up to `max_len` bytes. `write` returns the number that it wrote.
    pub(super) fn append_with<E>(
        &mut self,
        max_len: usize,
        write: impl FnOnce(&mut [u8]) -> Result<usize, E>,
    ) -> Result<(), E> {
        let count = write(self.reserve(max_len))?;
        self.end += count;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(outgoing: &mut CiphertextBuffer, byte: u8, count: usize) {
        let fill = |buffer: &mut [u8]| {
            buffer[..count].fill(byte);
            Ok::<_, ()>(count)
        };
        outgoing.append_with(count, fill).unwrap();
    }

    #[test]
    fn large_buffer_is_reused_without_leaking_bytes() {
        let (mut bulk, mut slow) = (CiphertextBuffer::default(), CiphertextBuffer::default());
        put(&mut bulk, 1, 200_000);
        bulk.mark_sent(200_000);
        put(&mut slow, 2, 10);
        put(&mut slow, 3, 20_000);
        assert_eq!((bulk.capacity(), slow.capacity()), (0, 200_000));
        slow.mark_sent(4);
        slow.shrink_while_blocked();
        put(&mut bulk, 4, 30_000);
        assert_eq!((bulk.capacity(), slow.capacity()), (200_000, 20_006));
        assert_eq!(slow.bytes(), [vec![2; 6], vec![3; 20_000]].concat());
        assert_eq!(bulk.bytes(), [4; 30_000]);
    }
}
