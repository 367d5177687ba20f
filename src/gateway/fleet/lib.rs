//! The agents and peer gateways that this gateway is connected to: their tunnels, their health and
//! each group's status.
//!
//! ```text
//! agent ─▶ tunnels ─▶ registry ◀─ store_sync ◀─ store
//!             │          ▲
//!             │          └─ warren_control (the routing table)
//!             └─▶ peer_relay ─▶ another agent of its group
//! peer gateway ◀─ peering        peer gateway ─▶ peer_responder
//! ```
//!
//! Invariants: this crate decides nothing about a group's config or members, and only
//! `warren_balance` decides which agent gets a session.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod client;
pub mod cpu_time;
pub mod handshake;
pub mod metrics;
pub mod peer_relay;
pub mod peer_responder;
pub mod peering;
pub mod registry;
pub mod resource_key;
mod store_sync;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod timeouts;
pub mod tunnels;
