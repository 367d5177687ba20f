//! S3 credentials derived from a caller token, for clients that sign requests instead of sending a
//! token.
//!
//! ```text
//! token ─ SHA-256 ─▶ access key ID        public; appears in requests and presigned URLs
//!                       └─ HMAC ─▶ secret access key
//! ```
//! Nothing is stored. All gateways that share a store derive the same pair, which expires with the
//! token.

use aws_lc_rs::hmac::{HMAC_SHA256, Key, Tag, sign};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};

/// Derives secret access keys. Read access to the store is not enough to obtain this key.
#[derive(Debug, Clone)]
pub struct AccessKeys(Key);

impl AccessKeys {
    pub(crate) fn new(secret: &[u8]) -> Self {
        let derived: Tag = sign(&Key::new(HMAC_SHA256, secret), b"warren access keys 1");
        Self(Key::new(HMAC_SHA256, derived.as_ref()))
    }

    /// Returns the secret access key for the token with this hash.
    pub fn secret_key_for(&self, token_hash: &[u8; 32]) -> String {
        URL_SAFE_NO_PAD.encode(sign(&self.0, token_hash))
    }
}

/// Returns the access key ID for the token with this hash: 64 hex digits, which need no URL
/// escaping.
pub fn access_key_id_for_hash(token_hash: &[u8; 32]) -> String {
    hex::encode(token_hash)
}

/// Returns the token hash in an access key ID, or `None` unless the ID is exactly 64 hex digits.
pub fn token_hash_from_access_key_id(access_key: &str) -> Option<[u8; 32]> {
    hex::FromHex::from_hex(access_key).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{KeyRing, OperatorKey};

    #[test]
    fn secret_key_depends_on_key_ring_and_token_hash() {
        let operator = OperatorKey::from_text(&"k".repeat(32)).unwrap();
        let first = KeyRing::generate().unwrap();
        let second = KeyRing::import(&first.export(&operator).unwrap(), &operator).unwrap();
        let secret = |key: &KeyRing| key.access_keys().secret_key_for(&[7; 32]);
        assert_eq!(secret(&first), secret(&second));
        assert_ne!(secret(&first), secret(&KeyRing::generate().unwrap()));
        assert_ne!(secret(&first), first.access_keys().secret_key_for(&[8; 32]));
    }

    #[test]
    fn access_key_round_trips() {
        let hash = std::array::from_fn(|index| index as u8 * 8);
        assert_eq!(
            token_hash_from_access_key_id(&access_key_id_for_hash(&hash)),
            Some(hash)
        );
        for invalid in [
            "",
            "ab",
            &"g".repeat(64),
            &"ü".repeat(32),
            &"a".repeat(65),
            &"a".repeat(66),
        ] {
            assert_eq!(token_hash_from_access_key_id(invalid), None, "{invalid}");
        }
    }
}
