//! A message: one or more packets of a kind, the last of which is marked.

use std::io;

use bytes::{BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt};

pub(super) const ANSWER: u8 = 0x04;
pub(super) const LOGIN: u8 = 0x10;
pub(super) const PRELOGIN: u8 = 0x12;

/// Kind, mark, length of the whole packet (2), connection (2), number, and a byte without a meaning.
pub(super) const HEADER: usize = 8;
/// The longest packet before another length is agreed on, which the answer to the login does.
const PACKET_MAX: usize = 4_096;
const LAST: u8 = 1;

/// A message as it came.
#[derive(Debug, Clone)]
pub(super) struct Message {
    pub(super) kind: u8,
    packets: BytesMut,
}

impl Message {
    /// Reads exactly one message, so that what follows it stays in the stream. One that is longer than `max` is an error.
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

    /// What the packets carry.
    pub(super) fn body(&self) -> Vec<u8> {
        self.payloads().flat_map(|(_, payload)| payload.iter().copied()).collect()
    }

    /// Changes bytes of the [body](Self::body).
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

    /// With the place of each.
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

/// A whole message.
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

/// Text as this protocol has it.
pub(super) fn wide(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

pub(super) fn narrow(wide: &[u8]) -> String {
    let units = wide.chunks_exact(2).map(|pair| u16::from_le_bytes([pair[0], pair[1]]));
    char::decode_utf16(units).map(|read| read.unwrap_or(char::REPLACEMENT_CHARACTER)).collect()
}
