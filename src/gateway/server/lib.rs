//! The complete gateway: it takes agents' tunnels on one port, and gives callers a plain host and port for
//! each resource.
//!
//! ```text
//! people, agents' enrolment ─▶ admin ─┐
//! callers, tunnels ──────────▶ traffic ┼─▶ foundation (config, keys) ─▶ store (only it speaks SQL)
//! ```
//!
//! Futures for the program are boxed, so that their code is generated in this crate and not in the program's.

pub mod server;

pub use warren_admin::console;
pub use warren_alerting::metrics as notification_metrics;
pub use warren_gateway_config::{
    config::{self, GatewayConfig},
    setup,
};
pub use warren_proxy::metrics;
pub use warren_store as store;

pub use server::{Gateway, Ready, StartError};
