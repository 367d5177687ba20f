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
    encode_fatal(sqlstate, &rejection.full_message(MAX_MESSAGE_LEN))
}

/// Encodes `admin_shutdown`, after which connection pools discard the connection.
pub(super) fn encode_shutdown_error(message: &str) -> Bytes {
    let rejection = Rejection::new(RejectionKind::Unavailable, message);
    encode_fatal("57P01", &rejection.full_message(MAX_MESSAGE_LEN))
}

pub(super) fn encode_fatal(sqlstate: &str, text: &str) -> Bytes {
    // `V` is the severity that is never localized.
    let fields = format!("SFATAL\0VFATAL\0C{sqlstate}\0M{text}\0\0");
    message::encode(b'E', &[fields.as_bytes()])
}

/// Encodes a `NoticeResponse`, which interactive clients print and drivers log.
pub(super) fn encode_notice(text: &str) -> Bytes {
    let fields = format!("SNOTICE\0VNOTICE\0C00000\0M{text}\0\0");
    message::encode(b'N', &[fields.as_bytes()])
}
