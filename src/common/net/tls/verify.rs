//! Server certificate verification: by CA, by pinned fingerprint, or not at all.

use std::sync::{Arc, LazyLock};

use aws_lc_rs::digest;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{
        CryptoProvider, aws_lc_rs::default_provider, verify_tls12_signature, verify_tls13_signature,
    },
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::{
    error::{TargetTlsError, TlsFailure, sanitize},
    legacy_cert::{
        RsaKeySize, SignedMessage, check_properties, has_anchor_key, is_legacy_issued_by,
        is_signature_valid,
    },
    system_roots::system_roots,
};

#[cfg(test)]
mod tests;

pub(super) static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let mut provider = default_provider();
    // Only the first group gets a key share, and a server without it sends a HelloRetryRequest.
    // P-256 is mandatory (RFC 8446, section 9.1), and the only default of PostgreSQL before 18.
    provider
        .kx_groups
        .sort_by_key(|group| group.name() != rustls::NamedGroup::secp256r1);
    Arc::new(provider)
});

/// How a server's certificate is verified. Every mode verifies the handshake signature.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CertVerification {
    /// Accepts any certificate. The login protocol must authenticate the server.
    None,
    /// Accepts only the certificate with this SHA-256 fingerprint.
    Pin([u8; 32]),
    /// Verifies the chain and host name against these PEM-encoded CA certificates. Like OpenSSL,
    /// also accepts these certificates themselves, and X.509 v1, CA and common-name-only
    /// certificates that they have signed.
    Roots(String),
    /// Verifies the chain and host name against the system trust store.
    SystemRoots,
}

pub(super) fn verifier(
    verification: &CertVerification,
) -> Result<Arc<dyn ServerCertVerifier>, TargetTlsError> {
    let pin = match verification {
        CertVerification::None => None,
        CertVerification::Pin(pin) => Some(*pin),
        CertVerification::Roots(pem) => {
            return ca_verifier(parse_roots(pem)?, RootsOrigin::Configured);
        }
        CertVerification::SystemRoots => return ca_verifier(system_roots(), RootsOrigin::System),
    };
    Ok(Arc::new(PinVerifier {
        pin,
        signatures: SignatureVerifier(RsaKeySize::AllowShort),
    }))
}

pub(super) fn parse_roots(pem: &str) -> Result<Arc<RootCertStore>, TargetTlsError> {
    let mut roots = RootCertStore::empty();
    for root in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        roots
            .add(root.map_err(|_| TargetTlsError::Roots)?)
            .map_err(|_| TargetTlsError::Roots)?;
    }
    Ok(Arc::new(roots))
}

/// Extends the verifier for a gateway, so that it also accepts a certificate that is itself among
/// `roots`, such as one from `openssl req -x509`. The name and the validity period are still
/// checked.
pub fn with_self_signed_roots(
    strict: Arc<dyn ServerCertVerifier>,
    roots: Arc<RootCertStore>,
) -> Arc<dyn ServerCertVerifier> {
    CaVerifier::wrap(strict, roots, RootsOrigin::Gateway)
}

pub(super) fn ca_verifier(
    roots: Arc<RootCertStore>,
    origin: RootsOrigin,
) -> Result<Arc<dyn ServerCertVerifier>, TargetTlsError> {
    let strict =
        WebPkiServerVerifier::builder_with_provider(roots.clone(), PROVIDER.clone()).build();
    Ok(CaVerifier::wrap(
        strict.map_err(|_| TargetTlsError::Roots)?,
        roots,
        origin,
    ))
}

/// Returns the failure for a certificate that is not pinned.
pub(super) fn wrong_pin(leaf: &[u8]) -> TlsFailure {
    TlsFailure::WrongPin(hex::encode(digest::digest(&digest::SHA256, leaf)))
}

/// Where CA certificates come from. Only a CA that an operator has chosen may issue legacy
/// certificates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RootsOrigin {
    Configured,
    System,
    /// The roots for a gateway. Errors keep their standard form, because the gateway counts the
    /// resulting alerts.
    Gateway,
}

/// Verifies with rustls, and takes a second look at the certificates that rustls rejects.
#[derive(Debug)]
struct CaVerifier {
    strict: Arc<dyn ServerCertVerifier>,
    roots: Arc<RootCertStore>,
    origin: RootsOrigin,
    signatures: SignatureVerifier,
}

impl CaVerifier {
    fn wrap(
        strict: Arc<dyn ServerCertVerifier>,
        roots: Arc<RootCertStore>,
        origin: RootsOrigin,
    ) -> Arc<dyn ServerCertVerifier> {
        Arc::new(Self {
            strict,
            roots,
            origin,
            signatures: SignatureVerifier(RsaKeySize::Standard),
        })
    }

    /// Whether `leaf` is itself trusted, or is a legacy certificate from a configured CA.
    fn is_trusted_legacy(&self, leaf: &X509Certificate<'_>) -> bool {
        let algorithms = &PROVIDER.signature_verification_algorithms;
        let may_issue_legacy = self.origin == RootsOrigin::Configured;
        self.roots.roots.iter().any(|anchor| {
            has_anchor_key(leaf, anchor)
                || (may_issue_legacy && is_legacy_issued_by(leaf, anchor, algorithms))
        })
    }

    /// Replaces rustls's `error` for an untrusted `leaf` with a more specific one, if there is one.
    fn describe_rejection(&self, leaf: &X509Certificate<'_>, error: Error) -> Error {
        let failure = TlsFailure::from_rustls(&error);
        let is_self_signed = leaf.issuer().as_raw() == leaf.subject().as_raw();
        let is_legacy = matches!(failure, TlsFailure::CaCertificate | TlsFailure::Version1);

        if self.origin == RootsOrigin::Gateway {
            if is_self_signed && is_legacy {
                return CertificateError::UnknownIssuer.into();
            }
            return error;
        }

        let issuer = sanitize(&leaf.issuer().to_string());
        let is_issuer_unknown = matches!(failure, TlsFailure::UnknownIssuer);
        if is_self_signed && (is_issuer_unknown || is_legacy) {
            TlsFailure::SelfSigned(issuer).into_rustls()
        } else if is_issuer_unknown {
            TlsFailure::UntrustedIssuer(issuer).into_rustls()
        } else {
            error
        }
    }
}

impl ServerCertVerifier for CaVerifier {
    fn root_hint_subjects(&self) -> Option<&[DistinguishedName]> {
        self.strict.root_hint_subjects()
    }

    fn verify_server_cert(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let error = match self
            .strict
            .verify_server_cert(der, intermediates, name, ocsp, now)
        {
            Ok(verified) => return Ok(verified),
            Err(error) => error,
        };

        // rustls rejects legacy and self-signed certificates that OpenSSL accepts, so check those
        // here.
        let Ok((_, leaf)) = X509Certificate::from_der(der) else {
            return Err(error);
        };

        if !self.is_trusted_legacy(&leaf) {
            return Err(self.describe_rejection(&leaf, error));
        }

        check_properties(der, &leaf, name, now)?;
        Ok(ServerCertVerified::assertion())
    }

    warren_core::forward_signature_checks!(|this| this.signatures);
}

/// Accepts only the pinned certificate, or any certificate if there is no pin.
#[derive(Debug)]
struct PinVerifier {
    pin: Option<[u8; 32]>,
    signatures: SignatureVerifier,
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
                Err(wrong_pin(leaf).into_rustls())
            }
            _ => Ok(ServerCertVerified::assertion()),
        }
    }

    warren_core::forward_signature_checks!(|this| this.signatures);
}

/// Verifies handshake signatures, including those made with legacy certificates.
#[derive(Debug)]
struct SignatureVerifier(RsaKeySize);

impl SignatureVerifier {
    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &PROVIDER.signature_verification_algorithms;
        let result = verify_tls12_signature(message, leaf, signed, algorithms);
        self.fall_back_to_legacy(result, message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &PROVIDER.signature_verification_algorithms;
        let result = verify_tls13_signature(message, leaf, signed, algorithms);
        self.fall_back_to_legacy(result, message, leaf, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        PROVIDER
            .signature_verification_algorithms
            .supported_schemes()
    }

    /// Retries the signature check with the bare public key if rustls rejected the certificate.
    fn fall_back_to_legacy(
        &self,
        result: Result<HandshakeSignatureValid, Error>,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if !matches!(result, Err(Error::InvalidCertificate(_))) {
            return result;
        }

        let algorithms = &PROVIDER.signature_verification_algorithms;
        let signed = SignedMessage {
            scheme: signed.scheme,
            message,
            signature: signed.signature(),
        };
        if is_signature_valid(leaf, signed, algorithms, self.0) {
            return Ok(HandshakeSignatureValid::assertion());
        }

        let text =
            "the server's handshake signature is invalid, or its key is too short or unsupported";
        Err(TlsFailure::Other(text.to_owned()).into_rustls())
    }
}
