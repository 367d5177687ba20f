//! Quorum recovery: turns one surviving member into the whole group after a majority is permanently lost. It
//! works on the log of a stopped agent, in a single transaction.
//!
//! The survivor keeps its whole log, including entries that were not known to be committed. It appends a
//! membership with itself as the only voter, and a removal for every other member. The epoch increases, which
//! fences the former members.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    time::Duration,
};

use futures_util::future::join_all;
use openraft::{CommittedLeaderId, EntryPayload, Membership};
use tokio::time::timeout;
use tonic::Request;
use warren_api::v1::{self, peer_client::PeerClient};
use warren_core::{
    id::{AgentId, GroupId},
    state::{GroupCommand, GroupState, Proposal, RequestId},
};

use crate::{
    error::OpenLogError,
    options::PeerDialer,
    raft_types::{LogEntry, LogId, RaftMembership, RaftNode, Vote},
    store::{OfflineLog, StoredRaftState},
};

/// The author that history and the audit log record for a recovery.
const AUTHOR: &str = "warren recover";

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
    /// The group's later epoch, if the group was recovered without this member.
    pub superseded_by: Option<u64>,
    /// Every member that appears in the log, including this one.
    pub members: Vec<RecoveryMember>,
    /// The config revision after replaying the whole log.
    pub revision: u64,
    pub term: u64,
    /// Index of the last entry. Of two survivors with the same term, the one with the higher index is more up
    /// to date.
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
    path: PathBuf,
    disk: OfflineLog,
    stored: StoredRaftState,
    nodes: BTreeMap<AgentId, RaftNode>,
    plan: RecoveryPlan,
}

impl Survivor {
    /// Opens the log in an agent's data directory. Performs blocking I/O.
    ///
    /// # Errors
    ///
    /// Fails if the log is missing, in use, corrupt, too new or owned by another agent, or if its epoch is
    /// implausible.
    pub fn open(dir: &Path, group: GroupId, me: AgentId) -> Result<Self, OpenLogError> {
        let (path, disk, stored) = OfflineLog::open(dir, group, me)?;
        let Some(next_epoch) = stored.identity.recovery_epoch(stored.superseded_by) else {
            return Err(OpenLogError::ImplausibleEpoch { path, epoch: stored.identity.epoch });
        };
        let (plan, nodes) = plan_recovery(group, me, &stored, next_epoch);
        Ok(Self { path, disk, stored, nodes, plan })
    }

    /// Returns what [`Self::recover`] would do.
    pub fn plan(&self) -> &RecoveryPlan {
        &self.plan
    }

    /// Pings all other voters concurrently, except revoked ones, and returns those that respond in time.
    pub async fn responding_voters(&self, dialer: &dyn PeerDialer, ping_timeout: Duration) -> Vec<AgentId> {
        let RecoveryPlan { group, me, .. } = self.plan;
        let is_candidate = |member: &&RecoveryMember| {
            member.voter && member.agent != me && !self.stored.trust.revoked.contains(member.agent)
        };
        let others = self.plan.members.iter().filter(is_candidate);
        let pings = others.map(|other| async move {
            let mut client = PeerClient::new(dialer.channel(other.agent, &other.address));
            let envelope = v1::Envelope {
                group: group.to_string(),
                from: me.to_string(),
                to: other.agent.to_string(),
                epoch: self.plan.epoch,
                from_log_id: self.stored.identity.log_id,
                to_log_id: self.nodes.get(&other.agent).map_or(0, |node| node.log_id),
            };
            let ping = client.ping(Request::new(v1::PingRequest { envelope: Some(envelope) }));
            matches!(timeout(ping_timeout, ping).await, Ok(Ok(_))).then_some(other.agent)
        });
        join_all(pings).await.into_iter().flatten().collect()
    }

    /// Makes this member the whole group. `at_ms` is the Unix time in milliseconds, and `random` generates
    /// request IDs. Does nothing if this member is already the only voter.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be written.
    pub fn recover(mut self, at_ms: u64, random: impl FnMut() -> u128) -> Result<RecoveryPlan, OpenLogError> {
        if !self.plan.alone {
            let (vote, entries) = recovery_entries(&self.plan, &self.nodes, at_ms, random);
            self.disk.write_recovery(&self.path, self.plan.next_epoch, vote, &entries)?;
        }
        Ok(self.plan)
    }
}

/// Replays the whole log, and returns the recovery plan and the final Raft nodes.
fn plan_recovery(
    group: GroupId,
    me: AgentId,
    stored: &StoredRaftState,
    next_epoch: u64,
) -> (RecoveryPlan, BTreeMap<AgentId, RaftNode>) {
    let (mut state, mut membership) = (GroupState::clone(&stored.state), stored.membership.clone());
    for entry in stored.log.values() {
        match &entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Normal(proposal) => drop(state.apply(proposal)),
            EntryPayload::Membership(newer) => {
                membership = openraft::StoredMembership::new(Some(entry.log_id), newer.clone());
            }
        }
    }
    let membership = RaftMembership::from_stored(&membership.into());
    let voters = &membership.voters;
    let all_agents: BTreeSet<AgentId> =
        membership.nodes.keys().chain(state.members.keys()).chain([&me]).copied().collect();
    let members = all_agents.into_iter().map(|agent| {
        let (node, record) = (membership.nodes.get(&agent), state.members.get(&agent));
        let name = record.map(|record| &record.name).or(node.map(|node| &node.name));
        let address = node.map(|node| &node.address).or(record.map(|record| &record.peer_address));
        RecoveryMember {
            agent,
            name: name.cloned().unwrap_or_default(),
            address: address.cloned().unwrap_or_default(),
            voter: voters.contains(&agent),
        }
    });
    let last = stored.last;
    let plan = RecoveryPlan {
        group,
        me,
        epoch: stored.identity.epoch,
        next_epoch,
        alone: voters.iter().eq([&me]) && !membership.joint && stored.superseded_by.is_none(),
        voter: voters.contains(&me),
        superseded_by: stored.superseded_by,
        members: members.collect(),
        revision: state.revision,
        term: stored.vote.map_or(0, |vote| vote.leader_id.term).max(last.leader_id.term),
        last_log: last.index,
        committed: stored.committed,
    };
    (plan, membership.nodes)
}

/// Returns the vote and the log entries that make the survivor the only member.
fn recovery_entries(
    plan: &RecoveryPlan,
    nodes: &BTreeMap<AgentId, RaftNode>,
    at_ms: u64,
    mut random: impl FnMut() -> u128,
) -> (Vote, Vec<LogEntry>) {
    let me = plan.me.number();
    let leader = CommittedLeaderId::new(plan.term.saturating_add(1), me);
    let node = nodes.get(&plan.me).cloned().unwrap_or_default();
    let alone = Membership::new(vec![[me].into()], BTreeMap::from([(me, node)]));
    let others = plan.members.iter().filter(|member| member.agent != plan.me);
    let leaving = others.map(|other| {
        let (request, command) = (RequestId(random()), GroupCommand::Leave { member: other.agent });
        EntryPayload::Normal(Proposal { request, author: AUTHOR.to_owned(), via_agent: None, at_ms, command })
    });
    let payloads = std::iter::once(EntryPayload::Membership(alone)).chain(leaving);
    let entries = (plan.last_log + 1..).zip(payloads);
    let entries = entries.map(|(index, payload)| LogEntry { log_id: LogId::new(leader, index), payload });
    (Vote::new(plan.term.saturating_add(1), me), entries.collect())
}
