//! What a client is told when it gets no session.

use bytes::Bytes;

use super::packet::{self, wide};
use crate::rejection::{Rejection, RejectionKind};

/// The longest message of an error, UTF-16 units. Clients read longer ones, people do not.
const TEXT_MAX: usize = 1_000;

/// A whole answer to a login or to what comes before it. `is_long`: the client speaks version 7.2 or later.
pub(super) fn encode_rejection(rejection: &Rejection, is_long: bool) -> Bytes {
    // Numbers by which drivers decide whether to try again.
    let (number, class) = match rejection.kind {
        RejectionKind::InvalidToken | RejectionKind::Forbidden => (18_456_u32, 14),
        // A limit has been reached.
        RejectionKind::Overloaded => (10_928, 16),
        // The login is malformed.
        RejectionKind::Protocol => (17_832, 20),
        // The database is not there at the moment.
        RejectionKind::Unavailable => (40_613, 17),
    };
    let text: String = rejection.full_message().chars().take(TEXT_MAX / 2).collect();
    let counted = |text: &str| (text.encode_utf16().count(), wide(text));
    let ((length, text), (name_length, name)) = (counted(&text), counted("warren"));
    let mut error = Vec::from(number.to_le_bytes());
    // A state, which has no meaning here.
    error.extend([1, class]);
    error.extend(u16::try_from(length).unwrap_or(u16::MAX).to_le_bytes());
    error.extend(text);
    error.push(u8::try_from(name_length).unwrap_or(u8::MAX));
    error.extend(name);
    // No procedure, no line, and then the end, with an error and without rows.
    let (rest, done) = if is_long { (5, 12) } else { (3, 8) };
    error.extend(&[0; 5][..rest]);
    let mut end = [0; 12];
    end[0] = 2;
    let length = u16::try_from(error.len()).unwrap_or(u16::MAX).to_le_bytes();
    packet::write(packet::ANSWER, &[&[0xaa][..], &length, &error, &[0xfd], &end[..done]].concat())
}
