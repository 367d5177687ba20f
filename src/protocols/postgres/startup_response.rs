//! Inspects a server's messages from the end of authentication to the first `ReadyForQuery`.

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

/// Returns whether the server has sent `ReadyForQuery` or an `ErrorResponse`. `received` holds all
/// bytes that it has sent since the login began.
pub fn has_startup_ended(received: &[u8]) -> bool {
    messages(received).any(|(message_type, _)| matches!(message_type, b'E' | b'Z'))
}
