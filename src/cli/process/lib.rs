//! Runs a gateway or an agent as a process: its flags, logs, metrics, traces and hot restart.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod serve;
pub mod telemetry;
#[cfg(unix)]
mod timeouts;
