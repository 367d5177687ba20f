//! The state that a group replicates, and how a committed proposal changes it.
//!
//! [`GroupState::apply`] is a pure function of the state and the proposal: all members that apply the same
//! log have the same state, byte for byte. No clock is read; the proposal carries the leader's time.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use crate::{
    config::GroupConfig,
    id::{AgentId, Name},
};

mod apply;
mod level;
mod proposal;
mod secret;

pub use level::{Level, LevelError};
pub use proposal::{
    Accepted, Answer, Change, Command, Proposal, Refusal, RequestId, RequestIdError, VerdictChange,
};
pub use secret::{SECRETS_MAX, Sealed};

/// Number of the last committed config change; 0 before the first.
pub type Revision = u64;

/// How many config revisions are kept for history and rollback.
pub const HISTORY_MAX: usize = 100;
/// How many answers are kept so that a repeated request is applied once.
pub const REQUESTS_MAX: usize = 1_024;
/// The most members of a group. A registration token could otherwise enrol any number of agents.
pub const MEMBERS_MAX: usize = 500;
/// How many departed agents are remembered. The certificates of any older ones have long expired.
pub const DEPARTED_MAX: usize = 4_096;
/// The weight of a member until somebody changes it.
pub const WEIGHT_DEFAULT: u16 = 100;
/// The highest weight.
pub const WEIGHT_MAX: u16 = 1_000;
/// The last tier.
pub const TIER_MAX: u8 = 9;

/// Everything the members of a group share.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupState {
    /// The feature level that every member supports.
    #[serde(default, skip_serializing_if = "Level::is_oldest")]
    pub level: Level,
    pub revision: Revision,
    pub config: GroupConfig,
    /// The revision at which each resource last changed. A member that has applied it serves the resource.
    pub resource_revisions: BTreeMap<Name, Revision>,
    pub members: BTreeMap<AgentId, Member>,
    /// Agents that an admin removed for good, members or not, oldest first, at most [`DEPARTED_MAX`]. Their
    /// ids are never accepted again. So a revoked agent cannot join through a member that does not yet know
    /// of the revocation.
    #[serde(default, skip_serializing_if = "VecDeque::is_empty")]
    pub departed: VecDeque<AgentId>,
    /// Each member's verdict on each resource; a missing entry means Up.
    pub resource_verdicts: BTreeMap<AgentId, BTreeMap<Name, Judged>>,
    /// Oldest first, the current revision last, at most [`HISTORY_MAX`]. Shared by `Arc`: readers keep an old
    /// state while the next one is made, and history is the largest part.
    pub history: VecDeque<Arc<HistoryEntry>>,
    /// For the members alone.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<Name, Arc<Sealed>>,
    /// Answers to the latest requests, oldest first, at most [`REQUESTS_MAX`].
    requests: VecDeque<(RequestId, Answer)>,
}

/// An agent as its group sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Member {
    pub name: String,
    /// Where the other members reach it, `host:port`.
    pub peer_address: String,
    #[serde(default)]
    pub intent: Intent,
    /// Share of new sessions, 1 ..= [`WEIGHT_MAX`].
    pub weight: u16,
    /// Sessions go to the first tier that has a usable member. 0 is the first tier, [`TIER_MAX`] the last.
    #[serde(default, skip_serializing_if = "is_first")]
    pub tier: u8,
    /// The other members' verdict on this member.
    pub verdict: Judged,
    /// Version of the agent program.
    #[serde(default)]
    pub version: String,
}

/// What the operator wants a member to do.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Intent {
    #[default]
    Enabled,
    /// Finishes its sessions and gets no new ones.
    Draining,
    /// Gets no new sessions until it is enabled again.
    Disabled,
}

impl Intent {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Enabled => "enabled",
            Self::Draining => "draining",
            Self::Disabled => "disabled",
        }
    }
}

/// The health of a member, or of a resource as one member sees it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verdict {
    #[default]
    Up,
    Suspect,
    Down,
}

impl Verdict {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Suspect => "suspect",
            Self::Down => "down",
        }
    }
}

/// A verdict with its time and reason.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Judged {
    pub verdict: Verdict,
    /// Milliseconds since the Unix epoch, by the leader's clock.
    pub since_ms: u64,
    /// A short reason for people.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
}

/// One committed config change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HistoryEntry {
    pub revision: Revision,
    pub author: String,
    /// The member that passed the change on from a gateway. `None` if a member proposed it itself, and below
    /// [`Level::THROUGH`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub through: Option<AgentId>,
    /// Milliseconds since the Unix epoch, by the leader's clock.
    pub at_ms: u64,
    /// The differences from the previous revision, one line each.
    pub diff: Vec<String>,
    /// The whole config at this revision.
    pub config: GroupConfig,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
const fn is_first(tier: &u8) -> bool {
    *tier == 0
}

impl GroupState {
    /// The config at an earlier revision, if history still has it.
    pub fn config_at(&self, revision: Revision) -> Option<&GroupConfig> {
        self.history.iter().find(|entry| entry.revision == revision).map(|entry| &entry.config)
    }

    /// Who last changed `resource`, if history still has it.
    pub fn last_author(&self, resource: &Name) -> Option<&str> {
        let revision = *self.resource_revisions.get(resource)?;
        let entry = self.history.iter().rev().find(|entry| entry.revision == revision)?;
        Some(&entry.author)
    }

    /// The verdict of `member` on `resource`.
    pub fn resource_verdict(&self, member: AgentId, resource: &Name) -> Verdict {
        let judged = self.resource_verdicts.get(&member).and_then(|resources| resources.get(resource));
        judged.map_or(Verdict::Up, |judged| judged.verdict)
    }
}
