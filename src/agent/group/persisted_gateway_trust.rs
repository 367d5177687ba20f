//! The trust data from gateways that a member persists: revoked agents and signing keys.

use serde::{Deserialize, Serialize};

use crate::revocation_list::RevocationList;

/// A public key (Ed25519) that verifies gateways' signed requests.
pub(crate) type GatewayPublicKey = [u8; 32];

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PersistedTrust {
    pub(crate) revoked: RevocationList,
    pub(crate) signers: Vec<GatewayPublicKey>,
}
