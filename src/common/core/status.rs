//! Computes the status of members and groups that the CLI and console show.
//!
//! The inputs are the gateway's view of its tunnels and the reports of the group's members. The gateway's own
//! view takes precedence: a member without a tunnel is shown as not responding, and its peers' reports
//! explain why.

mod group;
mod member;
mod since;
#[cfg(test)]
mod testing;

pub use group::{GroupFacts, GroupHealth, GroupHealthReason, GroupJudged, judge_group};
pub use member::{MemberFacts, MemberStatus, Witness, judge_member};
pub use since::Since;

/// A status and its reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Judged<T> {
    pub status: T,
    /// A human-readable explanation. May be empty.
    pub reason: String,
}

fn counted(count: u32, one: &str, many: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { many })
}
