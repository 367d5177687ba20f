//! Encodes a rejection as an `ErrorResponse` message. The codes are from the PostgreSQL manual,
//! appendix A.

use bytes::Bytes;

use super::message;
use crate::rejection::{MAX_MESSAGE_LEN, Rejection, RejectionKind};

pub(super) fn encode_rejection(rejection: &Rejection) -> Bytes {
    let sqlstate = match rejection.kind {
        RejectionKind::InvalidToken => "28P01",
        RejectionKind::Forbidden => "28000",
        RejectionKind::Protocol => "08P01",
        RejectionKind::Overloaded => "53300",
        RejectionKind::Unavailable => "57P03",
    };
    encode_fatal(sqlstate, rejection)
}

/// Encodes `admin_shutdown`, after which connection pools discard the connection.
pub(super) fn encode_shutdown_error(message: &str) -> Bytes {
    encode_fatal(
        "57P01",
        &Rejection::new(RejectionKind::Unavailable, message),
    )
}

fn encode_fatal(sqlstate: &str, rejection: &Rejection) -> Bytes {
    let text = rejection.full_message(MAX_MESSAGE_LEN);
    // `V` is the severity that is never localized.
    let fields = [
        (b'S', "FATAL"),
        (b'V', "FATAL"),
        (b'C', sqlstate),
        (b'M', text.as_str()),
    ];
    let mut body = Vec::new();
    for (field_type, text) in fields {
        body.push(field_type);
        body.extend(text.bytes());
        body.push(0);
    }
    body.push(0);
    message::encode(b'E', &[&body])
}
