//! Plaintext on its way to a reader.

use std::collections::VecDeque;

use bytes::{Buf, BytesMut};
use tokio::io::ReadBuf;

/// Plaintext that nobody has read yet. No piece is empty.
#[derive(Debug, Default)]
pub(super) struct Plain(VecDeque<BytesMut>);

/// Where deciphered bytes go: to `out` as long as it has room, then to `spare`.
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
            // An idle connection holds no list.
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

    /// Like [`Self::put`], but bytes for which `out` has no room are not copied.
    pub(super) fn keep(&mut self, mut plain: BytesMut) {
        plain.advance(self.fill(&plain));
        if !plain.is_empty() {
            self.spare.0.push_back(plain);
        }
    }

    /// Returns how many bytes `out` took.
    fn fill(&mut self, plain: &[u8]) -> usize {
        let Some(out) = self.out.as_mut().filter(|_| self.spare.is_empty()) else { return 0 };
        let count = plain.len().min(out.remaining());
        out.put_slice(&plain[..count]);
        count
    }
}
