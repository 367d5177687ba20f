//! Compares each group's stored config checkpoint with what its agents report, and exchanges checkpoints with
//! the agents.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::{sync::OwnedMutexGuard, time::timeout};
use tonic::Status;
use warren_api::{
    convert::{self, DecodedCheckpoint, Snapshot},
    v1,
};
use warren_core::{
    config_checkpoint::{ConfigCheckpoint, ContentDigest, LogRollback, VoterProgress, detect_rollback},
    id::{AgentId, GroupId},
    quorum_view::VoterSet,
    state::ConfigVersion,
};
use warren_identity::checkpoint_signing::content_digest;
use warren_store::ListenerRecord;

use super::{Registry, grant_evidence::is_responding, group::GroupEntryState};

/// Timeout for reading a config or a snapshot from an agent.
const AGENT_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an agent may keep failing to supply the content of its checkpoint. One failure proves nothing: after
/// a restore of the store, the gateway itself closes the tunnels of the agents that the store has forgotten.
const SUPPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// How long an agent's checkpoint is ignored after the agent failed to supply its content.
const IGNORE_INTERVAL: Duration = Duration::from_secs(15);

/// What the registry remembers about a group's checkpoint.
#[derive(Debug, Default)]
pub(super) struct CheckpointState {
    stored: Option<Arc<DecodedCheckpoint>>,
    /// Digest of the group's listen addresses in the store, once they have been read.
    listeners_digest: Option<ContentDigest>,
    /// When the first failed attempt to read each agent's checkpoint started.
    failing_since: BTreeMap<AgentId, Instant>,
    ignored_until: BTreeMap<AgentId, Instant>,
    /// Held while this gateway reads or replaces the stored checkpoint.
    lock: Arc<tokio::sync::Mutex<()>>,
}

impl CheckpointState {
    /// Returns the epoch of the stored checkpoint, if there is one.
    pub(super) fn epoch(&self) -> Option<u64> {
        self.stored.as_ref().map(|stored| stored.checkpoint.voter_set.epoch)
    }

    /// Returns the issue time of the stored checkpoint, or 0.
    pub(super) fn issued_at_ms(&self) -> u64 {
        self.stored.as_ref().map_or(0, |stored| stored.checkpoint.issued_at_ms)
    }

    fn record_read_failure(&mut self, agent: AgentId, started: Instant, now: Instant) {
        self.ignored_until.retain(|_, until| *until > now);
        if now >= *self.failing_since.entry(agent).or_insert(started) + SUPPLY_TIMEOUT {
            self.ignored_until.insert(agent, now + IGNORE_INTERVAL);
        }
    }
}

/// Which checkpoints an agent has saved, by issue time in Unix milliseconds.
#[derive(Debug, Default)]
pub(super) struct CheckpointDelivery {
    /// The latest one that the agent has confirmed to this gateway.
    saved_ms: u64,
    /// The latest one that the agent did not save in time.
    missed_ms: u64,
}

impl CheckpointDelivery {
    /// Returns whether a change should wait for the agent to save the checkpoint issued at `wanted_ms`. An
    /// agent that has missed one is not waited for until it has caught up, so a hung disk delays only one change.
    fn is_awaited(&self, reported_ms: u64, wanted_ms: u64) -> bool {
        (self.missed_ms..wanted_ms).contains(&self.saved_ms.max(reported_ms))
    }
}

/// A point-in-time comparison of a group's checkpoint with its agents' reports.
#[derive(Debug, Clone)]
pub struct CheckpointStatus {
    stored: Option<Arc<DecodedCheckpoint>>,
    /// The voters and the log position that a majority last agreed on.
    pub known: VoterSet,
    /// The last view that a majority agreed on.
    pub agreed: Option<Arc<Snapshot>>,
    /// The latest snapshots of the connected agents.
    pub reports: BTreeMap<AgentId, Arc<Snapshot>>,
    /// The progress of the agents that are connected only to peer gateways.
    remote: BTreeMap<AgentId, VoterProgress>,
    /// The newest genuine checkpoint that an agent holds and the store has lost.
    pub(crate) missing_from_store: Option<(AgentId, DecodedCheckpoint)>,
    pub(crate) listeners_digest: Option<ContentDigest>,
}

impl CheckpointStatus {
    /// The checkpoint in the store.
    pub fn stored(&self) -> Option<&ConfigCheckpoint> {
        self.stored.as_ref().map(|stored| &stored.checkpoint)
    }

    /// The latest change that is known to have been acknowledged.
    pub fn acknowledged(&self) -> ConfigVersion {
        self.stored().map(ConfigCheckpoint::version).unwrap_or_default()
    }

    /// Returns whether `snapshot` includes every acknowledged change.
    pub fn is_up_to_date(&self, snapshot: &Snapshot) -> bool {
        snapshot.config.lineage.includes(self.acknowledged())
    }

    /// Returns the reports of the known voters and the agreed members. Anyone with a registration token can
    /// send the others.
    pub fn member_reports(&self) -> impl Iterator<Item = &Arc<Snapshot>> {
        let reports = self.reports.iter().filter(move |(id, _)| {
            self.known.voters.contains(*id)
                || self.agreed.iter().any(|agreed| agreed.members.contains_key(*id))
        });
        reports.map(|(_, report)| report)
    }

    /// Returns the rollback that the reports suggest. They may merely be late, so call
    /// [`Registry::confirm_rollback`] before acting on it.
    pub fn suspected_rollback(&self) -> Option<LogRollback> {
        let running = self.reports.iter().filter(|(_, report)| !report.raft.failed);
        let local: BTreeMap<_, _> = running.map(|(id, report)| (*id, voter_progress(report))).collect();
        // Local reports come first, because this gateway can confirm them.
        detect_rollback(self.stored(), &self.known, &local).or_else(|| {
            let all = Some(self.remote.clone()).filter(|remote| !remote.is_empty())?.into_iter().chain(local);
            detect_rollback(self.stored(), &self.known, &all.collect())
        })
    }

    /// Returns whether the group has started a new log that lacks acknowledged changes.
    pub fn needs_restore(&self) -> bool {
        let both = self.agreed.as_ref().zip(self.stored());
        !self.reports.is_empty()
            && both.is_some_and(|(agreed, stored)| {
                agreed.epoch > stored.voter_set.epoch && !self.is_up_to_date(agreed)
            })
    }

    /// Returns whether an agent holds a checkpoint that the store has lost.
    pub const fn has_checkpoint_to_adopt(&self) -> bool {
        self.missing_from_store.is_some()
    }

    /// Returns whether the group or the store has gone back in time, as far as this gateway can tell.
    pub fn is_rolled_back(&self) -> bool {
        self.missing_from_store.is_some() || self.needs_restore() || self.suspected_rollback().is_some()
    }

    /// Returns whether the group's resources and listen addresses may be about to be restored.
    pub(crate) fn may_be_restored(&self) -> bool {
        self.is_rolled_back() || self.stored.is_some() && !self.is_any_agent_up_to_date()
    }

    /// Returns the checkpoint that should replace the stored one, if something has changed.
    pub(crate) fn next_checkpoint(&self, group: GroupId, now_ms: u64) -> Option<ConfigCheckpoint> {
        let agreed = self.agreed.as_ref().filter(|agreed| self.is_up_to_date(agreed))?;
        if !self.is_any_agent_up_to_date() || self.missing_from_store.is_some() {
            return None;
        }
        let mut next = ConfigCheckpoint {
            group,
            issued_at_ms: now_ms,
            revision: agreed.revision,
            lineage: agreed.config.lineage.clone(),
            voter_set: self.known.clone(),
            config_digest: agreed.config.digest?,
            listeners_digest: self.listeners_digest.unwrap_or_default(),
        };
        let Some(stored) = self.stored() else { return Some(next) };
        next.issued_at_ms = now_ms.max(stored.issued_at_ms + 1);
        if next.version() != stored.version() {
            return Some(next);
        }
        // A peer gateway may know of a later log position than this one does.
        let (known, saved) = (&self.known, &stored.voter_set);
        if (known.epoch, known.applied) <= (saved.epoch, saved.applied) {
            next.voter_set = saved.clone();
        }
        let has_changed = (next.voter_set.epoch, &next.voter_set.voters) != (saved.epoch, &saved.voters)
            || self.listeners_digest.is_some_and(|digest| digest != stored.listeners_digest);
        has_changed.then_some(next)
    }

    fn is_any_agent_up_to_date(&self) -> bool {
        self.member_reports().any(|report| self.is_up_to_date(report))
    }
}

impl Registry {
    /// Compares the group's checkpoint with what its agents report.
    pub fn checkpoint_status(&self, group: GroupId) -> CheckpointStatus {
        let (entry, now) = (self.get_or_create_group(group), Instant::now());
        let state = entry.state.lock();
        let connected = state.members.iter().filter(|(_, member)| !member.tunnels.is_empty());
        let mut status = CheckpointStatus {
            stored: state.checkpoint.stored.clone(),
            known: state.quorum_view.voter_set().clone(),
            agreed: state.quorum_view.settled().map(|(_, view)| view.clone()),
            reports: connected.filter_map(|(id, member)| Some((*id, member.snapshot()?.clone()))).collect(),
            remote: state.remote_progress(now),
            missing_from_store: None,
            listeners_digest: state.checkpoint.listeners_digest,
        };
        let ignored_until = state.checkpoint.ignored_until.clone();
        drop(state);
        let held =
            status.reports.iter().filter_map(|(id, report)| Some((*id, report.config.saved.as_ref()?)));
        let missing = held
            .filter(|(id, _)| ignored_until.get(id).is_none_or(|until| *until <= now))
            .filter(|(_, held)| self.is_missing_from_store(group, held, status.stored()))
            .max_by_key(|(_, held)| held.checkpoint.issued_at_ms)
            .map(|(id, held)| (id, held.clone()));
        status.missing_from_store = missing;
        status
    }

    /// Decides on a suspected rollback from snapshots that the voters take now. Earlier snapshots may lack a
    /// change only because they were delayed, for example in a stalled tunnel.
    pub async fn confirm_rollback(&self, group: GroupId) -> Option<LogRollback> {
        let mut status = self.checkpoint_status(group);
        let entry = self.get_or_create_group(group);
        let clients = status.known.voters.iter().filter_map(|id| Some((*id, entry.control_client(*id)?)));
        let reads = clients.map(|(id, mut client)| {
            let read = async move {
                let mut snapshots = client.watch(v1::WatchRequest::default()).await.ok()?.into_inner();
                let snapshot = convert::snapshot_from_proto(&snapshots.message().await.ok()??).ok()?;
                Some((id, Arc::new(snapshot)))
            };
            timeout(AGENT_READ_TIMEOUT, read)
        });
        let reads: Vec<_> = reads.collect();
        status.reports = join_all(reads).await.into_iter().flatten().flatten().collect();
        status.suspected_rollback()
    }

    /// Returns the checkpoint that a connected member should save next, and whether it needs the config too.
    /// Only a member without quorum gets that: the others receive it through Raft.
    pub(crate) fn checkpoint_to_send(
        &self,
        group: GroupId,
        agent: AgentId,
    ) -> Option<(Arc<DecodedCheckpoint>, bool)> {
        let entry = self.get_group(group)?;
        let state = entry.state.lock();
        let (stored, report) =
            (state.checkpoint.stored.clone()?, state.members.get(&agent)?.snapshot()?.clone());
        let is_member = state.view.as_ref()?.members.contains_key(&agent);
        drop(state);
        // An agent's checkpoint may be the last copy of a change.
        let keeps_its_own = report.config.saved.as_ref().is_some_and(|held| {
            *held == *stored || self.is_missing_from_store(group, held, Some(&stored.checkpoint))
        });
        let has_config = report.config.digest == Some(stored.checkpoint.config_digest);
        let needs_config = !report.quorum && !report.config.lineage.includes(stored.checkpoint.version());
        (is_member && (has_config || needs_config) && !keeps_its_own).then_some((stored, needs_config))
    }

    /// Returns the connected members that have yet to save `wanted` or a later checkpoint, and whether each has
    /// reported its config.
    pub(crate) fn members_awaiting_checkpoint(
        &self,
        group: GroupId,
        wanted: &ConfigCheckpoint,
    ) -> Vec<(AgentId, bool)> {
        let Some(entry) = self.get_group(group) else { return Vec::new() };
        let state = entry.state.lock();
        let is_member = |id| state.view.as_ref().is_some_and(|view| view.members.contains_key(id));
        let awaited = state.members.iter().filter_map(|(id, member)| {
            let report = member.snapshot().filter(|_| is_member(id) && is_responding(member))?;
            let reported_ms = report.config.saved.as_ref().map_or(0, |held| held.checkpoint.issued_at_ms);
            let is_awaited = member.checkpoints.is_awaited(reported_ms, wanted.issued_at_ms);
            is_awaited.then(|| (*id, report.config.lineage.includes(wanted.version())))
        });
        awaited.collect()
    }

    pub(crate) fn record_checkpoint_saved(&self, group: GroupId, agent: AgentId, issued_at_ms: u64) {
        let Some(entry) = self.get_group(group) else { return };
        if let Some(member) = entry.state.lock().members.get_mut(&agent) {
            member.checkpoints.saved_ms = issued_at_ms;
        }
        entry.notify_changed();
    }

    pub(crate) fn record_checkpoint_missed(&self, group: GroupId, agent: AgentId, issued_at_ms: u64) {
        let Some(entry) = self.get_group(group) else { return };
        if let Some(member) = entry.state.lock().members.get_mut(&agent) {
            member.checkpoints.missed_ms = issued_at_ms;
        }
    }

    /// Reads the config with this digest from an agent, or its saved checkpoint if the digest is empty.
    pub(crate) async fn export_config(
        &self,
        group: GroupId,
        agent: AgentId,
        config_digest: Bytes,
    ) -> Result<v1::ExportConfigResponse, Box<Status>> {
        let client = self.get_group(group).and_then(|entry| entry.control_client(agent));
        let mut client = client.ok_or_else(|| Status::unavailable("the agent is not connected"))?;
        let export = client.export_config(v1::ExportConfigRequest { config_digest });
        let response = timeout(AGENT_READ_TIMEOUT, export).await;
        Ok(response.map_err(|_| Status::deadline_exceeded("the agent did not respond"))??.into_inner())
    }

    /// Signs a checkpoint. The signature is empty, and thus invalid, if the gateway has no key.
    pub(crate) fn sign_checkpoint(&self, checkpoint: ConfigCheckpoint) -> DecodedCheckpoint {
        let key = self.inner.signer.get();
        DecodedCheckpoint::sign(checkpoint, |bytes| {
            key.map(|key| key.sign_checkpoint(bytes)).unwrap_or_default()
        })
    }

    /// Returns the checkpoint that this gateway last saw in the store.
    pub(crate) fn stored_checkpoint(&self, group: GroupId) -> Option<Arc<DecodedCheckpoint>> {
        self.get_group(group)?.state.lock().checkpoint.stored.clone()
    }

    pub(crate) fn set_stored_checkpoint(&self, group: GroupId, stored: Option<DecodedCheckpoint>) {
        if self.stored_checkpoint(group).as_deref() != stored.as_ref() {
            let entry = self.get_or_create_group(group);
            let mut state = entry.state.lock();
            state.checkpoint.stored = stored.map(Arc::new);
            state.checkpoint.failing_since.retain(|_, since| since.elapsed() < IGNORE_INTERVAL);
            drop(state);
            self.notify_group_changed(group);
        }
    }

    /// Waits until no other task of this gateway works on the group's checkpoint.
    pub(crate) async fn lock_checkpoint(&self, group: GroupId) -> OwnedMutexGuard<()> {
        let lock = self.get_or_create_group(group).state.lock().checkpoint.lock.clone();
        lock.lock_owned().await
    }

    /// Records that an attempt to read an agent's checkpoint has failed. If that persists, the checkpoint is
    /// ignored for a while, so that withholding its content blocks nothing.
    pub(crate) fn record_checkpoint_read_failure(&self, group: GroupId, agent: AgentId, started: Instant) {
        let entry = self.get_or_create_group(group);
        entry.state.lock().checkpoint.record_read_failure(agent, started, Instant::now());
    }

    /// Records the listen addresses of all groups, as read from the store.
    pub(crate) fn set_all_listeners(&self, listeners: &[ListenerRecord]) {
        let mut by_group: BTreeMap<GroupId, Vec<_>> = BTreeMap::new();
        listeners.iter().for_each(|listener| by_group.entry(listener.group).or_default().push(listener));
        for entry in self.all_groups() {
            self.set_listeners(entry.id, &encode_listeners(by_group.remove(&entry.id).unwrap_or_default()));
        }
    }

    /// Records one group's listen addresses, as encoded by [`encode_listeners`].
    pub(crate) fn set_listeners(&self, group: GroupId, encoded: &[u8]) {
        if let Some(entry) = self.get_group(group) {
            entry.state.lock().checkpoint.listeners_digest = Some(content_digest(encoded));
        }
    }

    fn is_missing_from_store(
        &self,
        group: GroupId,
        held: &DecodedCheckpoint,
        stored: Option<&ConfigCheckpoint>,
    ) -> bool {
        let v1::SignedCheckpoint { checkpoint: bytes, signature } = &held.signed;
        held.checkpoint.is_missing_from(stored)
            && held.checkpoint.group == group
            && self.inner.signer.get().is_some_and(|key| key.has_signed_checkpoint(bytes, signature))
    }
}

impl GroupEntryState {
    /// Returns whether `agent` was restored from the time when it was the only voter, and lacks acknowledged
    /// changes. It elects itself, but its quorum is not the group's.
    pub(super) fn is_outdated_sole_voter(&self, agent: AgentId, report: &Snapshot) -> bool {
        let known = self.quorum_view.voter_set();
        report.epoch <= known.epoch
            && report.raft.voters.iter().eq([&agent])
            && known.voters.iter().any(|voter| *voter != agent)
            && (self.checkpoint.stored.as_ref())
                .is_some_and(|stored| !report.config.lineage.includes(stored.checkpoint.version()))
    }

    /// Keeps the acknowledged config in `view` if the group has lost it. Until it is restored, the gateway
    /// would otherwise admit callers by outdated rules and send sessions to disabled agents.
    pub(super) fn keep_acknowledged_config(&self, view: &mut Snapshot) {
        let (Some(stored), Some(previous)) = (&self.checkpoint.stored, &self.view) else { return };
        let version = stored.checkpoint.version();
        if view.config.lineage.includes(version) || !previous.config.lineage.includes(version) {
            return;
        }
        (view.revision, view.config) = (previous.revision, previous.config.clone());
        (view.resources, view.document) = (previous.resources.clone(), previous.document.clone());
        view.secrets.clone_from(&previous.secrets);
        for (id, member) in &mut view.members {
            if let Some(before) = previous.members.get(id) {
                (member.admin_state, member.weight, member.tier) =
                    (before.admin_state, before.weight, before.tier);
            }
        }
    }
}

/// Encodes a group's listen addresses as sorted lines of `RESOURCE ADDRESS`.
pub(crate) fn encode_listeners<'a>(listeners: impl IntoIterator<Item = &'a ListenerRecord>) -> Vec<u8> {
    let line = |listener: &ListenerRecord| format!("{} {}\n", listener.resource, listener.address);
    let mut lines: Vec<_> = listeners.into_iter().map(line).collect();
    lines.sort_unstable();
    lines.concat().into_bytes()
}

/// Decodes the result of [`encode_listeners`].
pub(crate) fn decode_listeners(group: GroupId, encoded: &[u8]) -> Vec<ListenerRecord> {
    let decode = |line: &str| {
        let (resource, address) = line.split_once(' ')?;
        Some(ListenerRecord { group, resource: resource.parse().ok()?, address: address.parse().ok()? })
    };
    String::from_utf8_lossy(encoded).lines().filter_map(decode).collect()
}

fn voter_progress(report: &Snapshot) -> VoterProgress {
    VoterProgress {
        epoch: report.epoch,
        has_grant: report.raft.grant.is_some(),
        applied: report.applied,
        last_log: report.raft.last_log_index,
        quorum: report.quorum,
        lineage: report.config.lineage.clone(),
    }
}

#[cfg(test)]
mod tests {
    use warren_store::testing::test_agent_id;

    use super::*;
    use crate::testing::snapshot;

    #[test]
    fn checkpoint_is_ignored_only_if_reading_it_keeps_failing() {
        let (mut state, start) = (CheckpointState::default(), Instant::now());
        let mut is_ignored_after = |number, started_s, failed_s| {
            let at = |seconds| start + Duration::from_secs(seconds);
            state.record_read_failure(test_agent_id(number), at(started_s), at(failed_s));
            state.ignored_until.contains_key(&test_agent_id(number))
        };
        assert_eq!([0, 1, 3].map(|at_s| is_ignored_after(1, at_s, at_s)), [false, false, true]);
        assert!(is_ignored_after(2, 3, 8), "the agent let the request time out");
    }

    #[test]
    fn agent_that_missed_a_checkpoint_is_not_awaited_until_it_has_caught_up() {
        let is_awaited = |saved_ms, missed_ms, reported_ms| {
            CheckpointDelivery { saved_ms, missed_ms }.is_awaited(reported_ms, 30)
        };
        assert!(is_awaited(0, 0, 0) && is_awaited(20, 0, 10));
        assert!(!is_awaited(30, 0, 10) && !is_awaited(10, 0, 40));
        assert!(!is_awaited(10, 20, 10) && is_awaited(10, 20, 20));
    }

    #[test]
    fn outsider_cannot_vouch_for_a_change() {
        let report = |number| (test_agent_id(number), Arc::new(snapshot(number, &[1, 2, 9], &[])));
        let status = CheckpointStatus {
            stored: None,
            known: VoterSet::default(),
            agreed: Some(Arc::new(snapshot(1, &[1, 2], &[]))),
            reports: [2, 9].map(report).into(),
            remote: BTreeMap::new(),
            missing_from_store: None,
            listeners_digest: None,
        };
        let witnesses: Vec<_> = status.member_reports().map(|report| report.member).collect();
        assert_eq!(witnesses, [test_agent_id(2)]);
    }
}
