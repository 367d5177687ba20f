//! What this gateway knows about a group that may need an epoch grant, and its copy of the group's grants.

use std::{collections::BTreeMap, sync::Arc};

use warren_api::convert::Snapshot;
use warren_core::{
    arbiter::{AgentContact, AgreedMembership, MemberReport},
    epoch_grant::{EpochGrant, GrantLedger, SignedGrant},
    id::{AgentId, GroupId},
    state::ConfigVersion,
};
use warren_tunnel::Liveness;

use super::{
    GroupEntry, Registry,
    group::{AgentEntry, GroupEntryState},
};

impl Registry {
    /// Returns the epoch that change requests to the group are meant for, or 0 if it is unknown.
    pub fn known_epoch(&self, group: GroupId) -> u64 {
        self.get_group(group).map_or(0, |group| group.state.lock().quorum_view.known_epoch())
    }

    /// Records a group's grants as read from the store. Its control sessions deliver them.
    pub fn set_grants(&self, group: GroupId, grants: GrantLedger) {
        if self.get_or_create_group(group).replace_grants(grants) {
            self.notify_changed();
        }
    }

    /// Like [`Self::set_grants`], for all groups. A group that is not listed has no grants.
    pub(crate) fn set_all_grants(&self, grants: &BTreeMap<GroupId, GrantLedger>) {
        for group in self.all_groups().iter().filter(|group| !grants.contains_key(&group.id)) {
            group.replace_grants(GrantLedger::default());
        }
        for (group, grants) in grants {
            self.set_grants(*group, *grants);
        }
    }

    /// Signs a grant. Returns `None` until the signing key is set.
    pub(crate) fn sign_grant(&self, grant: EpochGrant) -> Option<SignedGrant> {
        self.inner.signer.get().map(|key| key.sign_grant(grant))
    }

    /// Returns the groups whose grants may have to change.
    pub(crate) fn groups_to_arbitrate(&self) -> Vec<GroupId> {
        let groups = self.all_groups();
        groups.iter().filter(|group| group.state.lock().needs_arbitration()).map(|group| group.id).collect()
    }

    /// Returns the group's last agreed membership.
    pub(crate) fn agreed_membership(&self, group: GroupId) -> AgreedMembership {
        let Some(group) = self.get_group(group) else { return AgreedMembership::default() };
        let state = group.state.lock();
        let (known, view) =
            (state.quorum_view.voter_set(), state.quorum_view.settled().map(|(_, view)| view));
        // After a restore of the store, the voters come from an agent's checkpoint, which is newer than the view.
        let is_current = |view: &&Arc<Snapshot>| {
            view.epoch >= known.epoch
                && (view.applied >= known.applied || known.voters.is_subset(&view.voters()))
        };
        let view = view.filter(is_current);
        let voters = view.map_or_else(|| known.voters.clone(), |view| view.voters());
        let members = view.into_iter().flat_map(|view| view.members.keys()).chain(&voters).copied().collect();
        let revision = view.map_or(0, |view| view.revision);
        AgreedMembership { epoch: known.epoch, applied: known.applied, revision, voters, members }
    }

    /// Returns whether a majority of the group's voters runs Raft and responds on a tunnel to this gateway.
    pub(crate) fn is_majority_responding(&self, group: GroupId) -> bool {
        let Some(group) = self.get_group(group) else { return false };
        let state = group.state.lock();
        let voters = &state.quorum_view.voter_set().voters;
        let can_confirm = |member: &AgentEntry| {
            is_responding(member) && member.snapshot().is_none_or(|own| own.error.is_empty())
        };
        voters.iter().filter(|id| state.members.get(*id).is_some_and(can_confirm)).count() > voters.len() / 2
    }

    /// Returns the group's agents that respond on a tunnel to this gateway. Their grants are not verified.
    pub(crate) fn local_contacts(&self, group: GroupId) -> BTreeMap<AgentId, AgentContact> {
        let stored = self.stored_checkpoint(group).map(|stored| stored.checkpoint.version());
        let Some(group) = self.get_group(group) else { return BTreeMap::new() };
        let state = group.state.lock();
        let settled = state.quorum_view.settled().map(|(_, view)| view.config.lineage.latest());
        let agreed = [stored, settled].map(Option::unwrap_or_default);
        state.members.iter().filter_map(|(id, member)| Some((*id, contact(member, &agreed)?))).collect()
    }
}

impl GroupEntry {
    pub(crate) fn grants(&self) -> GrantLedger {
        self.state.lock().grants
    }

    /// Returns whether the grants have changed.
    fn replace_grants(&self, grants: GrantLedger) -> bool {
        let mut state = self.state.lock();
        if state.grants == grants {
            return false;
        }
        state.grants = grants;
        if let Some(SignedGrant { grant, .. }) = grants.active {
            state.quorum_view.set_active_grant(grant.epoch, grant.survivor);
            state.recompute_view();
        }
        drop(state);
        self.notify_changed();
        true
    }
}

impl GroupEntryState {
    /// A cheap test that is true whenever `Arbiter::decide` might act on what this gateway sees.
    fn needs_arbitration(&self) -> bool {
        let known = self.quorum_view.voter_set();
        let epoch = known.epoch.max(self.quorum_view.granted_epoch());
        let reports = || {
            let responding = self.members.values().filter(|member| is_responding(member));
            responding.filter_map(AgentEntry::snapshot)
        };
        let has_quorum =
            reports().any(|own| own.quorum && own.epoch == epoch && known.voters.contains(&own.member));
        let has_inactive_grant = reports()
            .filter_map(|own| own.raft.grant)
            .any(|signed| signed.grant.epoch > epoch.min(self.grants.highest_epoch));
        let has_agreed = self.quorum_view.settled().is_some() || self.checkpoint.epoch() == Some(known.epoch);
        let lacks_quorum = !has_quorum && has_agreed && reports().next().is_some();
        self.grants.pending.is_some() || has_inactive_grant || lacks_quorum
    }
}

pub(super) fn is_responding(member: &AgentEntry) -> bool {
    member.tunnels.iter().any(|tunnel| tunnel.liveness_and_draining().0 == Liveness::Alive)
}

fn contact(member: &AgentEntry, agreed: &[ConfigVersion]) -> Option<AgentContact> {
    let tunnels = member.tunnels.iter().map(|tunnel| tunnel.observe());
    let alive: Vec<_> = tunnels.filter(|tunnel| tunnel.liveness == Liveness::Alive).collect();
    let since = alive.iter().map(|tunnel| tunnel.since).min()?;
    let report = member.snapshot().map(|own| MemberReport {
        epoch: own.epoch,
        quorum: own.quorum,
        revision: own.revision,
        has_agreed_state: agreed.iter().all(|version| own.config.lineage.includes(*version)),
        raft: own.raft.clone(),
    });
    Some(AgentContact {
        connected_ms: u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX),
        stopping: alive.iter().all(|tunnel| tunnel.draining),
        report,
    })
}
