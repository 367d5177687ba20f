//! The gateway's certificate authority.
//!
//! One self-signed P-256 root signs every leaf directly. The CA chooses the names in a leaf. It
//! takes only the public key from a certificate signing request (CSR), whose signature proves
//! possession of the private key.

use std::{
    fmt,
    time::{Duration, SystemTime},
};

use base64::{Engine, engine::general_purpose::STANDARD};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyUsagePurpose, PublicKeyData,
};
use rustls_pki_types::{CertificateDer, pem::PemObject};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::{
    gateway_store_encryption::{OperatorKey, SealError},
    peer_identity::{IdentityError, Validity, issuer_name},
    private_key::{KeyError, PrivateKey},
    random::random,
};

mod csr_parser;
mod fingerprint;
mod issue;
mod serial;

pub use csr_parser::{AgentCsr, MAX_CSR_BYTES};
pub use fingerprint::{CaFingerprint, FingerprintError};
pub use issue::{
    IssuedCertificate, agent_dns_name, agent_server_name, gateway_dns_name, gateway_server_name,
};
pub use serial::{is_unrecorded_serial, serial_sequence};

/// Validity period of a root certificate.
pub const ROOT_LIFETIME: Duration = Duration::from_secs(10 * 365 * SECONDS_PER_DAY);
/// Default validity period of a gateway certificate.
pub const GATEWAY_LIFETIME: Duration = Duration::from_secs(90 * SECONDS_PER_DAY);
/// How far certificates are backdated, to tolerate peers with slow clocks.
pub const CLOCK_SKEW_ALLOWANCE: Duration = Duration::from_secs(5 * 60);
/// Prefix of the common name of every root certificate.
pub const ROOT_NAME_PREFIX: &str = "Warren gateway CA";
/// Maximum number of trusted roots: the active one, plus the previous or next one during a
/// rotation.
pub const MAX_ROOTS: usize = 2;

const SECONDS_PER_DAY: u64 = 24 * 60 * 60;
const SEAL_PURPOSE: &str = "certificate authority key";

/// An error in loading the CA or issuing a certificate.
#[derive(Debug, Error)]
pub enum CaError {
    #[error("the certificate signing request exceeds the limit of {MAX_CSR_BYTES} bytes")]
    RequestTooLarge,
    #[error("the certificate signing request is malformed or has an invalid signature")]
    InvalidRequest { source: rcgen::Error },
    #[error("the certificate signing request has an unsupported key type; use P-256")]
    UnsupportedKeyType,
    #[error("invalid name `{name}` for a gateway certificate: {reason}")]
    InvalidName { name: String, reason: &'static str },
    #[error("a gateway certificate requires at least one hostname or IP address")]
    NoName,
    #[error("the certificate lifetime must be at least one minute")]
    LifetimeTooShort,
    #[error("the CA certificate has expired; rotate the CA")]
    Expired,
    #[error("the CA private key does not match the CA certificate")]
    KeyMismatch,
    #[error("the CA certificate is malformed or is not allowed to sign certificates")]
    InvalidRoot,
    #[error("{MAX_ROOTS} CA certificates are already trusted; remove one first")]
    TooManyRoots,
    #[error("failed to sign certificate")]
    Sign { source: rcgen::Error },
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error(transparent)]
    Seal(#[from] SealError),
    #[error(transparent)]
    Certificate(#[from] IdentityError),
}

/// The stored form of a CA, with its private key encrypted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedCa {
    /// The private key, encrypted with the operator key.
    pub sealed_key: String,
    pub certificate_pem: String,
}

/// The CA of all gateways that share a store. [`SealedCa`] is its stored form.
pub struct CertificateAuthority {
    key: PrivateKey,
    certificate: CertificateDer<'static>,
    validity: Validity,
    extra_roots: Vec<CertificateDer<'static>>,
}

impl CertificateAuthority {
    /// Creates a CA with a new root certificate that is valid for [`ROOT_LIFETIME`].
    pub fn generate(now: SystemTime) -> Result<Self, CaError> {
        let key = PrivateKey::generate()?;

        // Two roots exist during a rotation. Their names must differ, or a verifier may try the
        // wrong one.
        let name = format!("{ROOT_NAME_PREFIX} {:08x}", u32::from_be_bytes(random()));
        let mut params = ca_params(&name, BasicConstraints::Constrained(0));
        params.serial_number = Some(serial::generate(now, 0));
        params.not_before = (now - CLOCK_SKEW_ALLOWANCE).into();
        params.not_after = (now + ROOT_LIFETIME).into();
        let certificate = params
            .self_signed(key.pair())
            .map_err(|source| CaError::Sign { source })?;
        Self::from_parts(key, certificate.into())
    }

    /// Returns the stored form: the encrypted key and the PEM certificate.
    pub fn export(&self, operator_key: &OperatorKey) -> Result<SealedCa, CaError> {
        let sealed_key = operator_key.seal(SEAL_PURPOSE, self.key.pair().serialized_der())?;
        Ok(SealedCa {
            sealed_key,
            certificate_pem: self.certificate_pem(),
        })
    }

    /// Loads a CA from the output of [`Self::export`].
    ///
    /// # Errors
    ///
    /// Returns [`SealError::WrongKey`] for a different operator key. Also fails if the key or
    /// certificate is corrupt, or if they do not match.
    pub fn import(sealed: &SealedCa, operator_key: &OperatorKey) -> Result<Self, CaError> {
        let key = PrivateKey::from_pkcs8(&operator_key.open(SEAL_PURPOSE, &sealed.sealed_key)?)?;
        Self::from_parts(key, root_from_pem(&sealed.certificate_pem)?)
    }

    /// Adds a root to the trust bundle, so that agents keep their access during a CA rotation. Does
    /// nothing if the root is already trusted.
    ///
    /// # Errors
    ///
    /// Fails if the certificate is not a valid CA certificate, or if [`MAX_ROOTS`] are already
    /// trusted.
    pub fn add_trusted_root(&mut self, certificate_pem: &str) -> Result<(), CaError> {
        let root = root_from_pem(certificate_pem)?;
        if root == self.certificate || self.extra_roots.contains(&root) {
            return Ok(());
        }
        if self.extra_roots.len() + 1 >= MAX_ROOTS {
            return Err(CaError::TooManyRoots);
        }
        self.extra_roots.push(root);
        Ok(())
    }

    /// Returns a PEM cross-certificate (RFC 5280, section 3.2) in which this CA vouches for
    /// `successor`. With it, a client that trusts only this CA can verify the successor's
    /// certificates.
    ///
    /// # Errors
    ///
    /// Fails if the successor's certificate is malformed or signing fails.
    pub fn cross_sign(&self, successor: &Self) -> Result<String, CaError> {
        // No path length limit, because the successor will vouch for its own successor.
        let params = successor.reissue_params(BasicConstraints::Unconstrained)?;
        Ok(to_pem(
            &self.sign_certificate(&params, successor.key.pair())?,
        ))
    }

    /// Returns the active root certificate.
    pub fn certificate_pem(&self) -> String {
        to_pem(&self.certificate)
    }

    /// Returns the fingerprint of the active root certificate.
    pub fn fingerprint(&self) -> CaFingerprint {
        CaFingerprint::of(&self.certificate)
    }

    /// Returns all trusted root certificates, the active one first.
    pub fn bundle_pem(&self) -> String {
        std::iter::once(&self.certificate)
            .chain(&self.extra_roots)
            .map(to_pem)
            .collect()
    }

    /// Returns the subject name of the active root certificate. It equals the
    /// [`crate::peer_identity::issuer_name`] of every certificate that this root signed.
    ///
    /// # Errors
    ///
    /// Fails if the root certificate is malformed.
    pub fn subject_name(&self) -> Result<String, CaError> {
        Ok(issuer_name(&self.certificate)?)
    }

    /// Returns the validity period of the active root.
    pub fn validity(&self) -> Validity {
        self.validity
    }

    /// Returns the parameters for another certificate with this root's name and validity.
    fn reissue_params(&self, constraints: BasicConstraints) -> Result<CertificateParams, CaError> {
        let (_, parsed) =
            X509Certificate::from_der(&self.certificate).map_err(|_| CaError::InvalidRoot)?;
        let name = parsed
            .subject()
            .iter_common_name()
            .next()
            .and_then(|name| name.as_str().ok());
        let name = name.ok_or(CaError::InvalidRoot)?;
        let mut params = ca_params(name, constraints);
        params.serial_number = Some(serial::generate(self.validity.not_before, 0));
        params.not_before = self.validity.not_before.into();
        params.not_after = self.validity.not_after.into();
        Ok(params)
    }

    fn sign_certificate(
        &self,
        params: &CertificateParams,
        key: &impl PublicKeyData,
    ) -> Result<CertificateDer<'static>, CaError> {
        let issuer = Issuer::from_ca_cert_der(&self.certificate, self.key.pair())
            .map_err(|source| CaError::Sign { source })?;
        let certificate = params
            .signed_by(key, &issuer)
            .map_err(|source| CaError::Sign { source })?;
        Ok(certificate.into())
    }

    fn from_parts(key: PrivateKey, certificate: CertificateDer<'static>) -> Result<Self, CaError> {
        let (_, parsed) =
            X509Certificate::from_der(&certificate).map_err(|_| CaError::InvalidRoot)?;
        if parsed.public_key().subject_public_key.data.as_ref() != key.pair().public_key_raw() {
            return Err(CaError::KeyMismatch);
        }
        let validity = Validity::from_der(&certificate)?;
        Ok(Self {
            key,
            certificate,
            validity,
            extra_roots: Vec::new(),
        })
    }
}

impl fmt::Debug for CertificateAuthority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CertificateAuthority")
            .field("validity", &self.validity)
            .field("extra_roots", &self.extra_roots.len())
            .finish_non_exhaustive()
    }
}

fn root_from_pem(pem: &str) -> Result<CertificateDer<'static>, CaError> {
    let certificate =
        CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|_| CaError::InvalidRoot)?;
    match X509Certificate::from_der(&certificate) {
        Ok((_, parsed)) if parsed.is_ca() => Ok(certificate),
        _ => Err(CaError::InvalidRoot),
    }
}

fn ca_params(common_name: &str, constraints: BasicConstraints) -> CertificateParams {
    let mut params = params_with_name(common_name);
    params.is_ca = IsCa::Ca(constraints);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn params_with_name(common_name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::CommonName, common_name);
    params
}

fn to_pem(certificate: &CertificateDer<'_>) -> String {
    let body = STANDARD.encode(certificate);
    let mut text = "-----BEGIN CERTIFICATE-----\n".to_owned();
    for line in body.as_bytes().chunks(64) {
        text.extend(line.iter().map(|&byte| char::from(byte)));
        text.push('\n');
    }
    text + "-----END CERTIFICATE-----\n"
}

#[cfg(test)]
mod tests;
