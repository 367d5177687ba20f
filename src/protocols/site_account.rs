//! The site's account on a target server, and the errors of a login with it.

use std::{fmt, io, time::Duration};

use bytes::Bytes;
use thiserror::Error;
use warren_core::{
    id::Name,
    secret_policy::{AuthMethod, PolicyRefusal},
};
use warren_net::tls::{TargetTlsError, TlsFailure, TlsPeer};

/// The account with which an agent logs in.
#[derive(Clone, Copy)]
pub struct Account<'a> {
    pub user: &'a str,
    pub password: &'a dyn Password,
    /// The default database, used if the client requests none.
    pub database: Option<&'a str>,
    /// The caller's name, which appears in the server's list of connections. May be empty.
    pub caller: &'a str,
}

impl fmt::Debug for Account<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Account")
            .field("user", &self.user)
            .finish_non_exhaustive()
    }
}

/// An owned [`Account`].
pub struct SiteAccount {
    pub user: String,
    pub password: Box<dyn Password + Send>,
    pub database: Option<String>,
    pub caller: String,
}

impl SiteAccount {
    pub fn as_account(&self) -> Account<'_> {
        let user = &self.user;
        let database = self.database.as_deref();
        let caller = &self.caller;
        Account {
            user,
            password: &*self.password,
            database,
            caller,
        }
    }
}

impl fmt::Debug for SiteAccount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.as_account(), f)
    }
}

/// A password that is available only once the server has chosen an authentication method.
pub trait Password: Sync {
    /// Returns the password for `method` on a connection to `peer`, which is `None` without TLS.
    ///
    /// # Errors
    ///
    /// Fails if the password's policy does not allow this. The login must then end without sending
    /// anything.
    fn release(
        &self,
        method: AuthMethod,
        peer: Option<&TlsPeer>,
    ) -> Result<&[u8], SecretNotAllowed>;

    /// Identifies the secret that holds the password, if there is one. Secrets with equal values
    /// must not share cached keys, or a gateway could store a guess and confirm it by timing a login.
    fn fingerprint(&self) -> u64 {
        0
    }
}

/// A literal password without a policy, for tests and fuzz targets.
impl<const N: usize> Password for [u8; N] {
    fn release(&self, _: AuthMethod, _: Option<&TlsPeer>) -> Result<&[u8], SecretNotAllowed> {
        Ok(self.as_slice())
    }
}

/// The error returned when a secret's policy forbids sending the secret to a recipient.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("secret `{secret}` is not allowed to be sent to {recipient}: {}", describe_refusal(.rule, .certificate.as_deref()))]
pub struct SecretNotAllowed {
    pub secret: Name,
    /// The target or OAuth token URL to which the secret would have been sent.
    pub recipient: String,
    pub rule: PolicyRefusal,
    /// What is wrong with the server's certificate, if the rule requires a verified one.
    pub certificate: Option<Box<TlsFailure>>,
}

fn describe_refusal(rule: &PolicyRefusal, certificate: Option<&TlsFailure>) -> String {
    match certificate {
        // The usual advice is a pin, which would fail after the server's next restart.
        Some(failure) if failure.is_sql_server_fallback() => format!(
            "{failure}, and SQL Server replaces it at every restart; install a certificate on the server and \
             set the policy's `server_ca`, or lower `min_tls` to `require`, which gives the password to whoever \
             answers at that address"
        ),
        Some(failure) => format!("{rule}: {failure}"),
        None => rule.to_string(),
    }
}

/// Requirements for authenticating the server.
#[derive(Debug, Clone, Copy)]
pub struct ServerRequirements {
    /// Whether the login must use channel binding, which proves that the TLS peer knows the
    /// password.
    pub requires_channel_binding: bool,
}

/// Why a login failed.
#[derive(Debug, Error)]
pub enum LoginError {
    #[error(
        "the server does not support TLS, but this resource requires it; enable TLS on the server, or change the resource's `tls` setting"
    )]
    TlsUnsupported,
    #[error(transparent)]
    Tls(#[from] TargetTlsError),
    #[error(
        "{0}; `tls=prefer` does not retry without TLS, so fix the server or set the resource's `tls=off`"
    )]
    OptionalTls(TargetTlsError),
    #[error("{0}")]
    Server(ServerError),
    #[error(transparent)]
    NotAllowed(#[from] SecretNotAllowed),
    #[error(
        "cannot verify the server's identity without channel binding (SCRAM-SHA-256-PLUS); set a CA \
         certificate or a certificate pin in the resource's TLS settings"
    )]
    ChannelBindingRequired,
    #[error(
        "the server requested an unsupported authentication method ({0}); configure password \
         authentication for the database user"
    )]
    UnsupportedMethod(String),
    #[error("failed to verify the server's SCRAM signature")]
    InvalidServerSignature,
    #[error("unexpected response from the server; check the resource's type and target port")]
    Protocol,
    /// The server has accepted the account, but is a standby or in read-only mode.
    #[error("the server does not accept writes")]
    NotWritable,
    /// Any other reason, such as an error from an OAuth token endpoint.
    #[error("{0}")]
    Other(String),
    #[error("connection lost during login: {}", describe_io_error(.0))]
    Io(#[from] io::Error),
    #[error("the server did not respond in time")]
    Timeout(Duration),
    /// The session's preface is malformed or unsafe.
    #[error("{0}")]
    InvalidPreface(String),
    /// A failure of the [`BackendContext`](crate::backend::BackendContext), which the backend
    /// passes on.
    #[error(transparent)]
    Context(Box<dyn std::error::Error + Send + Sync>),
}

fn describe_io_error(error: &io::Error) -> String {
    match TlsFailure::find(error) {
        Some(failure) => failure.to_string(),
        None if error.kind() == io::ErrorKind::UnexpectedEof => {
            "the server closed the connection".to_owned()
        }
        None => error.to_string(),
    }
}

/// An error that the server sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerError {
    pub cause: ErrorCause,
    /// The protocol's error code, such as an SQLSTATE.
    pub code: String,
    pub message: String,
    /// The complete encoded error, to be forwarded to the client.
    pub encoded: Bytes,
}

/// The cause of a [`ServerError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorCause {
    /// The password is wrong.
    Password,
    /// The account is locked, disabled or not allowed to connect.
    Account,
    /// Anything else, such as an unknown database or too many connections.
    Other,
}

impl ServerError {
    /// Replaces the server's error message with fixed text, because it may quote the password.
    /// Redacting only the password would let an attacker confirm a guess by getting the server to
    /// quote it.
    pub(crate) fn redact_message(self) -> Self {
        Self {
            message: "authentication failed; see the database server's log".to_owned(),
            ..self
        }
    }
}

impl fmt::Display for ServerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.message, self.code)
    }
}

#[cfg(test)]
pub(crate) mod testing {
    use super::*;

    /// The password `secret`, whose policy allows only strong challenge-response methods.
    pub(crate) struct StrongOnly;

    impl Password for StrongOnly {
        fn release(
            &self,
            method: AuthMethod,
            _: Option<&TlsPeer>,
        ) -> Result<&[u8], SecretNotAllowed> {
            let rule = match method {
                AuthMethod::ChallengeResponse => return Ok(b"secret"),
                AuthMethod::Cleartext => PolicyRefusal::TlsRequired,
                AuthMethod::Weak => PolicyRefusal::WeakAuth,
            };
            Err(not_allowed(rule))
        }
    }

    fn not_allowed(rule: PolicyRefusal) -> SecretNotAllowed {
        SecretNotAllowed {
            secret: "db".parse().unwrap(),
            recipient: "db:1".to_owned(),
            rule,
            certificate: None,
        }
    }
}
