//! Server certificate verification: by CA, by pinned fingerprint, or not at all.

use std::sync::Arc;

use aws_lc_rs::digest;
use rustls::{
    CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature},
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject};

use super::{error::TargetTlsError, legacy_cert::is_signature_valid, system_roots::system_roots};

/// How a server's certificate is verified. Every mode verifies the handshake signature.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CertVerification {
    /// Accepts any certificate. The login protocol must authenticate the server.
    None,
    /// Accepts only the certificate with this SHA-256 fingerprint.
    Pin([u8; 32]),
    /// Verifies the chain and host name against these PEM-encoded CA certificates.
    Roots(String),
    /// Verifies the chain and host name against the system trust store.
    SystemRoots,
}

pub(super) fn verifier(
    verification: &CertVerification,
    provider: Arc<CryptoProvider>,
) -> Result<Arc<dyn ServerCertVerifier>, TargetTlsError> {
    let verifier: Arc<dyn ServerCertVerifier> = match verification {
        CertVerification::None => Arc::new(PinVerifier { pin: None, provider }),
        CertVerification::Pin(pin) => Arc::new(PinVerifier { pin: Some(*pin), provider }),
        CertVerification::Roots(pem) => webpki_verifier(parse_roots(pem)?, provider)?,
        CertVerification::SystemRoots => webpki_verifier(system_roots(), provider)?,
    };
    Ok(verifier)
}

pub(super) fn parse_roots(pem: &str) -> Result<Arc<RootCertStore>, TargetTlsError> {
    let mut roots = RootCertStore::empty();
    for root in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        roots.add(root.map_err(|_| TargetTlsError::Roots)?).map_err(|_| TargetTlsError::Roots)?;
    }
    Ok(Arc::new(roots))
}

pub(super) fn webpki_verifier(
    roots: Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
) -> Result<Arc<WebPkiServerVerifier>, TargetTlsError> {
    WebPkiServerVerifier::builder_with_provider(roots, provider).build().map_err(|_| TargetTlsError::Roots)
}

/// Accepts only the pinned certificate, or any certificate if there is no pin.
#[derive(Debug)]
struct PinVerifier {
    pin: Option<[u8; 32]>,
    provider: Arc<CryptoProvider>,
}

impl PinVerifier {
    /// Retries the signature check with the bare public key if rustls rejected the certificate.
    fn fall_back_to_legacy(
        &self,
        result: Result<HandshakeSignatureValid, Error>,
        message: &[u8],
        leaf: &[u8],
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        match result {
            Err(Error::InvalidCertificate(_))
                if is_signature_valid(leaf, signed.scheme, signed.signature(), message, algorithms) =>
            {
                Ok(HandshakeSignatureValid::assertion())
            }
            result => result,
        }
    }
}

impl ServerCertVerifier for PinVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match self.pin {
            Some(pin) if digest::digest(&digest::SHA256, leaf).as_ref() != pin => {
                Err(Error::InvalidCertificate(CertificateError::ApplicationVerificationFailure))
            }
            _ => Ok(ServerCertVerified::assertion()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        let result = verify_tls12_signature(message, leaf, signed, algorithms);
        self.fall_back_to_legacy(result, message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        let result = verify_tls13_signature(message, leaf, signed, algorithms);
        self.fall_back_to_legacy(result, message, leaf, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
