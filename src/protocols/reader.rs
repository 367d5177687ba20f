//! A bounds-checked reader for binary messages.

/// A cursor that reads fields from a byte slice. Its methods return `None` if too few bytes remain.
pub(crate) struct ByteReader<'a>(pub(crate) &'a [u8]);

impl<'a> ByteReader<'a> {
    pub(crate) fn read_bytes(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(taken)
    }

    pub(crate) fn read_array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (taken, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*taken)
    }

    pub(crate) fn read_u8(&mut self) -> Option<u8> {
        self.read_array().map(|[byte]| byte)
    }

    /// Reads a little-endian 16-bit length or offset.
    pub(crate) fn read_u16_le(&mut self) -> Option<usize> {
        self.read_array().map(u16::from_le_bytes).map(usize::from)
    }

    /// Reads a little-endian 32-bit length or offset.
    pub(crate) fn read_u32_le(&mut self) -> Option<usize> {
        self.read_array()
            .map(u32::from_le_bytes)
            .and_then(|value| usize::try_from(value).ok())
    }

    /// Reads a NUL-terminated string. Some clients omit the terminator at the end of a message.
    pub(crate) fn read_cstr(&mut self) -> &'a [u8] {
        let end = self.0.iter().position(|byte| *byte == 0);
        let text = &self.0[..end.unwrap_or(self.0.len())];
        self.0 = &self.0[end.map_or(self.0.len(), |end| end + 1)..];
        text
    }
}
