//! Encodes a rejection as `ERROR` and `DONE` tokens (MS-TDS, section 2.2.7).

use bytes::{BufMut, Bytes};

use super::{
    login_response::{DONE, ERROR, LOGIN_FAILED},
    packet::{self, encode_utf16},
};
use crate::rejection::{MAX_MESSAGE_LEN, Rejection, RejectionKind};

// Error numbers, by which drivers decide whether to retry.
const RESOURCE_LIMIT_REACHED: u32 = 10_928;
const INVALID_LOGIN_PACKET: u32 = 17_832;
const DATABASE_UNAVAILABLE: u32 = 40_613;

/// An error's state is arbitrary.
const ERROR_STATE: u8 = 1;
const SERVER_NAME: &str = "warren";
/// The status flag of a `DONE` token that follows an error.
const DONE_ERROR: u16 = 2;

/// Encodes a complete response message. `is_tds72` is whether the client uses TDS 7.2 or later.
pub(super) fn encode_rejection(rejection: &Rejection, is_tds72: bool) -> Bytes {
    let mut tokens = Vec::new();
    put_error_token(&mut tokens, rejection, is_tds72);
    put_done_token(&mut tokens, is_tds72);
    packet::encode(packet::TABULAR_RESULT, &tokens)
}

fn put_error_token(out: &mut Vec<u8>, rejection: &Rejection, is_tds72: bool) {
    let (number, class) = match rejection.kind {
        RejectionKind::InvalidToken | RejectionKind::Forbidden => (LOGIN_FAILED, 14),
        RejectionKind::Overloaded => (RESOURCE_LIMIT_REACHED, 16),
        RejectionKind::Protocol => (INVALID_LOGIN_PACKET, 20),
        RejectionKind::Unavailable => (DATABASE_UNAVAILABLE, 17),
    };
    let text = encode_utf16(&rejection.full_message(MAX_MESSAGE_LEN));
    let line_number_len = if is_tds72 { 4 } else { 2 };

    let mut body = Vec::new();
    body.put_u32_le(number);
    body.put_u8(ERROR_STATE);
    body.put_u8(class);
    body.put_u16_le(u16::try_from(text.len() / 2).unwrap_or(u16::MAX));
    body.put_slice(&text);
    body.put_u8(SERVER_NAME.len() as u8);
    body.put_slice(&encode_utf16(SERVER_NAME));
    body.put_u8(0); // An empty procedure name.
    body.put_bytes(0, line_number_len);

    out.put_u8(ERROR);
    out.put_u16_le(u16::try_from(body.len()).unwrap_or(u16::MAX));
    out.put_slice(&body);
}

fn put_done_token(out: &mut Vec<u8>, is_tds72: bool) {
    let row_count_len = if is_tds72 { 8 } else { 4 };

    out.put_u8(DONE);
    out.put_u16_le(DONE_ERROR);
    out.put_u16_le(0); // No current command.
    out.put_bytes(0, row_count_len);
}
