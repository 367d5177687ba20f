//! The types that Raft carries. Everything is JSON in the log and between members, so that members of
//! different versions understand each other.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use warren_core::{
    id::AgentId,
    state::{Answer, Proposal},
};

use crate::runtime::Runtime;

openraft::declare_raft_types!(
    /// Raft over proposals.
    pub(crate) Types:
        D = Proposal,
        R = Applied,
        NodeId = u64,
        Node = Seat,
        SnapshotData = Bytes,
        AsyncRuntime = Runtime,
);

pub(crate) type Raft = openraft::Raft<Types>;
pub(crate) type Entry = openraft::Entry<Types>;
pub(crate) type LogId = openraft::LogId<u64>;
pub(crate) type Vote = openraft::Vote<u64>;
pub(crate) type StoredMembership = openraft::StoredMembership<u64, Seat>;
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<u64, Seat>;
pub(crate) type Snapshot = openraft::Snapshot<Types>;
pub(crate) type Metrics = openraft::RaftMetrics<u64, Seat>;
pub(crate) type StorageError = openraft::StorageError<u64>;
pub(crate) type Fatal = openraft::error::Fatal<u64>;

/// A member as Raft's own membership records it: enough to reach it before its record is applied.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Seat {
    pub(crate) address: String,
    pub(crate) name: String,
    /// Number of the member's log; 0 if an older program added the member.
    pub(crate) log: u64,
}

/// The result of applying an entry. Raft's internal entries have no answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Applied(pub(crate) Option<Answer>);

/// The log knows an agent by its number. A number that is not a valid id cannot come from a Warren agent.
pub(crate) fn agent(id: u64) -> Option<AgentId> {
    AgentId::from_number(id)
}

/// The members of the group, as a Raft membership lists them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Roster {
    /// Every voter and learner.
    pub(crate) seats: BTreeMap<AgentId, Seat>,
    /// The voters. During a change of voters, both the old and the new ones.
    pub(crate) voters: BTreeSet<AgentId>,
    /// A change of voters has begun and not ended.
    pub(crate) joint: bool,
}

impl Roster {
    pub(crate) fn of(membership: &Arc<StoredMembership>) -> Self {
        let membership = membership.membership();
        Self {
            seats: membership.nodes().filter_map(|(id, seat)| Some((agent(*id)?, seat.clone()))).collect(),
            voters: membership.voter_ids().filter_map(agent).collect(),
            joint: membership.get_joint_config().len() > 1,
        }
    }

    /// Agents that are voters both before and after a change of voters.
    pub(crate) fn settled_voters(membership: &StoredMembership) -> BTreeSet<AgentId> {
        let sides = membership.membership().get_joint_config();
        let on_all = |id: &u64| sides.iter().all(|side| side.contains(id));
        membership.voter_ids().filter(on_all).filter_map(agent).collect()
    }

    pub(crate) fn majority(&self) -> usize {
        self.voters.len() / 2 + 1
    }
}
