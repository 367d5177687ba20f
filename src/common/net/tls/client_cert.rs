//! The client certificate that an agent presents to a target.

use std::sync::Arc;

use rustls::{
    InconsistentKeys,
    crypto::aws_lc_rs::sign::any_supported_type,
    sign::{CertifiedKey, SingleCertAndKey},
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use thiserror::Error;
use warren_core::secret_policy::SecretPolicy;

/// A client certificate chain with its private key.
#[derive(Debug)]
pub struct ClientCertificate {
    pub(super) resolver: Arc<SingleCertAndKey>,
    pub(super) anchors: Option<Arc<SecretPolicy>>,
}

/// Why a secret is not a valid client certificate and key. Parser errors are omitted because they
/// may quote the secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum ClientCertificateError {
    #[error("no PEM-encoded certificate found")]
    Certificate,
    #[error("no usable private key found; include an unencrypted PEM-encoded key")]
    Key,
    #[error("the private key does not match the first certificate")]
    Mismatch,
}

impl ClientCertificate {
    /// Parses a PEM certificate chain and its key. With `anchors`, the certificate is presented
    /// only to a server that this policy trusts.
    ///
    /// # Errors
    ///
    /// Fails if the certificate or the key is missing or unusable, or if they do not match.
    pub fn from_pem(
        pem: &[u8],
        anchors: Option<Arc<SecretPolicy>>,
    ) -> Result<Self, ClientCertificateError> {
        let chain = match CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>() {
            Ok(chain) if !chain.is_empty() => chain,
            _ => return Err(ClientCertificateError::Certificate),
        };
        let key = PrivateKeyDer::from_pem_slice(pem).map_err(|_| ClientCertificateError::Key)?;
        let key = any_supported_type(&key).map_err(|_| ClientCertificateError::Key)?;
        let certified_key = CertifiedKey::new(chain, key);

        // Leave all other validation to the server. Many accept X.509 v1 certificates, which rustls
        // cannot parse.
        if certified_key.keys_match() == Err(InconsistentKeys::KeyMismatch.into()) {
            return Err(ClientCertificateError::Mismatch);
        }

        Ok(Self {
            resolver: Arc::new(certified_key.into()),
            anchors,
        })
    }
}
