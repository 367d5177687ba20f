//! The WebSocket wrapping (RFC 6455), as much of it as a tunnel needs: binary messages, ping, pong, close.
//!
//! The payloads form one byte stream. Message boundaries have no meaning, so payload is given out as it
//! arrives and never collected. Inside TLS, masking has no use: the client sets the mask bit, as proxies
//! expect, with a key of zero, which leaves the bytes unchanged. The decoder accepts any key of a peer.

use aws_lc_rs::digest;
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::{BufMut, BytesMut};
use hyper::header::HeaderValue;

use crate::machine::Role;

mod decode;
#[cfg(test)]
mod tests;

pub use decode::{Decoder, Item};

/// Longest message accepted, bytes.
pub const MESSAGE_MAX: u64 = 1 << 20;
/// Longest payload of a ping, pong or close, bytes.
pub const CONTROL_MAX: usize = 125;
/// Longest frame header, bytes.
pub const HEADER_MAX: usize = 14;

/// Which side encodes or decodes: a client masks its frames, a server does not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    Client,
    Server,
}

impl From<Role> for Side {
    fn from(role: Role) -> Self {
        match role {
            Role::Gateway => Self::Server,
            Role::Agent => Self::Client,
        }
    }
}

/// Kind of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Opcode {
    Continuation = 0,
    Binary = 2,
    Close = 8,
    Ping = 9,
    Pong = 10,
}

/// Why bytes are not WebSocket frames that a tunnel may carry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WebSocketError {
    #[error("unsupported opcode {0}")]
    Opcode(u8),
    #[error("reserved bits {0:#04x} are set")]
    Reserved(u8),
    #[error("client frame is not masked")]
    NotMasked,
    #[error("server frame is masked")]
    Masked,
    #[error("message exceeds the limit of {MESSAGE_MAX} bytes")]
    TooLong,
    #[error("payload length {0} is not minimally encoded")]
    LengthForm(u64),
    #[error("control frame of {0} bytes exceeds the limit of {CONTROL_MAX}")]
    ControlTooLong(u64),
    #[error("fragmented control frame")]
    ControlFragmented,
    #[error("unexpected continuation frame")]
    NothingToContinue,
    #[error("new message started before the previous one was complete")]
    MessageInside,
}

/// Appends the header of an unfragmented frame whose `len` bytes of payload follow.
pub fn encode_header(side: Side, opcode: Opcode, len: usize, out: &mut BytesMut) {
    let mask_bit = if side == Side::Client { 0x80 } else { 0 };
    out.put_u8(0x80 | opcode as u8);
    match len {
        0..=125 => out.put_u8(mask_bit | len as u8),
        126..=0xffff => {
            out.put_u8(mask_bit | 126);
            out.put_u16(len as u16);
        }
        _ => {
            out.put_u8(mask_bit | 127);
            out.put_u64(len as u64);
        }
    }
    if side == Side::Client {
        out.put_u32(0);
    }
}

/// The `sec-websocket-accept` that answers a `sec-websocket-key`.
pub fn accept_key(key: &[u8]) -> HeaderValue {
    const GUID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
    let mut context = digest::Context::new(&digest::SHA1_FOR_LEGACY_USE_ONLY);
    context.update(key);
    context.update(GUID);
    HeaderValue::try_from(BASE64_STANDARD.encode(context.finish()))
        .expect("base64 is always a valid header value")
}
