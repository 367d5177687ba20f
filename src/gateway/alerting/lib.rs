//! Alerting: sends webhook and email notifications when an alert fires or resolves.
//!
//! ```text
//! registry ─▶ evaluate ──┐                                     ┌─▶ outbox ─▶ webhook
//! peer gateways' alerts ─┴─▶ state: pending, firing, resolved ─┴─▶ outbox ─▶ email
//! ```
//! [`state`] and [`outbox`] are state machines that take the time as an argument. [`notifier`] drives them
//! once per second and saves their state before it sends anything. When gateways share a store, only the
//! holder of the notifier lease sends. A notification is repeated, with the same ID, only if a delivery fails
//! or the gateway crashes during it.

mod desk;
mod event;
mod mail;
pub mod metrics;
mod outbox;
mod receivers;
mod sight;
mod sign;
mod text;
mod trouble;
mod watch;
mod webhook;

pub use desk::Desk;
pub use receivers::{Receivers, State, TestError};
pub use trouble::{Trouble, What};

/// The group label used for alerts about the gateways themselves.
const GATEWAYS: &str = "gateways";
