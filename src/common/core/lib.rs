//! Warren's data model and decision logic, without I/O.
//!
//! Functions take the current time and random numbers as arguments, and return what should be done.
//! Other crates perform the I/O, so everything here can be tested deterministically.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod bandwidth;
pub mod condition;
pub mod config;
pub mod credential;
pub mod group;
pub mod id;
pub mod limits;
pub mod message_formatting;
pub mod metadata;
pub mod metric_description;
pub mod net;
pub mod random;
pub mod release;
pub mod secret_policy;
pub mod settings;
pub mod status;
pub mod timeouts;
pub mod trace;
pub mod trusted_clock;

/// For [`text_value!`], so that its users need not depend on schemars.
#[doc(hidden)]
pub use schemars;
