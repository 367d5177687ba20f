//! Server certificate verification: by CA, by pinned fingerprint, or not at all.

use std::sync::{Arc, OnceLock};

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

use super::{error::TargetTlsError, legacy_cert};

/// How a server's certificate is verified. Every mode verifies the handshake signature.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Judgement {
    /// Accepts any certificate. The login protocol must authenticate the server.
    Unjudged,
    /// Accepts only the certificate with this SHA-256 fingerprint.
    Pin([u8; 32]),
    /// Verifies the chain and host name against these PEM-encoded CA certificates.
    Roots(String),
    /// Verifies the chain and host name against the system trust store.
    Public,
}

pub(super) fn verifier(
    judgement: &Judgement,
    provider: Arc<CryptoProvider>,
) -> Result<Arc<dyn ServerCertVerifier>, TargetTlsError> {
    let verifier: Arc<dyn ServerCertVerifier> = match judgement {
        Judgement::Unjudged => Arc::new(Lenient { pin: None, provider }),
        Judgement::Pin(pin) => Arc::new(Lenient { pin: Some(*pin), provider }),
        Judgement::Roots(pem) => by_roots(read_roots(pem)?, provider)?,
        Judgement::Public => by_roots(public_roots(), provider)?,
    };
    Ok(verifier)
}

pub(super) fn read_roots(pem: &str) -> Result<Arc<RootCertStore>, TargetTlsError> {
    let mut roots = RootCertStore::empty();
    for root in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        roots.add(root.map_err(|_| TargetTlsError::Roots)?).map_err(|_| TargetTlsError::Roots)?;
    }
    Ok(Arc::new(roots))
}

/// Returns the system trust store, which is loaded once per process.
pub(super) fn public_roots() -> Arc<RootCertStore> {
    static ROOTS: OnceLock<Arc<RootCertStore>> = OnceLock::new();
    let read = || {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        Arc::new(roots)
    };
    ROOTS.get_or_init(read).clone()
}

pub(super) fn by_roots(
    roots: Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
) -> Result<Arc<WebPkiServerVerifier>, TargetTlsError> {
    WebPkiServerVerifier::builder_with_provider(roots, provider).build().map_err(|_| TargetTlsError::Roots)
}

/// Accepts only the pinned certificate, or any certificate if there is no pin.
#[derive(Debug)]
struct Lenient {
    pin: Option<[u8; 32]>,
    provider: Arc<CryptoProvider>,
}

impl Lenient {
    /// Retries the signature check with the bare public key if rustls rejected the certificate.
    fn or_by_key(
        &self,
        judged: Result<HandshakeSignatureValid, Error>,
        message: &[u8],
        leaf: &[u8],
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let known = &self.provider.signature_verification_algorithms;
        match judged {
            Err(Error::InvalidCertificate(_))
                if legacy_cert::has_signed(leaf, signed.scheme, signed.signature(), message, known) =>
            {
                Ok(HandshakeSignatureValid::assertion())
            }
            judged => judged,
        }
    }
}

impl ServerCertVerifier for Lenient {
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
        let known = &self.provider.signature_verification_algorithms;
        let judged = verify_tls12_signature(message, leaf, signed, known);
        self.or_by_key(judged, message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let known = &self.provider.signature_verification_algorithms;
        let judged = verify_tls13_signature(message, leaf, signed, known);
        self.or_by_key(judged, message, leaf, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
