//! The type configuration for openraft. Log entries and RPC payloads are JSON, so that members with
//! different versions can interoperate.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use openraft::type_config::alias;
use serde::{Deserialize, Serialize};
use warren_core::{
    group::{
        epoch_grant::RaftReport,
        state::{Proposal, ProposalResult},
    },
    id::AgentId,
};

openraft::declare_raft_types!(
    /// Warren's types for log entries, results and nodes.
    pub(crate) Types:
        D = Proposal,
        R = ApplyResult,
        NodeId = u64,
        Node = RaftNode,
);

pub(crate) type LogEntry = alias::EntryOf<Types>;
pub(crate) type LeaderId = alias::LeaderIdOf<Types>;
pub(crate) type LogId = alias::LogIdOf<Types>;
pub(crate) type Vote = alias::VoteOf<Types>;
pub(crate) type StoredMembership = alias::StoredMembershipOf<Types>;
pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<Types>;
pub(crate) type RaftSnapshot = alias::SnapshotOf<Types, Bytes>;
pub(crate) type RaftMetrics = openraft::RaftMetrics<Types>;

/// A follower's response to `AppendEntries`. It has no log IDs, because the leader knows what it
/// sent, and must not trust a follower to name an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AppendResponse {
    Success,
    /// The follower lacks the entry that precedes the new ones.
    Conflict,
    HigherVote(Vote),
}

/// A node in the Raft membership. It holds enough to reach the member before its record is applied.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RaftNode {
    pub(crate) address: String,
    pub(crate) name: String,
    /// The random ID of the member's log instance, or [`Self::UNKNOWN_LOG`].
    pub(crate) log_id: u64,
}

impl RaftNode {
    /// The `log_id` of a node whose log instance is not known. It matches every log.
    pub(crate) const UNKNOWN_LOG: u64 = 0;

    fn matches_log(&self, instance: u64) -> bool {
        self.log_id == Self::UNKNOWN_LOG || self.log_id == instance
    }
}

/// The result of applying an entry, or `None` for Raft's internal entries.
pub(crate) type ApplyResult = Option<ProposalResult>;

/// Converts a Raft node ID to an agent ID. Returns `None` for a number that no agent can have.
pub(crate) fn agent_id(id: u64) -> Option<AgentId> {
    AgentId::from_number(id)
}

/// Identifies this member's log.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LocalLog {
    pub(crate) owner: AgentId,
    /// The random ID of this log instance, as in [`RaftNode::log_id`].
    pub(crate) instance: u64,
    /// The log is not admitted until it has an entry from this term or a later one.
    pub(crate) resync_term: u64,
}

impl LocalLog {
    /// Returns whether the log has progressed far enough for its member to take part in the group.
    /// That is the case if `membership` lists this very log, and the entry `last` is not from before
    /// `resync_term`.
    ///
    /// While a member copies the leader's log, it passes through old memberships that list its
    /// previous log.
    pub(crate) fn is_admitted(self, last: Option<LogId>, membership: &StoredMembership) -> bool {
        let node = membership.membership().get_node(&self.owner.number());
        node.is_some_and(|node| node.matches_log(self.instance))
            && last.is_some_and(|last| last.leader_id.term >= self.resync_term)
    }

    /// Describes the log for the gateway. A log that [is not admitted](Self::is_admitted) has no voters.
    pub(crate) fn describe(self, last: Option<LogId>, membership: &StoredMembership) -> RaftReport {
        let voters = if self.is_admitted(last, membership) {
            membership.voter_ids().filter_map(agent_id).collect()
        } else {
            BTreeSet::new()
        };

        RaftReport {
            log_id: self.instance,
            last_log_term: last.map_or(0, |last| last.leader_id.term),
            last_log_index: last.map_or(0, |last| last.index),
            voters,
            ..RaftReport::default()
        }
    }
}

/// The voters and learners of a Raft membership, by agent ID.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RaftMembership {
    /// Every voter and learner.
    pub(crate) nodes: BTreeMap<AgentId, RaftNode>,
    pub(crate) voters: BTreeSet<AgentId>,
}

impl RaftMembership {
    pub(crate) fn from_stored(membership: &Arc<StoredMembership>) -> Self {
        Self {
            nodes: membership
                .nodes()
                .filter_map(|(id, node)| Some((agent_id(*id)?, node.clone())))
                .collect(),
            voters: membership.voter_ids().filter_map(agent_id).collect(),
        }
    }

    pub(crate) fn majority(&self) -> usize {
        self.voters.len() / 2 + 1
    }
}
