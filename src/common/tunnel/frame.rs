//! The messages between the two sides of a tunnel.
//!
//! ```text
//!  0        1        2                 4                                   8
//!  ┌────────┬────────┬─────────────────┬───────────────────────────────────┬──────────────────── ─ ─
//!  │ type   │ flags 0│ reserved 0      │ payload length                    │ session (0 = the tunnel)
//!  └────────┴────────┴─────────────────┴───────────────────────────────────┴──────────────────── ─ ─
//! ```
//! The header has sixteen bytes, big endian. The payload follows. Frames form a byte stream: one WebSocket
//! message may hold several frames, or parts of one. `README.md` in this folder lists the fields of each
//! frame, and the rules by which later versions add to them.

use bytes::Bytes;

mod codes;
mod decode;
mod encode;
mod extra;
mod fields;
mod hello;
mod open;
#[cfg(test)]
mod tests;

pub use codes::{CloseReason, FrameType, OpenResult, ResetReason, ResumeResult, SessionKind};
pub use decode::{DecodeError, Decoder};
pub use encode::{encode, encode_data_header};
pub use hello::{Hello, VERSION};
pub use open::OpenRequest;

/// Length of the fixed header, bytes.
pub const HEADER_LEN: usize = 16;
/// Most bytes of a session in one [`Frame::Data`].
pub const DATA_MAX: usize = 64 * 1024;
/// Longest resource name, bytes.
pub const NAME_MAX: usize = 255;
/// Longest address of a caller, bytes.
pub const CALLER_MAX: usize = 64;
/// Longest detail of an answer, reset, drain or close, bytes; longer text is cut when it is sent.
pub const DETAIL_MAX: usize = 256;
/// Longest name of a caller, bytes.
pub const CALLER_NAME_MAX: usize = 128;
/// Longest preface of one direction of a session, bytes. Its reader keeps all of it in memory.
pub const PREFACE_MAX: u16 = 16 * 1024;

/// What one side of a session has received, so that the other side can continue there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ResumePoint {
    /// All bytes before it are received. The peer continues here.
    pub received: u64,
    /// All bytes before it are consumed, as in [`Frame::Credit`].
    pub consumed: u64,
    /// Bytes that may be sent beyond `consumed`.
    pub window: u32,
    /// The fin is received, too.
    pub finished: bool,
}

/// One frame. Offsets count the bytes of one direction of one session from its start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    Hello(Hello),
    Open {
        session: u64,
        request: OpenRequest,
    },
    OpenAck {
        session: u64,
        result: OpenResult,
        window: u32,
        detail: String,
        /// How many of the agent's first bytes are for the gateway and not for the caller, at most
        /// [`PREFACE_MAX`]. An agent sends such bytes only when the open had a preface, too.
        preface: u16,
    },
    Data {
        session: u64,
        offset: u64,
        bytes: Bytes,
    },
    /// The reader has consumed all bytes before `consumed`. The peer may send up to `consumed + window`. The
    /// fin counts as one more byte: `consumed` is the length plus one when the reader has reached the fin.
    Credit {
        session: u64,
        consumed: u64,
        window: u32,
    },
    /// The end of one direction; `offset` is its length.
    Fin {
        session: u64,
        offset: u64,
    },
    Reset {
        session: u64,
        reason: ResetReason,
        detail: String,
    },
    Ping {
        nonce: u64,
    },
    Pong {
        nonce: u64,
    },
    /// Asks for no new sessions. Sessions that are still open at the deadline are cut.
    Drain {
        deadline_ms: u32,
        detail: String,
    },
    /// The last frame of a direction.
    Close {
        reason: CloseReason,
        detail: String,
    },
    /// Gateway: the session of an ended tunnel continues on this tunnel.
    Resume {
        session: u64,
        point: ResumePoint,
    },
    ResumeAck {
        session: u64,
        result: ResumeResult,
        point: ResumePoint,
        /// As in [`Frame::OpenAck`], which may have been lost with its tunnel.
        preface: u16,
    },
    /// The sender has given up the tunnel of that epoch. Frames still on their way there are void. From the
    /// agent, this also asks the gateway to continue the sessions on this tunnel.
    Abandon {
        epoch: u64,
    },
    /// Gateway: every session of that epoch's tunnel that continues was resumed. The others are over.
    ResumeDone {
        epoch: u64,
    },
}

impl Frame {
    /// Name for logs and errors.
    pub fn name(&self) -> &'static str {
        self.frame_type().as_str()
    }

    /// Session that the frame belongs to, 0 for the tunnel.
    pub fn session(&self) -> u64 {
        match self {
            Self::Open { session, .. }
            | Self::OpenAck { session, .. }
            | Self::Data { session, .. }
            | Self::Credit { session, .. }
            | Self::Fin { session, .. }
            | Self::Reset { session, .. }
            | Self::Resume { session, .. }
            | Self::ResumeAck { session, .. } => *session,
            Self::Hello(_)
            | Self::Ping { .. }
            | Self::Pong { .. }
            | Self::Drain { .. }
            | Self::Close { .. }
            | Self::Abandon { .. }
            | Self::ResumeDone { .. } => 0,
        }
    }

    pub fn frame_type(&self) -> FrameType {
        use FrameType as T;
        match self {
            Self::Hello(_) => T::Hello,
            Self::Open { .. } => T::Open,
            Self::OpenAck { .. } => T::OpenAck,
            Self::Data { .. } => T::Data,
            Self::Credit { .. } => T::Credit,
            Self::Fin { .. } => T::Fin,
            Self::Reset { .. } => T::Reset,
            Self::Ping { .. } => T::Ping,
            Self::Pong { .. } => T::Pong,
            Self::Drain { .. } => T::Drain,
            Self::Close { .. } => T::Close,
            Self::Resume { .. } => T::Resume,
            Self::ResumeAck { .. } => T::ResumeAck,
            Self::Abandon { .. } => T::Abandon,
            Self::ResumeDone { .. } => T::ResumeDone,
        }
    }
}
