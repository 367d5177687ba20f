//! Reads TDS primitives and encodes response tokens (MS-TDS 2.2.5 and 2.2.7).

/// A cursor over a message. Reads past the end return zero or an empty slice.
pub(super) struct TdsReader<'a>(pub(super) &'a [u8]);

impl<'a> TdsReader<'a> {
    pub(super) fn take(&mut self, length: usize) -> &'a [u8] {
        let (taken, rest) = self.0.split_at(length.min(self.0.len()));
        self.0 = rest;
        taken
    }

    /// Reads a little-endian integer of up to 8 bytes.
    pub(super) fn read_uint(&mut self, length: usize) -> usize {
        self.take(length)
            .iter()
            .rev()
            .fold(0, |number, byte| number << 8 | usize::from(*byte))
    }

    pub(super) fn read_utf16(&mut self, chars: usize) -> String {
        decode_utf16(self.take(chars * 2))
    }
}

pub(super) fn decode_utf16(bytes: &[u8]) -> String {
    String::from_utf16le_lossy(bytes)
}

pub(super) fn encode_utf16(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

/// Encodes a `B_VARCHAR`: UTF-16 text with a one-byte length prefix.
pub(super) fn b_varchar(text: &str) -> Vec<u8> {
    let length = u8::try_from(text.encode_utf16().count()).unwrap_or(u8::MAX);
    [vec![length], encode_utf16(text)].concat()
}

/// Encodes a `US_VARCHAR`: UTF-16 text with a two-byte length prefix.
pub(super) fn us_varchar(text: &str) -> Vec<u8> {
    let length = u16::try_from(text.encode_utf16().count()).unwrap_or(u16::MAX);
    [length.to_le_bytes().to_vec(), encode_utf16(text)].concat()
}

/// Encodes a token with a two-byte length prefix.
pub(super) fn encode_token(kind: u8, body: &[u8]) -> Vec<u8> {
    let length = u16::try_from(body.len()).unwrap_or(u16::MAX);
    [&[kind][..], &length.to_le_bytes(), body].concat()
}

/// Encodes an ENVCHANGE token, which reports a changed session setting such as the database.
pub(super) fn env_change_token(change_type: u8, new: &str, old: &str) -> Vec<u8> {
    encode_token(
        0xe3,
        &[vec![change_type], b_varchar(new), b_varchar(old)].concat(),
    )
}

pub(super) fn error_token(number: u32, class: u8, message: &str) -> Vec<u8> {
    let numbers = [&number.to_le_bytes()[..], &[1, class]].concat();
    encode_token(
        0xaa,
        &[
            numbers,
            us_varchar(message),
            b_varchar("test"),
            b_varchar(""),
            vec![0; 4],
        ]
        .concat(),
    )
}

/// Encodes a DONE (0xfd), DONEPROC (0xfe) or DONEINPROC (0xff) token.
pub(super) fn done_token(kind: u8, status: u16, rows: u64) -> Vec<u8> {
    [
        &[kind][..],
        &status.to_le_bytes(),
        &[0xc1, 0],
        &rows.to_le_bytes(),
    ]
    .concat()
}
