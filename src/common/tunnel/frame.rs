//! The frames that the two sides of a tunnel exchange.
//!
//! ```text
//!  0        1        2                 4                                   8
//!  ┌────────┬────────┬─────────────────┬───────────────────────────────────┬──────────────────── ─ ─
//!  │ type   │ flags 0│ reserved 0      │ payload length                    │ session (0 = the tunnel)
//!  └────────┴────────┴─────────────────┴───────────────────────────────────┴──────────────────── ─ ─
//! ```
//! The header is 16 bytes, big-endian, and is followed by the payload. Frames form a byte stream,
//! so one WebSocket message may hold several frames or part of one. The specification is this
//! crate's `README.md`.

use bytes::Bytes;
use warren_core::limits::retirement::RetirementStage;

mod codes;
mod decode;
mod encode;
mod extension_type_codes;
mod field_reader;
mod hello;
mod open;
#[cfg(test)]
mod tests;

pub use codes::{CloseReason, OpenResult, ResetReason, ResumeResult, SessionKind};
pub use decode::{DecodeError, FrameDecoder};
pub(crate) use encode::encode_padding;
pub use encode::{encode, encode_data_header};
pub use hello::{Hello, VERSION};
pub use open::{OpenRequest, RELAYED_OPEN_TIMEOUT};

/// Length of the frame header, in bytes.
pub const HEADER_LEN: usize = 16;
/// Maximum session data in one [`Frame::Data`], in bytes.
pub const MAX_DATA_LEN: usize = 64 * 1024;
/// Maximum length of a resource name, in bytes.
pub const MAX_NAME_LEN: usize = 255;
/// Maximum length of a caller's address, in bytes.
pub const MAX_CALLER_ADDRESS_LEN: usize = 64;
/// Maximum length of the message in an open ack, reset, drain or close, in bytes. Longer text is
/// truncated.
pub const MAX_DETAIL_LEN: usize = 1024;
/// Maximum length of a session's public ID, in bytes.
pub const MAX_PUBLIC_ID_LEN: usize = 64;
/// Maximum length of a caller's name, in bytes.
pub const MAX_CALLER_NAME_LEN: usize = 128;
/// Maximum length of a preface in either direction, in bytes. The receiver buffers all of it.
pub const MAX_PREFACE_LEN: u16 = 16 * 1024;

/// One side's receive state for a session, from which the other side resumes sending.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ResumePoint {
    /// All bytes before this offset have been received. The peer retransmits from here.
    pub received: u64,
    /// All bytes before this offset have been consumed, as in [`Frame::Credit`].
    pub consumed: u64,
    /// Bytes that may be sent beyond `consumed`.
    pub window: u32,
    /// Whether the peer's `Fin` frame has been received.
    pub finished: bool,
}

/// A tunnel frame. Offsets count bytes from the start of one direction of a session.
///
/// Each discriminant is the type code on the wire, which never changes its meaning once released.
#[derive(Debug, Clone, PartialEq, Eq, strum::EnumDiscriminants)]
#[strum_discriminants(
    name(FrameType),
    doc = "The type of a frame.",
    derive(strum::FromRepr, strum::IntoStaticStr, strum::VariantArray),
    strum(serialize_all = "snake_case", const_into_str)
)]
#[repr(u8)]
pub enum Frame {
    Hello(Hello) = 1,
    Open {
        session: u64,
        request: OpenRequest,
    } = 2,
    OpenAck {
        session: u64,
        result: OpenResult,
        window: u32,
        detail: String,
        /// The length of the agent's preface: its first bytes on the session, which are for the
        /// gateway rather than the caller. At most [`MAX_PREFACE_LEN`], and 0 if the gateway sent
        /// no preface.
        preface: u16,
    } = 3,
    Data {
        session: u64,
        offset: u64,
        bytes: Bytes,
    } = 4,
    /// Acknowledges that the reader has consumed all bytes before `consumed`, and lets the peer
    /// send up to `consumed + window`. The fin counts as one byte, so `consumed` is the stream
    /// length plus one at EOF.
    Credit {
        session: u64,
        consumed: u64,
        window: u32,
    } = 5,
    /// Closes one direction of a session. `offset` is the total length of that direction.
    Fin {
        session: u64,
        offset: u64,
    } = 6,
    Reset {
        session: u64,
        reason: ResetReason,
        detail: String,
    } = 7,
    Ping {
        nonce: u64,
    } = 8,
    Pong {
        nonce: u64,
        /// The sender's monotonic clock in microseconds, if both sides support bulk connections.
        clock_us: Option<u64>,
    } = 9,
    /// Asks the peer to open no new sessions. Sessions still open at the deadline are reset.
    Drain {
        deadline_ms: u32,
        detail: String,
    } = 10,
    /// Closes the tunnel. It is the last frame that its sender transmits.
    Close {
        reason: CloseReason,
        detail: String,
    } = 11,
    /// Sent by the gateway to resume a session from a failed tunnel on this one.
    Resume {
        session: u64,
        point: ResumePoint,
    } = 12,
    ResumeAck {
        session: u64,
        result: ResumeResult,
        point: ResumePoint,
        /// The length of the agent's preface. It repeats the value in [`Frame::OpenAck`], which may
        /// have been lost when the previous tunnel failed.
        preface: u16,
    } = 13,
    /// Announces that the sender has stopped using the tunnel numbered `connection_seq`, and
    /// ignores frames still in flight on it. When an agent sends this, the gateway resumes the
    /// abandoned tunnel's sessions.
    Abandon {
        connection_seq: u64,
    } = 14,
    /// Tells the agent that the gateway has sent every `Resume` for the abandoned tunnel numbered
    /// `connection_seq`. That tunnel's remaining sessions have ended.
    ResumeDone {
        connection_seq: u64,
    } = 15,
    /// The number of bulk connections that the sender could use now. The side that dials opens
    /// them.
    BulkDemand {
        connections: u16,
    } = 16,
    /// The total amount of session data that the sender has received on this bulk connection, in
    /// bytes.
    BulkAck {
        received: u64,
    } = 17,
    /// Tells the peer when to close a session, in place of any earlier request. A peer that does
    /// not track transactions ignores it.
    Retire {
        session: u64,
        stage: RetirementStage,
        detail: String,
    } = 18,
    /// The sender has handed over to its successor, which new sessions should use. Open sessions
    /// continue.
    Handover = 19,
}

impl Frame {
    /// The frame type's name, for logs and errors.
    pub fn name(&self) -> &'static str {
        self.frame_type().into_str()
    }

    /// The ID of the frame's session, or 0 for a tunnel-level frame.
    pub fn session(&self) -> u64 {
        match self {
            Self::Open { session, .. }
            | Self::OpenAck { session, .. }
            | Self::Data { session, .. }
            | Self::Credit { session, .. }
            | Self::Fin { session, .. }
            | Self::Reset { session, .. }
            | Self::Resume { session, .. }
            | Self::ResumeAck { session, .. }
            | Self::Retire { session, .. } => *session,
            Self::Hello(_)
            | Self::Ping { .. }
            | Self::Pong { .. }
            | Self::Drain { .. }
            | Self::Close { .. }
            | Self::Abandon { .. }
            | Self::ResumeDone { .. }
            | Self::BulkDemand { .. }
            | Self::BulkAck { .. }
            | Self::Handover => 0,
        }
    }

    /// The type code in the frame's header.
    pub fn frame_type(&self) -> FrameType {
        self.into()
    }
}
