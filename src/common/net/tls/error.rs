//! TLS client errors, worded for operators.

use std::{error::Error, io};

use rustls::{AlertDescription, CertificateError};

/// A failure to establish TLS with a target.
#[derive(Debug, thiserror::Error)]
pub enum TargetTlsError {
    #[error("`{0}` is not a valid TLS server name")]
    Name(String),
    /// The CA certificates are invalid. The PEM parser's error is omitted because it quotes its input.
    #[error("invalid CA certificate for the target: expected one or more PEM-encoded certificates")]
    Roots,
    #[error("the target's certificate is not trusted by the client certificate's policy")]
    Untrusted,
    #[error("TLS handshake with the target failed")]
    Handshake(#[source] io::Error),
}

/// The reason for a failed TLS handshake, from the client's point of view.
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
    /// The server sent an alert about the client certificate, such as `certificate expired`.
    #[error("the server rejected the client certificate: {0}")]
    ClientCertificateRejected(String),
    #[error("{0}")]
    Other(String),
}

/// Rewords the error of a client's TLS handshake for users. Errors that are not from TLS are returned as is.
pub fn describe_tls_error(error: io::Error) -> io::Error {
    match TlsFailure::find(&error) {
        Some(failure) => io::Error::new(error.kind(), failure),
        None => error,
    }
}

impl TlsFailure {
    /// Returns the TLS failure in the source chain of `error`, if there is one.
    pub fn find(error: &(dyn Error + 'static)) -> Option<Self> {
        find_rustls_error(error).map(Self::from_rustls)
    }

    fn from_rustls(error: &rustls::Error) -> Self {
        use CertificateError as E;
        match error {
            rustls::Error::InvalidCertificate(error) => match error {
                // `BadSignature` means a CA with a known name but a different key, such as a regenerated one.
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
            rustls::Error::AlertReceived(alert) => Self::from_alert(*alert),
            other => Self::Other(other.to_string()),
        }
    }

    /// Describes an alert by its name in RFC 8446, section 6, or by its number if it is uncommon.
    fn from_alert(alert: AlertDescription) -> Self {
        use AlertDescription as A;
        let cert_rejected = |name: &str| Self::ClientCertificateRejected(name.to_owned());
        let other = |name: &str| Self::Other(format!("the server sent TLS alert {name}"));
        match alert {
            A::BadCertificate => cert_rejected("bad certificate"),
            A::UnsupportedCertificate => cert_rejected("unsupported certificate"),
            A::CertificateRevoked => cert_rejected("certificate revoked"),
            A::CertificateExpired => cert_rejected("certificate expired"),
            A::CertificateUnknown => cert_rejected("certificate unknown"),
            A::CertificateRequired => cert_rejected("certificate required"),
            A::UnknownCA => cert_rejected("unknown CA"),
            A::AccessDenied => cert_rejected("access denied"),
            A::DecryptError => cert_rejected("decrypt error"),
            A::HandshakeFailure => other("handshake_failure"),
            A::ProtocolVersion => other("protocol_version"),
            A::InternalError => other("internal_error"),
            A::UnrecognisedName => other("unrecognized_name"),
            A::NoApplicationProtocol => other("no_application_protocol"),
            _ => other(&u8::from(alert).to_string()),
        }
    }
}

/// Finds the rustls error in a source chain, also inside `io::Error` wrappers.
fn find_rustls_error<'a>(mut error: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    loop {
        if let Some(found) = error.downcast_ref() {
            return Some(found);
        }
        // An io::Error's source is its inner error's source, not the inner error.
        error = match error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
            Some(inner) => inner,
            None => error.source()?,
        };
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
