//! The state machine's events, results and errors.

use std::time::Duration;

use warren_core::limits::retirement::RetirementStage;

use crate::{
    frame::{CloseReason, DecodeError, Hello, OpenRequest, OpenResult, ResetReason, ResumePoint},
    session::SessionViolation,
    websocket::WebSocketError,
};

/// An event for the driver or the application, returned by
/// [`Tunnel::poll_event`](super::Tunnel::poll_event).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TunnelEvent {
    /// The handshake has succeeded, and sessions may be opened.
    Ready { peer: Hello },
    /// Agent: the gateway has requested a session. Respond with `accept` or `reject`.
    Incoming { session: u64, request: OpenRequest },
    /// Gateway: an open has completed. Any result other than `Ok` ends the session.
    Opened {
        session: u64,
        result: OpenResult,
        detail: String,
    },
    /// A session on which `recv` would have blocked now has data or has reached EOF.
    Readable { session: u64 },
    /// A session whose send queue was full, or had a backlog, has space again.
    Writable { session: u64 },
    /// Gateway: the session has resumed on this tunnel.
    Resumed { session: u64 },
    /// The session was reset.
    Reset {
        session: u64,
        reason: ResetReason,
        detail: String,
        by_peer: bool,
    },
    /// The peer has said when to close the session.
    RetirementRequested {
        session: u64,
        stage: RetirementStage,
        detail: String,
    },
    /// The peer has been silent for [`Config::suspect_timeout`](super::Config::suspect_timeout).
    Suspect,
    /// A suspect peer has sent a frame.
    Recovered,
    /// A pong has arrived.
    RoundTrip { rtt: Duration },
    /// The peer accepts no new sessions, and will reset the remaining ones after `deadline`.
    PeerDraining { deadline: Duration, detail: String },
    /// The peer has handed over to its successor.
    PeerHandedOver,
    /// The local drain has completed. `reset_count` sessions were still open at its deadline.
    Drained { reset_count: usize },
    /// The tunnel has ended.
    Closed {
        reason: CloseReason,
        detail: String,
        by_peer: bool,
    },
}

/// A protocol violation by the peer. It closes the tunnel.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    #[error("malformed frame")]
    Decode(#[from] DecodeError),
    #[error("malformed WebSocket frame")]
    WebSocket(#[from] WebSocketError),
    #[error("{0} frame received before the hello frame")]
    BeforeHello(&'static str),
    #[error("duplicate hello frame")]
    SecondHello,
    #[error("hello frame: {field} must be at least {min}, got {value}")]
    Hello {
        field: &'static str,
        value: u32,
        min: u32,
    },
    #[error("{0} frame sent in the wrong direction")]
    Direction(&'static str),
    #[error("session {session}: ID was reused or is out of order")]
    SessionReused { session: u64 },
    #[error("session {session}: {frame} frame received for a session that was never opened")]
    NeverOpened { frame: &'static str, session: u64 },
    #[error("session {session}: {frame} frame received before the session was accepted")]
    NotAccepted { frame: &'static str, session: u64 },
    #[error("session {session}: duplicate response to the open request")]
    DuplicateAck { session: u64 },
    #[error("session {session}: cannot resume on the tunnel that the session is already using")]
    ResumedInPlace { session: u64 },
    #[error("protocol violation in session {session}")]
    Session {
        session: u64,
        source: SessionViolation,
    },
    #[error("reset flood: {count} pending sessions were reset within {}", warren_core::message_formatting::display_duration(*window))]
    ResetFlood { count: u32, window: Duration },
    #[error("{0} frame sent on the wrong kind of connection")]
    ConnectionKind(&'static str),
    #[error("the peer acknowledged {received} bytes on a bulk connection, but {sent} were sent")]
    BulkAck { received: u64, sent: u64 },
    #[error("the peer is not reading responses ({count} queued)")]
    ControlQueueFull { count: usize },
}

/// Why an open was rejected locally, before it was sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenRejection {
    pub result: OpenResult,
    pub detail: &'static str,
}

impl OpenRejection {
    pub(super) fn new(result: OpenResult, detail: &'static str) -> Self {
        Self { result, detail }
    }
}

/// The result of [`Tunnel::recv`](super::Tunnel::recv).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RecvOutcome {
    Bytes(bytes::Bytes),
    /// No data yet. [`TunnelEvent::Readable`] will follow.
    WouldBlock,
    /// The peer has closed its direction, and all data has been read.
    Finished,
    /// The session was reset or never existed.
    Gone,
}

/// Why [`Tunnel::send`](super::Tunnel::send) failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SessionSendError {
    /// The sending direction is already closed.
    Finished,
    /// The session was reset or never existed.
    Gone,
}

/// An event that the tunnel's bundle has to handle.
#[derive(Debug)]
pub(super) enum BundleEvent {
    /// The tunnel has ended. It still holds its resumable sessions.
    Ended { reason: CloseReason },
    /// The gateway wants to resume a session on this tunnel.
    Resume { session: u64, point: ResumePoint },
    /// The peer has abandoned a tunnel.
    Abandon { connection_seq: u64 },
    /// The gateway has sent every `Resume` for the abandoned tunnel numbered `connection_seq`.
    ResumeDone { connection_seq: u64 },
    /// Agent: a session has completed normally.
    Completed { session: u64 },
    /// The tunnel has a new bulk sender, or a bulk connection has ended.
    BulkChanged,
    /// The peer could use this many bulk connections.
    BulkDemand { connections: u16 },
    /// The tunnel that probes the path has measured its queueing delay.
    QueueDelay { delay: Duration },
}
