//! Cryptographically secure random bytes.

use aws_lc_rs::rand;

/// Returns random bytes from aws-lc, for keys, nonces, serial numbers and secrets.
pub(crate) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    rand::fill(&mut bytes)
        .expect("aws-lc aborts instead of returning an error when entropy is unavailable");
    bytes
}
