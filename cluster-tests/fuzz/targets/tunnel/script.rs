//! Reads a fuzzer's input as a sequence of choices.

use std::sync::LazyLock;

use bytes::Bytes;

/// The unread part of an input. Once it is empty, every choice selects the first option.
#[derive(Debug)]
pub(crate) struct Script<'a>(pub(crate) &'a [u8]);

impl Script<'_> {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn byte(&mut self) -> u8 {
        let Some((first, rest)) = self.0.split_first() else {
            return 0;
        };
        self.0 = rest;
        *first
    }

    pub(crate) fn flag(&mut self) -> bool {
        self.byte() & 1 == 1
    }

    /// One of `choices`.
    pub(crate) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[usize::from(self.byte()) % choices.len()]
    }
}

/// Returns `len` bytes of a deterministic payload, starting at `offset`. The bytes differ between
/// streams and between offsets, so misdelivered data is detected.
pub(crate) fn payload_pattern(stream_id: u64, offset: u64, len: usize) -> Bytes {
    const PERIOD: usize = 65_521;
    static STREAM: LazyLock<Bytes> = LazyLock::new(|| {
        let bytes: Bytes = (0..PERIOD)
            .map(|at| (at ^ (at >> 8).wrapping_mul(31)) as u8)
            .collect();
        bytes.repeat(3).into()
    });
    let start = (offset as usize).wrapping_add(stream_id as usize * 7919) % PERIOD;
    STREAM.slice(start..start + len)
}
