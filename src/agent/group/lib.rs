//! A group: its members share one configuration and one view of their health through a replicated log.
//!
//! [`Group`] is the facade. No other crate uses the Raft library. The picture:
//! ```text
//!   propose ──▶ proposing ──▶ leader's Raft ──▶ store (log, fsync) ──▶ machine (GroupState) ──▶ view ──▶ watch
//!                  │ forwards once               ▲
//!                  ▼                             │
//!   Peer service ◀── network (pooled channels) ──┘          tasks: peers (pings), duties (leader), ballot, view, ...
//! ```
//! Architecture invariant: `warren_core::state` alone decides what a proposal changes. This crate only puts
//! proposals in order, stores them, and brings them to every member.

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
