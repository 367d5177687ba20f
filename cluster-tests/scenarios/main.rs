//! End-to-end tests that run real `warren` processes.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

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

/// These tests need an earlier build, so `.ci/run` skips them by the module's name.
/// `just release-check` runs them.
mod manual {
    mod hot_restart;
    mod mixed_versions;
}
