//! gRPC message framing ("gRPC over HTTP2", Length-Prefixed-Message) and the admin API's size
//! limits.

use prost::{Message, bytes::Bytes};
use warren_problem::Problem;

/// Maximum request size in bytes. A config with a thousand resources fits.
pub(crate) const MAX_REQUEST_BYTES: usize = 4 << 20;
/// Maximum size in bytes of a response that is buffered for forwarding or transcoding.
pub(crate) const MAX_RESPONSE_BYTES: usize = 16 << 20;
/// Size in bytes of the compression flag and the length that precede a message.
pub(crate) const FRAME_HEADER_BYTES: usize = 5;

/// Encodes `message` as one uncompressed gRPC frame.
pub(crate) fn encode_frame(message: &impl Message) -> Bytes {
    let message = message.encode_to_vec();
    let length = u32::try_from(message.len())
        .unwrap_or(u32::MAX)
        .to_be_bytes();
    [&[0], &length[..], &message].concat().into()
}

/// The error for a request body that is truncated or too large.
pub(crate) fn unreadable_body_error() -> Problem {
    Problem::invalid(format!(
        "request body is incomplete or larger than {} MiB",
        MAX_REQUEST_BYTES >> 20
    ))
}
