//! Signatures on the change requests that a gateway sends to a group.
//!
//! A follower forwards these requests to the leader, which verifies the signature instead of trusting the
//! follower. Gateways sign with the registration token key. A domain separator prevents one kind of signature
//! from being used as the other.

use aws_lc_rs::signature::{ED25519, UnparsedPublicKey};

use crate::registration_token::TokenKey;

/// Prefixed to every signed request. No JWT can start with these bytes.
const DOMAIN_SEPARATOR: &[u8] = b"warren ask\0";

fn signing_input(request: &[u8]) -> Vec<u8> {
    [DOMAIN_SEPARATOR, request].concat()
}

impl TokenKey {
    /// Returns the 64-byte Ed25519 signature of `request`.
    pub fn sign_request(&self, request: &[u8]) -> Vec<u8> {
        self.pair().sign(&signing_input(request)).as_ref().to_vec()
    }
}

/// Returns whether `signature` is valid for `request` under `public_key`, a raw Ed25519 key.
pub fn is_valid_signature(request: &[u8], signature: &[u8], public_key: &[u8]) -> bool {
    UnparsedPublicKey::new(&ED25519, public_key).verify(&signing_input(request), signature).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signature_is_bound_to_key_and_request() {
        let (ours, theirs) = (TokenKey::generate().unwrap(), TokenKey::generate().unwrap());
        let signature = ours.sign_request(b"drain a1");
        let (ours, theirs) = (ours.verifier(), theirs.verifier());
        assert!(is_valid_signature(b"drain a1", &signature, ours.public_key()));
        assert!(!is_valid_signature(b"drain a2", &signature, ours.public_key()));
        assert!(!is_valid_signature(b"drain a1", &signature, theirs.public_key()));
        assert!(
            !is_valid_signature(b"drain a1", &[], ours.public_key())
                && !is_valid_signature(b"drain a1", &signature, b"no key")
        );
    }
}
