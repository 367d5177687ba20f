//! One member's view of its group: the replicated state and the member's Raft status.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};

use crate::{
    condition::ConditionSet,
    group::{
        epoch_grant::RaftReport,
        membership::VoterStatement,
        signed::Signed,
        signed_config::SignedConfig,
        state::{GroupState, HealthState, MemberAdminState},
    },
    id::{AgentId, Name},
};

/// A member's role in the Raft membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum MembershipRole {
    Voter,
    /// Replicates the log but does not vote, because it is catching up or the group already has
    /// five voters.
    Learner,
}

/// A possibly stale snapshot of one member's replicated state and Raft status.
#[derive(Debug, Clone)]
pub struct GroupView {
    /// The member that has this view.
    pub me: AgentId,
    /// The group's epoch, which increases when the group is bootstrapped or recovered. 0 until this
    /// member has a log.
    pub epoch: u64,
    /// The state that the member serves from. Its config never goes back in time, even if the Raft
    /// log does.
    pub state: Arc<GroupState>,
    /// The config in the Raft state machine. It is that of `state`, unless the log lacks changes.
    pub replicated_config: Arc<SignedConfig>,
    /// The latest voters that a gateway has announced.
    pub known_voters: Option<Signed<VoterStatement>>,
    /// Leader that this member knows of.
    pub leader: Option<AgentId>,
    pub term: u64,
    /// Whether this member believes that the group has quorum. A leader infers this from
    /// acknowledgments, and a follower from the leader's messages.
    pub quorum: bool,
    pub roles: BTreeMap<AgentId, MembershipRole>,
    /// The peers that this member can currently reach.
    pub reachable_peers: BTreeSet<AgentId>,
    /// The peers whose processes this member has detected as exited.
    pub exited_peers: BTreeSet<AgentId>,
    /// The peers that have recently gone silent on a direct path, as when their host dies.
    pub lost_peers: BTreeSet<AgentId>,
    /// Index of the last entry in this member's log.
    pub last_log: u64,
    /// Index of the last entry that this member knows to be committed.
    pub committed: u64,
    /// Index of the last entry that this member has applied.
    pub applied: u64,
    /// The state of this member's log, from which gateways decide on epoch grants.
    pub raft: RaftReport,
    /// Why this member cannot participate in its group. Empty if it can.
    pub error: Arc<str>,
    /// The conditions of this agent that its Raft member has raised.
    pub conditions: ConditionSet,
}

impl GroupView {
    /// Creates the view of a member that has not contacted any peer yet.
    pub fn new(me: AgentId, state: Arc<GroupState>) -> Self {
        Self {
            me,
            epoch: 0,
            replicated_config: state.signed_config.clone(),
            known_voters: None,
            state,
            leader: None,
            term: 0,
            quorum: false,
            roles: BTreeMap::new(),
            reachable_peers: BTreeSet::new(),
            exited_peers: BTreeSet::new(),
            lost_peers: BTreeSet::new(),
            last_log: 0,
            committed: 0,
            applied: 0,
            raft: RaftReport::default(),
            error: "".into(),
            conditions: ConditionSet::default(),
        }
    }

    pub fn is_leader(&self) -> bool {
        self.leader == Some(self.me)
    }

    /// Returns whether one of `peers` can take over each resource that this member is assigned to.
    ///
    /// A target that is down for this member still needs a peer, because it can recover during the
    /// drain.
    pub fn can_hand_over_to(&self, peers: &BTreeSet<AgentId>) -> bool {
        self.state.config.resources.keys().all(|name| {
            !self.is_assigned_to(self.me, name)
                || peers.iter().any(|peer| self.can_take_over(*peer, name))
        })
    }

    /// Whether `peer` is assigned to `resource`, and its target is down only if this member's is too.
    fn can_take_over(&self, peer: AgentId, resource: &Name) -> bool {
        self.is_assigned_to(peer, resource)
            && (self.state.resource_status(peer, resource) != HealthState::Down
                || self.state.resource_status(self.me, resource) == HealthState::Down)
    }

    /// Whether `agent` is enabled and `resource` selects it.
    fn is_assigned_to(&self, agent: AgentId, resource: &Name) -> bool {
        let member = self.state.members.get(&agent);
        member.is_some_and(|member| member.settings.admin_state == MemberAdminState::Enabled)
            && self.state.selects(agent, resource)
    }
}
