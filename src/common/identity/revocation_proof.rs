//! Signed statements that an agent was revoked.
//!
//! The agents of a group keep these proofs. Any one agent can then remind a gateway whose store was
//! restored from a backup, and no agent can get another one revoked. A proof is an Ed25519
//! signature followed by the agent's ID.

use aws_lc_rs::signature::{ED25519, UnparsedPublicKey};
use warren_core::id::{AgentId, GroupId};

use crate::KeyRing;

const SIGNATURE_BYTES: usize = 64;

/// The prefix separates these signatures from all others that use the same key.
fn signing_input(group: GroupId, agent: AgentId) -> String {
    format!("warren revocation\0{group} {agent}")
}

/// Returns the agent that a proof names, without verifying the proof.
pub fn claimed_agent(proof: &[u8]) -> Option<AgentId> {
    str::from_utf8(proof.get(SIGNATURE_BYTES..)?)
        .ok()?
        .parse()
        .ok()
}

impl KeyRing {
    /// Returns a proof that `agent` was revoked. The result is the same every time.
    pub fn sign_revocation(&self, group: GroupId, agent: AgentId) -> Vec<u8> {
        let signature = self.pair().sign(signing_input(group, agent).as_bytes());
        [signature.as_ref(), agent.to_string().as_bytes()].concat()
    }

    /// Returns the revoked agent, if this key signed the proof for `group`.
    pub fn verify_revocation(&self, group: GroupId, proof: &[u8]) -> Option<AgentId> {
        let agent = claimed_agent(proof)?;
        let key = UnparsedPublicKey::new(&ED25519, *self.public_key());
        key.verify(
            signing_input(group, agent).as_bytes(),
            proof.get(..SIGNATURE_BYTES)?,
        )
        .ok()?;
        Some(agent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proof_is_bound_to_key_group_and_agent() {
        let key = KeyRing::generate().unwrap();
        let group = GroupId::from_random(1);
        let agent = AgentId::from_random(1);
        let proof = key.sign_revocation(group, agent);
        assert_eq!(key.verify_revocation(group, &proof), Some(agent));
        assert_eq!(key.verify_revocation(GroupId::from_random(2), &proof), None);
        assert_eq!(
            KeyRing::generate()
                .unwrap()
                .verify_revocation(group, &proof),
            None
        );
        let other = AgentId::from_random(2).to_string();
        let forged = [&proof[..SIGNATURE_BYTES], other.as_bytes()].concat();
        assert_eq!(
            (
                key.verify_revocation(group, &forged),
                key.verify_revocation(group, b"")
            ),
            (None, None)
        );
    }
}
