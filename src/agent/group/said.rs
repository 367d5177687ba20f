//! The trust data from gateways that a member persists: revoked agents and signing keys.

use serde::{Deserialize, Serialize};

use crate::revoked::Revoked;

/// A public key (Ed25519) that verifies gateways' signed requests.
pub(crate) type Signer = [u8; 32];

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Said {
    pub(crate) revoked: Revoked,
    pub(crate) signers: Vec<Signer>,
}
