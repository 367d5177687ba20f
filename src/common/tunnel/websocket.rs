//! The subset of WebSocket framing (RFC 6455, section 5) that a tunnel needs: binary messages,
//! ping, pong and close.
//!
//! The payloads form one byte stream. Message boundaries have no meaning, so payload is returned as
//! it arrives. Masking is pointless inside TLS: the client sets the mask bit, as proxies expect,
//! but uses a key of zero, which leaves the bytes unchanged. The decoder accepts any key.

use aws_lc_rs::digest;
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::{BufMut, BytesMut};
use hyper::header::HeaderValue;

mod decode;
#[cfg(test)]
mod tests;

pub use decode::{WebSocketDecoder, WebSocketItem};

/// Maximum length of a message, in bytes.
pub const MAX_MESSAGE_LEN: u64 = 1 << 20;
/// Maximum payload of a ping, pong or close, in bytes (RFC 6455, section 5.5).
pub const MAX_CONTROL_LEN: usize = 125;

// The fields of a header's first byte (RFC 6455, section 5.2).
const FIN_BIT: u8 = 0x80;
const RESERVED_BITS: u8 = 0x70;
const OPCODE_BITS: u8 = 0x0f;
// The fields of its second byte.
const MASK_BIT: u8 = 0x80;
const LENGTH_BITS: u8 = 0x7f;
// The values of the length field that announce a 16-bit or 64-bit length.
const LENGTH_16: u8 = 126;
const LENGTH_64: u8 = 127;

/// The WebSocket role. A client masks its frames, and a server does not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WebSocketSide {
    Client,
    Server,
}

/// The supported frame opcodes (RFC 6455, section 5.2).
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::FromRepr)]
#[repr(u8)]
pub enum Opcode {
    Continuation = 0,
    Binary = 2,
    Close = 8,
    Ping = 9,
    Pong = 10,
}

/// A WebSocket frame that is malformed or that tunnels do not support.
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
    #[error("message exceeds the limit of {MAX_MESSAGE_LEN} bytes")]
    TooLong,
    #[error("payload length {0} is not minimally encoded")]
    NonMinimalLength(u64),
    #[error("control frame of {0} bytes exceeds the limit of {MAX_CONTROL_LEN}")]
    ControlTooLong(u64),
    #[error("fragmented control frame")]
    ControlFragmented,
    #[error("unexpected continuation frame")]
    UnexpectedContinuation,
    #[error("new message started before the previous one was complete")]
    InterleavedMessage,
}

/// Appends the header of an unfragmented frame with `len` bytes of payload.
pub fn encode_header(side: WebSocketSide, opcode: Opcode, len: usize, out: &mut BytesMut) {
    let mask_bit = if side == WebSocketSide::Client {
        MASK_BIT
    } else {
        0
    };

    out.put_u8(FIN_BIT | opcode as u8);
    match len {
        0..=125 => out.put_u8(mask_bit | len as u8),
        126..=0xffff => {
            out.put_u8(mask_bit | LENGTH_16);
            out.put_u16(len as u16);
        }
        _ => {
            out.put_u8(mask_bit | LENGTH_64);
            out.put_u64(len as u64);
        }
    }

    // A client must send a masking key. A key of zeros leaves the payload as it is.
    if side == WebSocketSide::Client {
        out.put_u32(0);
    }
}

/// Computes `Sec-WebSocket-Accept` from `Sec-WebSocket-Key` (RFC 6455, section 4.2.2).
pub fn accept_key(key: &[u8]) -> HeaderValue {
    const GUID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
    let mut context = digest::Context::new(&digest::SHA1_FOR_LEGACY_USE_ONLY);
    context.update(key);
    context.update(GUID);
    HeaderValue::try_from(BASE64_STANDARD.encode(context.finish()))
        .expect("base64 is always a valid header value")
}
