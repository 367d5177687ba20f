//! The P-256 private keys of agents, gateways and the CA.

use std::{fmt, path::Path};

use rcgen::{CertificateParams, DistinguishedName, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls_pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use thiserror::Error;
use zeroize::Zeroizing;

use crate::owner_only_file::{self, KeyFileError};

/// An error in generating, loading or using a private key.
#[derive(Debug, Error)]
pub enum KeyError {
    #[error("failed to generate a private key")]
    Generate { source: rcgen::Error },
    #[error("invalid private key: expected a P-256 key in PKCS#8 format")]
    Invalid { source: rcgen::Error },
    #[error("the private key is not in PEM format")]
    NotPem,
    #[error("failed to create a certificate signing request")]
    Csr { source: rcgen::Error },
    #[error(transparent)]
    File(#[from] KeyFileError),
}

/// A P-256 private key. It is zeroized on drop and omitted from `Debug` output.
///
/// To enroll, an agent generates a key, sends [`csr_der`](Self::csr_der) with its registration
/// token, and stores the key with [`save`](Self::save).
pub struct PrivateKey {
    pair: Zeroizing<KeyPair>,
}

impl PrivateKey {
    /// Generates a random key.
    pub fn generate() -> Result<Self, KeyError> {
        let pair = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
            .map_err(|source| KeyError::Generate { source })?;
        Ok(Self {
            pair: Zeroizing::new(pair),
        })
    }

    /// Loads the key at `path`, or returns `None` if the file does not exist.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable, is accessible to other users, or is not a P-256 key in PEM
    /// format.
    pub fn load(path: &Path) -> Result<Option<Self>, KeyError> {
        let Some(bytes) = owner_only_file::read_private(path)? else {
            return Ok(None);
        };
        Self::from_pem(str::from_utf8(&bytes).map_err(|_| KeyError::NotPem)?).map(Some)
    }

    /// Atomically writes the key to `path` with mode 0600.
    pub fn save(&self, path: &Path) -> Result<(), KeyError> {
        let pem = Zeroizing::new(self.pair.serialize_pem());
        Ok(owner_only_file::write_private(path, pem.as_bytes())?)
    }

    /// Returns a DER certificate signing request for this key. It has no names, because the gateway
    /// chooses them.
    pub fn csr_der(&self) -> Result<Vec<u8>, KeyError> {
        Ok(self.build_csr()?.der().to_vec())
    }

    /// Converts the key for use with [`crate::SwappableKey`].
    pub fn to_rustls(&self) -> PrivateKeyDer<'static> {
        PrivatePkcs8KeyDer::from(self.pair.serialized_der().to_vec()).into()
    }

    pub(crate) fn from_pkcs8(der: &[u8]) -> Result<Self, KeyError> {
        let pair = KeyPair::from_pkcs8_der_and_sign_algo(&der.into(), &PKCS_ECDSA_P256_SHA256)
            .map_err(|source| KeyError::Invalid { source })?;
        Ok(Self {
            pair: Zeroizing::new(pair),
        })
    }

    pub(crate) fn pair(&self) -> &KeyPair {
        &self.pair
    }

    fn from_pem(pem: &str) -> Result<Self, KeyError> {
        let pair = KeyPair::from_pkcs8_pem_and_sign_algo(pem, &PKCS_ECDSA_P256_SHA256)
            .map_err(|source| KeyError::Invalid { source })?;
        Ok(Self {
            pair: Zeroizing::new(pair),
        })
    }

    fn build_csr(&self) -> Result<rcgen::CertificateSigningRequest, KeyError> {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params
            .serialize_request(&*self.pair)
            .map_err(|source| KeyError::Csr { source })
    }
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PrivateKey(P-256)")
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt};

    use super::*;

    #[test]
    fn key_round_trips_through_private_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent.key");
        assert!(PrivateKey::load(&path).unwrap().is_none());
        let key = PrivateKey::generate().unwrap();
        key.save(&path).unwrap();
        let loaded = PrivateKey::load(&path).unwrap().unwrap();
        assert_eq!(loaded.pair.public_key_raw(), key.pair.public_key_raw());
        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        assert!(matches!(
            PrivateKey::load(&path),
            Err(KeyError::File(KeyFileError::InsecurePermissions { .. }))
        ));
    }

    #[test]
    fn invalid_key_file_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent.key");
        owner_only_file::write_private(&path, b"hello").unwrap();
        assert!(matches!(
            PrivateKey::load(&path),
            Err(KeyError::Invalid { .. })
        ));
    }

    #[test]
    fn debug_output_hides_key() {
        assert_eq!(
            format!("{:?}", PrivateKey::generate().unwrap()),
            "PrivateKey(P-256)"
        );
    }
}
