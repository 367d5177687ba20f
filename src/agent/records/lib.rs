//! What an agent records about its work: the site's audit log, and its metrics.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod audit_log;
pub mod metrics;
pub mod time;
