//! What all commands share: output and the views of API objects, exit codes, flag values, signals and the async runtime.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod exit;
pub mod files;
pub mod output;
pub mod ready_file;
pub mod runtime;
pub mod signals;
pub mod timestamp;
pub mod value_parsers;
pub mod views;
