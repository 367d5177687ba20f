//! The Raft group that replicates a site's configuration and health among its agents.
//!
//! [`Group`] is the public API. No other crate uses openraft. References to the Raft thesis mean
//! Diego Ongaro, "Consensus: Bridging Theory and Practice" (2014).
//!
//! ```text
//! propose ─▶ leader's Raft ─▶ log (fsync) ─▶ state machine (GroupState) ─▶ view ─▶ watch
//!    │ followers forward   ▲
//!    ▼                     │
//! network ─▶ Peer service ─┘      background tasks: ping, election_timer, autopilot, join
//! ```
//! The `supervisor` module restarts all of this after a failure or an epoch grant.
//!
//! Invariant: only `warren_core::group::state` decides what a proposal changes. This crate orders,
//! stores and replicates proposals.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod channel;
mod error;
mod group;
mod local_member_state;
mod membership;
pub mod metrics;
mod network;
mod options;
mod peer;
mod proposals;
mod raft;
mod route_to_leader;
mod service;
mod store;
mod supervisor;
mod tasks;
mod timeouts;
mod trust;

#[cfg(test)]
mod tests;

pub use channel::PeerChannel;
pub use error::{JoinError, OpenLogError, ProposeError};
pub use group::{Group, ReleasedLog, current_view};
pub use options::{Options, PeerCaller, PeerDialer, ProfileError, RaftProfile};
pub use peer::table::PeerDemands;
pub use service::message_limits::SizeLimitedPeerService;
pub use tasks::login_exchange::LoginResponder;
pub use trust::peer_trust::TrustUpdate;
