//! Warren's decisions, without sockets, clocks or tasks.
//!
//! Each function takes what it needs as arguments (`now`, random bits) and returns what should be done; the
//! other crates do it. So every rule of the product can be tested in microseconds.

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
