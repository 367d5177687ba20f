//! Takes values from the front of a fuzzer's input.

/// Separates the parts of an input. It never occurs in UTF-8.
const SEPARATOR: u8 = 0xff;

/// The unread part of an input. Reading past the end yields zeros and empty slices.
pub(crate) struct Input<'a>(pub(crate) &'a [u8]);

impl<'a> Input<'a> {
    pub(crate) fn take(&mut self, length: usize) -> &'a [u8] {
        let (taken, rest) = self.0.split_at(length.min(self.0.len()));
        self.0 = rest;
        taken
    }

    pub(crate) fn byte(&mut self) -> u8 {
        self.take(1).first().copied().unwrap_or_default()
    }

    /// A big-endian 16-bit number.
    pub(crate) fn u16_be(&mut self) -> usize {
        u16::from_be_bytes([self.byte(), self.byte()]).into()
    }

    /// The most bytes that one read returns, from 1 to 256.
    pub(crate) fn read_size(&mut self) -> usize {
        usize::from(self.byte()) + 1
    }

    /// The bytes up to the next separator, which is skipped.
    pub(crate) fn part(&mut self) -> &'a [u8] {
        let part = self.take(
            self.0
                .iter()
                .position(|byte| *byte == SEPARATOR)
                .unwrap_or(usize::MAX),
        );
        self.byte();
        part
    }

    /// The next part as text, with invalid UTF-8 replaced.
    pub(crate) fn text(&mut self) -> String {
        String::from_utf8_lossy(self.part()).into_owned()
    }
}

/// Joins parts so that [`Input::part`] returns them one by one.
pub(crate) fn join_parts(parts: &[&[u8]]) -> Vec<u8> {
    parts.join(&SEPARATOR)
}
