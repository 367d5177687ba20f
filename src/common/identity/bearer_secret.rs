//! Generates and hashes bearer secrets, such as API tokens. Only the hash is stored.

use aws_lc_rs::{constant_time, digest};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};

use crate::random::random;

/// Prefix of every secret, so that users and secret scanners can recognize a leaked one.
pub const PREFIX: &str = "wrn_";

/// What [`is_well_formed`] accepts, for error messages.
pub const FORMAT: &str = "`wrn_` followed by 28 to 200 random letters, digits, `-` or `_`";

/// Generates a 32-character secret: [`PREFIX`] followed by 168 random bits in URL-safe base64.
///
/// A longer one would not fit the password of a MySQL replica (`SOURCE_PASSWORD`), which may
/// even be cut short silently (`findings/mysql-replica-truncates-password.sh`).
pub fn generate_secret() -> String {
    format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(random::<21>()))
}

/// Returns whether a secret that a user has chosen has the [`FORMAT`]. The store keeps only an
/// unsalted hash, so it must be as long as a generated one.
pub fn is_well_formed(secret: &str) -> bool {
    let Some(random) = secret.strip_prefix(PREFIX) else {
        return false;
    };
    (28..=200).contains(&random.len())
        && random
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

/// Returns the hash to store. Unsalted SHA-256 is enough for 168 random bits. Never use this for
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
        assert_eq!(one.len(), 32);
        assert!(is_well_formed(&one) && !is_well_formed(&one[..31]));
        assert!(matches_hash(&one, &hash_secret(&one)));
        assert!(!matches_hash(&other, &hash_secret(&one)));
        assert!(!matches_hash("", &hash_secret(&one)));
    }
}
