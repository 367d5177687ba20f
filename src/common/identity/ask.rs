//! The gateways' signature on their requests to a group.
//!
//! A member passes its gateway's requests on to the group's leader. The leader does not trust the member for
//! this: it checks the signature. All gateways of one store sign with the key that signs registration tokens.
//! A prefix for the purpose keeps the two kinds of signatures apart.

use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, UnparsedPublicKey};

use crate::token::TokenKey;

/// No registration token starts like this.
const PURPOSE: &[u8] = b"warren ask\0";

fn signed(ask: &[u8]) -> Vec<u8> {
    [PURPOSE, ask].concat()
}

impl TokenKey {
    /// The signature, 64 bytes.
    pub fn sign_ask(&self, ask: &[u8]) -> Vec<u8> {
        let pair: &Ed25519KeyPair = self.pair();
        pair.sign(&signed(ask)).as_ref().to_vec()
    }
}

/// Whether the owner of `public`, a raw Ed25519 key, has signed exactly these bytes.
pub fn is_signed(ask: &[u8], signature: &[u8], public: &[u8]) -> bool {
    UnparsedPublicKey::new(&ED25519, public).verify(&signed(ask), signature).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_key_and_the_bytes_that_were_signed_fit() {
        let (ours, theirs) = (TokenKey::generate().unwrap(), TokenKey::generate().unwrap());
        let signature = ours.sign_ask(b"drain a1");
        let (ours, theirs) = (ours.verifier(), theirs.verifier());
        assert!(is_signed(b"drain a1", &signature, ours.public_key()));
        assert!(!is_signed(b"drain a2", &signature, ours.public_key()));
        assert!(!is_signed(b"drain a1", &signature, theirs.public_key()));
        assert!(
            !is_signed(b"drain a1", &[], ours.public_key()) && !is_signed(b"drain a1", &signature, b"no key")
        );
    }
}
