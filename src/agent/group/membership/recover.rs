//! Quorum recovery: makes one surviving member the only voter of a new epoch, in a single
//! transaction. A running agent does this with an epoch grant, and `warren recover` does it on the
//! log of a stopped agent.
//!
//! The survivor keeps the effect of its whole log, including entries that were not known to be
//! committed. The other members become learners. The new epoch fences them until they have
//! discarded their logs.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use tokio::time::timeout;
use tonic::Request;
use warren_api::v1::{self, peer_client::PeerClient};
use warren_core::{
    group::state::GroupState,
    id::{AgentId, GroupId},
};

use crate::{
    error::OpenLogError,
    options::PeerDialer,
    raft::types::{RaftMembership, RaftNode},
    store::{AppliedState, DATABASE_FILE, LogLocation, OfflineLog, StoredRaftState},
    trust::persisted_gateway_trust::PersistedTrust,
};

/// What a surviving member's Raft log contains, and what recovering the group from it would change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveryPlan {
    pub group: GroupId,
    pub me: AgentId,
    pub epoch: u64,
    /// The epoch after the recovery.
    pub next_epoch: u64,
    /// This member is already the only voter, so no recovery is needed.
    pub alone: bool,
    /// Whether this member is a voter.
    pub voter: bool,
    /// The group's later epoch, if a gateway has reported that the group continued without this
    /// member.
    pub superseded_by: Option<u64>,
    /// Every member that appears in the log, including this one.
    pub members: Vec<RecoveryMember>,
    /// The config revision after replaying the whole log.
    pub revision: u64,
    pub term: u64,
    /// Index of the last entry. Of two survivors with the same term, the one with the higher index
    /// is more up to date.
    pub last_log: u64,
    /// Index of the last entry that this member knew to be committed.
    pub committed: u64,
}

/// A member as the survivor's log records it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveryMember {
    pub agent: AgentId,
    pub name: String,
    /// The member's last known peer address, as `host:port`.
    pub address: String,
    pub voter: bool,
}

impl RecoveryPlan {
    /// Returns the number of voters that form a quorum.
    pub fn majority(&self) -> usize {
        self.members.iter().filter(|member| member.voter).count() / 2 + 1
    }
}

/// The Raft log of a stopped agent, locked against other processes.
#[derive(Debug)]
pub struct Survivor {
    log: OfflineLog,
    nodes: BTreeMap<AgentId, RaftNode>,
    plan: RecoveryPlan,
}

impl Survivor {
    /// Opens the log in an agent's data directory. Performs blocking I/O.
    ///
    /// # Errors
    ///
    /// Fails if the log is missing, in use, corrupt, too new or owned by another agent, or if its
    /// epoch is implausible.
    pub fn open(dir: &Path, group: GroupId, me: AgentId) -> Result<Self, OpenLogError> {
        let path = dir.join(DATABASE_FILE);
        if !path.exists() {
            return Err(OpenLogError::NoLog { path });
        }
        let log = LogLocation::Directory(dir.to_owned()).open_offline(group, me)?;
        let stored = &log.stored;
        if stored.last.is_none() && stored.fallback.is_none() {
            return Err(OpenLogError::NoLog { path });
        }
        let known_epoch = stored.trust.announced_epoch();
        let Some(next_epoch) = stored.identity.recovery_epoch(known_epoch) else {
            return Err(OpenLogError::ImplausibleEpoch {
                path,
                epoch: stored.identity.epoch.max(known_epoch),
            });
        };
        let (plan, nodes) = plan_recovery(group, me, stored, next_epoch);
        Ok(Self { log, nodes, plan })
    }

    /// Returns what [`Self::recover`] would do.
    pub fn plan(&self) -> &RecoveryPlan {
        &self.plan
    }

    /// Pings all other voters concurrently, except revoked ones, and returns those that respond in
    /// time.
    pub async fn responding_voters(
        &self,
        dialer: &dyn PeerDialer,
        ping_timeout: Duration,
    ) -> Vec<AgentId> {
        let RecoveryPlan { group, me, .. } = self.plan;
        let is_candidate = |member: &&RecoveryMember| {
            member.voter
                && member.agent != me
                && !self.log.stored.trust.revoked.contains(member.agent)
        };
        let others = self.plan.members.iter().filter(is_candidate);
        let pings = others.map(|other| async move {
            let mut client = PeerClient::new(dialer.channel(other.agent, &other.address));
            let envelope = v1::Envelope {
                group: group.to_string(),
                from: me.to_string(),
                to: other.agent.to_string(),
                epoch: self.plan.epoch,
                from_log_id: self.log.stored.identity.log_id,
                to_log_id: self.nodes.get(&other.agent).map_or(0, |node| node.log_id),
            };
            let ping = client.ping(Request::new(v1::PingRequest {
                envelope: Some(envelope),
                leader: None,
            }));
            matches!(timeout(ping_timeout, ping).await, Ok(Ok(_))).then_some(other.agent)
        });
        join_all(pings).await.into_iter().flatten().collect()
    }

    /// Makes this member the only voter. Does nothing if it already is.
    pub fn recover(self) -> Result<RecoveryPlan, OpenLogError> {
        let Self {
            log,
            mut nodes,
            plan,
        } = self;
        if !plan.alone {
            // The agent announces its current address when it starts.
            let node = RaftNode {
                log_id: log.stored.identity.log_id,
                ..nodes.remove(&plan.me).unwrap_or_default()
            };
            let fallback = log.stored.fallback.clone();
            let trust = log.stored.trust.clone();
            continue_alone(log, plan.next_epoch, (plan.me, node), fallback, &trust)?;
        }
        Ok(plan)
    }
}

/// Rewrites the log so that this member, given with its node, is the only voter of `epoch`. If the
/// log has not caught up since it was discarded, the group continues from `fallback`.
pub(crate) fn continue_alone(
    log: OfflineLog,
    epoch: u64,
    (me, node): (AgentId, RaftNode),
    fallback: Option<Arc<GroupState>>,
    trust: &PersistedTrust,
) -> Result<(), OpenLogError> {
    let (state, mut membership) = final_state(me, &log.stored, fallback);
    for (agent, record) in &state.members {
        let node = RaftNode {
            address: record.peer_address.clone(),
            name: record.name.clone(),
            log_id: 0,
        };
        membership.nodes.entry(*agent).or_insert(node);
    }
    membership.nodes.insert(me, node);
    let nodes = membership
        .nodes
        .into_iter()
        .map(|(agent, node)| (agent.number(), node))
        .collect();
    log.start_epoch(epoch, &state, nodes, trust)
}

/// Returns the state and the membership after the whole log, or `fallback` if the log has not
/// caught up.
fn final_state(
    me: AgentId,
    stored: &StoredRaftState,
    fallback: Option<Arc<GroupState>>,
) -> (Arc<GroupState>, RaftMembership) {
    let replayed = stored.replay(u64::MAX);
    let has_caught_up = replayed.has_caught_up(me, stored.identity.log_id, stored.resync_term);
    let AppliedState {
        state, membership, ..
    } = replayed;
    match fallback.filter(|_| !has_caught_up) {
        Some(fallback) => (fallback, RaftMembership::default()),
        None => (state, RaftMembership::from_stored(&membership)),
    }
}

/// Replays the whole log, and returns the recovery plan and the final Raft nodes.
fn plan_recovery(
    group: GroupId,
    me: AgentId,
    stored: &StoredRaftState,
    next_epoch: u64,
) -> (RecoveryPlan, BTreeMap<AgentId, RaftNode>) {
    let (state, membership) = final_state(me, stored, stored.fallback.clone());
    let voters = &membership.voters;
    let all_agents: BTreeSet<AgentId> = membership
        .nodes
        .keys()
        .chain(state.members.keys())
        .chain([&me])
        .copied()
        .collect();
    let members = all_agents.into_iter().map(|agent| {
        let node = membership.nodes.get(&agent);
        let record = state.members.get(&agent);
        let name = record
            .map(|record| &record.name)
            .or(node.map(|node| &node.name));
        let address = node
            .map(|node| &node.address)
            .or(record.map(|record| &record.peer_address));
        RecoveryMember {
            agent,
            name: name.cloned().unwrap_or_default(),
            address: address.cloned().unwrap_or_default(),
            voter: voters.contains(&agent),
        }
    });
    let superseded_by =
        Some(stored.trust.announced_epoch()).filter(|later| *later > stored.identity.epoch);
    let plan = RecoveryPlan {
        group,
        me,
        epoch: stored.identity.epoch,
        next_epoch,
        alone: voters.iter().eq([&me]) && !membership.joint && superseded_by.is_none(),
        voter: voters.contains(&me),
        superseded_by,
        members: members.collect(),
        revision: state.revision,
        term: stored.term(),
        last_log: stored.last.map_or(0, |last| last.index),
        committed: stored.committed,
    };
    (plan, membership.nodes)
}
