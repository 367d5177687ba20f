//! The TLS configurations of Warren: aws-lc only, and TLS 1.3 only but for callers' drivers.
//!
//! Certificates and roots can be replaced inside a config ([`SwappableKey`], [`Trust`]). Existing connections
//! stay open, and the next handshake uses the new ones.
//!
//! **No session with a client's certificate is ever resumed**, on either side. A resumed handshake verifies nothing, and reuses the
//! certificate of the first connection. An agent that renewed its certificate would be known by the old one
//! until that expires. It would then be refused for good, since each resumption renews its own ticket. Peers
//! with a certificate of a removed root would still get in the same way. A full handshake with certificates
//! on both sides costs a third of a millisecond of each CPU. Callers of applications show no certificate, and may
//! resume ([`resumable`]).
//!
//! Code that accepts a connection must still read [`crate::PeerIdentity`] from `peer_certificates()` and ask
//! the store about revocation: TLS knows neither groups (on the gateway) nor revocation.

use std::{io, sync::Arc};

use rustls::{
    AlertDescription, CertificateError, CipherSuite, ClientConfig, RootCertStore, ServerConfig,
    client::Resumption,
    crypto::{CryptoProvider, aws_lc_rs},
    server::{NoServerSessionStorage, ResolvesServerCert},
    version::{TLS12, TLS13},
};
use rustls_pki_types::{CertificateDer, pem::PemObject};
use thiserror::Error;
use warren_core::id::GroupId;

use crate::leaf::IdentityError;

/// Tickets of one handshake. Each connection uses one up and gets one. A further one costs both sides, and is seldom used.
const TICKETS: usize = 1;

mod faces;
mod swap;
mod trust;

pub use faces::Faces;
pub use swap::SwappableKey;
pub use trust::Trust;

/// Why TLS cannot be set up.
#[derive(Debug, Error)]
pub enum TlsError {
    #[error("failed to parse CA certificates as PEM")]
    RootsUnreadable { source: rustls_pki_types::pem::Error },
    #[error("the CA certificate is malformed")]
    RootMalformed { source: rustls::Error },
    #[error("no CA certificates found; expected at least one in PEM format")]
    NoRoots,
    #[error("no system CA certificates found ({problems}); install them or specify a CA certificate file")]
    NoNativeRoots { problems: String },
    #[error("failed to parse the certificate as PEM")]
    CertificateUnreadable { source: rustls_pki_types::pem::Error },
    #[error("no certificate found in the certificate file")]
    NoCertificate,
    #[error("failed to parse the private key as PEM")]
    KeyUnreadable { source: rustls_pki_types::pem::Error },
    #[error("the private key does not match the certificate, or the key type is not supported by TLS 1.3")]
    KeyMismatch { source: rustls::Error },
    #[error("failed to build the certificate verifier")]
    Verifier { source: rustls::server::VerifierBuilderError },
    #[error("TLS 1.3 is not available")]
    Version { source: rustls::Error },
}

/// For the gateway's public port: presents one of `faces`, and accepts client certificates of `agents` and
/// clients without any.
///
/// A bad client certificate fails the handshake. A missing one does not, so that enrolment and the API share
/// the port. Code that needs an identity gets it from [`crate::PeerIdentity`].
pub fn gateway_server(
    faces: impl Into<Faces>,
    agents: Arc<Trust>,
    alpn: &[&str],
) -> Result<Arc<ServerConfig>, TlsError> {
    server(Arc::new(faces.into()), trust::ClientVerifier::optional(agents), alpn)
}

/// Where the gateway takes the logins of other programs' protocols: without client certificates, and with TLS 1.2 for drivers that
/// know nothing newer.
pub fn caller_server(faces: impl Into<Faces>, alpn: &[&str]) -> Result<Arc<ServerConfig>, TlsError> {
    let config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13, &TLS12])
        .map_err(|source| TlsError::Version { source })?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(faces.into()));
    Ok(Arc::new(unresumed(config, alpn)))
}

/// The same in TLS 1.2 alone, without a protocol's name.
pub fn older(server: &ServerConfig) -> Arc<ServerConfig> {
    let builder = ServerConfig::builder_with_provider(server.crypto_provider().clone());
    let Ok(builder) = builder.with_protocol_versions(&[&TLS12]) else {
        // Only without a cipher for it, and then there is no such client, either.
        return Arc::new(unresumed(server.clone(), &[]));
    };
    Arc::new(unresumed(builder.with_no_client_auth().with_cert_resolver(server.cert_resolver.clone()), &[]))
}

/// The same for programs that connect again and again, such as browsers: a resumed session costs a fraction of a whole handshake.
/// `server` must not ask for client certificates.
pub fn resumable(server: &ServerConfig, alpn: &[&str]) -> Arc<ServerConfig> {
    let mut config = unresumed(server.clone(), alpn);
    // OpenSSL asks for AES-256 with SHA-384 first. Most processors have instructions for SHA-256 only, and a handshake hashes much.
    config.ignore_client_order = true;
    // Only without random numbers. Sessions are whole ones then.
    if let Ok(ticketer) = aws_lc_rs::Ticketer::new() {
        config.ticketer = ticketer;
        config.send_tls13_tickets = TICKETS;
    }
    Arc::new(config)
}

/// For an agent's port for the other members: only agents of `group` pass the handshake.
pub fn peer_server(
    key: Arc<SwappableKey>,
    roots: Arc<Trust>,
    group: GroupId,
    alpn: &[&str],
) -> Result<Arc<ServerConfig>, TlsError> {
    server(key, trust::ClientVerifier::members(roots, group), alpn)
}

/// For an agent that dials a gateway. Without `key`, for clients that have no certificate (enrolment, CLI).
pub fn agent_client(
    roots: Arc<Trust>,
    key: Option<Arc<SwappableKey>>,
    alpn: &[&str],
) -> Result<Arc<ClientConfig>, TlsError> {
    client(trust::ServerVerifier::anybody(roots), key, alpn)
}

/// For an agent that dials another member of `group`. The server name to ask for is
/// [`crate::authority::agent_server_name`]: any other member is refused, and so is an agent of another group.
pub fn peer_client(
    key: Arc<SwappableKey>,
    roots: Arc<Trust>,
    group: GroupId,
    alpn: &[&str],
) -> Result<Arc<ClientConfig>, TlsError> {
    client(trust::ServerVerifier::members(roots, group), Some(key), alpn)
}

/// For a gateway that dials another one with the same store. The server name to ask for is
/// [`crate::authority::gateway_server_name`]: only the gateway with that id has a certificate for it.
pub fn neighbour_client(
    key: Arc<SwappableKey>,
    roots: Arc<Trust>,
    alpn: &[&str],
) -> Result<Arc<ClientConfig>, TlsError> {
    client(trust::ServerVerifier::anybody(roots), Some(key), alpn)
}

/// The roots that may sign a gateway's certificate: those in `given` (the operator's CA file, PEM), or else
/// the system's. In both cases also `learned`, the bundle that came with the agent's own certificate, so that
/// the gateway's CA can be rotated without a change to the agent's files.
pub fn gateway_roots(given: Option<&str>, learned: Option<&str>) -> Result<RootCertStore, TlsError> {
    let mut roots = match given {
        Some(pem) => roots_from_pem(pem)?,
        None => match (native_roots(), learned) {
            (Err(_), Some(_)) => RootCertStore::empty(),
            (native, _) => native?,
        },
    };
    if let Some(pem) = learned {
        roots.extend(roots_from_pem(pem)?.roots);
    }
    Ok(roots)
}

/// Every certificate in `pem`, at least one.
pub fn roots_from_pem(pem: &str) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for root in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        let root = root.map_err(|source| TlsError::RootsUnreadable { source })?;
        roots.add(root).map_err(|source| TlsError::RootMalformed { source })?;
    }
    if roots.is_empty() { Err(TlsError::NoRoots) } else { Ok(roots) }
}

/// The roots that the operating system trusts. Reads files; takes milliseconds.
pub fn native_roots() -> Result<RootCertStore, TlsError> {
    let found = rustls_native_certs::load_native_certs();
    let mut roots = RootCertStore::empty();
    // webpki cannot read some roots of some systems; the others are still used.
    roots.add_parsable_certificates(found.certs);
    if roots.is_empty() {
        let problems = found.errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ");
        return Err(TlsError::NoNativeRoots { problems });
    }
    Ok(roots)
}

/// Why a TLS connection failed, as a label for metrics and logs; one of about a dozen words. Covers this
/// side's verdict on the peer, and the peer's alert about this side. In TLS 1.3 a client gets that alert only
/// with its first read.
pub fn failure_reason(error: &io::Error) -> &'static str {
    let tls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    match tls {
        Some(rustls::Error::InvalidCertificate(verdict)) => verdict_reason(verdict),
        Some(rustls::Error::AlertReceived(alert)) => alert_reason(*alert),
        Some(rustls::Error::NoCertificatesPresented) => "no_certificate",
        Some(rustls::Error::NoApplicationProtocol) => "alpn_mismatch",
        Some(_) => "tls",
        None if error.kind() == io::ErrorKind::TimedOut => "timeout",
        None => "io",
    }
}

fn verdict_reason(verdict: &CertificateError) -> &'static str {
    match verdict {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => "cert_expired",
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => "cert_not_yet_valid",
        CertificateError::UnknownIssuer | CertificateError::BadSignature => "unknown_issuer",
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            "hostname_mismatch"
        }
        CertificateError::Other(other) => {
            other.0.downcast_ref::<IdentityError>().map_or("bad_certificate", IdentityError::reason)
        }
        _ => "bad_certificate",
    }
}

fn alert_reason(alert: AlertDescription) -> &'static str {
    match alert {
        AlertDescription::CertificateExpired => "cert_expired",
        AlertDescription::UnknownCA => "unknown_issuer",
        AlertDescription::CertificateRequired => "no_certificate",
        AlertDescription::NoApplicationProtocol => "alpn_mismatch",
        AlertDescription::BadCertificate
        | AlertDescription::CertificateUnknown
        | AlertDescription::AccessDenied
        | AlertDescription::DecryptError => "bad_certificate",
        _ => "tls",
    }
}

fn server(
    key: Arc<dyn ResolvesServerCert>,
    verifier: Arc<trust::ClientVerifier>,
    alpn: &[&str],
) -> Result<Arc<ServerConfig>, TlsError> {
    let config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(|source| TlsError::Version { source })?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(key);
    Ok(Arc::new(unresumed(config, alpn)))
}

fn unresumed(mut config: ServerConfig, alpn: &[&str]) -> ServerConfig {
    config.alpn_protocols = protocols(alpn);
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    // For the tunnel's record layer, which is used only if the client presents a certificate.
    config.enable_secret_extraction = true;
    config
}

fn client(
    verifier: Arc<trust::ServerVerifier>,
    key: Option<Arc<SwappableKey>>,
    alpn: &[&str],
) -> Result<Arc<ClientConfig>, TlsError> {
    let builder = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(|source| TlsError::Version { source })?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let is_mutual = key.is_some();
    let mut config = match key {
        Some(key) => builder.with_client_cert_resolver(key),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = protocols(alpn);
    config.resumption = Resumption::disabled();
    config.enable_secret_extraction = is_mutual;
    Ok(Arc::new(config))
}

/// Clients offer AES-128 first, as browsers do. It is as strong as the key exchange, and has ten rounds where AES-256 has fourteen.
fn provider() -> Arc<CryptoProvider> {
    let mut provider = aws_lc_rs::default_provider();
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
}

fn protocols(alpn: &[&str]) -> Vec<Vec<u8>> {
    alpn.iter().map(|protocol| protocol.as_bytes().to_vec()).collect()
}

#[cfg(test)]
mod tests;
