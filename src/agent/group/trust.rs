//! Decides which peers and which of their requests a member accepts.

mod epoch_claims;
pub(crate) mod peer_trust;
pub(crate) mod persisted_gateway_trust;
mod revocation_list;
pub(crate) mod rpc_epoch_fence;
pub(crate) mod term_check;
