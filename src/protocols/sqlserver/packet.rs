//! Message framing: one or more packets of the same type, the last of which is flagged (MS-TDS, section
//! 2.2.3).

use std::io;

use bytes::{BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt};

pub(super) const ANSWER: u8 = 0x04;
pub(super) const LOGIN: u8 = 0x10;
pub(super) const PRELOGIN: u8 = 0x12;

/// Size of a packet header, in bytes: type, status, length (2), SPID (2), packet ID and window.
pub(super) const HEADER: usize = 8;
/// Maximum packet size, in bytes, until the login has negotiated another.
const PACKET_MAX: usize = 4_096;
const LAST: u8 = 1;

/// A received message, with its packet headers.
#[derive(Debug, Clone)]
pub(super) struct Message {
    pub(super) kind: u8,
    packets: BytesMut,
}

impl Message {
    /// Reads exactly one message. Fails if it exceeds `max_len` bytes, including headers.
    pub(super) async fn read(stream: &mut (impl AsyncRead + Unpin), max: usize) -> io::Result<Self> {
        let odd = |what| io::Error::new(io::ErrorKind::InvalidData, what);
        let mut packets = BytesMut::new();
        loop {
            let mut header = [0; HEADER];
            stream.read_exact(&mut header).await?;
            let [kind, status, high, low, ..] = header;
            let length = usize::from(u16::from_be_bytes([high, low]));
            let begun = packets.len();
            if length < HEADER || packets.first().is_some_and(|first| *first != kind) {
                return Err(odd("malformed login packet"));
            }
            if begun + length > max {
                return Err(odd("login message is too large"));
            }
            packets.extend_from_slice(&header);
            packets.resize(begun + length, 0);
            stream.read_exact(&mut packets[begun + HEADER..]).await?;
            if status & LAST != 0 {
                return Ok(Self { kind, packets });
            }
        }
    }

    /// Returns the concatenated payloads.
    pub(super) fn body(&self) -> Vec<u8> {
        self.payloads().flat_map(|(_, payload)| payload.iter().copied()).collect()
    }

    /// Overwrites bytes at an offset in the [body](Self::body), across packet boundaries.
    pub(super) fn patch(&mut self, at: usize, bytes: &[u8]) {
        let places = self.payloads().flat_map(|(from, payload)| from..from + payload.len());
        let places: Vec<_> = places.skip(at).take(bytes.len()).collect();
        for (place, byte) in places.into_iter().zip(bytes) {
            self.packets[place] = *byte;
        }
    }

    pub(super) fn into_packets(self) -> Bytes {
        self.packets.freeze()
    }

    /// Returns each packet's payload and its offset.
    fn payloads(&self) -> impl Iterator<Item = (usize, &[u8])> {
        let mut at = 0;
        std::iter::from_fn(move || {
            let header = self.packets.get(at..at + HEADER)?;
            let length = usize::from(u16::from_be_bytes([header[2], header[3]]));
            let from = at + HEADER;
            at += length;
            Some((from, self.packets.get(from..at)?))
        })
    }
}

/// Encodes a message, split into packets as needed.
pub(super) fn write(kind: u8, body: &[u8]) -> Bytes {
    let mut message = BytesMut::with_capacity(body.len() + HEADER);
    let mut parts = body.chunks(PACKET_MAX - HEADER).peekable();
    for number in 1.. {
        let part = parts.next().unwrap_or_default();
        message.put_u8(kind);
        message.put_u8(if parts.peek().is_none() { LAST } else { 0 });
        message.put_u16(u16::try_from(part.len() + HEADER).unwrap_or(u16::MAX));
        message.put_u16(0);
        message.put_u8(number);
        message.put_u8(0);
        message.extend_from_slice(part);
        if parts.peek().is_none() {
            break;
        }
    }
    message.freeze()
}

/// Encodes a string as UTF-16LE.
pub(super) fn wide(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

pub(super) fn narrow(wide: &[u8]) -> String {
    let units = wide.chunks_exact(2).map(|pair| u16::from_le_bytes([pair[0], pair[1]]));
    char::decode_utf16(units).map(|read| read.unwrap_or(char::REPLACEMENT_CHARACTER)).collect()
}
