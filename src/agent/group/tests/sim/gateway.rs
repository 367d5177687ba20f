//! A model of the gateway around the real [`Arbiter`]: it reads the views of the connected members, issues
//! epoch grants, and decides which changes are acknowledged.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use prost::Message;
use warren_api::v1;
use warren_core::{
    arbiter::{AgentContact, Arbiter, GrantAction, GroupEvidence, MemberReport, RECONNECT_GRACE_MS},
    epoch_grant::{GrantReason, SignedGrant},
    group_view::{GroupView, MembershipRole},
    id::{AgentId, GroupId},
    state::{RequestId, Revision},
};
use warren_identity::TokenKey;

use crate::{SignedRequest, TrustUpdate};

pub(super) const GROUP: GroupId = GroupId::from_random(1);
/// How long a rolled-back group may be stuck before it gets a rollback grant, in milliseconds.
const ROLLBACK_DELAY_MS: u64 = 20_000;

pub(super) struct SimGateway {
    key: TokenKey,
    state: Mutex<GatewayModel>,
}

#[derive(Debug, Default)]
struct GatewayModel {
    arbiter: Arbiter,
    evidence: GroupEvidence,
    /// The agents whose uplink is cut.
    cut_off: BTreeSet<AgentId>,
    connected_at_ms: BTreeMap<AgentId, u64>,
    /// The revision and the author of the last acknowledged edit.
    acknowledged: Option<(Revision, String)>,
    /// The log has gone back in time, which a real gateway learns from its checkpoint.
    is_rolled_back: bool,
    progress_at_ms: u64,
    grants_issued: u64,
}

impl SimGateway {
    pub(super) fn new() -> Self {
        Self { key: TokenKey::generate().unwrap(), state: Mutex::default() }
    }

    pub(super) fn cut_uplink(&self, agent: AgentId) {
        self.state.lock().cut_off.insert(agent);
    }

    pub(super) fn repair_uplinks(&self) {
        self.state.lock().cut_off.clear();
    }

    /// Gives up the changes that were acknowledged so far.
    pub(super) fn accept_rollback(&self) {
        let mut model = self.state.lock();
        (model.evidence.agreed.applied, model.evidence.agreed.revision) = (0, 0);
        (model.acknowledged, model.is_rolled_back) = (None, true);
    }

    pub(super) fn grants_issued(&self) -> u64 {
        self.state.lock().grants_issued
    }

    pub(super) fn is_writable(&self, epoch: u64) -> bool {
        let model = self.state.lock();
        model.evidence.ledger.is_writable(epoch) && epoch == model.evidence.epoch()
    }

    /// Returns the request for an edit through the member that has `view`. The edit's number is its author.
    pub(super) fn sign_edit(&self, edit: u64, view: &GroupView) -> SignedRequest {
        let resource = v1::Resource { name: "db".into(), target: format!("db:{edit}"), ..Default::default() };
        let change = Some(v1::config_change::Change::Put(resource));
        let request = v1::ChangeRequest {
            request_id: RequestId(edit.into()).to_string(),
            author: edit.to_string(),
            group: GROUP.to_string(),
            known_index: view.applied,
            epoch: self.state.lock().evidence.epoch(),
            command: Some(v1::change_request::Command::Config(v1::ConfigChange {
                expected_revision: None,
                change,
            })),
            ..Default::default()
        };
        let encoded = request.encode_to_vec();
        let signature = self.key.sign_request(&encoded);
        SignedRequest::decode(encoded.into(), signature.into()).unwrap()
    }

    /// Returns whether the edit by `author`, which `view` has applied as `revision`, is acknowledged.
    pub(super) fn acknowledge(&self, view: &GroupView, revision: Revision, author: &str) -> bool {
        let is_writable = self.is_writable(view.epoch);
        let mut model = self.state.lock();
        if !is_writable || model.cut_off.contains(&view.me) {
            return false;
        }
        if revision > model.evidence.agreed.revision {
            (model.evidence.agreed.revision, model.evidence.agreed.applied) = (revision, view.applied);
            model.evidence.agreed.epoch = view.epoch;
            model.acknowledged = Some((revision, author.to_owned()));
        }
        true
    }

    /// Returns the trust update for `agent`, or `None` if its uplink is cut.
    pub(super) fn trust_update(&self, agent: AgentId) -> Option<TrustUpdate> {
        let model = self.state.lock();
        let GroupEvidence { ledger, agreed, .. } = &model.evidence;
        (!model.cut_off.contains(&agent)).then(|| TrustUpdate {
            revoked: Vec::new(),
            epoch: agreed.epoch,
            voters: model.evidence.voters(),
            signers: vec![*self.key.verifier().public_key()],
            active_grant: ledger.active,
            pending_grant: ledger.pending.filter(|signed| signed.grant.survivor == agent),
            committed_index: agreed.applied,
        })
    }

    /// Reads the `views` of the running members, and changes the ledger as the arbiter decides.
    pub(super) fn poll(&self, now: Duration, views: &[Arc<GroupView>]) {
        let mut model = self.state.lock();
        // The first members count as having been connected for a while.
        let now_ms = now.as_millis() as u64 + RECONNECT_GRACE_MS;
        model.read_views(now_ms, views);
        let model = &mut *model;
        let evidence = &mut model.evidence;
        if evidence.has_quorum() || evidence.ledger.pending.is_some() {
            model.progress_at_ms = now_ms;
        }
        let is_stuck = model.is_rolled_back && now_ms - model.progress_at_ms > ROLLBACK_DELAY_MS;
        let action = model.arbiter.decide(GROUP, evidence, now_ms, now_ms).or_else(|| {
            let survivor = evidence.plan_recovery(None).ok().filter(|_| is_stuck)?.survivor;
            evidence.grant_for(GROUP, survivor, GrantReason::Rollback, 0, now_ms).map(GrantAction::Issue)
        });
        evidence.ledger = match action {
            Some(GrantAction::Issue(grant)) => {
                model.grants_issued += 1;
                evidence.ledger.with_pending(self.key.sign_grant(grant))
            }
            Some(GrantAction::Activate(signed)) => evidence.ledger.with_active(signed),
            Some(GrantAction::Withdraw(_)) => evidence.ledger.without_pending(),
            None => evidence.ledger,
        };
    }

    pub(super) fn describe(&self) -> String {
        let GroupEvidence { ledger, agreed, .. } = self.state.lock().evidence.clone();
        let grants =
            [ledger.pending, ledger.active].map(|signed| signed.map(|SignedGrant { grant, .. }| grant));
        format!("agreed: {agreed:?}, pending and active grant: {grants:?}")
    }
}

impl GatewayModel {
    fn read_views(&mut self, now_ms: u64, views: &[Arc<GroupView>]) {
        let connected: Vec<_> = views.iter().filter(|view| !self.cut_off.contains(&view.me)).collect();
        self.connected_at_ms.retain(|agent, _| connected.iter().any(|view| view.me == *agent));
        self.evidence.contacts.clear();
        self.evidence.is_complete = true;
        for view in connected {
            let is_forming = self.acknowledged.is_none() && !self.is_rolled_back;
            let since_ms =
                *self.connected_at_ms.entry(view.me).or_insert(if is_forming { 0 } else { now_ms });
            let has_agreed_state = self.acknowledged.as_ref().is_none_or(|(revision, author)| {
                view.state.history.iter().any(|entry| entry.revision == *revision && entry.author == *author)
            });
            let is_current = view.epoch == self.evidence.epoch().max(1) && has_agreed_state;
            if is_current && view.is_leader() && view.quorum {
                let agreed = &mut self.evidence.agreed;
                if agreed.epoch < view.epoch {
                    (agreed.epoch, agreed.applied) = (view.epoch, view.applied);
                }
                let voters = view.roles.iter().filter(|(_, role)| **role == MembershipRole::Voter);
                agreed.voters = voters.map(|(agent, _)| *agent).collect();
                agreed.members.extend(view.roles.keys());
            }
            let report = MemberReport {
                epoch: view.epoch,
                quorum: view.quorum,
                revision: view.state.revision,
                has_agreed_state,
                raft: view.raft.clone(),
            };
            let contact = AgentContact {
                connected_ms: now_ms - since_ms,
                report: Some(report),
                ..AgentContact::default()
            };
            self.evidence.contacts.insert(view.me, contact);
        }
    }
}
