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
    state::{Command, GroupState, Proposal, RequestId},
};

use crate::{
    error::OpenError,
    options::PeerDialer,
    raft::{Entry, LogId, Roster, Seat, Vote},
    store::{Offline, Remains},
};

/// The author that history and the audit log record for a recovery.
const AUTHOR: &str = "warren recover";

/// What a survivor's log contains, and what recovering it would change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovery {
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
    pub superseded: Option<u64>,
    /// Every member that appears in the log, including this one.
    pub members: Vec<Known>,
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
pub struct Known {
    pub agent: AgentId,
    pub name: String,
    /// The member's last known peer address, as `host:port`.
    pub address: String,
    pub voter: bool,
}

impl Recovery {
    /// Returns the number of voters that form a quorum.
    pub fn majority(&self) -> usize {
        self.members.iter().filter(|member| member.voter).count() / 2 + 1
    }
}

/// The Raft log of a stopped agent, locked against other processes.
#[derive(Debug)]
pub struct Survivor {
    path: PathBuf,
    disk: Offline,
    remains: Remains,
    seats: BTreeMap<AgentId, Seat>,
    recovery: Recovery,
}

impl Survivor {
    /// Opens the log in an agent's data directory. Performs blocking I/O.
    ///
    /// # Errors
    ///
    /// Fails if the log is missing, in use, corrupt, too new or owned by another agent, or if its epoch is
    /// implausible.
    pub fn open(dir: &Path, group: GroupId, me: AgentId) -> Result<Self, OpenError> {
        let (path, disk, remains) = Offline::open(dir, group, me)?;
        let Some(next_epoch) = remains.mark.after(remains.superseded) else {
            return Err(OpenError::Epoch { path, epoch: remains.mark.epoch });
        };
        let (recovery, seats) = read(group, me, &remains, next_epoch);
        Ok(Self { path, disk, remains, seats, recovery })
    }

    /// Returns what [`Self::recover`] would do.
    pub fn recovery(&self) -> &Recovery {
        &self.recovery
    }

    /// Pings all other voters concurrently, except revoked ones, and returns those that respond in time.
    pub async fn answering(&self, dialer: &dyn PeerDialer, within: Duration) -> Vec<AgentId> {
        let Recovery { group, me, .. } = self.recovery;
        let counts = |member: &&Known| {
            member.voter && member.agent != me && !self.remains.said.revoked.contains(member.agent)
        };
        let others = self.recovery.members.iter().filter(counts);
        let asked = others.map(|other| async move {
            let mut client = PeerClient::new(dialer.channel(other.agent, &other.address));
            let envelope = v1::Envelope {
                group: group.to_string(),
                from: me.to_string(),
                to: other.agent.to_string(),
                epoch: self.recovery.epoch,
                from_log_id: self.remains.mark.log,
                to_log_id: self.seats.get(&other.agent).map_or(0, |seat| seat.log),
            };
            let ping = client.ping(Request::new(v1::PingRequest { envelope: Some(envelope) }));
            matches!(timeout(within, ping).await, Ok(Ok(_))).then_some(other.agent)
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Makes this member the whole group. `at_ms` is the Unix time in milliseconds, and `random` generates
    /// request IDs. Does nothing if this member is already the only voter.
    ///
    /// # Errors
    ///
    /// Fails if the log cannot be written.
    pub fn recover(mut self, at_ms: u64, draw: impl FnMut() -> u128) -> Result<Recovery, OpenError> {
        if !self.recovery.alone {
            let (vote, entries) = successors(&self.recovery, &self.seats, at_ms, draw);
            self.disk.succeed(&self.path, self.recovery.next_epoch, vote, &entries)?;
        }
        Ok(self.recovery)
    }
}

/// Replays the whole log, and returns the recovery plan and the final Raft nodes.
fn read(
    group: GroupId,
    me: AgentId,
    remains: &Remains,
    next_epoch: u64,
) -> (Recovery, BTreeMap<AgentId, Seat>) {
    let (mut state, mut membership) = (GroupState::clone(&remains.state), remains.membership.clone());
    for entry in remains.log.values() {
        match &entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Normal(proposal) => drop(state.apply(proposal)),
            EntryPayload::Membership(newer) => {
                membership = openraft::StoredMembership::new(Some(entry.log_id), newer.clone());
            }
        }
    }
    let roster = Roster::of(&membership.into());
    let voters = &roster.voters;
    let everybody: BTreeSet<AgentId> =
        roster.seats.keys().chain(state.members.keys()).chain([&me]).copied().collect();
    let members = everybody.into_iter().map(|agent| {
        let (seat, record) = (roster.seats.get(&agent), state.members.get(&agent));
        let name = record.map(|record| &record.name).or(seat.map(|seat| &seat.name));
        let address = seat.map(|seat| &seat.address).or(record.map(|record| &record.peer_address));
        Known {
            agent,
            name: name.cloned().unwrap_or_default(),
            address: address.cloned().unwrap_or_default(),
            voter: voters.contains(&agent),
        }
    });
    let last = remains.last;
    let recovery = Recovery {
        group,
        me,
        epoch: remains.mark.epoch,
        next_epoch,
        alone: voters.iter().eq([&me]) && !roster.joint && remains.superseded.is_none(),
        voter: voters.contains(&me),
        superseded: remains.superseded,
        members: members.collect(),
        revision: state.revision,
        term: remains.vote.map_or(0, |vote| vote.leader_id.term).max(last.leader_id.term),
        last_log: last.index,
        committed: remains.committed,
    };
    (recovery, roster.seats)
}

/// Returns the vote and the log entries that make the survivor the only member.
fn successors(
    recovery: &Recovery,
    seats: &BTreeMap<AgentId, Seat>,
    at_ms: u64,
    mut draw: impl FnMut() -> u128,
) -> (Vote, Vec<Entry>) {
    let me = recovery.me.number();
    let leader = CommittedLeaderId::new(recovery.term.saturating_add(1), me);
    let seat = seats.get(&recovery.me).cloned().unwrap_or_default();
    let alone = Membership::new(vec![[me].into()], BTreeMap::from([(me, seat)]));
    let others = recovery.members.iter().filter(|member| member.agent != recovery.me);
    let leaving = others.map(|other| {
        let (request, command) = (RequestId(draw()), Command::Leave { member: other.agent });
        EntryPayload::Normal(Proposal { request, author: AUTHOR.to_owned(), through: None, at_ms, command })
    });
    let payloads = std::iter::once(EntryPayload::Membership(alone)).chain(leaving);
    let entries = (recovery.last_log + 1..).zip(payloads);
    let entries = entries.map(|(index, payload)| Entry { log_id: LogId::new(leader, index), payload });
    (Vote::new(recovery.term.saturating_add(1), me), entries.collect())
}
