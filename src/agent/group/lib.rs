//! The Raft group that replicates a site's configuration and health among its agents.
//!
//! [`Group`] is the public API. No other crate uses openraft. References to the Raft thesis mean Diego
//! Ongaro, "Consensus: Bridging Theory and Practice" (2014).
//!
//! ```text
//! propose ─▶ leader's Raft ─▶ log (fsync) ─▶ state machine (GroupState) ─▶ view ─▶ watch
//!    │ followers forward   ▲
//!    ▼                     │
//! network ─▶ Peer service ─┘      background tasks: ping, pre_vote, autopilot, view, self_fence
//! ```
//! Invariant: only `warren_core::state` decides what a proposal changes. This crate orders, stores and
//! replicates proposals.

mod authorize;
mod autopilot;
mod commit;
mod disk_latency;
mod epoch_claims;
mod error;
mod failure_detector;
mod feature_level_store;
mod group;
mod join;
mod leader_eligibility;
mod leader_request;
mod leader_transfer;
mod local_member;
mod membership;
mod message_limits;
pub mod metrics;
mod options;
mod peer_pool;
mod peer_service;
mod peer_table;
mod peer_trust;
mod persisted_trust;
mod ping;
mod pre_vote;
mod propose;
mod raft_network;
mod raft_runtime;
mod raft_types;
mod recover;
mod revocation_list;
mod rpc_fence;
mod self_fence;
mod signed_request;
mod store;
mod term_check;
mod view_publisher;

#[cfg(test)]
mod tests;

pub use error::{JoinError, OpenLogError, ProposeError};
pub use group::Group;
pub use message_limits::SizeLimitedPeerService;
pub use options::{Options, PeerCaller, PeerDialer, ProfileError, RaftProfile};
pub use peer_trust::TrustUpdate;
pub use recover::{RecoveryMember, RecoveryPlan, Survivor};
pub use signed_request::SignedRequest;
