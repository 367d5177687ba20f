//! A gateway's configuration and persistent state: its data directory, keys and certificate
//! authority.

pub mod config;
pub mod setup;
