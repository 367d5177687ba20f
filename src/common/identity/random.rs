//! Random bytes that cannot be guessed.

use aws_lc_rs::rand;

/// Draws from the provider's generator. Operator keys, nonces, serials and secrets come from here alone.
pub(crate) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    rand::fill(&mut bytes).expect("aws-lc aborts instead of returning an error when entropy is unavailable");
    bytes
}
