//! Converts between rejections and `ERR_Packet` payloads.

use crate::rejection::{Rejection, RejectionKind};

/// Maximum length of an error message, in bytes. Clients truncate longer ones.
const MAX_MESSAGE_LEN: usize = 500;
const ER_CON_COUNT_ERROR: u16 = 1_040;
const ER_HANDSHAKE_ERROR: u16 = 1_043;
const ER_ACCESS_DENIED_ERROR: u16 = 1_045;
const ER_SERVER_SHUTDOWN: u16 = 1_053;

/// Parses the error that a server sends instead of its greeting. Returns `None` for any other
/// payload.
pub fn parse_greeting_error(payload: &[u8]) -> Option<Rejection> {
    let ([0xff, a, b], message) = payload.split_first_chunk()? else {
        return None;
    };
    let is_full = u16::from_le_bytes([*a, *b]) == ER_CON_COUNT_ERROR;
    let kind = if is_full {
        RejectionKind::Overloaded
    } else {
        RejectionKind::Unavailable
    };
    Some(Rejection::new(kind, String::from_utf8_lossy(message)))
}

/// Encodes an error that follows the greeting.
pub(super) fn encode_rejection(rejection: &Rejection) -> Vec<u8> {
    encode(rejection, true)
}

/// Encodes an error that replaces the greeting, and therefore has no SQLSTATE.
pub(super) fn encode_greeting_error(rejection: &Rejection) -> Vec<u8> {
    encode(rejection, false)
}

fn encode(rejection: &Rejection, has_sqlstate: bool) -> Vec<u8> {
    let (code, sqlstate) = match rejection.kind {
        RejectionKind::InvalidToken | RejectionKind::Forbidden => {
            (ER_ACCESS_DENIED_ERROR, "#28000")
        }
        RejectionKind::Overloaded => (ER_CON_COUNT_ERROR, "#08004"),
        RejectionKind::Protocol => (ER_HANDSHAKE_ERROR, "#08S01"),
        RejectionKind::Unavailable => (ER_SERVER_SHUTDOWN, "#08S01"),
    };
    let message = rejection.full_message(MAX_MESSAGE_LEN);
    let sqlstate = if has_sqlstate { sqlstate } else { "" };
    [
        &[0xff][..],
        &code.to_le_bytes(),
        sqlstate.as_bytes(),
        message.as_bytes(),
    ]
    .concat()
}
