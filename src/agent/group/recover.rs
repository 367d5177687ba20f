//! Makes one survivor the whole group, when the majority is lost permanently. This happens on the disk of a
//! member whose agent is stopped, in one transaction: everything changes, or nothing.
//!
//! The survivor keeps its whole log, including entries that no member knew to be committed. It appends a
//! membership with itself as the only voter, and an entry for each other member that it left permanently. The
//! epoch rises, so members of the earlier epoch are refused.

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

/// The author of a recovery in history and audit.
const AUTHOR: &str = "warren recover";

/// What a survivor's disk contains, and what a recovery would change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovery {
    pub group: GroupId,
    pub me: AgentId,
    pub epoch: u64,
    /// The epoch after the recovery.
    pub next_epoch: u64,
    /// This member is already the only voter, so there is nothing to do.
    pub alone: bool,
    /// Whether this member had a vote.
    pub voter: bool,
    /// The group's later epoch, if the group was recovered without this member.
    pub superseded: Option<u64>,
    /// Every member that the log knows, including this one.
    pub members: Vec<Known>,
    /// Revision of the config after the whole log.
    pub revision: u64,
    pub term: u64,
    /// Index of the last entry. Of two survivors in the same term, the one with the higher index knows more.
    pub last_log: u64,
    /// Index of the last entry that this member knew to be committed.
    pub committed: u64,
}

/// A member, according to the survivor's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Known {
    pub agent: AgentId,
    pub name: String,
    /// Where other members reached it, `host:port`.
    pub address: String,
    pub voter: bool,
}

impl Recovery {
    /// How many voters must work together for the group to decide.
    pub fn majority(&self) -> usize {
        self.members.iter().filter(|member| member.voter).count() / 2 + 1
    }
}

/// The log of a member whose agent is stopped. No other process can open it meanwhile.
#[derive(Debug)]
pub struct Survivor {
    path: PathBuf,
    disk: Offline,
    remains: Remains,
    seats: BTreeMap<AgentId, Seat>,
    recovery: Recovery,
}

impl Survivor {
    /// Opens the log in an agent's data folder. Blocks on the disk.
    pub fn open(dir: &Path, group: GroupId, me: AgentId) -> Result<Self, OpenError> {
        let (path, disk, remains) = Offline::open(dir, group, me)?;
        let Some(next_epoch) = remains.mark.after(remains.superseded) else {
            return Err(OpenError::Epoch { path, epoch: remains.mark.epoch });
        };
        let (recovery, seats) = read(group, me, &remains, next_epoch);
        Ok(Self { path, disk, remains, seats, recovery })
    }

    pub fn recovery(&self) -> &Recovery {
        &self.recovery
    }

    /// Calls all other voters at once, and returns those that answer. Revoked voters are skipped.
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

    /// Makes this member the whole group. `draw` gives random numbers.
    pub fn recover(mut self, at_ms: u64, draw: impl FnMut() -> u128) -> Result<Recovery, OpenError> {
        if !self.recovery.alone {
            let (vote, entries) = successors(&self.recovery, &self.seats, at_ms, draw);
            self.disk.succeed(&self.path, self.recovery.next_epoch, vote, &entries)?;
        }
        Ok(self.recovery)
    }
}

/// What results from replaying the whole log.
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

/// The entries to append to the log, and the vote under which they are written.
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
