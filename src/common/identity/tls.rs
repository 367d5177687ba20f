//! Client and server TLS configurations. All use aws-lc and require TLS 1.3, except that callers
//! may use TLS 1.2.
//!
//! Certificates and roots can be replaced at run time ([`SwappableKey`], [`TrustStore`]). Existing
//! connections stay open, and the next handshake uses the new values.
//!
//! **Mutual TLS sessions are never resumed.** A resumed handshake verifies nothing and reuses the
//! first connection's certificate. An agent would stay identified by its old certificate after a
//! renewal, and be locked out once that expired. Peers signed by a removed root would also keep
//! their access. A full mutual handshake costs about 0.3 ms of CPU on each side. HTTP callers
//! present no certificate and may resume ([`resumable_config`]).
//!
//! TLS does not check revocation, or group membership on the gateway. After accepting a connection,
//! read [`crate::PeerIdentity`] from `peer_certificates()` and check it against the store.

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

use crate::peer_identity::IdentityError;

/// Session tickets sent per handshake. Each connection uses one ticket, so more would rarely be
/// used.
const TICKETS_PER_HANDSHAKE: usize = 1;

mod server_cert_selection;
mod swappable_key;
mod trust_store;

pub use server_cert_selection::GatewayCertResolver;
pub use swappable_key::SwappableKey;
pub use trust_store::TrustStore;

/// An error in building a TLS configuration.
#[derive(Debug, Error)]
pub enum TlsError {
    #[error("failed to parse CA certificates as PEM")]
    InvalidRootsPem {
        source: rustls_pki_types::pem::Error,
    },
    #[error("the CA certificate is malformed")]
    RootMalformed { source: rustls::Error },
    #[error("no CA certificates found; expected at least one in PEM format")]
    NoRoots,
    #[error(
        "no system CA certificates found ({problems}); install them or specify a CA certificate file"
    )]
    NoNativeRoots { problems: String },
    #[error("failed to parse the certificate as PEM")]
    InvalidCertificatePem {
        source: rustls_pki_types::pem::Error,
    },
    #[error("no certificate found in the certificate file")]
    NoCertificate,
    #[error("failed to parse the private key as PEM")]
    InvalidKeyPem {
        source: rustls_pki_types::pem::Error,
    },
    #[error(
        "the private key does not match the certificate, or the key type is not supported by TLS 1.3"
    )]
    KeyMismatch { source: rustls::Error },
    #[error("failed to build the certificate verifier")]
    Verifier {
        source: rustls::server::VerifierBuilderError,
    },
    #[error("TLS 1.3 is not available")]
    Version { source: rustls::Error },
}

/// Builds the configuration for the gateway's main port. Client certificates are verified against
/// `agents`.
///
/// An invalid client certificate fails the handshake. A missing one does not, so that enrollment
/// and the API can share the port. Use [`crate::PeerIdentity`] to require an identity.
pub fn gateway_server_config(
    certificates: impl Into<GatewayCertResolver>,
    agents: Arc<TrustStore>,
    alpn: &[&str],
) -> Result<Arc<ServerConfig>, TlsError> {
    mtls_server_config(Arc::new(certificates.into()), agents, None, alpn)
}

/// Builds the configuration for callers' connections, such as database logins. It requests no
/// client certificate, and allows TLS 1.2 for older drivers.
pub fn caller_server_config(
    certificates: impl Into<GatewayCertResolver>,
    alpn: &[&str],
) -> Result<Arc<ServerConfig>, TlsError> {
    let config = ServerConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&TLS13, &TLS12])
        .map_err(|source| TlsError::Version { source })?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(certificates.into()));
    Ok(Arc::new(without_resumption(config, alpn)))
}

/// Returns a copy of `server` that is limited to TLS 1.2 and has no ALPN.
pub fn tls12_only_config(server: &ServerConfig) -> Arc<ServerConfig> {
    let builder = ServerConfig::builder_with_provider(server.crypto_provider().clone());
    let Ok(builder) = builder.with_protocol_versions(&[&TLS12]) else {
        // The provider has no TLS 1.2 cipher suite, so a TLS 1.2 client cannot connect anyway.
        return Arc::new(without_resumption(server.clone(), &[]));
    };
    let config = builder
        .with_no_client_auth()
        .with_cert_resolver(server.cert_resolver.clone());
    Arc::new(without_resumption(config, &[]))
}

/// Returns a copy of `server` with session resumption enabled, for clients that reconnect often,
/// such as browsers. `server` must not request client certificates.
pub fn resumable_config(server: &ServerConfig, alpn: &[&str]) -> Arc<ServerConfig> {
    let mut config = without_resumption(server.clone(), alpn);
    // OpenSSL prefers AES-256 with SHA-384, but most CPUs accelerate only SHA-256.
    config.ignore_client_order = true;
    // This fails only without a random source. Every handshake is then a full one.
    if let Ok(ticketer) = aws_lc_rs::Ticketer::new() {
        config.ticketer = ticketer;
        config.send_tls13_tickets = TICKETS_PER_HANDSHAKE;
    }
    Arc::new(config)
}

/// Builds the configuration for an agent's peer port. Only agents of `group` can complete the
/// handshake.
pub fn peer_server_config(
    key: Arc<SwappableKey>,
    roots: Arc<TrustStore>,
    group: GroupId,
    alpn: &[&str],
) -> Result<Arc<ServerConfig>, TlsError> {
    mtls_server_config(key, roots, Some(group), alpn)
}

/// Builds the configuration for connecting to a gateway. `key` is `None` for enrollment and the
/// CLI.
///
/// A gateway that connects to a peer uses [`crate::ca::gateway_server_name`] as the server name, so
/// that any other gateway is rejected.
pub fn agent_client_config(
    roots: Arc<TrustStore>,
    key: Option<Arc<SwappableKey>>,
    alpn: &[&str],
) -> Result<Arc<ClientConfig>, TlsError> {
    client_config(trust_store::ServerVerifier::new(roots, None), key, alpn)
}

/// Builds the configuration for connecting to another agent of `group`. Use
/// [`crate::ca::agent_server_name`] as the server name, so that any other agent is rejected.
pub fn peer_client_config(
    key: Arc<SwappableKey>,
    roots: Arc<TrustStore>,
    group: GroupId,
    alpn: &[&str],
) -> Result<Arc<ClientConfig>, TlsError> {
    client_config(
        trust_store::ServerVerifier::new(roots, Some(group)),
        Some(key),
        alpn,
    )
}

/// Returns the roots that may sign a gateway's certificate.
///
/// These are `configured` (the operator's CA file), or else the system's roots. `from_enrollment`,
/// the bundle received with the agent's certificate, is always added, so a CA rotation needs no
/// change to the agent's files. It also removes the roots in its [`revocation_lines`].
///
/// # Errors
///
/// Fails if either PEM text is invalid, or if there are no roots.
pub fn gateway_roots(
    configured: Option<&str>,
    from_enrollment: Option<&str>,
) -> Result<RootCertStore, TlsError> {
    let mut roots = match configured {
        Some(pem) => roots_from_pem(pem)?,
        None => match (native_roots(), from_enrollment) {
            (Err(_), Some(_)) => RootCertStore::empty(),
            (native, _) => native?,
        },
    };
    if let Some(pem) = from_enrollment {
        roots.roots.retain(|root| !is_revoked(root, pem));
        roots.extend(roots_from_pem(pem)?.roots);
    }
    Ok(roots)
}

/// Returns text for a bundle that withdraws the trust in the roots in `pem`. PEM parsers ignore it.
///
/// # Errors
///
/// Fails if `pem` is invalid.
pub fn revocation_lines(pem: &str) -> Result<String, TlsError> {
    Ok(roots_from_pem(pem)?
        .roots
        .iter()
        .map(revocation_line)
        .collect())
}

/// Returns whether `bundle` has one of the [`revocation_lines`] for `root`.
pub fn is_revoked(root: &rustls::pki_types::TrustAnchor<'_>, bundle: &str) -> bool {
    bundle.contains(&revocation_line(root))
}

fn revocation_line(root: &rustls::pki_types::TrustAnchor<'_>) -> String {
    format!("Revoked: {}\n", hex::encode(&root.subject_public_key_info))
}

/// Checks a config file's reference to a PEM file with CA certificates.
///
/// # Errors
///
/// Returns a message that names the file, unless it has at least one certificate and all are valid.
pub fn check_ca_file(path: &str) -> Result<(), String> {
    let pem = std::fs::read(path).and_then(warren_core::settings::text_file::decode);
    let pem = pem.map_err(|error| format!("failed to read `{path}`: {error}"))?;
    roots_from_pem(&pem)
        .map(drop)
        .map_err(|error| format!("invalid CA certificate `{path}`: {error}"))
}

/// Parses every certificate in `pem` as a root.
///
/// # Errors
///
/// Fails if a certificate is malformed or there is none.
pub fn roots_from_pem(pem: &str) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for root in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        let root = root.map_err(|source| TlsError::InvalidRootsPem { source })?;
        roots
            .add(root)
            .map_err(|source| TlsError::RootMalformed { source })?;
    }
    if roots.is_empty() {
        Err(TlsError::NoRoots)
    } else {
        Ok(roots)
    }
}

/// Loads the operating system's trusted roots. Blocks on file I/O for some milliseconds.
///
/// # Errors
///
/// Fails if the system has no usable root.
pub fn native_roots() -> Result<RootCertStore, TlsError> {
    let loaded = rustls_native_certs::load_native_certs();
    let mut roots = RootCertStore::empty();
    // Skip the roots that webpki cannot parse.
    roots.add_parsable_certificates(loaded.certs);
    if roots.is_empty() {
        let problems = loaded
            .errors
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join("; ");
        return Err(TlsError::NoNativeRoots { problems });
    }
    Ok(roots)
}

/// Returns the cause of a TLS failure as a label from a fixed set, for metrics and logs.
///
/// Covers both local verification errors and alerts from the peer. A TLS 1.3 client receives an
/// alert about its own certificate only on its first read.
pub fn failure_reason(error: &io::Error) -> &'static str {
    let tls = error
        .get_ref()
        .and_then(|inner| inner.downcast_ref::<rustls::Error>());
    match tls {
        Some(rustls::Error::InvalidCertificate(error)) => certificate_error_reason(error),
        Some(rustls::Error::AlertReceived(alert)) => alert_reason(*alert),
        Some(rustls::Error::NoCertificatesPresented) => "no_certificate",
        Some(rustls::Error::NoApplicationProtocol) => "alpn_mismatch",
        Some(_) => "tls",
        None if error.kind() == io::ErrorKind::TimedOut => "timeout",
        None => "io",
    }
}

fn certificate_error_reason(error: &CertificateError) -> &'static str {
    match error {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => "cert_expired",
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "cert_not_yet_valid"
        }
        CertificateError::UnknownIssuer | CertificateError::BadSignature => "unknown_issuer",
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            "hostname_mismatch"
        }
        CertificateError::Other(other) => other
            .0
            .downcast_ref::<IdentityError>()
            .map_or("bad_certificate", IdentityError::reason),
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

fn mtls_server_config(
    key: Arc<dyn ResolvesServerCert>,
    trust: Arc<TrustStore>,
    group: Option<GroupId>,
    alpn: &[&str],
) -> Result<Arc<ServerConfig>, TlsError> {
    let config = ServerConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(|source| TlsError::Version { source })?
        .with_client_cert_verifier(Arc::new(trust_store::ClientVerifier { trust, group }))
        .with_cert_resolver(key);
    Ok(Arc::new(without_resumption(config, alpn)))
}

fn without_resumption(mut config: ServerConfig, alpn: &[&str]) -> ServerConfig {
    config.alpn_protocols = alpn_protocols(alpn);
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config
}

fn client_config(
    verifier: Arc<trust_store::ServerVerifier>,
    key: Option<Arc<SwappableKey>>,
    alpn: &[&str],
) -> Result<Arc<ClientConfig>, TlsError> {
    let builder = ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&TLS13])
        .map_err(|source| TlsError::Version { source })?
        .dangerous()
        .with_custom_certificate_verifier(verifier);
    let mut config = match key {
        Some(key) => builder.with_client_cert_resolver(key),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = alpn_protocols(alpn);
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Returns aws-lc with AES-128 preferred, as in browsers. It is as strong as the key exchange and
/// faster than AES-256.
fn crypto_provider() -> Arc<CryptoProvider> {
    let mut crypto_provider = aws_lc_rs::default_provider();
    crypto_provider
        .cipher_suites
        .sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(crypto_provider)
}

fn alpn_protocols(alpn: &[&str]) -> Vec<Vec<u8>> {
    alpn.iter()
        .map(|protocol| protocol.as_bytes().to_vec())
        .collect()
}

#[cfg(test)]
mod tests;
