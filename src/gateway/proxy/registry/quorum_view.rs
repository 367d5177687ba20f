//! Builds the gateway's view of a group from its agents' snapshots, without trusting any single agent. The
//! rules for choosing a snapshot are in `warren_core`.
//!
//! The config and member settings come from the chosen snapshot as a whole. Fast-changing fields do not: each
//! agent's resource health comes from that agent, and the leader, quorum and member health are what most
//! voters report.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher, Hash, Hasher, RandomState},
    sync::{Arc, LazyLock, OnceLock},
    time::Instant,
};

use warren_api::convert::Snapshot;
use warren_core::{
    id::AgentId,
    quorum_view::{AgentReport, Agreement, EffectiveView, VoterSet},
};
use warren_identity::checkpoint_signing::content_digest;

use super::{
    GroupEntry,
    group::{AgentEntry, GroupEntryState},
};

/// The keys for hashing snapshots. They are random per process, so that an agent cannot craft a hash
/// collision.
static HASH_KEYS: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// An agent's latest snapshot, and the summary that is compared with other agents' snapshots.
#[derive(Debug)]
pub(super) struct AgentSnapshot {
    pub(super) report: AgentReport,
    pub(super) snapshot: Arc<Snapshot>,
    /// Hash of the resources and the config document.
    config_hash: u64,
    /// SHA-256 of the same, computed on first use and shared with later snapshots of the same config.
    config_sha256: Arc<OnceLock<[u8; 32]>>,
}

impl AgentSnapshot {
    /// Summarizes a snapshot. `before` is the same agent's previous snapshot, whose config hash is reused if
    /// the config is unchanged.
    pub(super) fn new(snapshot: Snapshot, before: Option<&Self>) -> Self {
        let is_same = |before: &&Self| {
            Arc::ptr_eq(&before.snapshot.resources, &snapshot.resources)
                && Arc::ptr_eq(&before.snapshot.document, &snapshot.document)
        };
        let config_digest =
            before.filter(is_same).map_or_else(|| config_hash(&snapshot), |before| before.config_hash);
        let report = AgentReport {
            epoch: snapshot.epoch,
            applied: snapshot.applied,
            digest: content_hash(&snapshot, config_digest),
            voters: snapshot.voters(),
            quorum: snapshot.quorum,
        };
        let config_sha256 =
            before.filter(is_same).map(|before| before.config_sha256.clone()).unwrap_or_default();
        Self { report, snapshot: Arc::new(snapshot), config_hash: config_digest, config_sha256 }
    }

    /// Like [`content_hash`], but comparable between gateways: the first 128 bits of a SHA-256 digest. Gateways
    /// of different versions may compute different digests, and then do not count each other's votes.
    pub(super) fn shared_digest(&self) -> (u64, u64) {
        let config_sha256 = self.config_sha256.get_or_init(|| {
            let mut input = HashInput::default();
            (&self.snapshot.document, &self.snapshot.resources).hash(&mut input);
            content_digest(&input.0)
        });
        let mut input = HashInput(config_sha256.to_vec());
        hash_all_but_config(&self.snapshot, &mut input);
        let digest = content_digest(&input.0);
        let word = |start: usize| u64::from_be_bytes(std::array::from_fn(|index| digest[start + index]));
        (word(0), word(8))
    }
}

/// Hashes the fields that the Raft log determines, which are equal on members that have applied the same
/// entries. Health and software versions are left out, because brief differences in them are harmless.
fn content_hash(snapshot: &Snapshot, config_digest: u64) -> u64 {
    let mut hasher = HASH_KEYS.build_hasher();
    config_digest.hash(&mut hasher);
    hash_all_but_config(snapshot, &mut hasher);
    hasher.finish()
}

fn hash_all_but_config(snapshot: &Snapshot, hasher: &mut impl Hasher) {
    (snapshot.revision, &snapshot.config.lineage, snapshot.config.digest).hash(hasher);
    for (id, member) in &snapshot.members {
        (id, &member.name, &member.peer_address, &member.attributes).hash(hasher);
        (member.admin_state, member.weight, member.tier, member.role).hash(hasher);
    }
}

/// Collects the bytes that [`Hash`] writes.
#[derive(Default)]
struct HashInput(Vec<u8>);

impl Hasher for HashInput {
    fn write(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    fn finish(&self) -> u64 {
        HASH_KEYS.hash_one(&self.0)
    }
}

fn config_hash(snapshot: &Snapshot) -> u64 {
    HASH_KEYS.hash_one((&snapshot.document, &snapshot.resources))
}

/// A view that a majority of a group's voters has reported, in the form that is saved in the store.
#[derive(Debug, Clone)]
pub struct AgreedView {
    pub(crate) electorate: VoterSet,
    /// A hash of the view's content, which shows whether the view must be saved again. Only comparable within
    /// this process.
    pub(crate) content_hash: u64,
    pub view: Arc<Snapshot>,
}

impl GroupEntry {
    /// Restores the voters and the view that a majority last agreed on. If no view was saved, only the agent
    /// that bootstrapped the group is trusted at first.
    pub(super) fn restore_view(&self, electorate: VoterSet, view: Option<Snapshot>) {
        let mut state = self.state.lock();
        let view = view.map(|view| (content_hash(&view, config_hash(&view)), Arc::new(view)));
        state.quorum_view.restore(electorate, view);
        state.recompute_view();
        drop(state);
        self.notify_changed();
    }

    pub(crate) fn electorate(&self) -> VoterSet {
        self.state.lock().quorum_view.voter_set().clone()
    }

    /// Returns the highest Raft log index that this gateway knows of.
    pub(super) fn known_log_index(&self) -> u64 {
        self.state.lock().quorum_view.known_index()
    }

    pub(super) fn agreed_view(&self) -> Option<AgreedView> {
        let state = self.state.lock();
        let (content_hash, view) = state.quorum_view.settled()?;
        let electorate = state.quorum_view.voter_set().clone();
        Some(AgreedView { electorate, content_hash, view: view.clone() })
    }

    /// Returns whether a majority of the voters backs the current view.
    pub(super) fn is_view_agreed(&self) -> bool {
        self.state.lock().quorum_view.agreement() == Agreement::Settled
    }
}

impl GroupEntryState {
    /// Recomputes the view. Call this whenever an agent reports, connects or disconnects.
    pub(super) fn recompute_view(&mut self) {
        // An agreed report may still list a revoked voter. It never reports again, so a majority that counts
        // it could be out of reach for good.
        for agent in &self.quorum_view.voter_set().voters & &self.revoked {
            self.quorum_view.remove_revoked_voter(agent);
        }
        let present = self.members.iter().filter(|(_, member)| !member.tunnels.is_empty());
        let latest = present.filter_map(|(id, member)| Some((*id, member.latest.as_ref()?)));
        // An agent whose Raft has stopped says so itself. Its snapshot is stale, but the agent counts as
        // connected.
        let (mut running, stopped): (Vec<_>, Vec<_>) =
            latest.partition(|(_, latest)| latest.snapshot.error.is_empty());
        running.retain(|(_, latest)| !self.quorum_view.is_premature(&latest.report, &latest.snapshot.raft));
        let remote = self.matching_remote_reports(running.iter().map(|(_, latest)| *latest));
        let remote: Vec<_> =
            remote.into_iter().map(|(id, report, same)| (id, report, same.snapshot.clone())).collect();
        let running = running.into_iter().map(|(id, latest)| (id, &latest.report, &latest.snapshot));
        let reports = running.chain(remote.iter().map(|(id, report, snapshot)| (*id, report, snapshot)));
        self.quorum_view.tally_reports(reports, stopped.into_iter().map(|(id, _)| id));
        let (base, claimed) = match self.quorum_view.effective_view() {
            EffectiveView::Unknown => return,
            EffectiveView::View(view) => (view, None),
            EffectiveView::Disputed { settled, claimed } => (settled, Some(claimed)),
        };
        let mut view =
            Snapshot { self_report: Default::default(), reachable_peers: None, ..(**base).clone() };
        (view.usage, view.error, view.exited_peers, view.raft) = Default::default();
        self.keep_acknowledged_config(&mut view);
        for (name, resource) in claimed.into_iter().flat_map(|claimed| claimed.resources.iter()) {
            if !view.resources.contains_key(name) {
                Arc::make_mut(&mut view.resources).insert(name.clone(), resource.clone());
            }
        }
        self.merge_live_status(&mut view);
        if self.view.as_deref() != Some(&view) {
            if self.view.as_ref().is_none_or(|old| old.document != view.document) {
                self.pacing.apply_config(&view);
            }
            self.view = Some(Arc::new(view));
        }
    }

    /// Overwrites the fast-changing fields with what the connected agents report.
    fn merge_live_status(&self, view: &mut Snapshot) {
        let latest = |(id, member): (&AgentId, &AgentEntry)| {
            let latest = member.latest.as_ref().filter(|_| !member.tunnels.is_empty())?;
            Some((*id, latest.snapshot.clone()))
        };
        let present: BTreeMap<_, _> = self.members.iter().filter_map(latest).collect();
        view.resource_health.retain(|(of, _), _| !present.contains_key(of));
        for (id, own) in present.iter().filter(|(id, _)| view.members.contains_key(id)) {
            let reports = own
                .resource_health
                .iter()
                .filter(|((of, resource), _)| of == id && view.selects(*id, resource));
            let reports: Vec<_> = reports.map(|(key, status)| (key.clone(), status.clone())).collect();
            view.resource_health.extend(reports);
        }
        for (id, remote) in
            self.recent_remote_agents(Instant::now()).filter(|(id, _)| !present.contains_key(*id))
        {
            let Some(failing) = &remote.failing else { continue };
            view.resource_health.retain(|(of, _), _| of != id);
            let failing = failing.iter().filter(|(resource, _)| view.selects(*id, resource));
            let failing: Vec<_> =
                failing.map(|(resource, health)| ((*id, resource.clone()), health.clone())).collect();
            view.resource_health.extend(failing);
        }
        let electorate = &self.quorum_view.voter_set().voters;
        let voters: Vec<_> = electorate.iter().filter_map(|id| present.get(id)).collect();
        if voters.is_empty() {
            // A quorum needs a connected witness. A learner can be one, unless it has missed an epoch.
            let mut members = present.values().filter(|own| view.members.contains_key(&own.member));
            if !members.any(|own| own.quorum && own.epoch >= view.epoch) {
                (view.quorum, view.leader) = (false, None);
            }
            return;
        }
        let with_quorum: Vec<_> = voters.iter().filter(|own| own.quorum).collect();
        view.quorum = with_quorum.len() * 2 >= voters.len();
        let leaders =
            if view.quorum { with_quorum.iter().map(|own| own.leader).collect() } else { Vec::new() };
        view.leader = most_frequent(leaders.into_iter().flatten());
        let terms = voters.iter().filter(|own| own.leader == view.leader).map(|own| own.term);
        view.term = terms.max().unwrap_or(view.term);
        for (id, member) in &mut view.members {
            let reports = voters.iter().filter_map(|own| Some(&own.members.get(id)?.health));
            let Some(majority) = most_frequent(reports.clone().map(|status| status.status)) else { continue };
            if let Some(status) = reports.clone().find(|status| status.status == majority) {
                member.health = status.clone();
            }
        }
    }
}

/// Returns the most frequent value, or the first of several equally frequent ones.
fn most_frequent<T: Copy + PartialEq>(all: impl Iterator<Item = T>) -> Option<T> {
    let all: Vec<T> = all.collect();
    let count = |one: &T| all.iter().filter(|other| *other == one).count();
    let best = all.iter().map(count).max()?;
    all.iter().copied().find(|one| count(one) == best)
}
