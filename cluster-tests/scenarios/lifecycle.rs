//! Installing, scaling, draining and upgrading.

mod admin_state;
mod demo;
pub(crate) mod drain;
mod drain_migration;
pub(crate) mod hot_restart;
pub(crate) mod install;
mod pods;
mod retirement;
mod scale_down;
mod updates;
mod upgrade_baseline;
