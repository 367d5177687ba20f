//! Alerting: sends webhook and email notifications when an alert fires or resolves, and [`lifecycle`] events
//! when an agent, group or resource changes state.
//!
//! ```text
//! registry ─▶ evaluate ──┐                                     ┌─▶ outbox ─▶ webhook
//! peer gateways' alerts ─┴─▶ state: pending, firing, resolved ─┴─▶ outbox ─▶ email
//! ```
//! [`alert_tracker`] and [`outbox`] are state machines that take the time as an argument. [`notifier`] drives them
//! once per second and saves their state before it sends anything. When gateways share a store, only the
//! holder of the notifier lease sends. A notification is repeated, with the same ID, only if a delivery fails
//! or the gateway crashes during it.

use std::time::Duration;

mod alert;
mod alert_tracker;
mod email;
mod evaluate;
pub mod lifecycle;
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
pub use webhook::StatusError;

/// The group label used for alerts about the gateways themselves.
const GATEWAYS_LABEL: &str = "gateways";
/// Lifetime of a task's lease, in seconds. Another gateway takes over if it is not renewed in time.
const LEASE_TTL_S: u64 = 12;
const LEASE_RENEW_INTERVAL: Duration = Duration::from_secs(3);
const LEASE_RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
