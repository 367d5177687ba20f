//! The events of the machine, and the protocol errors of its peer.

use std::time::Duration;

use crate::{
    frame::{CloseReason, DecodeError, Hello, OpenRequest, OpenResult, ResetReason},
    session::Violation,
    websocket::WebSocketError,
};

/// An event for the driver or the application. Taken with [`Tunnel::poll_event`](super::Tunnel::poll_event).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The peer's hello has arrived and both sides have a common version: sessions may start.
    Ready { peer: Hello },
    /// Agent: the gateway asks for a session; answer with `accept` or `refuse`.
    Incoming { session: u64, request: OpenRequest },
    /// Gateway: an open was answered. Any result but ok ends the session.
    Opened { session: u64, result: OpenResult, detail: String },
    /// `recv` found nothing before, and would find something now.
    Readable { session: u64 },
    /// `send` found no room before, or `has_backlog` was true. `send` would find room now.
    Writable { session: u64 },
    /// Gateway: the session continues on this tunnel.
    Resumed { session: u64 },
    /// The session was cut before its normal end.
    Reset { session: u64, reason: ResetReason, detail: String, by_peer: bool },
    /// The peer has been silent for [`Config::suspect_after`](super::Config::suspect_after).
    Suspect,
    /// The peer has sent something again.
    Recovered,
    /// A ping was answered.
    RoundTrip { rtt: Duration },
    /// The peer wants no new sessions and will cut what remains after the deadline.
    PeerDraining { deadline: Duration, detail: String },
    /// Our own drain is done; `cut` sessions were still open at its deadline.
    Drained { cut: usize },
    /// The tunnel carries nothing any more.
    Closed { reason: CloseReason, detail: String, by_peer: bool },
}

/// How the peer broke the protocol. Ends the tunnel.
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
    Hello { field: &'static str, value: u32, min: u32 },
    #[error("{0} frame sent in the wrong direction")]
    Direction(&'static str),
    #[error("session {session}: ID was reused or is out of order")]
    SessionReused { session: u64 },
    #[error("session {session}: {frame} frame received for a session that was never opened")]
    NeverOpened { frame: &'static str, session: u64 },
    #[error("session {session}: {frame} frame received before the session was accepted")]
    Unanswered { frame: &'static str, session: u64 },
    #[error("session {session}: duplicate response to the open request")]
    AnsweredTwice { session: u64 },
    #[error("session {session}: cannot resume on the tunnel that the session is already using")]
    ResumedInPlace { session: u64 },
    #[error("protocol violation in session {session}")]
    Session { session: u64, source: Violation },
    #[error("reset flood: {count} pending sessions were reset within {}", warren_core::text::duration(*within))]
    ResetFlood { count: u32, within: Duration },
    #[error("the peer is not reading responses ({count} queued)")]
    AnswersUnread { count: usize },
}

impl ProtocolError {
    /// The error with its causes in one line, as sent to the peer.
    pub fn chain(&self) -> String {
        let mut text = self.to_string();
        let mut cause = std::error::Error::source(self);
        while let Some(error) = cause {
            text.push_str(": ");
            text.push_str(&error.to_string());
            cause = error.source();
        }
        text
    }
}

/// Why an open was refused before it was sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    pub result: OpenResult,
    pub detail: &'static str,
}

/// What [`Tunnel::recv`](super::Tunnel::recv) found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Received {
    Bytes(bytes::Bytes),
    /// Nothing yet; [`Event::Readable`] will follow.
    Nothing,
    /// The peer's direction has ended.
    Finished,
    /// The session was reset or never existed.
    Gone,
}

/// Why [`Tunnel::send`](super::Tunnel::send) takes nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NotSent {
    /// The direction was finished before.
    Finished,
    /// The session was reset or never existed.
    Gone,
}
