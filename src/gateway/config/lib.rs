//! A gateway's configuration and persistent state: its data directory, keys and certificate
//! authority.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod config;
pub mod setup;
