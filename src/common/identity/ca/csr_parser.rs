//! Parses an agent's certificate signing request (CSR; PKCS #10, RFC 2986).

use aws_lc_rs::digest;
use rcgen::{CertificateSigningRequestParams, PKCS_ECDSA_P256_SHA256, PublicKey, PublicKeyData};
use rustls_pki_types::CertificateSigningRequestDer;

use super::{CaError, serial_sequence};

/// Maximum size of a CSR, in bytes.
pub const MAX_CSR_BYTES: usize = 16 * 1024;
/// The size of an uncompressed P-256 point, in bytes.
const P256_PUBLIC_KEY_BYTES: usize = 65;

/// A request for an agent's certificate: the public key of a CSR with a verified signature, and what
/// the gateway adds to it. The names in the CSR are discarded.
#[derive(Debug, Clone)]
pub struct AgentCsr {
    pub(super) public_key: PublicKey,
    /// The greatest sequence number among the certificates that the new one replaces.
    pub(super) predecessor: u64,
    pub(super) attributes: Option<String>,
    pub(super) is_unrecorded: bool,
}

impl AgentCsr {
    /// Parses and verifies an untrusted CSR in DER.
    ///
    /// # Errors
    ///
    /// Fails if the CSR exceeds [`MAX_CSR_BYTES`], is malformed, has an invalid signature, or is
    /// not for a P-256 key.
    pub fn parse(csr: &[u8]) -> Result<Self, CaError> {
        if csr.len() > MAX_CSR_BYTES {
            return Err(CaError::RequestTooLarge);
        }

        let der = CertificateSigningRequestDer::from(csr);
        let request = CertificateSigningRequestParams::from_der(&der)
            .map_err(|source| CaError::InvalidRequest { source })?;

        // rcgen infers the key type from the signature alone.
        let key = request.public_key;
        if key.algorithm() != &PKCS_ECDSA_P256_SHA256
            || key.der_bytes().len() != P256_PUBLIC_KEY_BYTES
        {
            return Err(CaError::UnsupportedKeyType);
        }

        Ok(Self {
            public_key: key,
            predecessor: 0,
            attributes: None,
            is_unrecorded: false,
        })
    }

    /// Orders the new certificate after the one with this `serial`. See [`serial_sequence`].
    pub fn with_predecessor(self, serial: &str) -> Self {
        Self {
            predecessor: self.predecessor.max(serial_sequence(serial).unwrap_or(0)),
            ..self
        }
    }

    /// Marks the new certificate as one that the store cannot record. Its absence from the store is
    /// then no sign of a restored backup.
    pub fn unrecorded(self) -> Self {
        Self {
            is_unrecorded: true,
            ..self
        }
    }

    /// Adds text that the CA vouches for to the new certificate, as its subject's organizational
    /// unit.
    pub fn with_attributes(self, attributes: String) -> Self {
        Self {
            attributes: Some(attributes),
            ..self
        }
    }

    /// Returns the SHA-256 hash of the public key, which identifies a retried request.
    pub fn key_hash(&self) -> [u8; 32] {
        let mut hash = [0; 32];
        hash.copy_from_slice(digest::digest(&digest::SHA256, self.public_key.der_bytes()).as_ref());
        hash
    }
}
