//! The trust data from gateways that a member persists: revoked agents, signing keys, voters and
//! its last grant.

use serde::{Deserialize, Serialize};
use warren_core::group::{epoch_grant::SignedGrant, membership::VoterStatement, signed::Signed};

use crate::trust::revocation_list::RevocationList;

/// A public key (Ed25519) that verifies gateways' signed requests.
pub(crate) type GatewayPublicKey = [u8; 32];

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PersistedTrust {
    pub(crate) revoked: RevocationList,
    pub(crate) signers: Vec<GatewayPublicKey>,
    /// The last grant that this member started as the seed.
    pub(crate) started_grant: Option<SignedGrant>,
    /// The latest voters that a gateway has announced.
    pub(crate) known_voters: Option<Signed<VoterStatement>>,
}

impl PersistedTrust {
    /// Keeps `voters` if they are later than the known ones. A gateway whose store was restored
    /// from a backup may announce earlier voters, which are ignored.
    pub(crate) fn learn_voters(&mut self, voters: Option<&Signed<VoterStatement>>) {
        let Some(voters) = voters else {
            return;
        };

        let is_later = self
            .known_voters
            .as_ref()
            .is_none_or(|known| voters.set.position() > known.set.position());
        if is_later {
            self.known_voters = Some(voters.clone());
        }
    }

    /// Adds what was read from disk to this newer data.
    pub(crate) fn merge_stored(&mut self, stored: &Self) {
        self.started_grant.clone_from(&stored.started_grant);

        // What was stored before the signing key was replaced may have come from an attacker.
        if let Some(current) = self.signers.first()
            && !stored.signers.is_empty()
            && !stored.signers.contains(current)
        {
            return;
        }

        if self.revoked != stored.revoked {
            let newer = std::mem::replace(&mut self.revoked, stored.revoked.clone());
            self.revoked
                .add(newer.agents(), |agent| newer.contains(*agent));
        }
        if self.signers.is_empty() {
            self.signers.clone_from(&stored.signers);
        }
        self.learn_voters(stored.known_voters.as_ref());
    }
}
