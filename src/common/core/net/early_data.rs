//! Recognizes a caller's first bytes.

/// Returns whether all that a client has sent may go to a second server, because it is at most the
/// opening of a handshake: an SSH identification, a TLS `ClientHello` without early data (RFC 8446,
/// section 5.1), or a PostgreSQL `SSLRequest`, `GSSENCRequest` or `StartupMessage`.
pub fn is_replayable(bytes: &[u8]) -> bool {
    match *bytes {
        [] | [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f | 0x30] => true,
        [0x16, 3, _, high, low, 1, ..] => bytes.len() == 5 + decode_length(high, low),
        [0, 0, high, low, 0, 3, 0, _, .., 0, 0] => {
            bytes.len() == decode_length(high, low) && bytes.windows(5).any(|key| key == b"user\0")
        }
        _ => is_ssh_identification(bytes),
    }
}

fn decode_length(high: u8, low: u8) -> usize {
    usize::from(u16::from_be_bytes([high, low]))
}

/// Whether the bytes are exactly an SSH identification line (RFC 4253, section 4.2). A client may
/// send it before the server's greeting, and it has no effect on the server.
pub fn is_ssh_identification(bytes: &[u8]) -> bool {
    const MAX_LEN: usize = 255;
    let has_version = bytes.starts_with(b"SSH-2.0-") || bytes.starts_with(b"SSH-1.99-");
    has_version
        && bytes.len() <= MAX_LEN
        && bytes.iter().position(|byte| *byte == b'\n') == Some(bytes.len() - 1)
}
