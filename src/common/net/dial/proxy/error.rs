//! Outbound proxy errors. They never contain credentials or text from the proxy's response body.

use std::{error::Error, io, path::PathBuf, time::Duration};

use super::{DialError, Proxy};
use crate::{logins::LoginSuspended, tls::TlsFailure};

/// A failed connection attempt through a proxy.
#[derive(Debug, thiserror::Error)]
#[error("proxy {proxy} {failure}")]
pub struct ProxyError {
    /// The proxy's URL, without credentials.
    pub proxy: String,
    pub failure: ProxyFailure,
    source: Option<Box<dyn Error + Send + Sync>>,
}

/// What went wrong with a proxy. Each message completes the phrase "proxy http://host:port".
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProxyFailure {
    #[error("is unreachable")]
    Unreachable,
    /// The TLS handshake with an `https://` proxy failed.
    #[error("failed the TLS handshake: {}{}", .0, .0.middlebox_advice())]
    Tls(TlsFailure),
    #[error("is configured with an unusable password file `{}`", path.display())]
    PasswordFile { path: PathBuf },
    #[error("rejected the username or password ({detail})")]
    BadCredentials { detail: String },
    /// The credentials were not sent, because the proxy has rejected them before.
    #[error("was not contacted: {0}")]
    Suspended(LoginSuspended),
    #[error("requires authentication ({detail}); add a username and password to the proxy URL")]
    NoCredentials { detail: String },
    /// The HTTP proxy does not offer Basic authentication.
    #[error(
        "requires {offered} authentication, but only Basic is supported ({detail}); for Kerberos or \
         NTLM, use a local relay such as px or cntlm as the proxy"
    )]
    UnsupportedAuthScheme { offered: String, detail: String },
    #[error("denied the connection to {destination} ({detail})")]
    Forbidden { destination: String, detail: String },
    /// The proxy could not reach the destination.
    #[error("could not connect to {destination} ({detail})")]
    UpstreamUnreachable { destination: String, detail: String },
    #[error("rejected the request ({detail})")]
    UnexpectedResponse { detail: String },
    #[error("did not send a valid {expected} response; check the proxy URL")]
    NotAProxy { expected: &'static str },
    #[error("sent more than {max} bytes of response headers")]
    HeadTooLarge { max: usize },
    #[error("closed the connection")]
    Closed,
    #[error("dropped the connection")]
    Broken,
    #[error("did not respond within {}", warren_core::message_formatting::display_duration(*after))]
    Timeout { after: Duration },
    /// The destination's host name cannot be encoded in a proxy request.
    #[error("cannot be used for {destination}: the hostname is not valid in a proxy request")]
    InvalidHost { destination: String },
}

impl ProxyFailure {
    /// The metric label for this failure.
    pub const fn as_str(&self) -> &'static str {
        match self {
            Self::Unreachable => "proxy_unreachable",
            Self::Tls(_) => "proxy_tls_failed",
            Self::PasswordFile { .. } => "proxy_password_file",
            Self::BadCredentials { .. }
            | Self::Suspended(_)
            | Self::NoCredentials { .. }
            | Self::UnsupportedAuthScheme { .. } => "proxy_auth_failed",
            Self::Forbidden { .. } => "proxy_forbidden",
            Self::UpstreamUnreachable { .. } => "proxy_connect_failed",
            Self::UnexpectedResponse { .. }
            | Self::NotAProxy { .. }
            | Self::HeadTooLarge { .. } => "proxy_invalid_response",
            Self::Closed | Self::Broken => "proxy_closed",
            Self::Timeout { .. } => "proxy_timeout",
            Self::InvalidHost { .. } => "invalid_url",
        }
    }

    /// Whether this failure persists until an operator changes a setting. Retries are then useless
    /// and could lock an account.
    pub const fn needs_operator(&self) -> bool {
        matches!(
            self,
            Self::PasswordFile { .. }
                | Self::BadCredentials { .. }
                | Self::Suspended(_)
                | Self::NoCredentials { .. }
                | Self::UnsupportedAuthScheme { .. }
                | Self::Forbidden { .. }
        )
    }
}

/// A failed connection attempt. It becomes a [`ProxyError`] once the proxy's URL is added.
#[derive(Debug)]
pub(super) struct AttemptError {
    pub(super) failure: ProxyFailure,
    source: Option<Box<dyn Error + Send + Sync>>,
}

impl AttemptError {
    pub(super) fn with_proxy(self, proxy: &Proxy) -> ProxyError {
        ProxyError {
            proxy: proxy.to_string(),
            failure: self.failure,
            source: self.source,
        }
    }

    pub(super) fn unreachable(source: DialError) -> Self {
        Self {
            failure: ProxyFailure::Unreachable,
            source: Some(source.into()),
        }
    }

    pub(super) fn password_file(path: &std::path::Path, source: io::Error) -> Self {
        Self {
            failure: ProxyFailure::PasswordFile {
                path: path.to_owned(),
            },
            source: Some(source.into()),
        }
    }
}

impl From<ProxyFailure> for AttemptError {
    fn from(failure: ProxyFailure) -> Self {
        Self {
            failure,
            source: None,
        }
    }
}

impl From<io::Error> for AttemptError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => ProxyFailure::Closed.into(),
            _ => Self {
                failure: ProxyFailure::Broken,
                source: Some(error.into()),
            },
        }
    }
}
