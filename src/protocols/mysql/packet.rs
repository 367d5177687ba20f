//! Packet framing: a three-byte payload length, a sequence ID and the payload (MySQL protocol
//! documentation, "MySQL Packets").

use std::io;

use bytes::{BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::reader::ByteReader;

/// Size of a packet's header, in bytes.
pub(super) const HEADER_LEN: usize = 4;

// The first byte of an `OK_Packet`, an `EOF_Packet` and an `ERR_Packet`.
pub(super) const OK_MARKER: u8 = 0x00;
pub(super) const EOF_MARKER: u8 = 0xfe;
pub(super) const ERR_MARKER: u8 = 0xff;

/// Returns the length of the payload that follows `header`.
pub(super) fn payload_len(header: &[u8; HEADER_LEN]) -> usize {
    let [a, b, c, _] = *header;
    u32::from_le_bytes([a, b, c, 0]) as usize
}

/// Reads exactly one packet and returns its sequence ID and payload.
///
/// # Errors
///
/// Fails on an I/O error, or if the payload exceeds `max_len` bytes.
pub async fn read(
    stream: &mut (impl AsyncRead + Unpin),
    max_len: usize,
) -> io::Result<(u8, Bytes)> {
    let mut header = [0; HEADER_LEN];
    stream.read_exact(&mut header).await?;
    let [.., sequence_id] = header;
    let length = payload_len(&header);
    if length > max_len {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "login packet is too large",
        ));
    }
    let mut payload = vec![0; length];
    stream.read_exact(&mut payload).await?;
    Ok((sequence_id, payload.into()))
}

/// Removes the first packet from `buffer` and returns its payload, or `None` if the packet is
/// incomplete.
pub fn take_first_payload(buffer: &mut BytesMut) -> Option<Bytes> {
    let length = HEADER_LEN + payload_len(buffer.first_chunk()?);
    (buffer.len() >= length).then(|| buffer.split_to(length).freeze().slice(HEADER_LEN..))
}

/// Encodes a packet. The payload must be shorter than 16 MiB.
pub fn encode(sequence_id: u8, payload: &[u8]) -> Bytes {
    let mut packet = BytesMut::with_capacity(payload.len() + HEADER_LEN);
    packet.put_uint_le(u64::try_from(payload.len()).unwrap_or_default(), 3);
    packet.put_u8(sequence_id);
    packet.extend_from_slice(payload);
    packet.freeze()
}

impl<'a> ByteReader<'a> {
    /// Reads a length-encoded string.
    pub(super) fn read_lenenc_string(&mut self) -> Option<&'a [u8]> {
        let length = match self.read_u8()? {
            short @ 0..=250 => usize::from(short),
            252 => self.read_u16_le()?,
            // Longer strings do not fit into a login packet.
            _ => return None,
        };
        self.read_bytes(length)
    }
}

/// Encodes up to 65,535 bytes as a length-encoded string.
pub(super) fn encode_lenenc_string(bytes: &[u8]) -> Vec<u8> {
    let length = match u8::try_from(bytes.len()) {
        Ok(short @ 0..=250) => vec![short],
        _ => [
            &[252][..],
            &u16::try_from(bytes.len()).unwrap_or(u16::MAX).to_le_bytes(),
        ]
        .concat(),
    };
    [&length, bytes].concat()
}
