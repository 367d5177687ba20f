//! Alerting: sends webhook and email notifications when an alert fires or resolves, and
//! [`lifecycle`] events when an agent, group or resource changes state.
//!
//! ```text
//! all gateways' ─▶ observer ─┬─▶ notifier: alerts, batched ─┬─▶ events in ─▶ deliverer ─┬─▶ receivers
//!    reports                 └─▶ lifecycle: state changes ──┘   the store               └─▶ webhooks
//! ```
//! Every gateway runs the [`observer`]. Only the holder of the lease runs the rest ([`EventTask`]).
//! An event is saved in one transaction with the state that it leads to, so it is recorded once. It
//! is sent again, with the same ID, only if a delivery fails or the gateway crashes during it.

use std::error::Error;

use warren_store::StoreError;

mod alert;
mod alert_tracker;
mod deliverer;
mod email;
mod evaluate;
mod event_task;
mod in_flight;
pub mod lifecycle;
pub mod metrics;
mod notifier;
mod observer;
mod outbox;
mod outcome;
mod payload;
mod receivers;
mod render;
mod retention;
mod signature;
mod webhook;

pub use alert::{Alert, AlertKind};
pub use event_task::EventTask;
pub use outcome::DeliveryError;
pub use receivers::{Receivers, TestNotificationError};

/// The group label used for alerts about the gateways themselves.
const GATEWAYS_LABEL: &str = "gateways";

/// Logs the first of consecutive failures.
fn warn_once(has_failed: &mut bool, result: Result<(), StoreError>, message: &str) {
    if let Err(error) = &result
        && !*has_failed
    {
        tracing::warn!(error = error as &dyn Error, "{message}");
    }
    *has_failed = result.is_err();
}
