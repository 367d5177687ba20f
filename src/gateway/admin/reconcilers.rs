//! Background tasks that reconcile groups with the store. Every gateway runs all of them.

pub mod remove_revoked;
pub mod restore_config;
pub mod unaudited_changes;
