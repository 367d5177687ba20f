//! Background tasks that reconcile groups with the store. Every gateway runs all of them.

pub mod apply_file;
pub mod publish_ca;
