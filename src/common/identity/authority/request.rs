//! Parses an agent's certificate signing request (CSR; PKCS #10, RFC 2986).

use aws_lc_rs::digest;
use rcgen::{CertificateSigningRequestParams, PKCS_ECDSA_P256_SHA256, PublicKey, PublicKeyData};
use rustls_pki_types::{CertificateSigningRequestDer, pem::PemObject};

use super::AuthorityError;

/// Maximum size of a CSR, in bytes.
pub const REQUEST_BYTES_MAX: usize = 16 * 1024;

/// A CSR with a verified signature. Only its public key is retained; requested names are discarded.
#[derive(Debug, Clone)]
pub struct AgentRequest {
    pub(super) public_key: PublicKey,
    pub(super) after: Option<String>,
}

impl AgentRequest {
    /// Parses and verifies an untrusted CSR in PEM or DER.
    ///
    /// # Errors
    ///
    /// Fails if the CSR exceeds [`MAX_CSR_BYTES`], is malformed, has an invalid signature, or is not for a
    /// P-256 key.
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
        // rcgen infers the key type from the signature alone. An uncompressed P-256 point has 65 bytes.
        let key = request.public_key;
        if key.algorithm() != &PKCS_ECDSA_P256_SHA256 || key.der_bytes().len() != 65 {
            return Err(AuthorityError::RequestKey);
        }
        Ok(Self { public_key: key, after: None })
    }

    /// Sets the credential that the new certificate replaces, such as the previous certificate's serial.
    /// [`super::is_successor_of`] checks a serial against it.
    pub fn after(self, before: &str) -> Self {
        Self { after: Some(before.to_owned()), ..self }
    }

    /// Returns the SHA-256 hash of the public key, which identifies a retried request.
    pub fn key_hash(&self) -> [u8; 32] {
        let mut hash = [0; 32];
        hash.copy_from_slice(digest::digest(&digest::SHA256, self.public_key.der_bytes()).as_ref());
        hash
    }
}
