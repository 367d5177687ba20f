//! Inspects a server's messages from the end of authentication to the first `ReadyForQuery`.

use super::message::error_field;

/// The state of a session's startup phase.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartupStatus {
    Incomplete,
    /// The server has sent `ReadyForQuery`.
    Ready,
    /// The server has sent an `ErrorResponse` with this SQLSTATE.
    Rejected(String),
}

/// Returns the process ID and secret key from the `BackendKeyData` message among the server's first
/// messages. A `CancelRequest` repeats these bytes after its length and request code.
pub fn find_cancel_key(received: &[u8]) -> Option<&[u8]> {
    let (_, body) = messages(received).find(|(message_type, _)| *message_type == b'K')?;
    (8..=260).contains(&body.len()).then_some(body)
}

/// Returns the type and body of each message, up to the first that is incomplete or malformed.
fn messages(mut received: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let ([message_type, length @ ..], rest) = received.split_first_chunk::<5>()?;
        let length = usize::try_from(u32::from_be_bytes(*length)).ok()?;
        let (body, rest) = rest.split_at_checked(length.checked_sub(4)?)?;
        received = rest;
        Some((*message_type, body))
    })
}

impl StartupStatus {
    /// Determines the state from all bytes that the server has sent since the login began.
    pub fn parse(received: &[u8]) -> Self {
        for (message_type, body) in messages(received) {
            match message_type {
                b'E' => return Self::Rejected(error_field(body, b'C')),
                b'Z' => return Self::Ready,
                _ => {}
            }
        }
        Self::Incomplete
    }
}
