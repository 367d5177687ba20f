//! What gateways record and sign about the members of a group.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{
    config::AgentAttributes,
    group::{epoch_grant::RaftReport, signed::Statement, state::Revision, view::MembershipRole},
    id::{AgentId, GroupId},
};

/// The members of a group. They are boxed, because even a map of one allocates room for eleven.
pub type Members = BTreeMap<AgentId, Box<MemberInfo>>;

/// What a group's Raft log says about a member, apart from its health.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberInfo {
    pub name: String,
    pub peer_address: String,
    /// `None` until the member is in the Raft membership.
    pub role: Option<MembershipRole>,
    /// The Warren version that the agent runs.
    pub version: String,
    pub attributes: AgentAttributes,
    /// The config revision that the group had when the member declared its attributes.
    pub declared_at: Revision,
}

/// The voters of a group as of one log index.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterSet {
    /// 0 until the group's first log has been reported.
    pub epoch: u64,
    /// A log index that a majority has applied.
    pub applied: u64,
    pub voters: BTreeSet<AgentId>,
}

/// A gateway's statement of a group's voters. Members keep the latest one, from which a gateway
/// whose store was restored learns whom to trust.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterStatement {
    pub group: GroupId,
    pub set: VoterSet,
}

/// A gateway's request to remove an agent from its group. Removals are permanent, so a replay does
/// no harm.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRemoval {
    pub group: GroupId,
    pub member: AgentId,
}

impl VoterSet {
    /// Orders voter sets, and the reports that they come from, by age.
    pub const fn position(&self) -> (u64, u64) {
        (self.epoch, self.applied)
    }

    /// Returns whether `agent`, at `position`, was restored from the time when it was the only
    /// voter. It elects itself, but its quorum is not the group's.
    pub fn is_outdated_sole_voter(
        &self,
        agent: AgentId,
        position: (u64, u64),
        raft: &RaftReport,
    ) -> bool {
        position <= self.position()
            && raft.voters.iter().eq([&agent])
            && self.voters.iter().any(|voter| *voter != agent)
    }
}

/// Returns the members that vote.
pub fn voters_of(members: &Members) -> BTreeSet<AgentId> {
    let voters = members
        .iter()
        .filter(|(_, member)| member.role == Some(MembershipRole::Voter));
    voters.map(|(id, _)| *id).collect()
}

impl Statement for VoterStatement {
    const PURPOSE: &'static str = "voters";

    fn group(&self) -> GroupId {
        self.group
    }
}

impl Statement for MemberRemoval {
    const PURPOSE: &'static str = "member removal";

    fn group(&self) -> GroupId {
        self.group
    }
}
