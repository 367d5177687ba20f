//! Buffers decrypted data until it is read.

use std::collections::VecDeque;

use bytes::{Buf, BytesMut};
use tokio::io::ReadBuf;

/// Decrypted chunks that have not been read. No chunk is empty.
#[derive(Debug, Default)]
pub(super) struct Plain(VecDeque<BytesMut>);

/// The destination of decrypted bytes: `out` until it is full, then `overflow`.
pub(super) struct Sink<'a, 'b> {
    pub(super) out: Option<&'a mut ReadBuf<'b>>,
    pub(super) spare: &'a mut Plain,
}

impl Plain {
    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.0.capacity() * size_of::<BytesMut>() + self.0.iter().map(BytesMut::capacity).sum::<usize>()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn copy_to(&mut self, out: &mut ReadBuf<'_>) {
        while let Some(piece) = self.0.front_mut().filter(|_| out.remaining() > 0) {
            let count = piece.len().min(out.remaining());
            out.put_slice(&piece[..count]);
            piece.advance(count);
            self.0.pop_front_if(|piece| piece.is_empty());
        }
        if self.0.is_empty() {
            // An idle connection holds no allocation.
            self.0.shrink_to_fit();
        }
    }

    pub(super) fn move_to(&mut self, pieces: &mut Vec<BytesMut>) {
        pieces.extend(self.0.drain(..));
    }
}

impl Sink<'_, '_> {
    pub(super) fn put(&mut self, plain: &[u8]) {
        let rest = &plain[self.fill(plain)..];
        if !rest.is_empty() {
            self.spare.0.push_back(rest.into());
        }
    }

    /// Like [`Self::push_slice`], but queues the overflow without copying it.
    pub(super) fn keep(&mut self, mut plain: BytesMut) {
        plain.advance(self.fill(&plain));
        if !plain.is_empty() {
            self.spare.0.push_back(plain);
        }
    }

    /// Copies as much as fits into `out`, and returns the number of bytes.
    fn fill(&mut self, plain: &[u8]) -> usize {
        let Some(out) = self.out.as_mut().filter(|_| self.spare.is_empty()) else { return 0 };
        let count = plain.len().min(out.remaining());
        out.put_slice(&plain[..count]);
        count
    }
}
