//! Epoch grants: a gateway's permission for one agent, the seed, to start a new Raft log as its
//! only voter.
//!
//! The seed carries its state machine over. The other members discard their logs and rejoin as
//! learners. A poor choice of seed costs an election but no config, because the gateway installs
//! the config again.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::{
    group::signed::{Signed, Statement},
    id::{AgentId, GroupId},
};

/// Number of epoch values reserved for each recovery. The last digits differ between grants that
/// were issued without knowledge of each other, so that the higher one can win.
pub const EPOCHS_PER_RECOVERY: u64 = 1_000_000;

/// Why a gateway issued a grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum GrantReason {
    /// The seed has no log, and neither has any other agent of the group.
    Bootstrap,
    /// The voters cannot form a quorum, and at most one of them is unaccounted for.
    QuorumLost,
    /// A majority of the voters has lost committed log entries.
    Rollback,
    /// Every known voter has been revoked.
    Replacement,
    /// An admin recovered the group.
    Admin,
}

/// Permission for `seed` to start `epoch` as the only voter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochGrant {
    pub group: GroupId,
    pub epoch: u64,
    pub seed: AgentId,
    pub reason: GrantReason,
    /// Milliseconds since the Unix epoch, according to the gateway's clock.
    pub issued_at_ms: u64,
}

/// A grant with a gateway's signature.
pub type SignedGrant = Signed<EpochGrant>;

impl Statement for EpochGrant {
    const PURPOSE: &'static str = "epoch grant";

    fn group(&self) -> GroupId {
        self.group
    }
}

/// What a member reports about its Raft log, including entries that are not committed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftReport {
    /// The log's random ID, or 0 if the member has no log file.
    pub log_id: u64,
    pub last_log_term: u64,
    pub last_log_index: u64,
    /// The voters in the log's last membership.
    pub voters: BTreeSet<AgentId>,
    /// The member cannot vote or append entries, for example because its disk is full.
    pub failed: bool,
    /// The grant with which this member started its epoch.
    pub grant: Option<SignedGrant>,
}
