//! Records [`lifecycle`] events when an agent, group, resource or gateway changes state, and
//! delivers them by webhook, email and Slack.
//!
//! ```text
//! all gateways' ─▶ observer ─▶ lifecycle ─▶ events in ─▶ deliverer ─┬─▶ webhooks (from the API)
//!    reports                                the store               └─▶ receivers (from the config)
//! ```
//! Every gateway runs the [`observer`]. Only the holder of the lease runs the rest ([`run_events`]).
//! An event is saved in one transaction with the state that it leads to, so it is recorded once. It
//! is sent again, with the same ID, only if a delivery fails or the gateway crashes during it.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

use std::error::Error;

use warren_store::StoreError;

mod backlog;
mod context;
mod deliverer;
mod email;
mod event_task;
mod in_flight;
pub mod lifecycle;
pub mod metrics;
mod observer;
mod outcome;
mod progress;
mod receivers;
mod recorder;
mod render;
mod retention;
pub mod sender;
mod signature;
mod store_outage;
#[cfg(test)]
mod testing;
pub mod timeouts;
mod webhook;

pub use context::EventContext;
pub use event_task::run_events;
pub use outcome::DeliveryError;
pub use receivers::{Receivers, TestNotificationError};
pub use signature::{InvalidWebhookSecret, check_secret};

/// Logs the first of consecutive failures.
fn warn_once(has_failed: &mut bool, result: Result<(), StoreError>, message: &str) {
    if let Err(error) = &result
        && !*has_failed
    {
        tracing::warn!(error = error as &dyn Error, "{message}");
    }
    *has_failed = result.is_err();
}
