//! Background tasks that reconcile groups with the store. Every gateway runs all of them.

pub mod rebootstrap;
pub mod remove_revoked;
pub mod unaudited_changes;
