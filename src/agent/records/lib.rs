//! What an agent records about its work: the site's audit log, and its metrics.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod audit_log;
pub mod metrics;
pub mod time;

/// The tracing target of log events that must stay at the site, because they describe its network.
/// The log that operators read through a gateway omits them.
pub const SITE_ONLY_LOG: &str = "warren_agent::site_only";
