//! The request for a session.

use std::time::Duration;

use super::SessionKind;

/// What a caller wants to reach, and how.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenRequest {
    pub kind: SessionKind,
    /// Name of the resource, at most [`NAME_MAX`](super::NAME_MAX) bytes. A control session between gateways can name
    /// a service instead. Otherwise empty.
    pub name: String,
    /// How long the agent may try to reach the target.
    pub deadline: Duration,
    /// Config revision that the agent must have applied at least.
    pub min_revision: u64,
    /// Trace id from ingress to target.
    pub trace: [u8; 16],
    /// Id of the gateway's span, the parent of the agent's spans; all zero for none.
    pub span: [u8; 8],
    /// Address of the caller, for logs and sticky policies; at most [`CALLER_MAX`](super::CALLER_MAX) bytes.
    pub caller: String,
    /// Name of the caller, empty where the gateway knows none; at most
    /// [`CALLER_NAME_MAX`](super::CALLER_NAME_MAX) bytes.
    pub caller_name: String,
    /// How many of the session's first bytes come from the gateway and not from the caller, at most
    /// [`PREFACE_MAX`](super::PREFACE_MAX). The target gets them first, unless the agent reads them
    /// ([`Incoming::preface`](crate::Incoming::preface)).
    pub preface: u16,
}

impl OpenRequest {
    /// A request for a resource, with the default deadline of 5 s.
    pub fn resource(name: impl Into<String>) -> Self {
        Self::of(SessionKind::Resource, name.into())
    }

    /// A request for the agent's control service.
    pub fn control() -> Self {
        Self::of(SessionKind::Control, String::new())
    }

    /// A request for the built-in echo.
    pub fn echo() -> Self {
        Self::of(SessionKind::Echo, String::new())
    }

    fn of(kind: SessionKind, name: String) -> Self {
        Self {
            kind,
            name,
            deadline: Duration::from_secs(5),
            min_revision: 0,
            trace: [0; 16],
            span: [0; 8],
            caller: String::new(),
            caller_name: String::new(),
            preface: 0,
        }
    }
}
