//! Encodes a rejection as `ERROR` and `DONE` tokens (MS-TDS, section 2.2.7).

use bytes::Bytes;

use super::packet::{self, encode_utf16};
use crate::rejection::{MAX_MESSAGE_LEN, Rejection, RejectionKind};

/// Encodes a complete response message. `is_tds72` is whether the client uses TDS 7.2 or later.
pub(super) fn encode_rejection(rejection: &Rejection, is_tds72: bool) -> Bytes {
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

    let text = encode_utf16(&rejection.full_message(MAX_MESSAGE_LEN));
    let mut error = Vec::from(number.to_le_bytes());
    // The state is arbitrary.
    error.extend([1, class]);
    error.extend(
        u16::try_from(text.len() / 2)
            .unwrap_or(u16::MAX)
            .to_le_bytes(),
    );
    error.extend(text);

    // The server's name, after its length.
    error.push(6);
    error.extend(encode_utf16("warren"));

    // An empty procedure name and line 0, then a `DONE` token with the error flag and no rows.
    let (trailer_len, done_len) = if is_tds72 { (5, 12) } else { (3, 8) };
    error.extend(&[0; 5][..trailer_len]);
    let mut done_token = [0; 12];
    done_token[0] = 2;

    let length = u16::try_from(error.len()).unwrap_or(u16::MAX).to_le_bytes();
    packet::encode(
        packet::TABULAR_RESULT,
        &[
            &[0xaa][..],
            &length,
            &error,
            &[0xfd],
            &done_token[..done_len],
        ]
        .concat(),
    )
}
