//! The protocol-neutral reason why a client gets no session.

/// A rejected login. Each protocol encodes it as its own error message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    pub kind: RejectionKind,
    pub message: String,
    /// Additional information for troubleshooting, such as a session ID. May be empty.
    pub detail: String,
}

/// The class of a [`Rejection`]. It selects the error code, which drivers use to decide whether to retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RejectionKind {
    /// The token is missing, unknown or expired.
    InvalidToken,
    /// The login is not allowed, for example without TLS or to another caller's resource.
    Forbidden,
    /// The client violated the protocol.
    Protocol,
    /// The gateway, the agent or the server has reached a connection limit.
    Overloaded,
    /// A temporary failure. The client should retry, or try its next host.
    Unavailable,
}

impl Rejection {
    pub fn new(kind: RejectionKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), detail: String::new() }
    }

    /// Rejects a client that tries to log in without TLS.
    pub(crate) fn tls_required() -> Self {
        Self::new(RejectionKind::Forbidden, "this gateway requires TLS; enable TLS in your client")
    }

    /// Rejects a client whose session ended before the server's response arrived.
    pub(crate) fn session_lost() -> Self {
        Self::new(RejectionKind::Unavailable, "lost the connection to the site during login")
    }

    /// Returns the message and the detail as one string, for protocols whose errors have a single text field.
    pub(crate) fn full_message(&self) -> String {
        match self.detail.as_str() {
            "" => self.message.clone(),
            detail => format!("{} ({detail})", self.message),
        }
    }
}
