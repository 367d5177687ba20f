//! The base of a gateway: its configuration, its folder, its keys and its certificate authority.

pub mod config;
pub mod lock;
pub mod setup;
