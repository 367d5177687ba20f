//! TLS client errors, worded for operators. rustls formats many of its errors with `Debug`, so none
//! of them is shown as is.

use std::{
    error::Error,
    fmt::Debug,
    io,
    sync::Arc,
    time::{Duration, SystemTime},
};

use rustls::{AlertDescription, CertificateError, InvalidMessage, OtherError, PeerIncompatible};
use rustls_pki_types::UnixTime;
use warren_core::message_formatting::{display_timestamp, truncate};

/// Maximum length of the names that a message quotes from a certificate, in bytes.
const MAX_QUOTED_LEN: usize = 120;

/// A failure to establish TLS with a target.
#[derive(Debug, thiserror::Error)]
pub enum TargetTlsError {
    #[error("`{0}` is not a valid TLS server name")]
    Name(String),
    /// The CA certificates are invalid. The PEM parser's error is omitted because it quotes its
    /// input.
    #[error("invalid CA certificate for the target: expected one or more PEM-encoded certificates")]
    Roots,
    #[error("the target's certificate is not trusted by the client certificate's policy: {0}")]
    Untrusted(TlsFailure),
    #[error("TLS handshake with the target failed: {}{}", .0, .0.resource_advice())]
    Handshake(TlsFailure),
}

/// The reason for a failed TLS handshake, from the client's point of view.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TlsFailure {
    #[error("the server certificate is signed by an untrusted CA")]
    UnknownIssuer,
    /// Like [`Self::UnknownIssuer`], with the issuer's name.
    #[error("the server certificate is signed by an untrusted CA ({0})")]
    UntrustedIssuer(String),
    /// Holds the certificate's subject.
    #[error("the server certificate is self-signed and not trusted ({0})")]
    SelfSigned(String),
    #[error("the server certificate has expired (valid until {}); renew it, or check the clocks on both hosts", display_timestamp(*.0))]
    Expired(SystemTime),
    #[error("the server certificate is not yet valid (valid from {}); check the clocks on both hosts", display_timestamp(*.0))]
    NotYetValid(SystemTime),
    #[error(
        "the server certificate does not match the hostname `{expected}` (it is valid for {presented})"
    )]
    WrongName { expected: String, presented: String },
    #[error(
        "the server certificate does not match the hostname, because it has no subject alternative name"
    )]
    NoSubjectAltName,
    #[error("the server certificate is an X.509 v1 certificate")]
    Version1,
    #[error("the server certificate is a CA certificate (CA:TRUE)")]
    CaCertificate,
    /// Holds the SHA-256 fingerprint of the presented certificate, in hexadecimal.
    #[error(
        "the server certificate does not match the pinned fingerprint (its SHA-256 fingerprint is {0})"
    )]
    WrongPin(String),
    #[error(
        "the server supports no acceptable TLS protocol version; enable TLS 1.2 and 1.3 on the server"
    )]
    ProtocolVersion,
    #[error("the server did not respond with TLS; check the port")]
    NotTls,
    #[error("the server closed the connection; check that this port uses TLS 1.2 or later")]
    Closed,
    /// The server sent an alert about the client certificate, such as `certificate expired`.
    #[error("the server rejected the client certificate: {0}")]
    ClientCertificateRejected(String),
    #[error("{0}")]
    Other(String),
}

/// Rewords the error of a client's TLS handshake for users. Errors that are not from TLS are
/// returned as is.
pub fn describe_tls_error(error: io::Error) -> io::Error {
    match TlsFailure::find(&error) {
        Some(failure) => io::Error::new(error.kind(), failure),
        None => error,
    }
}

impl TlsFailure {
    /// Returns the TLS failure in the source chain of `error`, if there is one.
    pub fn find(mut error: &(dyn Error + 'static)) -> Option<Self> {
        loop {
            if let Some(rustls_error) = error.downcast_ref() {
                return Some(Self::from_rustls(rustls_error));
            }
            if let Some(failure) = error.downcast_ref::<Self>() {
                return Some(failure.clone());
            }

            // An io::Error's source is its inner error's source, not the inner error.
            error = match error
                .downcast_ref::<io::Error>()
                .and_then(io::Error::get_ref)
            {
                Some(inner) => inner,
                None => error.source()?,
            };
        }
    }

    /// Classifies any error of a client's handshake, including I/O errors.
    pub fn from_handshake_error(error: &io::Error) -> Self {
        use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset, UnexpectedEof};
        Self::find(error).unwrap_or_else(|| match error.kind() {
            BrokenPipe | ConnectionAborted | ConnectionReset | UnexpectedEof => Self::Closed,
            _ => Self::Other(error.to_string()),
        })
    }

    /// Returns advice to append to the message if trusting another CA certificate would help, and
    /// otherwise an empty string. `setting` is the config key for that certificate.
    pub fn ca_advice(&self, setting: &str) -> String {
        match self {
            Self::UnknownIssuer | Self::UntrustedIssuer(_) => {
                format!("; if it uses a private CA, set `{setting}`")
            }
            Self::SelfSigned(_) => format!("; to trust it, set `{setting}` to this certificate"),
            Self::Version1 | Self::CaCertificate | Self::NoSubjectAltName => {
                format!("; set `{setting}` to the certificate or its direct issuer, or reissue it")
            }
            _ => String::new(),
        }
    }

    /// Like [`Self::ca_advice`], for clients with a verifier of their own, which accepts only
    /// standard server certificates.
    pub fn strict_ca_advice(&self, setting: &str) -> String {
        match self {
            Self::Version1 | Self::CaCertificate | Self::NoSubjectAltName => {
                format!(
                    "; reissue it with CA:FALSE and a subject alternative name, and trust it with `{setting}`"
                )
            }
            _ => self.ca_advice(setting),
        }
    }

    /// Returns advice to append to the message if the server is a proxy or a load balancer.
    pub(crate) const fn middlebox_advice(&self) -> &'static str {
        match self {
            Self::UnknownIssuer | Self::UntrustedIssuer(_) | Self::SelfSigned(_) => {
                "; add its CA certificate to the system trust store, or to the --ca file along with the gateway's"
            }
            _ => "",
        }
    }

    /// Returns whether this is the certificate that SQL Server generates at each start if it has none.
    pub fn is_sql_server_fallback(&self) -> bool {
        matches!(self, Self::SelfSigned(subject) if subject.contains("SSL_Self_Signed_Fallback"))
    }

    fn resource_advice(&self) -> &'static str {
        match self {
            _ if self.is_sql_server_fallback() => {
                "; SQL Server replaces this certificate at every restart, so install a certificate of your own \
                 on it, or use `tls=require`, which does not verify the server"
            }
            Self::UnknownIssuer
            | Self::UntrustedIssuer(_)
            | Self::SelfSigned(_)
            | Self::Version1
            | Self::CaCertificate
            | Self::NoSubjectAltName => {
                "; trust the certificate or its issuer with the resource's `tls=ca:SECRET`, or use `tls=pin:SHA256`"
            }
            Self::WrongName { .. } => "; use that name for the target, or use `tls=pin:SHA256`",
            Self::WrongPin(_) => {
                "; if the certificate was replaced, update the resource's `tls=pin:SHA256`"
            }
            Self::NotTls | Self::Closed => ", and the resource's `tls` setting",
            _ => "",
        }
    }

    /// Wraps this failure so that a certificate verifier can return it.
    pub(super) fn into_rustls(self) -> rustls::Error {
        CertificateError::Other(OtherError(Arc::new(self))).into()
    }

    pub(super) fn from_rustls(error: &rustls::Error) -> Self {
        use rustls::Error as E;

        match error {
            E::InvalidCertificate(error) => Self::from_certificate_error(error),
            E::AlertReceived(alert) => Self::from_alert(*alert),
            E::InvalidMessage(
                InvalidMessage::InvalidContentType
                | InvalidMessage::UnknownProtocolVersion
                | InvalidMessage::MessageTooLarge,
            ) => Self::NotTls,
            E::PeerIncompatible(
                PeerIncompatible::ServerDoesNotSupportTls12Or13
                | PeerIncompatible::ServerTlsVersionIsDisabledByOurConfig,
            ) => Self::ProtocolVersion,
            E::PeerIncompatible(error) => {
                Self::Other(format!("the server is incompatible: {}", to_words(error)))
            }
            E::PeerMisbehaved(error) => {
                Self::Other(format!("TLS protocol violation: {}", to_words(error)))
            }
            E::InvalidMessage(error) => {
                Self::Other(format!("invalid TLS message: {}", to_words(error)))
            }
            other => Self::Other(format!("TLS error: {}", to_words(other))),
        }
    }

    fn from_certificate_error(error: &CertificateError) -> Self {
        use CertificateError as E;

        match error {
            // `BadSignature` means a CA with a known name but a different key, such as a
            // regenerated one.
            E::UnknownIssuer | E::BadSignature => Self::UnknownIssuer,
            E::ExpiredContext { not_after, .. } => Self::Expired(to_system_time(*not_after)),
            E::NotValidYetContext { not_before, .. } => {
                Self::NotYetValid(to_system_time(*not_before))
            }
            E::NotValidForNameContext { presented, .. } if presented.is_empty() => {
                Self::NoSubjectAltName
            }
            E::NotValidForNameContext {
                expected,
                presented,
            } => {
                // webpki lists them as `DnsName("db")` and `IpAddress(10.0.0.1)`.
                let names = presented.iter().map(|name| {
                    name.split_once('(')
                        .map_or(name.as_str(), |(_, inner)| inner.trim_matches(['"', ')']))
                });
                let presented = sanitize(&names.collect::<Vec<_>>().join(", "));
                Self::WrongName {
                    expected: expected.to_str().into_owned(),
                    presented,
                }
            }
            E::InvalidPurpose | E::InvalidPurposeContext { .. } => Self::invalid_certificate(
                "its extended key usage does not include server authentication",
            ),
            E::UnsupportedSignatureAlgorithmContext { .. } => Self::invalid_certificate(
                "it is signed with an unsupported algorithm, such as SHA-1; reissue it",
            ),
            E::Other(OtherError(other)) => {
                match (other.downcast_ref::<Self>(), other.to_string().as_str()) {
                    (Some(failure), _) => failure.clone(),
                    // rustls does not export webpki's error type.
                    (None, "CaUsedAsEndEntity") => Self::CaCertificate,
                    (None, "UnsupportedCertVersion") => Self::Version1,
                    (None, text) if text == format!("{other:?}") => {
                        Self::invalid_certificate(&to_words(other))
                    }
                    (None, text) => Self::invalid_certificate(text),
                }
            }
            other => Self::invalid_certificate(&to_words(other)),
        }
    }

    fn invalid_certificate(reason: &str) -> Self {
        Self::Other(format!("invalid server certificate: {reason}"))
    }

    /// Describes an alert by its name in RFC 8446, section 6.
    fn from_alert(alert: AlertDescription) -> Self {
        use AlertDescription as A;
        match alert {
            A::UnknownCA => Self::ClientCertificateRejected("unknown CA".to_owned()),
            A::BadCertificate
            | A::UnsupportedCertificate
            | A::CertificateRevoked
            | A::CertificateExpired
            | A::CertificateUnknown
            | A::CertificateRequired
            | A::AccessDenied
            | A::DecryptError => Self::ClientCertificateRejected(to_words(&alert)),
            A::ProtocolVersion => Self::ProtocolVersion,
            A::HandshakeFailure => Self::Other(
                "the server sent TLS alert handshake_failure; it may require a client certificate, or offer only \
                 outdated protocol versions or cipher suites"
                    .to_owned(),
            ),
            _ => Self::Other(format!("the server sent TLS alert {} ({})", u8::from(alert), to_words(&alert))),
        }
    }
}

/// Makes text from a certificate safe to quote.
pub(super) fn sanitize(text: &str) -> String {
    truncate(&text.replace(char::is_control, "?"), MAX_QUOTED_LEN).into_owned()
}

fn to_system_time(time: UnixTime) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(time.as_secs())
}

/// Spells out the name of an enum variant: `BadEncoding` becomes `bad encoding`.
fn to_words(variant: &dyn Debug) -> String {
    let mut words = String::new();
    for character in format!("{variant:?}")
        .chars()
        .take_while(char::is_ascii_alphanumeric)
    {
        if character.is_ascii_uppercase() && !words.is_empty() {
            words.push(' ');
        }
        words.push(character.to_ascii_lowercase());
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tls_errors_are_reworded() {
        let described =
            |error: rustls::Error| describe_tls_error(io::Error::other(error)).to_string();
        for (error, expected) in [
            (
                CertificateError::UnknownIssuer.into(),
                "the server certificate is signed by an untrusted CA",
            ),
            (
                CertificateError::BadEncoding.into(),
                "invalid server certificate: bad encoding",
            ),
            (
                InvalidMessage::InvalidContentType.into(),
                "the server did not respond with TLS; check the port",
            ),
            (
                InvalidMessage::MissingData("x").into(),
                "invalid TLS message: missing data",
            ),
            (rustls::Error::DecryptError, "TLS error: decrypt error"),
        ] {
            assert_eq!(described(error), expected);
        }
        assert_eq!(
            describe_tls_error(io::Error::other("reset")).to_string(),
            "reset"
        );
    }
}
