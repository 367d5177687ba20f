//! Networking building blocks shared by the gateway, the agent and the CLI.
//!
//! Architecture invariant: this crate depends on neither the tunnel nor the application protocols.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod blocking;
pub mod conditions;
pub mod descriptors;
pub mod dial;
pub mod drain;
pub mod handover;
pub mod http_client;
pub mod keepalive;
pub mod keyed_limiter;
pub mod kubernetes;
pub mod listen;
pub mod listener;
pub mod log_sampling;
pub mod logins;
pub mod poll_on_wake;
pub mod preauth_pool;
pub mod tcp_info;
pub mod tick;
mod timeouts;
pub mod tls;
pub mod transport;
