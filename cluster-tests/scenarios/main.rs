//! End-to-end tests that run real `warren` processes.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]
#![allow(clippy::print_stdout, reason = "the output is shown if the test fails")]

use std::{path::Path, process::ExitCode};

// Replaces the built-in `#[test]` in every module.
#[macro_use]
extern crate warren_scenario_macro;

mod access;
mod api;
mod attacks;
mod availability;
mod databases;
mod identity;
mod lifecycle;
mod network;
mod observability;
mod recovery;
mod resources;
mod routing;
mod secrets;

/// These tests take minutes or need an earlier build, so `.ci/run` skips them by the module's name.
/// `just release-check` runs them.
mod manual {
    mod hot_restart;
    mod mixed_versions;
}

fn main() -> ExitCode {
    let costs_file = Path::new(env!("CARGO_TARGET_TMPDIR")).join("scenario-costs.txt");
    warren_cluster_tests::runner::main(&costs_file)
}
