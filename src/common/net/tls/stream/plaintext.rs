//! Buffers decrypted data until it is read.

use std::collections::VecDeque;

use bytes::{Buf, BytesMut};
use tokio::io::ReadBuf;

/// Decrypted chunks that have not been read. No chunk is empty.
#[derive(Debug, Default)]
pub(super) struct PlaintextQueue(VecDeque<BytesMut>);

/// The destination of decrypted bytes: `out` until it is full, then `overflow`.
pub(super) struct PlaintextSink<'a, 'b> {
    pub(super) out: Option<&'a mut ReadBuf<'b>>,
    pub(super) overflow: &'a mut PlaintextQueue,
}

impl PlaintextQueue {
    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.0.capacity() * size_of::<BytesMut>() + self.0.iter().map(BytesMut::capacity).sum::<usize>()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn copy_to(&mut self, out: &mut ReadBuf<'_>) {
        while let Some(chunk) = self.0.front_mut().filter(|_| out.remaining() > 0) {
            let count = chunk.len().min(out.remaining());
            out.put_slice(&chunk[..count]);
            chunk.advance(count);
            self.0.pop_front_if(|chunk| chunk.is_empty());
        }
        if self.0.is_empty() {
            // An idle connection holds no allocation.
            self.0.shrink_to_fit();
        }
    }

    pub(super) fn move_to(&mut self, chunks: &mut Vec<BytesMut>) {
        chunks.extend(self.0.drain(..));
    }
}

impl PlaintextSink<'_, '_> {
    pub(super) fn push_slice(&mut self, plaintext: &[u8]) {
        let rest = &plaintext[self.fill_reader(plaintext)..];
        if !rest.is_empty() {
            self.overflow.0.push_back(rest.into());
        }
    }

    /// Like [`Self::push_slice`], but queues the overflow without copying it.
    pub(super) fn push_owned(&mut self, mut plaintext: BytesMut) {
        plaintext.advance(self.fill_reader(&plaintext));
        if !plaintext.is_empty() {
            self.overflow.0.push_back(plaintext);
        }
    }

    /// Copies as much as fits into `out`, and returns the number of bytes.
    fn fill_reader(&mut self, plaintext: &[u8]) -> usize {
        let Some(out) = self.out.as_mut().filter(|_| self.overflow.is_empty()) else { return 0 };
        let count = plaintext.len().min(out.remaining());
        out.put_slice(&plaintext[..count]);
        count
    }
}
