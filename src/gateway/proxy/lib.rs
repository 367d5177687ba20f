//! The gateway's data plane: listeners, caller authentication, the agent registry, dispatch and
//! session records.
//!
//! ```text
//! caller ─▶ ingress ─▶ dispatch ─▶ registry (tunnels and group state) ─▶ tunnel ─▶ agent ─▶ target
//! agent ──▶ listener ─▶ tunnels ─▶ registry ◀─ control (streams the group's state over the tunnel)
//! agent ──▶ tunnels ─▶ peer_relay ─▶ tunnel ─▶ another agent of its group
//! peer gateways ─▶ store ─▶ store_sync ─▶ registry
//! warren_control ─▶ registry (the routing table), ingress (the ports)
//! dispatch ─▶ peering ═▶ peer gateway's peer_listener ─▶ its dispatch (if the group has no local tunnel)
//! ```
//!
//! Invariants: this crate decides nothing about a group's config or members, and only
//! `warren_core::balance` decides which agent gets a session.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod access;
pub mod callers;
pub mod client;
pub mod cpu_time;
pub mod dispatch;
pub mod group_metrics;
pub mod ingress;
pub mod main_listener;
pub mod metrics;
pub mod peer_relay;
pub mod peer_responder;
pub mod peering;
pub mod registry;
pub mod sessions;
mod store_sync;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod tunnels;
