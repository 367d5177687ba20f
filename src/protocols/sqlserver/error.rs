//! Encodes a rejection as `ERROR` and `DONE` tokens (MS-TDS, section 2.2.7).

use bytes::Bytes;

use super::packet::{self, wide};
use crate::rejection::{Rejection, RejectionKind};

/// Maximum length of an error message, in UTF-16 code units.
const TEXT_MAX: usize = 1_000;

/// Encodes a complete response message. `is_tds72` is whether the client uses TDS 7.2 or later.
pub(super) fn encode_rejection(rejection: &Rejection, is_long: bool) -> Bytes {
    // Drivers decide whether to retry by the error number.
    let (number, class) = match rejection.kind {
        RejectionKind::InvalidToken | RejectionKind::Forbidden => (18_456_u32, 14),
        // A resource limit has been reached.
        RejectionKind::Overloaded => (10_928, 16),
        // The login packet is invalid.
        RejectionKind::Protocol => (17_832, 20),
        // The database is not currently available.
        RejectionKind::Unavailable => (40_613, 17),
    };
    let text: String = rejection.full_message().chars().take(TEXT_MAX / 2).collect();
    let counted = |text: &str| (text.encode_utf16().count(), wide(text));
    let ((length, text), (name_length, name)) = (counted(&text), counted("warren"));
    let mut error = Vec::from(number.to_le_bytes());
    // The state is arbitrary.
    error.extend([1, class]);
    error.extend(u16::try_from(length).unwrap_or(u16::MAX).to_le_bytes());
    error.extend(text);
    error.push(u8::try_from(name_length).unwrap_or(u8::MAX));
    error.extend(name);
    // An empty procedure name and line 0, then a `DONE` token with the error flag and no rows.
    let (rest, done) = if is_long { (5, 12) } else { (3, 8) };
    error.extend(&[0; 5][..rest]);
    let mut end = [0; 12];
    end[0] = 2;
    let length = u16::try_from(error.len()).unwrap_or(u16::MAX).to_le_bytes();
    packet::write(packet::ANSWER, &[&[0xaa][..], &length, &error, &[0xfd], &end[..done]].concat())
}
