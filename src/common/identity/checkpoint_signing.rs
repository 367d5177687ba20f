//! Signatures and digests of config checkpoints.
//!
//! Gateways sign with the registration token key, under a domain separator that no other signature uses.

use aws_lc_rs::{
    digest::{SHA256, digest},
    signature::{ED25519, UnparsedPublicKey},
};

use crate::registration_token::TokenKey;

const DOMAIN_SEPARATOR: &[u8] = b"warren config checkpoint\0";

impl TokenKey {
    /// Returns the 64-byte Ed25519 signature of an encoded checkpoint.
    pub fn sign_checkpoint(&self, checkpoint: &[u8]) -> Vec<u8> {
        self.pair().sign(&[DOMAIN_SEPARATOR, checkpoint].concat()).as_ref().to_vec()
    }

    /// Returns whether this key has signed the encoded checkpoint.
    pub fn has_signed_checkpoint(&self, checkpoint: &[u8], signature: &[u8]) -> bool {
        let key = UnparsedPublicKey::new(&ED25519, *self.verifier().public_key());
        key.verify(&[DOMAIN_SEPARATOR, checkpoint].concat(), signature).is_ok()
    }
}

/// Returns the SHA-256 digest by which a checkpoint refers to `content`.
pub fn content_digest(content: &[u8]) -> [u8; 32] {
    let mut bytes = [0; 32];
    bytes.copy_from_slice(digest(&SHA256, content).as_ref());
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signature_is_bound_to_key_content_and_purpose() {
        let (ours, theirs) = (TokenKey::generate().unwrap(), TokenKey::generate().unwrap());
        let signature = ours.sign_checkpoint(b"revision 1");
        assert!(ours.has_signed_checkpoint(b"revision 1", &signature));
        assert!(!ours.has_signed_checkpoint(b"revision 2", &signature));
        assert!(!theirs.has_signed_checkpoint(b"revision 1", &signature));
        assert!(!ours.has_signed_checkpoint(b"revision 1", &ours.sign_request(b"revision 1")));
    }
}
