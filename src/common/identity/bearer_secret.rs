//! Generates and hashes bearer secrets, such as API tokens. Only the hash is stored.

use aws_lc_rs::{constant_time, digest};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};

use crate::random::random;

/// Prefix of every secret, so that users and secret scanners can recognize a leaked one.
pub const PREFIX: &str = "wrn_";

/// Generates a 47-character secret: [`PREFIX`] followed by 256 random bits in URL-safe base64.
pub fn generate_secret() -> String {
    format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(random::<32>()))
}

/// Returns the hash to store. Unsalted SHA-256 is enough for 256 random bits. Never use this for
/// passwords.
pub fn hash_secret(secret: &str) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest::digest(&digest::SHA256, secret.as_bytes()).as_ref());
    hash
}

/// Returns whether `hash` is the hash of `secret`, comparing in constant time.
pub fn matches_hash(secret: &str, hash: &[u8; 32]) -> bool {
    constant_time::verify_slices_are_equal(&hash_secret(secret), hash).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_matches_only_its_own_hash() {
        let one = generate_secret();
        let other = generate_secret();
        assert_ne!(one, other);
        assert_eq!(one.len(), 47);
        assert!(one.starts_with(PREFIX));
        assert!(matches_hash(&one, &hash_secret(&one)));
        assert!(!matches_hash(&other, &hash_secret(&one)));
        assert!(!matches_hash("", &hash_secret(&one)));
    }
}
