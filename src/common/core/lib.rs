//! Warren's data model and decision logic, without I/O.
//!
//! Functions take the current time and random numbers as arguments, and return what should be done. Other
//! crates perform the I/O, so everything here can be tested deterministically.

pub mod admission;
pub mod backoff;
pub mod balance;
pub mod belief;
pub mod catalogue;
pub mod config;
pub mod config_dump;
pub mod destination;
pub mod domain;
pub mod fields;
pub mod id;
pub mod judge;
pub mod log_format;
pub mod rate_limit;
pub mod sealed_secret;
pub mod secret_policy;
pub mod state;
pub mod status;
pub mod text;
pub mod threads;
mod tls_verifier;
pub mod trace;
pub mod uplink;
pub mod view;
pub mod vitals;
