//! The gateway server: accepts agent tunnels on one port and exposes each resource to callers as a
//! host and port.
//!
//! ```text
//! operators, enrolling agents ─▶ admin ─┐
//! callers, tunnels ────────────▶ proxy ─┴─▶ config (settings, keys) ─▶ store (all SQL)
//! ```
//!
//! Public futures are boxed so that their code is generated in this crate instead of in the binary.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod server;
mod timeouts;

pub use warren_admin::console;
pub use warren_alerting::metrics as notification_metrics;
pub use warren_fleet::{client::address::skip_proxy_header, metrics};
pub use warren_gateway_config::{
    config::{self, GatewayConfig},
    setup,
};
pub use warren_records::group_metrics::GroupMetrics;
pub use warren_store as store;

pub use server::{Gateway, GatewayHandover, GatewayInfo, GatewayStartError};
