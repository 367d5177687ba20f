//! The keys that all gateways of a store share, apart from the CA.
//!
//! Each version of the ring has a random seed, from which one key for each purpose is derived with
//! HMAC-SHA256. A rotation replaces the seed. Only the public keys of statements outlive it, to
//! recognize what was signed before.

use std::fmt;

use aws_lc_rs::{
    hmac,
    signature::{Ed25519KeyPair, KeyPair},
};
use warren_core::id::TokenId;
use zeroize::Zeroizing;

use crate::{AccessKeys, CookieKey, OperatorKey, TokenError, TokenKey, random::random};

const SEAL_PURPOSE: &str = "key ring";

/// One version of the gateways' keys. It signs [statements](warren_core::group::signed) itself.
pub struct KeyRing {
    seed: Zeroizing<[u8; 32]>,
    statements: Ed25519KeyPair,
    registration_tokens: TokenKey,
    public_keys: Vec<[u8; 32]>,
}

impl KeyRing {
    /// Generates the first version.
    pub fn generate() -> Result<Self, TokenError> {
        Self::new(&Zeroizing::new(random()), &[])
    }

    /// Generates the next version.
    pub fn rotate(&self) -> Result<Self, TokenError> {
        Self::new(&Zeroizing::new(random()), &self.public_keys)
    }

    /// Returns the ring for storage, encrypted with the operator key.
    pub fn export(&self, operator_key: &OperatorKey) -> Result<String, TokenError> {
        let retired = self.public_keys[1..].as_flattened();
        let bytes = Zeroizing::new([&self.seed[..], retired].concat());
        Ok(operator_key.seal(SEAL_PURPOSE, &bytes)?)
    }

    /// Loads the output of [`Self::export`].
    ///
    /// # Errors
    ///
    /// Fails if it was encrypted with a different operator key or is corrupt.
    pub fn import(sealed: &str, operator_key: &OperatorKey) -> Result<Self, TokenError> {
        match operator_key.open(SEAL_PURPOSE, sealed)?.as_chunks() {
            ([seed, retired @ ..], []) => Self::new(seed, retired),
            _ => Err(TokenError::Key),
        }
    }

    /// Returns the version, which starts at 1.
    pub fn version(&self) -> usize {
        self.public_keys.len()
    }

    /// Returns the raw Ed25519 key that verifies statements.
    pub fn public_key(&self) -> &[u8; 32] {
        &self.public_keys[0]
    }

    /// Returns the [`Self::public_key`] of every version, newest first.
    pub fn public_keys(&self) -> &[[u8; 32]] {
        &self.public_keys
    }

    pub const fn registration_tokens(&self) -> &TokenKey {
        &self.registration_tokens
    }

    /// Returns the key for S3 credentials.
    pub fn access_keys(&self) -> AccessKeys {
        AccessKeys::new(&*self.seed)
    }

    /// Returns the key for session cookies.
    pub fn cookie_key(&self) -> CookieKey {
        CookieKey::new(&*self.seed)
    }

    /// Returns the key that encrypts secrets in the store's rows.
    pub fn row_key(&self) -> OperatorKey {
        OperatorKey::derive(&*self.seed, "warren store rows 1")
    }

    /// Returns the secret in the download URL of a token's install command.
    pub fn download_secret(&self, token: TokenId) -> String {
        hex::encode(derive(&self.seed, &format!("warren downloads 1 {token}")))
    }

    pub(crate) const fn pair(&self) -> &Ed25519KeyPair {
        &self.statements
    }

    fn new(seed: &[u8; 32], retired: &[[u8; 32]]) -> Result<Self, TokenError> {
        let statements = derive_pair(seed, "warren statements 1")?;
        let public = statements
            .public_key()
            .as_ref()
            .try_into()
            .map_err(|_| TokenError::Key)?;
        Ok(Self {
            seed: Zeroizing::new(*seed),
            statements,
            registration_tokens: TokenKey::new(&derive_pair(
                seed,
                "warren registration tokens 1",
            )?)?,
            public_keys: [&[public], retired].concat(),
        })
    }
}

fn derive_pair(seed: &[u8; 32], label: &str) -> Result<Ed25519KeyPair, TokenError> {
    Ed25519KeyPair::from_seed_unchecked(derive(seed, label).as_ref()).map_err(|_| TokenError::Key)
}

fn derive(seed: &[u8; 32], label: &str) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, seed), label.as_bytes())
}

impl fmt::Debug for KeyRing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KeyRing(version {})", self.version())
    }
}

#[cfg(test)]
mod tests {
    use warren_core::group::signed::{SigningKey, VerifyingKey};

    use super::*;
    use crate::SealError;

    #[test]
    fn rotated_ring_only_recognizes_earlier_signatures() {
        let [operator, other] =
            ["a", "b"].map(|it| OperatorKey::from_text(&it.repeat(32)).unwrap());
        let first = KeyRing::generate().unwrap();
        let second = first.rotate().unwrap();
        let stored = second.export(&operator).unwrap();
        let loaded = KeyRing::import(&stored, &operator).unwrap();
        assert_eq!(format!("{loaded:?}"), "KeyRing(version 2)");
        assert!(loaded.verify(b"text", &second.sign(b"text")));
        assert!(!loaded.verify(b"text", &first.sign(b"text")));
        assert!(loaded.verify_retired(b"text", &first.sign(b"text")));
        let error = KeyRing::import(&stored, &other).unwrap_err();
        assert!(matches!(
            error,
            TokenError::Seal(SealError::WrongKey { .. })
        ));
    }
}
