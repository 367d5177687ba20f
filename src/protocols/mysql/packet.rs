//! Packet framing: a three-byte payload length, a sequence ID and the payload (MySQL protocol documentation,
//! "MySQL Packets").

use std::io;

use bytes::{BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::parts::Parts;

/// Reads exactly one packet and returns its sequence ID and payload.
///
/// # Errors
///
/// Fails on an I/O error, or if the payload exceeds `max_len` bytes.
pub async fn read(stream: &mut (impl AsyncRead + Unpin), max: usize) -> io::Result<(u8, Bytes)> {
    let mut head = [0; 4];
    stream.read_exact(&mut head).await?;
    let [a, b, c, number] = head;
    let length = usize::try_from(u32::from_le_bytes([a, b, c, 0])).unwrap_or(usize::MAX);
    if length > max {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "login packet is too large"));
    }
    let mut payload = vec![0; length];
    stream.read_exact(&mut payload).await?;
    Ok((number, payload.into()))
}

/// Removes the first packet from `buffer` and returns its payload, or `None` if the packet is incomplete.
pub fn split(heard: &mut BytesMut) -> Option<Bytes> {
    let [a, b, c, _] = *heard.first_chunk()?;
    let length = usize::try_from(u32::from_le_bytes([a, b, c, 0])).ok()?;
    (heard.len() >= length + 4).then(|| heard.split_to(length + 4).freeze().slice(4..))
}

/// Encodes a packet. The payload must be shorter than 16 MiB.
pub fn write(number: u8, payload: &[u8]) -> Bytes {
    let mut packet = BytesMut::with_capacity(payload.len() + 4);
    packet.put_uint_le(u64::try_from(payload.len()).unwrap_or_default(), 3);
    packet.put_u8(number);
    packet.extend_from_slice(payload);
    packet.freeze()
}

impl<'a> Parts<'a> {
    /// Reads a length-encoded string.
    pub(super) fn counted(&mut self) -> Option<&'a [u8]> {
        let length = match self.byte()? {
            short @ 0..=250 => usize::from(short),
            252 => self.short()?,
            // Longer strings do not fit into a login packet.
            _ => return None,
        };
        self.take(length)
    }
}

/// Encodes up to 65,535 bytes as a length-encoded string.
pub(super) fn count(bytes: &[u8]) -> Vec<u8> {
    let length = match u8::try_from(bytes.len()) {
        Ok(short @ 0..=250) => vec![short],
        _ => [&[252][..], &u16::try_from(bytes.len()).unwrap_or(u16::MAX).to_le_bytes()].concat(),
    };
    [&length, bytes].concat()
}
