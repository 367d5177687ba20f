//! Callers and tunnels: the gateway's port, the registry of agents, and each caller's way to its target.
//!
//! ```text
//! caller ─▶ ingress ─▶ dispatch ─▶ registry (who has a tunnel, what its group says) ─▶ tunnel ─▶ agent ─▶ target
//! agent ──▶ listener ─▶ tunnels ─▶ registry ◀─ control (watches the group through the tunnel)
//! other gateways ─▶ store ─▶ follow ─▶ registry, ingress
//! other gateways ◀═▶ neighbours ◀─▶ dispatch (callers whose group has a tunnel elsewhere)
//! ```
//!
//! Architecture invariants: only [`control`] and [`registry`] speak to agents' control service; which member takes a
//! session is decided in `warren_core::balance`, never here.

pub mod callers;
pub mod control;
pub mod dispatch;
mod ends;
pub mod follow;
pub mod group_metrics;
pub mod holders;
pub mod ingress;
pub mod listener;
pub mod metrics;
pub mod neighbours;
pub mod peer_listener;
pub mod registry;
pub mod requester;
pub mod sessions;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod tokens;
pub mod tunnels;
pub mod views;
