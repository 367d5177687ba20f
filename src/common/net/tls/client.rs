//! The TLS client for targets and external services.

use std::sync::{Arc, OnceLock};

use aws_lc_rs::digest;
use rustls::{
    ClientConfig, RootCertStore, SupportedProtocolVersion,
    client::{Resumption, danger::ServerCertVerifier},
    version::{TLS12, TLS13},
};
use rustls_pki_types::{ServerName, TrustAnchor};
use tokio::net::TcpStream;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::{
    client_cert::ClientCertificate,
    error::{TargetTlsError, TlsFailure},
    secret_policy_verifier::PolicyVerifier,
    stream::TlsStream,
    system_roots::{current_system_roots, system_roots},
    verify::{CertVerification, PROVIDER, RootsOrigin, ca_verifier, verifier},
};

/// Performs a TLS 1.2 or 1.3 client handshake with `host`. Has no timeout.
///
/// # Errors
///
/// Fails if `host` is not a valid server name, the CA certificates are invalid or the handshake
/// fails.
pub async fn connect(
    socket: TcpStream,
    host: &str,
    verification: &CertVerification,
    alpn: Option<&str>,
) -> Result<TlsStream, TargetTlsError> {
    connect_with_client_cert(None, socket, host, verification, alpn).await
}

/// Like [`connect`], but presents `client_cert` if the server requests a certificate.
///
/// # Errors
///
/// Fails like [`connect`], and with [`TargetTlsError::Untrusted`] if the client certificate's
/// policy does not trust the server.
pub async fn connect_with_client_cert(
    client_cert: Option<ClientCertificate>,
    socket: TcpStream,
    host: &str,
    verification: &CertVerification,
    alpn: Option<&str>,
) -> Result<TlsStream, TargetTlsError> {
    let name = server_name(host)?;
    let mut config = client_config(verification, alpn)?;

    let mut policy_verifier = None;
    if let Some(ClientCertificate { resolver, anchors }) = client_cert {
        config.client_auth_cert_resolver = resolver;
        if let Some(policy) = anchors {
            let inner = verifier(verification)?;
            let combined = Arc::new(PolicyVerifier {
                inner,
                policy,
                rejection: OnceLock::new(),
            });
            config
                .dangerous()
                .set_certificate_verifier(combined.clone());
            policy_verifier = Some(combined);
        }
    }

    TlsStream::connect(Arc::new(config), name, socket)
        .await
        .map_err(|error| {
            match policy_verifier.and_then(|verifier| verifier.rejection.get().cloned()) {
                Some(failure) => TargetTlsError::Untrusted(failure),
                None => TargetTlsError::Handshake(TlsFailure::from_handshake_error(&error)),
            }
        })
}

/// Builds a TLS 1.2 configuration and server name for an
/// [`EmbeddedHandshake`](super::EmbeddedHandshake). SQL Server does not support TLS 1.3 inside TDS
/// packets.
///
/// # Errors
///
/// Fails if `host` is not a valid server name or the CA certificates are invalid.
pub fn tls12_client_config(
    host: &str,
    verification: &CertVerification,
) -> Result<(Arc<ClientConfig>, ServerName<'static>), TargetTlsError> {
    let name = server_name(host)?;
    let config = build_config(verifier(verification)?, &[&TLS12], None)?;
    Ok((Arc::new(config), name))
}

/// Builds a configuration for TLS 1.2 and 1.3 without a client certificate.
///
/// # Errors
///
/// Fails if the CA certificates are invalid, or if there are none.
pub fn client_config(
    verification: &CertVerification,
    alpn: Option<&str>,
) -> Result<ClientConfig, TargetTlsError> {
    build_config(verifier(verification)?, &[&TLS13, &TLS12], alpn)
}

/// Like [`client_config`] with [`CertVerification::SystemRoots`], but rereads the system trust
/// store.
pub(crate) async fn client_config_with_current_roots(
    alpn: Option<&str>,
) -> Result<ClientConfig, TargetTlsError> {
    let roots = crate::offload!(current_system_roots()).await;
    config_with_system_roots(roots, alpn)
}

/// Builds the configuration for an `https://` proxy or a load balancer that terminates TLS. It
/// trusts the system trust store and `cas`, and offers only HTTP/1.1.
///
/// # Errors
///
/// Fails if there are no CA certificates at all.
pub async fn middlebox_client_config(
    cas: &[TrustAnchor<'static>],
) -> Result<ClientConfig, TargetTlsError> {
    let system = crate::offload!(system_roots()).await;
    let roots = RootCertStore {
        roots: cas.iter().chain(&system.roots).cloned().collect(),
    };
    config_with_system_roots(Arc::new(roots), Some("http/1.1"))
}

fn config_with_system_roots(
    roots: Arc<RootCertStore>,
    alpn: Option<&str>,
) -> Result<ClientConfig, TargetTlsError> {
    let verifier = ca_verifier(roots, RootsOrigin::System)?;
    build_config(verifier, &[&TLS13, &TLS12], alpn)
}

fn server_name(host: &str) -> Result<ServerName<'static>, TargetTlsError> {
    ServerName::try_from(host.to_owned()).map_err(|_| TargetTlsError::Name(host.to_owned()))
}

fn build_config(
    verifier: Arc<dyn ServerCertVerifier>,
    versions: &[&'static SupportedProtocolVersion],
    alpn: Option<&str>,
) -> Result<ClientConfig, TargetTlsError> {
    let builder =
        ClientConfig::builder_with_provider(PROVIDER.clone()).with_protocol_versions(versions);
    let builder =
        builder.map_err(|error| TargetTlsError::Handshake(TlsFailure::from_rustls(&error)))?;
    let mut config = builder
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    config.alpn_protocols = Vec::from_iter(alpn.map(Vec::from));
    // A resumed session presents no certificate to verify.
    config.resumption = Resumption::disabled();
    Ok(config)
}

/// Returns the `tls-server-end-point` channel binding (RFC 5929, section 4) for a DER server
/// certificate, or `None` if none is defined for its signature algorithm, as for Ed25519.
pub fn channel_binding(leaf: &[u8]) -> Option<Vec<u8>> {
    let (_, certificate) = X509Certificate::from_der(leaf).ok()?;
    let algorithm = match certificate
        .signature_algorithm
        .algorithm
        .to_id_string()
        .as_str()
    {
        // RSA and ECDSA signature OIDs. The RFC replaces MD5 and SHA-1 with SHA-256.
        "1.2.840.113549.1.1.12" | "1.2.840.10045.4.3.3" => &digest::SHA384,
        "1.2.840.113549.1.1.13" | "1.2.840.10045.4.3.4" => &digest::SHA512,
        "1.2.840.113549.1.1.4" | "1.2.840.113549.1.1.5" | "1.2.840.10045.4.1" => &digest::SHA256,
        "1.2.840.113549.1.1.11" | "1.2.840.10045.4.3.2" => &digest::SHA256,
        _ => return None,
    };
    Some(digest::digest(algorithm, leaf).as_ref().to_vec())
}
