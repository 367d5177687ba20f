//! The buffer for ciphertext that has not been written to the socket yet.

use std::cell::Cell;

/// The largest buffer that an idle connection retains, in bytes.
const KEPT: usize = 8 * 1024;

thread_local! {
    /// A large buffer that no connection is using. A socket usually accepts a whole write, so all connections
    /// on a thread can reuse one buffer, which stays in the CPU cache. It only ever holds ciphertext.
    static SPARE: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Unsent ciphertext. The buffer fills from the front and is reused once it is drained.
#[derive(Debug, Default)]
pub(super) struct Outgoing {
    buffer: Vec<u8>,
    from: usize,
    to: usize,
}

impl Outgoing {
    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.buffer.capacity()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.from == self.to
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.buffer[self.from..self.to]
    }

    /// Called when the socket would block. Swaps a mostly empty large buffer for one that just fits the
    /// unsent bytes.
    pub(super) fn wait(&mut self) {
        if self.buffer.len() > KEPT.max(4 * self.to) {
            let unsent = self.bytes().to_vec();
            (self.from, self.to) = (0, unsent.len());
            SPARE.set(std::mem::replace(&mut self.buffer, unsent));
        }
    }

    /// Marks `count` bytes as sent.
    pub(super) fn sent(&mut self, count: usize) {
        self.from += count;
        if self.is_empty() {
            if self.buffer.len() > KEPT {
                SPARE.set(std::mem::take(&mut self.buffer));
            }
            (self.from, self.to) = (0, 0);
        }
    }

    /// Returns at least `size` writable bytes. They are zeroed only when first allocated.
    fn room(&mut self, size: usize) -> &mut [u8] {
        let needed = self.to + size;
        if needed > KEPT && self.buffer.len() <= KEPT {
            let mut spare = SPARE.take();
            spare.resize(spare.len().max(needed), 0);
            spare[..self.to].copy_from_slice(&self.buffer[..self.to]);
            self.buffer = spare;
        } else if self.buffer.len() < needed {
            self.buffer.resize(needed, 0);
        }
        &mut self.buffer[self.to..]
    }

    /// Lets `write` append up to `max_len` bytes. `write` returns the number that it wrote.
    pub(super) fn put<E>(
        &mut self,
        most: usize,
        write: impl FnOnce(&mut [u8]) -> Result<usize, E>,
    ) -> Result<(), E> {
        let count = write(self.room(most))?;
        self.to += count;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(outgoing: &mut Outgoing, byte: u8, count: usize) {
        let fill = |room: &mut [u8]| {
            room[..count].fill(byte);
            Ok::<_, ()>(count)
        };
        outgoing.put(count, fill).unwrap();
    }

    #[test]
    fn connections_share_the_large_buffer_and_never_its_bytes() {
        let (mut bulk, mut slow) = (Outgoing::default(), Outgoing::default());
        put(&mut bulk, 1, 200_000);
        bulk.sent(200_000);
        put(&mut slow, 2, 10);
        put(&mut slow, 3, 20_000);
        assert_eq!((bulk.capacity(), slow.capacity()), (0, 200_000));
        slow.sent(4);
        slow.wait();
        put(&mut bulk, 4, 30_000);
        assert_eq!((bulk.capacity(), slow.capacity()), (200_000, 20_006));
        assert_eq!(slow.bytes(), [vec![2; 6], vec![3; 20_000]].concat());
        assert_eq!(bulk.bytes(), [4; 30_000]);
    }
}
