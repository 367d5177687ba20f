//! Message framing: one or more packets of the same type, the last of which is flagged (MS-TDS,
//! section 2.2.3).

use std::io;

use bytes::{BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::reader::ByteReader;

pub(super) const TABULAR_RESULT: u8 = 0x04;
pub(super) const LOGIN7: u8 = 0x10;
pub(super) const PRELOGIN: u8 = 0x12;

/// Size of a packet header, in bytes: type, status, length (2), SPID (2), packet ID and window.
pub(super) const HEADER_LEN: usize = 8;
/// Maximum packet size, in bytes, until the login has negotiated another.
const MAX_PACKET_LEN: usize = 4_096;
const END_OF_MESSAGE: u8 = 1;
const FEATURE_TERMINATOR: u8 = 0xff;

/// A received message, with its packet headers.
#[derive(Debug, Clone)]
pub(super) struct TdsMessage {
    pub(super) packet_type: u8,
    packets: BytesMut,
}

impl TdsMessage {
    /// Reads exactly one message. Fails if it exceeds `max_len` bytes, including headers.
    pub(super) async fn read(
        stream: &mut (impl AsyncRead + Unpin),
        max_len: usize,
    ) -> io::Result<Self> {
        let mut packets = BytesMut::new();
        loop {
            let mut header = [0; HEADER_LEN];
            stream.read_exact(&mut header).await?;

            let [packet_type, status, high, low, ..] = header;
            let length = usize::from(u16::from_be_bytes([high, low]));
            let start = packets.len();
            if length < HEADER_LEN || packets.first().is_some_and(|first| *first != packet_type) {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "malformed login packet",
                ));
            }
            if start + length > max_len {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "login message is too large",
                ));
            }

            packets.extend_from_slice(&header);
            packets.resize(start + length, 0);
            stream
                .read_exact(&mut packets[start + HEADER_LEN..])
                .await?;

            if status & END_OF_MESSAGE != 0 {
                return Ok(Self {
                    packet_type,
                    packets,
                });
            }
        }
    }

    /// Returns the concatenated payloads.
    pub(super) fn body(&self) -> Vec<u8> {
        self.payloads()
            .flat_map(|(_, payload)| payload.iter().copied())
            .collect()
    }

    /// Overwrites bytes at an offset in the [body](Self::body), across packet boundaries.
    pub(super) fn patch(&mut self, offset: usize, bytes: &[u8]) {
        let positions = self
            .payloads()
            .flat_map(|(start, payload)| start..start + payload.len());
        let positions: Vec<_> = positions.skip(offset).take(bytes.len()).collect();
        for (position, byte) in positions.into_iter().zip(bytes) {
            self.packets[position] = *byte;
        }
    }

    pub(super) fn into_packets(self) -> Bytes {
        self.packets.freeze()
    }

    /// Returns each packet's payload and its offset.
    fn payloads(&self) -> impl Iterator<Item = (usize, &[u8])> {
        let mut offset = 0;
        std::iter::from_fn(move || {
            let header = self.packets.get(offset..offset + HEADER_LEN)?;
            let length = usize::from(u16::from_be_bytes([header[2], header[3]]));
            let start = offset + HEADER_LEN;
            offset += length;
            Some((start, self.packets.get(start..offset)?))
        })
    }
}

/// Encodes a message, split into packets as needed.
pub(super) fn encode(packet_type: u8, body: &[u8]) -> Bytes {
    let mut message = BytesMut::with_capacity(body.len() + HEADER_LEN);
    let mut parts = body.chunks(MAX_PACKET_LEN - HEADER_LEN).peekable();
    for packet_id in 1.. {
        let part = parts.next().unwrap_or_default();
        let is_last = parts.peek().is_none();

        message.put_u8(packet_type);
        message.put_u8(if is_last { END_OF_MESSAGE } else { 0 });
        message.put_u16(u16::try_from(part.len() + HEADER_LEN).unwrap_or(u16::MAX));
        message.put_u16(0);
        message.put_u8(packet_id);
        message.put_u8(0);
        message.extend_from_slice(part);

        if is_last {
            break;
        }
    }

    message.freeze()
}

/// Encodes a string as UTF-16LE.
pub(super) fn encode_utf16(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

pub(super) fn decode_utf16(bytes: &[u8]) -> String {
    String::from_utf16le_lossy(bytes)
}

impl ByteReader<'_> {
    /// Reads a `US_VARCHAR`: a 16-bit number of UTF-16 code units, and the text.
    pub(super) fn read_utf16_string(&mut self) -> Option<String> {
        let length = self.read_u16_le()?;
        Some(decode_utf16(self.read_bytes(length * 2)?))
    }

    /// Reads a list of feature extensions, or of their acknowledgments, up to and including its
    /// terminator. Returns the features' IDs.
    pub(super) fn read_feature_ids(&mut self) -> Option<Vec<u8>> {
        let mut ids = Vec::new();
        loop {
            match self.read_u8()? {
                FEATURE_TERMINATOR => return Some(ids),
                id => ids.push(id),
            }
            let length = self.read_u32_le()?;
            self.read_bytes(length)?;
        }
    }
}
