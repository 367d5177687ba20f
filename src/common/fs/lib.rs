//! File handling shared by the gateway, the agent and the CLI.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod creation_time;
pub mod line_appender;
pub mod path_owner;
pub mod text_file;
