//! Signatures on the change requests and epoch grants that a gateway sends to a group.
//!
//! A follower forwards these requests to the leader, which verifies the signature instead of trusting the
//! follower. Gateways sign with the registration token key. A domain separator prevents one kind of signature
//! from being used as the other.

use aws_lc_rs::signature::{ED25519, UnparsedPublicKey};
use warren_core::epoch_grant::{EpochGrant, SignedGrant};

use crate::registration_token::TokenKey;

/// Prefixed to every signed request. No JWT can start with these bytes.
const DOMAIN_SEPARATOR: &[u8] = b"warren ask\0";
/// Prefixed to every signed epoch grant.
const GRANT_DOMAIN_SEPARATOR: &[u8] = b"warren epoch grant\0";

fn grant_signing_input(grant: &EpochGrant) -> Vec<u8> {
    [GRANT_DOMAIN_SEPARATOR, grant.to_bytes().as_slice()].concat()
}

fn signing_input(request: &[u8]) -> Vec<u8> {
    [DOMAIN_SEPARATOR, request].concat()
}

impl TokenKey {
    /// Returns the 64-byte Ed25519 signature of `request`.
    pub fn sign_request(&self, request: &[u8]) -> Vec<u8> {
        self.pair().sign(&signing_input(request)).as_ref().to_vec()
    }

    /// Signs an epoch grant.
    pub fn sign_grant(&self, grant: EpochGrant) -> SignedGrant {
        let mut signature = [0; 64];
        signature.copy_from_slice(self.pair().sign(&grant_signing_input(&grant)).as_ref());
        SignedGrant { grant, signature }
    }
}

/// Returns whether `signed` was signed with `public_key`, a raw Ed25519 key. The caller checks the group.
pub fn is_valid_grant(signed: &SignedGrant, public_key: &[u8]) -> bool {
    let key = UnparsedPublicKey::new(&ED25519, public_key);
    key.verify(&grant_signing_input(&signed.grant), &signed.signature).is_ok()
}

/// Returns whether `signature` is valid for `request` under `public_key`, a raw Ed25519 key.
pub fn is_valid_signature(request: &[u8], signature: &[u8], public_key: &[u8]) -> bool {
    UnparsedPublicKey::new(&ED25519, public_key).verify(&signing_input(request), signature).is_ok()
}

#[cfg(test)]
mod tests {
    use warren_core::{
        epoch_grant::GrantReason,
        id::{AgentId, GroupId},
    };

    use super::*;

    #[test]
    fn grant_signature_is_bound_to_content_and_purpose() {
        let key = TokenKey::generate().unwrap();
        let grant = EpochGrant {
            group: GroupId::from_random(1),
            base_epoch: 1,
            epoch: 2,
            survivor: AgentId::from_random(3),
            survivor_log_id: 4,
            reason: GrantReason::TieBreak,
            issued_at_ms: 5,
        };
        let (signed, verifier) = (key.sign_grant(grant), key.verifier());
        assert!(is_valid_grant(&signed, verifier.public_key()));
        let forged = SignedGrant { grant: EpochGrant { epoch: 9, ..grant }, ..signed };
        assert!(!is_valid_grant(&forged, verifier.public_key()));
        assert!(!is_valid_signature(&grant.to_bytes(), &signed.signature, verifier.public_key()));
    }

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
