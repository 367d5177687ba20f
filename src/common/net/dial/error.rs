//! Errors from dialing a gateway, with messages for operators and labels for metrics.

use std::{io, time::Duration};

use warren_core::message_formatting::error_chain;

use super::{MiddleboxResponse, ProxyError};
use crate::tls::TlsFailure;

/// A failure at any step of dialing a gateway: DNS, TCP, proxy, TLS or the WebSocket upgrade.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    #[error("invalid gateway URL {url}: expected https://HOST[:PORT] or wss://HOST[:PORT]")]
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
    #[error(
        "TLS handshake with {host} failed: {}",
        describe_handshake_failure(failure)
    )]
    Tls { host: String, failure: TlsFailure },
    /// The gateway rejected the upgrade request. `reason` is the code in its `warren-reason`
    /// header.
    #[error("the gateway returned HTTP {status}: {body}")]
    Rejected {
        status: u16,
        reason: String,
        body: String,
    },
    /// The response has no `warren-reason` header.
    #[error("{0}")]
    Middlebox(MiddleboxResponse),
    /// The outer connection of a `wss://` URL failed. That connection does not authenticate the
    /// gateway, so no response on it is the gateway's decision about this client.
    #[error("failed to open the WebSocket transport: {}", .0.describe_outer_failure())]
    WebSocket(Box<Self>),
    #[error(
        "{host} does not support HTTP/2, probably because a proxy or load balancer terminates TLS; exempt \
         it from TLS inspection, enable HTTP/2 on the load balancer, or use a wss:// URL"
    )]
    NoHttp2 { host: String },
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
            Self::Middlebox(_) | Self::NoHttp2 { .. } => "middlebox",
            Self::WebSocket(_) => "websocket_failed",
            Self::NotAGateway { .. } => "not_a_gateway",
            Self::Upgrade(_) => "upgrade_failed",
        }
    }

    /// Whether the proxy will keep rejecting this client until an operator intervenes. Frequent
    /// retries could lock the proxy account.
    pub const fn is_proxy_rejection(&self) -> bool {
        matches!(self, Self::Proxy(error) if error.failure.needs_operator())
    }

    fn describe_outer_failure(&self) -> String {
        let advice = match self {
            Self::Tls { failure, .. } => failure.middlebox_advice(),
            Self::Middlebox(_) | Self::NotAGateway { .. } => {
                "; check that the load balancer forwards WebSocket upgrades to the gateway over TLS 1.3"
            }
            _ => "",
        };
        format!("{}{advice}", error_chain(self))
    }

    pub(super) fn from_connect_error(address: String, source: io::Error) -> Self {
        match source.kind() {
            io::ErrorKind::ConnectionRefused => Self::Refused { address, source },
            _ => Self::Connect { address, source },
        }
    }

    /// Wraps an error from the TLS handshake with `host`.
    pub fn from_tls_error(host: &str, source: &io::Error) -> Self {
        Self::Tls {
            host: host.to_owned(),
            failure: TlsFailure::from_handshake_error(source),
        }
    }

    /// Wraps an error from the upgrade request. It may be a TLS error, because a TLS 1.3 client
    /// learns only after the handshake that the server rejected its certificate.
    pub fn from_upgrade_error(host: &str, source: hyper::Error) -> Self {
        match TlsFailure::find(&source) {
            Some(failure) => Self::Tls {
                host: host.to_owned(),
                failure,
            },
            None => Self::Upgrade(source),
        }
    }
}

fn describe_handshake_failure(failure: &TlsFailure) -> String {
    match failure {
        TlsFailure::Closed => {
            "the connection was closed without a response; if there is a load balancer, check \
             its backends and its SNI route"
                .to_owned()
        }
        failure => failure.to_string(),
    }
}
