//! The payload of an open frame.

use std::time::Duration;

use super::SessionKind;

/// The deadline for an open that the peer passes on to an agent. Only the peer knows how slow that
/// path is, and it normally answers much sooner.
pub const RELAYED_OPEN_TIMEOUT: Duration = Duration::from_secs(60);
const DEFAULT_DEADLINE: Duration = Duration::from_secs(5);

/// A request to open a session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenRequest {
    pub kind: SessionKind,
    /// The resource name, at most [`MAX_NAME_LEN`](super::MAX_NAME_LEN) bytes. A control session
    /// between gateways may name a service instead, and a relay session names its source. Otherwise
    /// empty.
    pub name: String,
    /// The agent's timeout for connecting to the target.
    pub deadline: Duration,
    /// The minimum config revision that the agent must have applied. Between gateways, the revision
    /// of the access rule that admitted the caller, or 0.
    pub min_revision: u64,
    /// The W3C trace ID, or all zeros.
    pub trace: [u8; 16],
    /// The gateway's span ID, which is the parent of the agent's spans, or all zeros.
    pub span: [u8; 8],
    /// The caller's address, for logs and sticky policies. At most
    /// [`MAX_CALLER_ADDRESS_LEN`](super::MAX_CALLER_ADDRESS_LEN) bytes.
    pub caller: String,
    /// The caller's name, or empty if unknown. At most
    /// [`MAX_CALLER_NAME_LEN`](super::MAX_CALLER_NAME_LEN) bytes.
    pub caller_name: String,
    /// The length of the preface: the session's first bytes, which come from the gateway rather
    /// than the caller. At most [`MAX_PREFACE_LEN`](super::MAX_PREFACE_LEN). The preface is
    /// forwarded to the target unless the agent [reads it](crate::IncomingSession::read_preface).
    pub preface: u16,
    /// The ID by which callers and operators know the session, for logs. May be empty. At most
    /// [`MAX_PUBLIC_ID_LEN`](super::MAX_PUBLIC_ID_LEN) bytes.
    pub public_id: String,
    /// The data after the preface consists of [blocks](crate::compression), which are compressed
    /// once the agent [agrees](crate::SessionStream::start_compression). The agent must read the
    /// preface before it accepts the session.
    pub offers_compression: bool,
}

impl OpenRequest {
    /// A request for a resource, with the default deadline of 5 s.
    pub fn resource(name: impl Into<String>) -> Self {
        Self::with_kind(SessionKind::Resource, name.into())
    }

    /// A request for the agent's control service.
    pub fn control() -> Self {
        Self::with_kind(SessionKind::Control, String::new())
    }

    /// A request for the built-in echo.
    pub fn echo() -> Self {
        Self::with_kind(SessionKind::Echo, String::new())
    }

    fn with_kind(kind: SessionKind, name: String) -> Self {
        Self {
            kind,
            name,
            deadline: DEFAULT_DEADLINE,
            min_revision: 0,
            trace: [0; 16],
            span: [0; 8],
            caller: String::new(),
            caller_name: String::new(),
            preface: 0,
            public_id: String::new(),
            offers_compression: false,
        }
    }
}
