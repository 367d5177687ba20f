//! The status of a member or a group for people: one word, a reason, and since when.
//!
//! Pure functions over collected facts: what the gateway sees of its tunnels, what the group reports about
//! its members, what each member reports about itself and the others, and which agents are enrolled. The
//! gateway's own view wins: a member without a tunnel does not respond, whatever its peers report. Their
//! reports explain why.

mod group;
mod member;
mod since;
#[cfg(test)]
mod testing;

pub use group::{GroupFacts, GroupHealth, GroupJudged, Why, judge_group};
pub use member::{MemberFacts, MemberStatus, Witness, judge_member};
pub use since::Since;

/// A status and its reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Judged<T> {
    pub status: T,
    /// For people; empty when there is nothing to say.
    pub reason: String,
}

fn counted(count: u32, one: &str, many: &str) -> String {
    format!("{count} {}", if count == 1 { one } else { many })
}
