//! A model of the gateway's I/O around its real decisions ([`QuorumView`], [`Arbiter`], [`detect_rollback`]).
//! It reads the views of the connected members, issues epoch grants, saves and restores config checkpoints,
//! and decides which changes are acknowledged.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use prost::Message;
use warren_api::{
    convert::config_version_to_proto,
    v1::{self, change_request::Command},
};
use warren_core::{
    arbiter::{AgentContact, AgreedMembership, Arbiter, GrantAction, GroupEvidence, MemberReport},
    config_checkpoint::{ConfigCheckpoint, LogRollback, VoterProgress, detect_rollback},
    epoch_grant::{GrantReason, SignedGrant},
    group_view::{GroupView, MembershipRole},
    id::{AgentId, GroupId},
    quorum_view::{AgentReport, QuorumView, VoterSet},
    state::{ConfigLineage, ConfigVersion, GroupState, RequestId, Revision},
    timing::Timing,
};
use warren_identity::TokenKey;

use crate::{SignedRequest, TrustUpdate};

pub(super) const GROUP: GroupId = GroupId::from_random(1);
/// How long voters that seem to be behind get to catch up, in milliseconds.
const CATCH_UP_MS: u64 = 1_000;

pub(super) struct SimGateway {
    key: TokenKey,
    state: Mutex<GatewayModel>,
}

#[derive(Debug, Default)]
struct GatewayModel {
    arbiter: Arbiter,
    evidence: GroupEvidence,
    quorum_view: QuorumView<Arc<GroupView>>,
    /// The latest views of the connected members.
    reports: Vec<Arc<GroupView>>,
    /// The agents whose uplink is cut.
    cut_off: BTreeSet<AgentId>,
    connected_at_ms: BTreeMap<AgentId, u64>,
    /// The stored checkpoint, and the state that has its config.
    checkpoint: Option<(ConfigCheckpoint, Arc<GroupState>)>,
    /// The epoch and the revision of the last commit that passed the epoch fence.
    committed: (u64, Revision),
    /// Since when a rollback has been suspected without any progress.
    suspicion: Option<(u64, ConfigVersion, VoterSet)>,
    grants_issued: u64,
}

impl SimGateway {
    pub(super) fn new() -> Self {
        let mut model = GatewayModel::default();
        let founder = VoterSet { voters: BTreeSet::from([AgentId::from_random(1)]), ..VoterSet::default() };
        model.quorum_view.restore(founder, None);
        Self { key: TokenKey::generate().unwrap(), state: Mutex::new(model) }
    }

    pub(super) fn cut_uplink(&self, agent: AgentId) {
        self.state.lock().cut_off.insert(agent);
    }

    pub(super) fn repair_uplinks(&self) {
        self.state.lock().cut_off.clear();
    }

    pub(super) fn grants_issued(&self) -> u64 {
        self.state.lock().grants_issued
    }

    pub(super) fn is_writable(&self, epoch: u64) -> bool {
        let model = self.state.lock();
        model.evidence.ledger.is_writable(epoch) && epoch == model.evidence.epoch()
    }

    /// Returns whether the gateway agrees with `view`, and has nothing left to repair.
    pub(super) fn has_settled_on(&self, view: &GroupView) -> bool {
        let is_writable = self.is_writable(view.epoch);
        let model = self.state.lock();
        is_writable
            && model.acknowledged() == view.state.lineage.latest()
            && model.quorum_view.voter_set().voters == view.raft.voters
            && !model.is_rolled_back()
    }

    /// Returns the request for an edit through the member that has `view`, or `None` during a rollback. The
    /// edit's number is its author.
    pub(super) fn sign_edit(&self, edit: u64, view: &GroupView) -> Option<SignedRequest> {
        let resource = v1::Resource { name: "db".into(), target: format!("db:{edit}"), ..Default::default() };
        let change = Some(v1::config_change::Change::Put(resource));
        let model = self.state.lock();
        let request = v1::ChangeRequest {
            request_id: RequestId(edit.into()).to_string(),
            author: edit.to_string(),
            acknowledged: Some(config_version_to_proto(model.acknowledged())),
            command: Some(Command::Config(v1::ConfigChange { expected_revision: None, change })),
            ..Default::default()
        };
        (!model.is_rolled_back()).then(|| self.sign(&model, request, view))
    }

    /// Returns the request that restores the checkpoint, if the group needs it and `view` is its leader's.
    pub(super) fn sign_restore(&self, view: &GroupView) -> Option<SignedRequest> {
        let model = self.state.lock();
        let is_due = view.is_leader() && model.needs_restore() && !model.cut_off.contains(&view.me);
        let (_, saved) = model.checkpoint.as_ref().filter(|_| is_due)?;
        let request = v1::ChangeRequest {
            request_id: RequestId(rand::random()).to_string(),
            command: Some(Command::Restore(saved.export_config().to_bytes().into())),
            ..Default::default()
        };
        Some(self.sign(&model, request, view))
    }

    fn sign(&self, model: &GatewayModel, request: v1::ChangeRequest, view: &GroupView) -> SignedRequest {
        let (group, epoch) = (GROUP.to_string(), model.quorum_view.known_epoch());
        let encoded =
            v1::ChangeRequest { group, epoch, known_index: view.applied, ..request }.encode_to_vec();
        let signature = self.key.sign_request(&encoded);
        SignedRequest::decode(encoded.into(), signature.into()).unwrap()
    }

    /// Records that `agent` reports a commit. Returns whether it arrives and passes the epoch fence.
    pub(super) fn record_commit(&self, agent: AgentId, epoch: u64, revision: Revision) -> bool {
        let mut model = self.state.lock();
        let is_accepted = model.evidence.ledger.is_writable(epoch) && !model.cut_off.contains(&agent);
        if is_accepted {
            model.committed = model.committed.max((epoch, revision));
        }
        is_accepted
    }

    /// Returns whether a committed edit is safe enough to be acknowledged.
    pub(super) fn is_saved(&self, edit: u64, revision: Revision) -> bool {
        let (model, request) = (self.state.lock(), RequestId(edit.into()));
        let voters = &model.quorum_view.voter_set().voters;
        let responding = model.reports.iter().filter(|view| voters.contains(&view.me)).count();
        let is_reported = model.reports.iter().any(|view| {
            view.state.lineage.includes_request(request, revision, 0) && model.is_up_to_date(view)
        });
        model
            .checkpoint
            .as_ref()
            .is_some_and(|(stored, _)| stored.lineage.includes_request(request, revision, 0))
            || is_reported && responding <= voters.len() / 2
    }

    /// Returns the lineage of the stored checkpoint.
    pub(super) fn saved_lineage(&self) -> ConfigLineage {
        self.state.lock().stored().map(|stored| stored.lineage.clone()).unwrap_or_default()
    }

    /// Returns the trust update for `agent`, or `None` if its uplink is cut.
    pub(super) fn trust_update(&self, agent: AgentId) -> Option<TrustUpdate> {
        let model = self.state.lock();
        let (ledger, settled) = (&model.evidence.ledger, model.quorum_view.voter_set());
        (!model.cut_off.contains(&agent)).then(|| TrustUpdate {
            revoked: Vec::new(),
            epoch: settled.epoch,
            voters: settled.voters.clone(),
            signers: vec![*self.key.verifier().public_key()],
            active_grant: ledger.active,
            pending_grant: ledger.pending.filter(|signed| signed.grant.survivor == agent),
            committed_index: settled.applied,
        })
    }

    /// Reads the `views` of the running members, and updates the checkpoint and the ledger.
    pub(super) fn poll(&self, now: Duration, views: &[Arc<GroupView>]) {
        let model = &mut *self.state.lock();
        // The first members count as having been connected for a while.
        let now_ms = (now + Timing::DEFAULT.grant_reconnect_grace).as_millis() as u64;
        model.reports = views.iter().filter(|view| !model.cut_off.contains(&view.me)).cloned().collect();
        model.tally_reports();
        model.save_checkpoint();
        model.gather_evidence(now_ms);
        let action = model.arbiter.decide(GROUP, &model.evidence, now_ms, now_ms);
        let ledger = model.evidence.ledger;
        model.evidence.ledger = match action.or_else(|| model.rollback_grant(now_ms)) {
            Some(GrantAction::Issue(grant)) => {
                model.grants_issued += 1;
                ledger.with_pending(self.key.sign_grant(grant))
            }
            Some(GrantAction::Activate(signed)) => {
                model.quorum_view.set_active_grant(signed.grant.epoch, signed.grant.survivor);
                ledger.with_active(signed)
            }
            Some(GrantAction::Withdraw(_)) => ledger.without_pending(),
            None => ledger,
        };
    }

    pub(super) fn describe(&self) -> String {
        let model = self.state.lock();
        let GroupEvidence { ledger, agreed, .. } = &model.evidence;
        let grants =
            [ledger.pending, ledger.active].map(|signed| signed.map(|SignedGrant { grant, .. }| grant));
        let stored = model.checkpoint.as_ref().map(|(stored, _)| (stored.revision, &stored.voter_set));
        let up_to_date: Vec<_> = model.reports.iter().map(|view| model.is_up_to_date(view)).collect();
        format!(
            "agreed: {agreed:?}, pending and active grant: {grants:?}, checkpoint: {stored:?}, up to date: \
             {up_to_date:?}, {:?}",
            model.suspected_rollback()
        )
    }
}

impl GatewayModel {
    fn agreed(&self) -> Option<&Arc<GroupView>> {
        self.quorum_view.settled().map(|(_, view)| view)
    }

    fn stored(&self) -> Option<&ConfigCheckpoint> {
        self.checkpoint.as_ref().map(|(stored, _)| stored)
    }

    fn acknowledged(&self) -> ConfigVersion {
        self.stored().map(ConfigCheckpoint::version).unwrap_or_default()
    }

    fn is_up_to_date(&self, view: &GroupView) -> bool {
        view.state.lineage.includes(self.acknowledged())
    }

    fn needs_restore(&self) -> bool {
        let both = self.agreed().zip(self.stored());
        both.is_some_and(|(agreed, stored)| {
            agreed.epoch > stored.voter_set.epoch && !self.is_up_to_date(agreed)
        })
    }

    fn is_rolled_back(&self) -> bool {
        self.needs_restore() || self.suspected_rollback().is_some()
    }

    fn suspected_rollback(&self) -> Option<LogRollback> {
        let progress = self.reports.iter().filter(|view| !view.raft.failed).map(|view| {
            let GroupView { me, epoch, applied, quorum, ref raft, ref state, .. } = **view;
            let lineage = state.lineage.recent();
            let has_grant = raft.grant.is_some();
            (me, VoterProgress { epoch, has_grant, applied, last_log: raft.last_log_index, quorum, lineage })
        });
        detect_rollback(self.stored(), self.quorum_view.voter_set(), &progress.collect())
    }

    fn tally_reports(&mut self) {
        let (stopped, running): (Vec<_>, Vec<_>) = self.reports.iter().partition(|view| view.raft.failed);
        let reports = running.into_iter().map(|view| {
            let GroupView { epoch, applied, quorum, ref roles, ref state, .. } = **view;
            let voters = voters_of(view);
            let content = (state.revision, &state.lineage, roles);
            let digest = BuildHasherDefault::<DefaultHasher>::default().hash_one(content);
            (view, AgentReport { epoch, applied, digest, voters, quorum })
        });
        let reports: Vec<_> =
            reports.filter(|(view, report)| !self.quorum_view.is_premature(report, &view.raft)).collect();
        let reports = reports.iter().map(|(view, report)| (view.me, report, *view));
        self.quorum_view.tally_reports(reports, stopped.iter().map(|view| view.me));
    }

    fn save_checkpoint(&mut self) {
        let Some(agreed) = self.agreed().filter(|agreed| self.is_up_to_date(agreed)) else { return };
        let (state, voter_set) = (agreed.state.clone(), self.quorum_view.voter_set().clone());
        let is_saved = self.stored().is_some_and(|stored| {
            (stored.version(), stored.voter_set.epoch, &stored.voter_set.voters)
                == (state.lineage.latest(), voter_set.epoch, &voter_set.voters)
        });
        if is_saved {
            return;
        }
        let checkpoint = ConfigCheckpoint {
            group: GROUP,
            issued_at_ms: 0,
            revision: state.revision,
            // The whole lineage, so that `is_saved` never has to assume that it includes an edit.
            lineage: state.lineage.clone(),
            voter_set,
            config_digest: [0; 32],
            listeners_digest: [0; 32],
        };
        self.checkpoint = Some((checkpoint, state));
    }

    fn gather_evidence(&mut self, now_ms: u64) {
        let VoterSet { epoch, applied, voters } = self.quorum_view.voter_set().clone();
        let agreed = self.agreed().cloned();
        let members =
            agreed.iter().flat_map(|view| view.state.members.keys()).chain(&voters).copied().collect();
        let committed = if self.committed.0 >= epoch { self.committed.1 } else { 0 };
        let revision = agreed.as_ref().map_or(0, |view| view.state.revision).max(committed);
        self.evidence.agreed = AgreedMembership { epoch, applied, revision, voters, members };
        self.evidence.is_complete = true;
        self.evidence.contacts.clear();
        self.connected_at_ms.retain(|agent, _| self.reports.iter().any(|view| view.me == *agent));
        let settled = agreed.map(|view| view.state.lineage.latest()).unwrap_or_default();
        let is_forming = self.acknowledged() == ConfigVersion::default();
        for view in &self.reports {
            let report = MemberReport {
                epoch: view.epoch,
                quorum: view.quorum,
                revision: view.state.revision,
                has_agreed_state: self.is_up_to_date(view) && view.state.lineage.includes(settled),
                raft: view.raft.clone(),
            };
            let since_ms =
                *self.connected_at_ms.entry(view.me).or_insert(if is_forming { 0 } else { now_ms });
            let contact =
                AgentContact { connected_ms: now_ms - since_ms, report: Some(report), stopping: false };
            self.evidence.contacts.insert(view.me, contact);
        }
    }

    /// Returns a grant once a rollback has been suspected for a while, during which the group made no progress.
    fn rollback_grant(&mut self, now_ms: u64) -> Option<GrantAction> {
        let suspicion = self.suspicion.take();
        let rollback = self.suspected_rollback()?;
        let (acknowledged, known) = (self.acknowledged(), self.quorum_view.voter_set().clone());
        let unchanged =
            suspicion.filter(|(_, version, voter_set)| (version, voter_set) == (&acknowledged, &known));
        let since_ms = unchanged.map_or(now_ms, |(since_ms, ..)| since_ms);
        let epoch = self.quorum_view.known_epoch();
        let has_started = epoch > known.epoch && self.reports.iter().any(|view| view.epoch == epoch);
        if now_ms - since_ms < CATCH_UP_MS || has_started || self.evidence.ledger.pending.is_some() {
            self.suspicion = Some((since_ms, acknowledged, known));
            return None;
        }
        let min_epoch = self.stored().map_or(0, |stored| stored.voter_set.epoch);
        let grant =
            self.evidence.grant_for(GROUP, rollback.survivor, GrantReason::Rollback, min_epoch, now_ms);
        grant.map(GrantAction::Issue)
    }
}

fn voters_of(view: &GroupView) -> BTreeSet<AgentId> {
    let is_voter = |agent: &AgentId| view.roles.get(agent) == Some(&MembershipRole::Voter);
    view.state.members.keys().copied().filter(is_voter).collect()
}
