//! The challenge responses of the supported authentication plugins (MySQL protocol documentation,
//! "Authentication Methods").

use aws_lc_rs::digest::{Algorithm, Context, SHA1_FOR_LEGACY_USE_ONLY, SHA256};
use ed25519_dalek::{
    Digest, Sha512, VerifyingKey,
    hazmat::{ExpandedSecretKey, raw_sign},
};

/// Computes the challenge response of `mysql_native_password`.
pub(super) fn scramble_native(password: &[u8], nonce: &[u8]) -> Vec<u8> {
    let sha1 = &SHA1_FOR_LEGACY_USE_ONLY;
    let password_hash = digest(sha1, &[password]);
    let double_hash = digest(sha1, &[&password_hash]);
    xor(&password_hash, &digest(sha1, &[nonce, &double_hash]))
}

/// Computes the challenge response of `caching_sha2_password`.
pub(super) fn scramble_sha2(password: &[u8], nonce: &[u8]) -> Vec<u8> {
    let password_hash = digest(&SHA256, &[password]);
    let double_hash = digest(&SHA256, &[&password_hash]);
    xor(&password_hash, &digest(&SHA256, &[&double_hash, nonce]))
}

/// MariaDB's `client_ed25519`: an Ed25519 signature of the nonce. The key is expanded from the
/// password instead of from 32 random bytes (RFC 8032, section 5.1.5).
pub(super) fn sign_ed25519(password: &[u8], nonce: &[u8]) -> Vec<u8> {
    let key = ExpandedSecretKey::from_bytes(&Sha512::digest(password).into());
    raw_sign::<Sha512>(&key, nonce, &VerifyingKey::from(&key))
        .to_bytes()
        .to_vec()
}

fn digest(algorithm: &'static Algorithm, parts: &[&[u8]]) -> Vec<u8> {
    let mut context = Context::new(algorithm);
    parts.iter().for_each(|part| context.update(part));
    context.finish().as_ref().to_vec()
}

fn xor(left: &[u8], right: &[u8]) -> Vec<u8> {
    left.iter()
        .zip(right)
        .map(|(left, right)| left ^ right)
        .collect()
}
