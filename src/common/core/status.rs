//! Computes the status of members and groups that the CLI and console show.
//!
//! The inputs are the gateway's view of its tunnels and the reports of the group's members. The
//! gateway's own view takes precedence: a member without a tunnel is shown as not responding, and
//! its peers' reports explain why.

mod change_time;
mod condition;
mod group;
pub mod host_usage;
mod member;
pub mod target_health;
pub mod target_usage;
#[cfg(test)]
mod testing;

pub use change_time::ChangeTracker;
pub use condition::{
    Condition, ConditionKind, ConditionScope, ConditionSet, MAX_CONDITION_DETAIL_LEN, Severity,
};
pub use group::{
    GroupAssessment, GroupObservations, MAX_EXPECTED_AGENTS, ServiceState, StateReason,
    assess_group, group_conditions,
};
pub use member::{
    CertificateState, MemberAssessment, MemberObservations, MemberStatus, PeerReachability,
    assess_member,
};

fn pluralize(count: u32, one: &str, many: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { many })
}
