//! The gateway's data path: it takes a caller's connection to an agent.
//!
//! ```text
//! resource port ─▶ callers ─▶ dispatch ─▶ agent's tunnel ─▶ agent ─▶ target
//!                     ▲          └─▶ peer gateway's peer_listener ─▶ its dispatch
//! main_listener ──────┘
//! ```
//! [`callers`] speaks each client's protocol until the client has authenticated, and [`dispatch`]
//! opens and copies its session. [`main_listener`] also passes agents' tunnels and API requests on.
//!
//! Invariant: this crate never reads the store. It routes by the tables of `warren_fleet`, and
//! `warren_access` decides who may connect.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod callers;
pub mod dispatch;
pub mod main_listener;
pub mod peer_listener;
mod tcp_check;
mod timeouts;
