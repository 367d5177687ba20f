//! Installs a gateway or an agent as a system service, with systemd or on Windows.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod installed_unit;
pub mod secret_flags;
#[cfg_attr(windows, path = "service/windows.rs")]
pub mod service;
