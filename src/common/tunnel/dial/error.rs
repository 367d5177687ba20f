//! Why a gateway was not reached, so that a person knows what to do and a metric has a label.

use std::{error::Error, io, time::Duration};

use rustls::{AlertDescription, CertificateError};

use super::{ProxyError, tls_error};

/// Why a gateway was not reached.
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
    /// The proxy did not connect to the gateway.
    #[error(transparent)]
    Proxy(#[from] ProxyError),
    #[error("{step} timed out after {}", warren_core::text::duration(*after))]
    Timeout { step: &'static str, after: Duration },
    #[error("TLS handshake with {host} failed: {failure}")]
    Tls {
        host: String,
        failure: TlsFailure,
        #[source]
        source: Box<dyn Error + Send + Sync>,
    },
    /// The gateway's answer to an agent that it refuses.
    #[error("the gateway returned HTTP {status}: {body}")]
    Rejected { status: u16, body: String },
    #[error("{host} is not a Warren gateway: invalid WebSocket upgrade response")]
    NotAGateway { host: String },
    #[error("connection lost during the WebSocket upgrade")]
    Upgrade(#[source] hyper::Error),
}

/// What went wrong in TLS.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TlsFailure {
    #[error("the server certificate is signed by an untrusted CA")]
    UnknownIssuer,
    #[error("the server certificate has expired; check the clocks on both hosts")]
    Expired,
    #[error("the server certificate is not yet valid; check the clocks on both hosts")]
    NotYetValid,
    #[error("the server certificate does not match the hostname")]
    WrongName,
    /// The gateway's TLS alert about our certificate, such as `certificate expired`.
    #[error("the server rejected the client certificate: {0}")]
    OurCertificate(String),
    #[error("{0}")]
    Other(String),
}

impl DialError {
    /// Name for metrics.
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

    pub(super) fn of_connect(address: String, source: io::Error) -> Self {
        match source.kind() {
            io::ErrorKind::ConnectionRefused => Self::Refused { address, source },
            _ => Self::Connect { address, source },
        }
    }

    pub(super) fn of_tls(host: &str, source: io::Error) -> Self {
        let failure = tls_error(&source)
            .map_or_else(|| TlsFailure::Other("connection lost".to_owned()), TlsFailure::of);
        Self::Tls { host: host.to_owned(), failure, source: Box::new(source) }
    }

    /// In TLS 1.3 a client learns only after the handshake whether the server accepts its certificate.
    pub(super) fn of_upgrade(host: &str, source: hyper::Error) -> Self {
        match tls_error(&source).map(TlsFailure::of) {
            Some(failure) => Self::Tls { host: host.to_owned(), failure, source: Box::new(source) },
            None => Self::Upgrade(source),
        }
    }
}

/// Rewords the error of a client's TLS handshake for users. Errors that are not from TLS are returned as is.
pub fn describe_tls_error(error: io::Error) -> io::Error {
    match tls_error(&error).map(TlsFailure::of) {
        Some(failure) => io::Error::new(error.kind(), failure),
        None => error,
    }
}

impl TlsFailure {
    fn of(error: &rustls::Error) -> Self {
        use CertificateError as E;
        match error {
            rustls::Error::InvalidCertificate(error) => match error {
                // `BadSignature`: an authority with the same name but another key, such as a new one.
                E::UnknownIssuer | E::BadSignature => Self::UnknownIssuer,
                E::Expired | E::ExpiredContext { .. } => Self::Expired,
                E::NotValidYet | E::NotValidYetContext { .. } => Self::NotYetValid,
                E::NotValidForName | E::NotValidForNameContext { .. } => Self::WrongName,
                // Only certificate pinning reports this.
                E::ApplicationVerificationFailure => {
                    Self::Other("the server certificate does not match the pinned fingerprint".to_owned())
                }
                other => Self::Other(format!("invalid server certificate: {other}")),
            },
            rustls::Error::AlertReceived(alert) => Self::of_alert(*alert),
            other => Self::Other(other.to_string()),
        }
    }

    /// Describes an alert by its name in RFC 8446, section 6, or by its number if it is uncommon.
    fn of_alert(alert: AlertDescription) -> Self {
        use AlertDescription as A;
        let ours = |name: &str| Self::OurCertificate(name.to_owned());
        let other = |name: &str| Self::Other(format!("the server sent TLS alert {name}"));
        match alert {
            A::BadCertificate => ours("bad certificate"),
            A::UnsupportedCertificate => ours("unsupported certificate"),
            A::CertificateRevoked => ours("certificate revoked"),
            A::CertificateExpired => ours("certificate expired"),
            A::CertificateUnknown => ours("certificate unknown"),
            A::CertificateRequired => ours("certificate required"),
            A::UnknownCA => ours("unknown CA"),
            A::AccessDenied => ours("access denied"),
            A::DecryptError => ours("decrypt error"),
            A::HandshakeFailure => other("handshake_failure"),
            A::ProtocolVersion => other("protocol_version"),
            A::InternalError => other("internal_error"),
            A::UnrecognisedName => other("unrecognized_name"),
            A::NoApplicationProtocol => other("no_application_protocol"),
            _ => other(&u8::from(alert).to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tls_errors_are_reworded() {
        let error = io::Error::other(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer));
        assert_eq!(
            describe_tls_error(error).to_string(),
            "the server certificate is signed by an untrusted CA"
        );
        assert_eq!(describe_tls_error(io::Error::other("reset")).to_string(), "reset");
    }
}
