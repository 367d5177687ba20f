//! The protocol-neutral reason why a client gets no session, and the one format of every error
//! message.
//!
//! Drivers log only the main message of an error, so it holds everything:
//!
//! ```text
//! CAUSE (Warren agent: refused, resource site/orders, session 17)
//! ```

use warren_core::message_formatting::truncate;

/// Maximum length of a message in bytes, for protocols that have no lower limit.
pub const MAX_MESSAGE_LEN: usize = warren_tunnel::frame::MAX_DETAIL_LEN;
/// The part of a message, in bytes, that is reserved for its cause however long the context is.
const MIN_CAUSE_LEN: usize = 64;

/// A rejected login. Each protocol encodes it as its own error message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    pub kind: RejectionKind,
    /// The cause.
    pub message: String,
    /// Where and for what the login failed. `None` if the cause says it all.
    pub context: Option<FailureContext>,
}

/// What an error message says besides the cause.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailureContext {
    pub hop: FailureHop,
    /// The stable code, as in the list of session outcomes.
    pub reason: &'static str,
    /// The resource's full name. Empty if it is unknown, or if the caller has not authenticated.
    pub resource: String,
    /// The session's ID, as in the logs and the session list. Empty if there is none.
    pub session: String,
}

/// The process that has detected a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureHop {
    Gateway,
    Agent,
}

/// The class of a [`Rejection`]. It selects the error code, which drivers use to decide whether to
/// retry.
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

impl FailureContext {
    /// Returns the context of a rejection by the gateway that names neither a resource nor a
    /// session.
    pub const fn gateway(reason: &'static str) -> Self {
        Self {
            hop: FailureHop::Gateway,
            reason,
            resource: String::new(),
            session: String::new(),
        }
    }

    /// Returns the one-line message for `cause`, in at most `max_len` bytes. A long cause is
    /// truncated, so that the session ID is never lost.
    pub fn compose(&self, cause: &str, max_len: usize) -> String {
        let hop = match self.hop {
            FailureHop::Gateway => "gateway",
            FailureHop::Agent => "agent",
        };
        let mut context = format!(" (Warren {hop}: {}", self.reason);
        for (name, value) in [("resource", &self.resource), ("session", &self.session)] {
            if !value.is_empty() {
                context.push_str(&format!(", {name} {value}"));
            }
        }
        context.push(')');

        let max_cause_len = max_len.saturating_sub(context.len()).max(MIN_CAUSE_LEN);
        single_line(cause, max_cause_len) + &context
    }
}

impl Rejection {
    pub fn new(kind: RejectionKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            context: None,
        }
    }

    /// Rejects a client that tries to log in without TLS.
    pub(crate) fn tls_required() -> Self {
        Self::new(
            RejectionKind::Forbidden,
            "this gateway requires TLS; enable TLS in your client",
        )
    }

    /// Returns the text for the protocol's main error field, in at most `max_len` bytes.
    pub fn full_message(&self, max_len: usize) -> String {
        match &self.context {
            Some(context) => context.compose(&self.message, max_len),
            None => single_line(&self.message, max_len),
        }
    }
}

/// Truncates `text` and replaces its control characters, because it can quote an agent or a server.
fn single_line(text: &str, max_len: usize) -> String {
    truncate(&text.replace(char::is_control, " "), max_len).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn context_is_kept_whatever_the_cause() {
        let resource = "site/orders".to_owned();
        let session = "17".to_owned();
        let context = FailureContext {
            hop: FailureHop::Agent,
            reason: "refused",
            resource,
            session,
        };
        let suffix = " (Warren agent: refused, resource site/orders, session 17)";
        assert_eq!(context.compose("a\r\nb\0", 500), format!("a  b {suffix}"));
        for length in 0..600 {
            let message = context.compose(&"ä".repeat(length), 500);
            assert!(
                message.len() <= 500 && message.ends_with(suffix),
                "{message}"
            );
        }
    }

    #[test]
    fn unknown_fields_are_omitted() {
        let message = FailureContext::gateway("invalid_token").compose("invalid token", 500);
        assert_eq!(message, "invalid token (Warren gateway: invalid_token)");
    }
}
