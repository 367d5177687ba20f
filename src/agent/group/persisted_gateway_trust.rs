//! The trust data from gateways that a member persists: revoked agents, signing keys and epoch grants.

use serde::{Deserialize, Serialize};
use warren_core::epoch_grant::SignedGrant;

use crate::revocation_list::RevocationList;

/// A public key (Ed25519) that verifies gateways' signed requests.
pub(crate) type GatewayPublicKey = [u8; 32];

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PersistedTrust {
    pub(crate) revoked: RevocationList,
    pub(crate) signers: Vec<GatewayPublicKey>,
    /// The last grant that this member started as the survivor, encoded. Empty if there is none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) started_grant: Vec<u8>,
    /// The highest grant that a gateway has reported as active, encoded. Empty if there is none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) active_grant: Vec<u8>,
}

impl PersistedTrust {
    pub(crate) fn grants(&self) -> impl Iterator<Item = SignedGrant> {
        [&self.started_grant, &self.active_grant].map(|bytes| decode_grant(bytes)).into_iter().flatten()
    }

    /// Returns the epoch of the active grant, or 0.
    pub(crate) fn active_epoch(&self) -> u64 {
        decode_grant(&self.active_grant).map_or(0, |signed| signed.grant.epoch)
    }

    /// Adds what was read from disk to this newer data.
    pub(crate) fn merge_stored(&mut self, stored: &Self) {
        if self.revoked != stored.revoked {
            let newer = std::mem::replace(&mut self.revoked, stored.revoked.clone());
            self.revoked.add(newer.agents(), |agent| newer.contains(*agent));
        }
        if self.signers.is_empty() {
            self.signers.clone_from(&stored.signers);
        }
        if self.active_epoch() < stored.active_epoch() {
            self.active_grant.clone_from(&stored.active_grant);
        }
        self.started_grant.clone_from(&stored.started_grant);
    }
}

fn decode_grant(bytes: &[u8]) -> Option<SignedGrant> {
    SignedGrant::from_bytes(bytes).ok().flatten()
}
