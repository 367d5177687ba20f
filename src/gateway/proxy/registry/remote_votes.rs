//! Lets gateways agree on a group's state when none of them is connected to a majority of its voters.
//!
//! Such a gateway publishes a summary of each of its agents' reports. A peer counts the summary as a second vote
//! for a report of its own that has the same digest, and as evidence of a rollback.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use serde::{Deserialize, Serialize};
use warren_core::{
    config_checkpoint::VoterProgress,
    id::{AgentId, GroupId},
    quorum_view::AgentReport,
    state::{ConfigLineage, ConfigVersion},
};

use super::{Registry, grant_evidence::is_responding, group::GroupEntryState, quorum_view::AgentSnapshot};

/// How long a group must have made no progress before a summary can show a rollback. An earlier summary may
/// simply predate the last change. This exceeds the heartbeat timeout of a gateway that has lost its store.
const SETTLE_TIME: Duration = Duration::from_secs(12);

/// The summary of one agent's report.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoteVote {
    /// See [`AgentSnapshot::shared_digest`].
    digest: (u64, u64),
    epoch: u64,
    has_grant: bool,
    applied: u64,
    last_log: u64,
    quorum: bool,
    /// Lists only the latest version and that of the stored checkpoint.
    lineage: ConfigLineage,
}

impl RemoteVote {
    /// Returns `None` if the agent's Raft has stopped. `acknowledged` is the version of the stored checkpoint.
    fn from_report(latest: &AgentSnapshot, acknowledged: ConfigVersion) -> Option<Self> {
        let (report, digest) = (&latest.snapshot, latest.shared_digest());
        if !report.error.is_empty() || report.raft.failed {
            return None;
        }
        let (mut lineage, latest) = (report.config.lineage.clone(), report.config.lineage.latest());
        lineage.versions.retain(|version| [acknowledged, latest].contains(version));
        Some(Self {
            digest,
            epoch: report.epoch,
            has_grant: report.raft.grant.is_some(),
            applied: report.applied,
            last_log: report.raft.last_log_index,
            quorum: report.quorum,
            lineage,
        })
    }
}

/// A group's latest epoch, its agreed log index, and the issue time of its checkpoint.
pub(super) type GroupPosition = (u64, u64, u64);

impl Registry {
    /// Returns the votes that peer gateways need from this one. A gateway with a majority decides by itself,
    /// unless the group has gone back in time: only the survivor's gateway can repair that.
    pub(super) fn votes_to_publish(&self, group: GroupId) -> BTreeMap<AgentId, RemoteVote> {
        let is_needed = self.has_member_at_peer(group)
            && (!self.is_majority_responding(group)
                || self.checkpoint_status(group).suspected_rollback().is_some());
        let Some(entry) = self.get_group(group).filter(|_| is_needed) else { return BTreeMap::new() };
        let acknowledged = self.stored_checkpoint(group).map(|stored| stored.checkpoint.version());
        let state = entry.state.lock();
        let votes = state.quorum_view.voter_set().voters.iter().filter_map(|id| {
            let latest = state.members.get(id)?.latest.as_ref()?;
            Some((*id, RemoteVote::from_report(latest, acknowledged.unwrap_or_default())?))
        });
        votes.collect()
    }

    /// Returns whether a majority of the group's voters responds to this gateway or its peers.
    pub(crate) fn is_majority_responding_across_gateways(&self, group: GroupId) -> bool {
        let Some(entry) = self.get_group(group) else { return false };
        let (state, now) = (entry.state.lock(), Instant::now());
        let is_remote = |id: &AgentId| state.recent_remote_agents(now).any(|(remote, _)| remote == id);
        let voters = &state.quorum_view.voter_set().voters;
        let responding =
            voters.iter().filter(|id| is_remote(id) || state.members.get(*id).is_some_and(is_responding));
        responding.count() > voters.len() / 2
    }
}

impl GroupEntryState {
    /// Returns a report for each remote agent that agrees with one of the `local` reports, with that local one.
    pub(super) fn matching_remote_reports<'a>(
        &self,
        local: impl Iterator<Item = &'a AgentSnapshot> + Clone,
    ) -> Vec<(AgentId, AgentReport, &'a AgentSnapshot)> {
        let matching = self.remote_votes(Instant::now()).filter_map(|(id, vote)| {
            let same = local
                .clone()
                .find(|own| own.report.epoch == vote.epoch && own.shared_digest() == vote.digest)?;
            Some((
                id,
                AgentReport { applied: vote.applied, quorum: vote.quorum, ..same.report.clone() },
                same,
            ))
        });
        matching.collect()
    }

    /// Returns the progress of the remote agents, once they have had time to report the group's position.
    pub(super) fn remote_progress(&self, now: Instant) -> BTreeMap<AgentId, VoterProgress> {
        let is_settled = self
            .position_since
            .is_some_and(|(position, since)| position == self.position() && now >= since + SETTLE_TIME);
        let progress = self.remote_votes(now).filter(|_| is_settled).map(|(id, vote)| {
            let RemoteVote { epoch, has_grant, applied, last_log, quorum, lineage, .. } = vote.clone();
            (id, VoterProgress { epoch, has_grant, applied, last_log, quorum, lineage })
        });
        progress.collect()
    }

    /// Records since when the group has been at its current position. Call this when the summaries are read.
    pub(super) fn track_position(&mut self, now: Instant) {
        let position = self.position();
        if self.position_since.is_none_or(|(last, _)| last != position) {
            self.position_since = Some((position, now));
        }
    }

    fn position(&self) -> GroupPosition {
        let known = self.quorum_view.voter_set();
        (known.epoch.max(self.quorum_view.granted_epoch()), known.applied, self.checkpoint.issued_at_ms())
    }

    fn remote_votes(&self, now: Instant) -> impl Iterator<Item = (AgentId, &RemoteVote)> {
        let is_local = |id| self.members.get(id).is_some_and(|member| !member.tunnels.is_empty());
        let remote = self.recent_remote_agents(now).filter(move |(id, _)| !is_local(*id));
        remote.filter_map(|(id, agent)| Some((*id, agent.vote.as_ref()?)))
    }
}
