//! Alerting: sends webhook and email notifications when an alert fires or resolves.
//!
//! ```text
//! registry ─▶ evaluate ──┐                                     ┌─▶ outbox ─▶ webhook
//! peer gateways' alerts ─┴─▶ state: pending, firing, resolved ─┴─▶ outbox ─▶ email
//! ```
//! [`alert_tracker`] and [`outbox`] are state machines that take the time as an argument. [`notifier`] drives them
//! once per second and saves their state before it sends anything. When gateways share a store, only the
//! holder of the notifier lease sends. A notification is repeated, with the same ID, only if a delivery fails
//! or the gateway crashes during it.

mod alert;
mod alert_tracker;
mod email;
mod evaluate;
pub mod metrics;
mod notifier;
mod outbox;
mod payload;
mod receivers;
mod render;
mod signature;
mod webhook;

pub use alert::{Alert, AlertKind};
pub use notifier::Notifier;
pub use receivers::{ReceiverStatus, Receivers, TestNotificationError};

/// The group label used for alerts about the gateways themselves.
const GATEWAYS_LABEL: &str = "gateways";
