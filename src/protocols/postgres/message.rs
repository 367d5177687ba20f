//! Message framing after the first packet: a type byte, a length that includes itself, and a body
//! (PostgreSQL manual, "Message Formats").

use std::io;

use bytes::{BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt};

// The codes of the server's authentication messages.
pub(super) const AUTH_OK: u32 = 0;
pub(super) const AUTH_CLEARTEXT_PASSWORD: u32 = 3;
pub(super) const AUTH_MD5_PASSWORD: u32 = 5;
pub(super) const AUTH_SASL: u32 = 10;
pub(super) const AUTH_SASL_CONTINUE: u32 = 11;
pub(super) const AUTH_SASL_FINAL: u32 = 12;

/// Reads exactly one message and returns its type and body. Fails if the body exceeds `max_len`
/// bytes.
pub(super) async fn read(
    stream: &mut (impl AsyncRead + Unpin),
    max_len: usize,
) -> io::Result<(u8, Bytes)> {
    let message_type = stream.read_u8().await?;
    let length = usize::try_from(stream.read_u32().await?).unwrap_or(usize::MAX);
    let length = length.checked_sub(4).filter(|length| *length <= max_len);
    let length = length.ok_or_else(|| {
        io::Error::new(
            io::ErrorKind::InvalidData,
            "invalid message length during login",
        )
    })?;
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await?;
    Ok((message_type, body.into()))
}

/// Encodes a message whose body is the concatenation of `parts`.
pub(super) fn encode(message_type: u8, parts: &[&[u8]]) -> Bytes {
    let length = parts.iter().map(|part| part.len()).sum::<usize>();
    let mut message = BytesMut::with_capacity(length + 5);
    message.put_u8(message_type);
    message.put_u32(u32::try_from(length + 4).unwrap_or(u32::MAX));
    parts
        .iter()
        .for_each(|part| message.extend_from_slice(part));
    message.freeze()
}

/// Returns a field of an `ErrorResponse` body, or an empty string if it is absent.
pub(super) fn error_field(error: &[u8], field_type: u8) -> String {
    let mut fields = error.split(|byte| *byte == 0);
    let found = fields.find_map(|field| field.strip_prefix(&[field_type]));
    found
        .map(|text| String::from_utf8_lossy(text).into_owned())
        .unwrap_or_default()
}
