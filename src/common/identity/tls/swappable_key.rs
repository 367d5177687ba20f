//! A certificate and private key that can be replaced at run time.

use std::sync::Arc;

use arc_swap::ArcSwap;
use rustls::{
    SignatureScheme,
    client::ResolvesClientCert,
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};

use super::{TlsError, crypto_provider};
use crate::peer_identity::{IdentityError, Validity};

/// The certificate and key that a process presents, as a TLS server or client. [`swap`](Self::swap)
/// replaces them for later handshakes without affecting existing connections.
#[derive(Debug)]
pub struct SwappableKey {
    current: ArcSwap<CertifiedKey>,
}

impl SwappableKey {
    /// Takes a PEM certificate chain, leaf first, and its key (see [`crate::PrivateKey::to_rustls`]
    /// and [`key_from_pem`](Self::key_from_pem)).
    ///
    /// # Errors
    ///
    /// Fails if the chain is empty or malformed, or does not match the key.
    pub fn new(chain_pem: &str, key: PrivateKeyDer<'static>) -> Result<Arc<Self>, TlsError> {
        Ok(Arc::new(Self {
            current: ArcSwap::from_pointee(certified_key(chain_pem, key)?),
        }))
    }

    /// Replaces the certificate and key, starting with the next handshake.
    ///
    /// # Errors
    ///
    /// Fails for the same reasons as [`Self::new`]. The previous certificate then stays in use.
    pub fn swap(&self, chain_pem: &str, key: PrivateKeyDer<'static>) -> Result<(), TlsError> {
        self.current.store(Arc::new(certified_key(chain_pem, key)?));
        Ok(())
    }

    pub(super) fn current(&self) -> Arc<CertifiedKey> {
        self.current.load_full()
    }

    /// Returns the current leaf certificate.
    pub fn leaf(&self) -> CertificateDer<'static> {
        // The chain is never empty. If it were, the empty certificate would fail to parse.
        self.current
            .load()
            .cert
            .first()
            .cloned()
            .unwrap_or_else(|| CertificateDer::from(Vec::new()))
    }

    /// Returns the validity period of the current leaf certificate.
    ///
    /// # Errors
    ///
    /// Fails if the certificate is malformed.
    pub fn validity(&self) -> Result<Validity, IdentityError> {
        Validity::from_der(&self.leaf())
    }

    /// Parses an operator-supplied PEM private key in PKCS #8, PKCS #1 or SEC 1 format.
    ///
    /// # Errors
    ///
    /// Fails if `pem` contains no such key.
    pub fn key_from_pem(pem: &str) -> Result<PrivateKeyDer<'static>, TlsError> {
        PrivateKeyDer::from_pem_slice(pem.as_bytes())
            .map_err(|source| TlsError::InvalidKeyPem { source })
    }
}

impl ResolvesServerCert for SwappableKey {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current.load_full())
    }
}

impl ResolvesClientCert for SwappableKey {
    fn resolve(
        &self,
        _root_hints: &[&[u8]],
        _schemes: &[SignatureScheme],
    ) -> Option<Arc<CertifiedKey>> {
        Some(self.current.load_full())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

fn certified_key(chain_pem: &str, key: PrivateKeyDer<'static>) -> Result<CertifiedKey, TlsError> {
    let chain = CertificateDer::pem_slice_iter(chain_pem.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .map_err(|source| TlsError::InvalidCertificatePem { source })?;
    if chain.is_empty() {
        return Err(TlsError::NoCertificate);
    }
    CertifiedKey::from_der(chain, key, &crypto_provider())
        .map_err(|source| TlsError::KeyMismatch { source })
}
