//! The Raft group that replicates a site's configuration and health among its agents.
//!
//! [`Group`] is the public API. No other crate uses openraft. References to the Raft thesis mean Diego
//! Ongaro, "Consensus: Bridging Theory and Practice" (2014).
//!
//! ```text
//! propose ─▶ leader's Raft ─▶ log (fsync) ─▶ state machine (GroupState) ─▶ view ─▶ watch
//!    │ followers forward   ▲
//!    ▼                     │
//! network ─▶ Peer service ─┘      background tasks: ping, pre_vote, autopilot, join
//! ```
//! The `supervisor` module restarts all of this after a failure or an epoch grant.
//!
//! Invariant: only `warren_core::state` decides what a proposal changes. This crate orders, stores and
//! replicates proposals.

mod authorize_proposal;
mod authorize_raft_rpc;
mod autopilot;
mod bandwidth_exchange;
mod commit;
mod config_file;
mod disk_latency;
mod divergence;
mod epoch_claims;
mod error;
mod failure_detector;
mod group;
mod join;
mod leader_message_types;
mod leader_transfer;
mod local_member_state;
mod membership;
mod message_limits;
mod metadata_persistence;
pub mod metrics;
mod options;
mod peer_channel;
mod peer_pool;
mod peer_service;
mod peer_table;
mod peer_trust;
mod persisted_gateway_trust;
mod ping;
mod pre_vote;
mod raft_network;
mod raft_runtime;
mod raft_types;
mod recover;
mod revocation_list;
mod route_to_leader;
mod rpc_epoch_fence;
mod store;
mod supervisor;
mod term_check;
mod view_publisher;

#[cfg(test)]
mod tests;

pub use bandwidth_exchange::PeerDemands;
pub use error::{JoinError, OpenLogError, ProposeError};
pub use group::{Group, ReleasedLog};
pub use message_limits::SizeLimitedPeerService;
pub use options::{Options, PeerCaller, PeerDialer, ProfileError, RaftProfile};
pub use peer_channel::{PeerChannel, PeerResponseFuture};
pub use peer_trust::TrustUpdate;
pub use recover::{RecoveryMember, RecoveryPlan, Survivor};
