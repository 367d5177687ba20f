//! Turns a group's successive states into markers: the changes that explain the shape of a chart.

use std::collections::{BTreeMap, VecDeque};

use warren_core::{group::state::Revision, id::AgentId, status::MemberStatus};
use warren_fleet::registry::GroupStateSample;

/// Maximum number of markers per group.
const MAX_MARKERS: usize = 64;
const RETENTION_MS: u64 = 86_400_000;

/// What a [`Marker`] records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GroupChange {
    AgentOnline(AgentId),
    AgentOffline(AgentId),
    AgentDrained(AgentId),
    AgentResumed(AgentId),
    ConfigChanged(Revision),
    LeaderChanged(AgentId),
    QuorumLost,
    QuorumRestored,
}

impl GroupChange {
    /// Returns the agent that changed or became the leader.
    pub const fn agent(self) -> Option<AgentId> {
        match self {
            Self::AgentOnline(id)
            | Self::AgentOffline(id)
            | Self::AgentDrained(id)
            | Self::AgentResumed(id)
            | Self::LeaderChanged(id) => Some(id),
            Self::ConfigChanged(_) | Self::QuorumLost | Self::QuorumRestored => None,
        }
    }
}

/// A change, and when the gateway observed it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Marker {
    /// In milliseconds since the Unix epoch.
    pub time_ms: u64,
    pub change: GroupChange,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AgentPhase {
    Joining,
    /// Not connected since the gateway started. Its arrival is not a change at the site.
    Unseen,
    Serving,
    Drained,
    Offline,
}

/// A group's markers, and the state that the next one is compared with.
#[derive(Debug, Default)]
pub(super) struct MarkerLog {
    markers: VecDeque<Marker>,
    agents: BTreeMap<AgentId, AgentPhase>,
    has_observed: bool,
    revision: Option<Revision>,
    /// The last known leader, which is kept during an election.
    leader: Option<AgentId>,
    /// `None` until the group has had quorum.
    quorum: Option<bool>,
}

impl MarkerLog {
    pub(super) fn newest_first(&self) -> impl Iterator<Item = &Marker> {
        self.markers.iter().rev()
    }

    pub(super) fn observe(&mut self, state: &GroupStateSample, now_ms: u64) {
        let mut changes = Vec::new();
        self.agents.retain(|id, _| state.agents.contains_key(id));
        let initial = if self.has_observed {
            AgentPhase::Joining
        } else {
            AgentPhase::Unseen
        };
        self.has_observed = true;

        for (id, status) in &state.agents {
            let phase = self.agents.entry(*id).or_insert(initial);
            changes.extend(phase.advance(*id, *status));
        }

        if let Some(revision) = state.revision
            && let Some(before) = self.revision.replace(revision)
            && before != revision
        {
            changes.push(GroupChange::ConfigChanged(revision));
        }

        if let Some(leader) = state.leader
            && let Some(before) = self.leader.replace(leader)
            && before != leader
        {
            changes.push(GroupChange::LeaderChanged(leader));
        }

        // A group that has never had a quorum cannot lose or restore one.
        if (state.quorum || self.quorum.is_some())
            && self.quorum.replace(state.quorum) == Some(!state.quorum)
        {
            changes.push(if state.quorum {
                GroupChange::QuorumRestored
            } else {
                GroupChange::QuorumLost
            });
        }

        for change in changes {
            if self.markers.len() == MAX_MARKERS {
                self.markers.pop_front();
            }
            self.markers.push_back(Marker {
                time_ms: now_ms,
                change,
            });
        }
    }

    pub(super) fn expire(&mut self, now_ms: u64) {
        while self
            .markers
            .front()
            .is_some_and(|oldest| oldest.time_ms + RETENTION_MS <= now_ms)
        {
            self.markers.pop_front();
        }
    }

    /// Drops all markers, but keeps the last observed state.
    pub(super) fn clear(&mut self) {
        self.markers.clear();
    }
}

impl AgentPhase {
    /// Moves to the phase for `status`, and returns the change if it deserves a marker.
    fn advance(&mut self, id: AgentId, status: MemberStatus) -> Option<GroupChange> {
        let next = match status {
            MemberStatus::AwaitingSetup => Self::Joining,
            MemberStatus::Active | MemberStatus::Degraded => Self::Serving,
            MemberStatus::Draining | MemberStatus::Disabled | MemberStatus::Paused => Self::Drained,
            MemberStatus::NoResponse if *self == Self::Unseen => Self::Unseen,
            MemberStatus::NoResponse => Self::Offline,
        };
        match (std::mem::replace(self, next), next) {
            (Self::Joining | Self::Offline, Self::Serving) => Some(GroupChange::AgentOnline(id)),
            (Self::Drained, Self::Serving) => Some(GroupChange::AgentResumed(id)),
            (Self::Serving | Self::Offline, Self::Drained) => Some(GroupChange::AgentDrained(id)),
            (Self::Serving | Self::Drained, Self::Offline) => Some(GroupChange::AgentOffline(id)),
            _ => None,
        }
    }
}
