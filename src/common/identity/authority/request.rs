//! An agent's certificate request.

use aws_lc_rs::digest;
use rcgen::{CertificateSigningRequestParams, PKCS_ECDSA_P256_SHA256, PublicKey, PublicKeyData};
use rustls_pki_types::{CertificateSigningRequestDer, pem::PemObject};

use super::AuthorityError;

/// The largest certificate request that is read, in bytes.
pub const REQUEST_BYTES_MAX: usize = 16 * 1024;

/// A certificate request whose signature has been verified. Names in it were dropped: only the public key is
/// kept.
#[derive(Debug, Clone)]
pub struct AgentRequest {
    pub(super) public_key: PublicKey,
    pub(super) after: Option<String>,
}

impl AgentRequest {
    /// Reads a request in PEM or DER. Its sender is not trusted yet, so size and signature are checked first.
    pub fn parse(csr: &[u8]) -> Result<Self, AuthorityError> {
        if csr.len() > REQUEST_BYTES_MAX {
            return Err(AuthorityError::RequestTooLarge);
        }
        let unreadable =
            |_| AuthorityError::Request { source: rcgen::Error::CouldNotParseCertificationRequest };
        let der = if csr.trim_ascii_start().starts_with(b"-----BEGIN") {
            CertificateSigningRequestDer::from_pem_slice(csr).map_err(unreadable)?
        } else {
            csr.into()
        };
        let request = CertificateSigningRequestParams::from_der(&der)
            .map_err(|source| AuthorityError::Request { source })?;
        // rcgen derives the kind of key from the signature alone; an uncompressed P-256 point has 65 bytes.
        let key = request.public_key;
        if key.algorithm() != &PKCS_ECDSA_P256_SHA256 || key.der_bytes().len() != 65 {
            return Err(AuthorityError::RequestKey);
        }
        Ok(Self { public_key: key, after: None })
    }

    /// Sets what the certificate is issued for, such as the serial of the one that it replaces.
    /// [`super::follows`] checks it.
    pub fn after(self, before: &str) -> Self {
        Self { after: Some(before.to_owned()), ..self }
    }

    /// SHA-256 of the public key, to recognise a repeated request.
    pub fn key_hash(&self) -> [u8; 32] {
        let mut hash = [0; 32];
        hash.copy_from_slice(digest::digest(&digest::SHA256, self.public_key.der_bytes()).as_ref());
        hash
    }
}
