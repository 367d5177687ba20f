//! One member's view of its group: the replicated state, and what it knows of the log that replicates it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use crate::{id::AgentId, state::GroupState};

/// A member's part in the group's Raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Role {
    Voter,
    /// Follows the log without a vote: still catching up, or beyond the fifth voter.
    Learner,
}

impl Role {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Voter => "voter",
            Self::Learner => "learner",
        }
    }
}

/// A snapshot for readers. It may be stale; its indexes say how far it is.
#[derive(Debug, Clone)]
pub struct GroupView {
    /// The member that has this view.
    pub me: AgentId,
    /// How often the group was founded or recovered; 0 before this member has a log.
    pub epoch: u64,
    pub state: Arc<GroupState>,
    /// Leader that this member knows of.
    pub leader: Option<AgentId>,
    pub term: u64,
    /// Whether a majority of the voters is in touch, as far as this member can tell. A leader knows from
    /// acknowledgements, a follower from the leader's messages.
    pub quorum: bool,
    pub roles: BTreeMap<AgentId, Role>,
    /// Other members in contact with this one now.
    pub hears: BTreeSet<AgentId>,
    /// Other members whose process has ended, as far as this one can tell.
    pub ended: BTreeSet<AgentId>,
    /// Index of the last entry in this member's log.
    pub last_log: u64,
    /// Index of the last entry that this member knows to be committed.
    pub committed: u64,
    /// Index of the last entry that this member has applied.
    pub applied: u64,
    /// Why this member takes no part in its group, empty while it does.
    pub trouble: Arc<str>,
}

impl GroupView {
    /// The view of a member without any contact yet.
    pub fn new(me: AgentId, state: Arc<GroupState>) -> Self {
        Self {
            me,
            epoch: 0,
            state,
            leader: None,
            term: 0,
            quorum: false,
            roles: BTreeMap::new(),
            hears: BTreeSet::new(),
            ended: BTreeSet::new(),
            last_log: 0,
            committed: 0,
            applied: 0,
            trouble: "".into(),
        }
    }

    pub fn leads(&self) -> bool {
        self.leader == Some(self.me)
    }
}
