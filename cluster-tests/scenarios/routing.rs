//! Choosing the agent and the target for a session.

pub(crate) mod agent_selection;
mod health_checks;
mod outliers;
mod resource_limits;
mod resource_ports;
mod target_failover;
mod target_failures;
