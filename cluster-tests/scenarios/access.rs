//! Who may use a resource or the API, and how access ends.

pub(crate) mod callers;
mod choice;
pub(crate) mod connect;
mod dedicated_ports;
mod hostname_routing;
mod issued_tokens;
mod port_limits;
mod quotas;
mod removal;
mod revocations;
pub(crate) mod site_audit_log;
mod site_pause;
mod sso;
