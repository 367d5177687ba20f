//! Errors from dialing a gateway, with messages for operators and labels for metrics.

use std::{io, time::Duration};

use super::ProxyError;
use crate::tls::TlsFailure;

/// A failure at any step of dialing a gateway: DNS, TCP, proxy, TLS or the WebSocket upgrade.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    #[error("invalid gateway URL {url}: expected https://HOST[:PORT]")]
    Url { url: String },
    #[error("failed to resolve {host}")]
    Dns {
        host: String,
        #[source]
        source: io::Error,
    },
    #[error("{address} refused the connection")]
    Refused {
        address: String,
        #[source]
        source: io::Error,
    },
    #[error("failed to connect to {address}")]
    Connect {
        address: String,
        #[source]
        source: io::Error,
    },
    /// The outbound proxy failed or refused to connect.
    #[error(transparent)]
    Proxy(#[from] ProxyError),
    #[error("{step} timed out after {}", warren_core::message_formatting::display_duration(*after))]
    Timeout { step: &'static str, after: Duration },
    #[error("TLS handshake with {host} failed: {failure}")]
    Tls { host: String, failure: TlsFailure },
    /// The gateway rejected the upgrade request.
    #[error("the gateway returned HTTP {status}: {body}")]
    Rejected { status: u16, body: String },
    #[error("{host} is not a Warren gateway: invalid WebSocket upgrade response")]
    NotAGateway { host: String },
    #[error("connection lost during the WebSocket upgrade")]
    Upgrade(#[source] hyper::Error),
}

impl DialError {
    /// The metric label for this error.
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Url { .. } => "invalid_url",
            Self::Dns { .. } => "dns_failed",
            Self::Refused { .. } => "refused",
            Self::Connect { .. } => "connect_failed",
            Self::Proxy(error) => error.failure.as_str(),
            Self::Timeout { .. } => "timeout",
            Self::Tls { .. } => "tls_failed",
            Self::Rejected { .. } => "rejected",
            Self::NotAGateway { .. } => "not_a_gateway",
            Self::Upgrade(_) => "upgrade_failed",
        }
    }

    pub(super) fn from_connect_error(address: String, source: io::Error) -> Self {
        match source.kind() {
            io::ErrorKind::ConnectionRefused => Self::Refused { address, source },
            _ => Self::Connect { address, source },
        }
    }

    /// Wraps an error from the TLS handshake with `host`.
    pub fn from_tls_error(host: &str, source: &io::Error) -> Self {
        Self::Tls { host: host.to_owned(), failure: TlsFailure::from_handshake_error(source) }
    }

    /// Wraps an error from the upgrade request. It may be a TLS error, because a TLS 1.3 client learns only
    /// after the handshake that the server rejected its certificate.
    pub fn from_upgrade_error(host: &str, source: hyper::Error) -> Self {
        match TlsFailure::find(&source) {
            Some(failure) => Self::Tls { host: host.to_owned(), failure },
            None => Self::Upgrade(source),
        }
    }
}
