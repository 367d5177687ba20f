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

mod ballot;
mod change;
mod claims;
mod commit;
mod door;
mod duties;
mod error;
mod fence;
mod group;
mod join;
mod judge;
mod leader_eligibility;
mod level;
mod mandate;
mod member;
pub mod metrics;
mod network;
mod options;
mod pace;
mod peer_table;
mod peers;
mod pool;
mod propose;
mod raft;
mod recover;
mod request;
mod resign;
mod revoked;
mod runtime;
mod said;
mod self_fence;
mod service;
mod store;
mod terms;
mod trust;
mod view;
mod warrant;

#[cfg(test)]
mod tests;

pub use door::Door;
pub use error::{JoinError, OpenError, ProposeError};
pub use group::Group;
pub use options::{Caller, Options, PeerDialer, Profile, ProfileError};
pub use recover::{Known, Recovery, Survivor};
pub use trust::Notice;
pub use warrant::Warrant;
