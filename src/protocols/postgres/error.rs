//! Encodes a rejection as an `ErrorResponse` message. The codes are from the PostgreSQL manual, appendix A.

use bytes::Bytes;

use super::message;
use crate::rejection::{Rejection, RejectionKind};

pub(super) fn encode_rejection(rejection: &Rejection) -> Bytes {
    let sqlstate = match rejection.kind {
        RejectionKind::InvalidToken => "28P01",
        RejectionKind::Forbidden => "28000",
        RejectionKind::Protocol => "08P01",
        RejectionKind::Overloaded => "53300",
        RejectionKind::Unavailable => "57P03",
    };
    // `V` is the severity that is never localized.
    let mut fields = vec![(b'S', "FATAL"), (b'V', "FATAL"), (b'C', sqlstate), (b'M', &rejection.message)];
    if !rejection.detail.is_empty() {
        fields.push((b'D', &rejection.detail));
    }
    let mut body = Vec::new();
    for (field_type, text) in fields {
        body.push(field_type);
        body.extend(text.bytes().filter(|byte| *byte != 0));
        body.push(0);
    }
    body.push(0);
    message::encode(b'E', &[&body])
}
