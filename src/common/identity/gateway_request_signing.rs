//! The keys for the [statements](warren_core::group::signed) that gateways sign.
//!
//! Gateways sign with the statement key of their ring (Ed25519, RFC 8032).

use aws_lc_rs::signature::{ED25519, UnparsedPublicKey};
use warren_core::group::signed::{SigningKey, VerifyingKey};

use crate::KeyRing;

/// The raw public keys of the gateways, as an agent knows them. All but the first are retired.
#[derive(Debug, Clone, Copy)]
pub struct GatewayKeys<'a>(pub &'a [[u8; 32]]);

impl SigningKey for KeyRing {
    fn sign(&self, message: &[u8]) -> Vec<u8> {
        self.pair().sign(message).as_ref().to_vec()
    }
}

impl VerifyingKey for KeyRing {
    fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        GatewayKeys(self.public_keys()).verify(message, signature)
    }

    fn verify_retired(&self, message: &[u8], signature: &[u8]) -> bool {
        GatewayKeys(self.public_keys()).verify_retired(message, signature)
    }
}

impl VerifyingKey for GatewayKeys<'_> {
    fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        self.0
            .first()
            .is_some_and(|key| verify(key, message, signature))
    }

    fn verify_retired(&self, message: &[u8], signature: &[u8]) -> bool {
        self.0
            .iter()
            .skip(1)
            .any(|key| verify(key, message, signature))
    }
}

fn verify(key: &[u8; 32], message: &[u8], signature: &[u8]) -> bool {
    UnparsedPublicKey::new(&ED25519, key)
        .verify(message, signature)
        .is_ok()
}

#[cfg(test)]
mod tests {
    use warren_core::{
        group::{membership::MemberRemoval, signed::Signed},
        id::{AgentId, GroupId},
    };

    use super::*;

    #[test]
    fn statement_is_valid_only_for_its_key_group_and_text() {
        let key = KeyRing::generate().unwrap();
        let group = GroupId::from_random(1);
        let member = AgentId::from_random(2);
        let signed = Signed::new(MemberRemoval { group, member }, &key);
        let parse = |text: &str| text.parse::<Signed<MemberRemoval>>().unwrap();
        assert!(parse(&signed.to_string()).is_valid(group, &key));
        assert!(!signed.is_valid(GroupId::from_random(2), &key));
        assert!(!signed.is_valid(group, &KeyRing::generate().unwrap()));
        let altered = signed
            .to_string()
            .replace(&member.to_string(), &AgentId::from_random(3).to_string());
        assert!(!parse(&altered).is_valid(group, &key));
    }
}
