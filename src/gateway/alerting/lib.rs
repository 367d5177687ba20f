//! Word of trouble: tells people by webhook and mail when a group or a member is in trouble, and when that is
//! over.
//!
//! ```text
//! registry ─▶ sight ─┐                          ┌─▶ outbox of a receiver ─▶ webhook
//! other gateways' ───┴─▶ watch: what is news? ──┴─▶ outbox of another one ─▶ mail
//! ```
//! [`watch`] and [`outbox`] decide, with the time as an argument. [`desk`] asks them once a second, and keeps
//! what they say in the store before anything is sent. Of several gateways on one store, one has the turn to
//! tell. So people get each message once, and again, under the same id, only if a gateway dies while it sends.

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

/// What people call the trouble of gateways themselves.
const GATEWAYS: &str = "gateways";
