//! Decides the state of agents, resources, groups and the deployment.
//!
//! ```text
//! intent ────────────┐
//! session outcomes ──┼─▶ reasons ─▶ state and severity
//! health checks ─────┘
//! ```
//! Conditions explain a state, and say what to do about it.

mod change_time;
mod deployment;
mod group;
mod history;
pub mod host_usage;
mod member;
mod outcomes;
mod resource;
mod sessions;
mod state;
pub mod target_health;
pub mod target_usage;
#[cfg(test)]
mod testing;

pub use change_time::ChangeTracker;
pub use deployment::assess_deployment;
pub use group::{
    GroupObservations, MAX_EXPECTED_AGENTS, assess_group, assess_site, group_conditions,
};
pub use history::{ResourceHistory, SessionOutage};
pub use member::{
    CertificateState, MemberAssessment, MemberObservations, MemberStatus, PeerReachability,
    assess_member,
};
pub use outcomes::{FailureLevel, Outcomes};
pub use resource::{ResourceObservations, assess_resource};
pub use sessions::{ResponseClass, SessionEvent, SessionOutcomes, SessionStep};
pub use state::{ServiceState, StateReason, decide_state};

fn pluralize(count: u32, one: &str, many: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { many })
}

fn count<T>(items: impl Iterator<Item = T>) -> u32 {
    u32::try_from(items.count()).unwrap_or(u32::MAX)
}
