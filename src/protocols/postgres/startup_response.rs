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

/// Returns the process ID and secret key from the `BackendKeyData` message among the server's first messages. A
/// `CancelRequest` repeats these bytes after its length and request code.
pub fn find_cancel_key(mut messages: &[u8]) -> Option<&[u8]> {
    loop {
        let ([message_type, length @ ..], rest) = messages.split_first_chunk::<5>()?;
        let length = usize::try_from(u32::from_be_bytes(*length)).ok()?;
        let (body, rest) = rest.split_at_checked(length.checked_sub(4)?)?;
        if *message_type == b'K' {
            return (8..=260).contains(&body.len()).then_some(body);
        }
        messages = rest;
    }
}

impl StartupStatus {
    /// Determines the state from all bytes that the server has sent since the login began.
    pub fn parse(received: &[u8]) -> Self {
        let mut rest = received;
        while let Some(([message_type, length @ ..], after)) = rest.split_first_chunk::<5>() {
            let length = usize::try_from(u32::from_be_bytes(*length)).unwrap_or(usize::MAX);
            let Some((body, next)) = length.checked_sub(4).and_then(|length| after.split_at_checked(length))
            else {
                break;
            };
            match message_type {
                b'E' => return Self::Rejected(error_field(body, b'C')),
                b'Z' => return Self::Ready,
                _ => rest = next,
            }
        }
        Self::Incomplete
    }
}
