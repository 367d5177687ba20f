//! The controller of one group on one gateway.
//!
//! It holds the latest config and site record that this gateway has seen anywhere, and neither ever
//! goes back in time. Each [poll](GroupController::poll) compares them with the store and with the
//! agents, and asks for what is missing:
//!
//! | It finds | It asks for |
//! |---|---|
//! | An agent with a config that its own may not include | [`Task::Fetch`], and a merge if neither includes the other |
//! | A store that lacks something | [`Task::SaveConfig`] or [`Task::SaveSite`] |
//! | A group that lacks the stored config | [`Task::Install`] |
//! | A group that cannot form a quorum, or whose log went back | [`Task::SaveSite`] with a grant |
//! | A declared resource that does not exist, or one without a port | [`Task::Edit`] |
//!
//! Nothing is remembered about work in progress except that it is, so a gateway may die at any
//! point.

use std::{collections::BTreeSet, fmt, sync::Arc};

use warren_balance::routing_inputs::RoutingInputs;
use warren_core::{
    config::feature_level::FeatureLevel,
    group::{
        signed::{SigningKey, VerifyingKey},
        signed_config::{ConfigVersion, RevisionInput, SettingKey, SignedConfig},
        state::Revision,
    },
    id::{AgentId, GroupId, Name},
};

use crate::{
    delivery::Pacer,
    edit_error::EditError,
    report::{AgentReport, Contacts, reports},
    site::{SiteRecord, majority},
};

mod automatic_edits;
mod conditions;
mod distribution;
mod grants;
mod known_config;
mod messages;
mod restore;
mod roster;
mod store_sync;
#[cfg(test)]
mod tests;

use distribution::Distribution;
use grants::{PeerContacts, Recovery};
use known_config::KnownConfig;
pub use messages::{
    AutomaticEdit, CommitResult, ConfigWrite, Notice, Now, SiteWrite, StoredState, Surroundings,
    Task,
};
use roster::Roster;
use store_sync::StoreSync;

/// The author of the revisions that no user or agent asked for.
const GATEWAY_AUTHOR: &str = "gateway";
/// How often to poll while anything is unsettled. This and all other times are in milliseconds.
const TICK_MS: u64 = 250;
/// Minimum time between two saves of the site record, and between two automatic edits.
const WRITE_INTERVAL_MS: u64 = 200;
/// How long the store or the group may lack the config before that is a condition.
const CONDITION_DELAY_MS: u64 = 2_000;

/// The key that all gateways of a store share.
pub trait GatewayKey: SigningKey + VerifyingKey + fmt::Debug + Send + Sync {}

impl<T: SigningKey + VerifyingKey + fmt::Debug + Send + Sync> GatewayKey for T {}

/// The gateways' key, for the statements about one group.
#[derive(Debug)]
struct GroupKey {
    group: GroupId,
    key: Arc<dyn GatewayKey>,
}

impl GroupKey {
    fn has_signed(&self, config: &SignedConfig) -> bool {
        config
            .head()
            .is_some_and(|head| head.is_valid(self.group, &*self.key))
    }

    /// Returns whether a key that the gateways have retired has signed `config`.
    fn is_retired(&self, config: &SignedConfig) -> bool {
        config
            .head()
            .is_some_and(|head| head.is_retired(self.group, &*self.key))
    }
}

/// See the [module's documentation](self).
#[derive(Debug)]
pub struct GroupController {
    key: GroupKey,
    config: KnownConfig,
    /// The last revision on this controller's branch. An edit takes it until the store has
    /// responded, so that a commit with an unknown outcome ends the branch.
    pub(crate) branch_tip: Option<ConfigVersion>,
    roster: Roster,
    surroundings: Surroundings,
    peers: Option<PeerContacts>,
    store: StoreSync,
    distribution: Distribution,
    recovery: Recovery,
    edits: Pacer,
    notices: Vec<Notice>,
}

impl GroupController {
    pub fn new(group: GroupId, key: Arc<dyn GatewayKey>) -> Self {
        Self {
            key: GroupKey { group, key },
            config: KnownConfig::default(),
            branch_tip: None,
            roster: Roster::default(),
            surroundings: Surroundings::default(),
            peers: None,
            store: StoreSync::default(),
            distribution: Distribution::default(),
            recovery: Recovery::default(),
            edits: Pacer::default(),
            notices: Vec::new(),
        }
    }

    /// Takes in the agents' latest reports. Call this after every other input too, and before every
    /// output.
    pub fn observe(&mut self, surroundings: Surroundings, now: Now) {
        self.surroundings = surroundings;
        self.peers.take_if(|peers| peers.has_expired(now));

        // The order matters. Quorums are discounted against the updated membership, and the steps
        // after that must count only the quorums that remain.
        let remote = match &self.peers {
            Some(peers) => &peers.contacts,
            None => &Contacts::new(),
        };
        self.roster
            .observe(&self.surroundings, remote, &self.key, &mut self.notices);
        self.discount_outdated_quorums();
        self.update_installed(now);
        self.roster.site.level = self.roster.site.level.max(self.feature_level());

        // A VM that is reverted with its memory loses its tunnels, and has an outdated tip.
        let local = &self.surroundings.local;
        if self.distribution.drop_broken_links(local) {
            self.branch_tip = None;
        }
        self.distribution.update_links(local, &self.config, now);

        self.compare_with_store(now);
    }

    fn discount_outdated_quorums(&mut self) {
        let known = self.roster.voter_set(&self.surroundings.revoked);
        let remote = self.peers.iter_mut().flat_map(|peers| &mut peers.contacts);

        for (agent, contact) in self.surroundings.local.iter_mut().chain(remote) {
            // An agent in an earlier epoch, or one restored to when it was the only voter, can have
            // a quorum that is not the group's. That must not confirm a config or hold off a
            // recovery.
            if let Some(report) = &mut contact.report
                && (report.epoch < known.epoch
                    || known.is_outdated_sole_voter(*agent, report.position(), &report.raft))
            {
                report.has_quorum = false;
            }
        }
    }

    /// Returns the tasks to start now.
    pub fn poll(&mut self, now: Now) -> Vec<Task> {
        let evidence = self.evidence();
        let recovery = self.due_recovery(&evidence, now);

        let mut tasks =
            self.distribution
                .start_fetches(&self.surroundings.local, &self.config, now);
        tasks.extend(self.next_store_task(recovery, now));
        tasks.extend(self.next_install(now));
        tasks.extend(self.next_catch_ups(now));
        tasks.extend(self.next_automatic_edit(now));
        tasks.extend(self.next_replacement_list(&evidence, now));
        tasks
    }

    /// Returns after how many milliseconds to poll again if no input arrives. A settled group needs
    /// no timer.
    pub fn next_poll_ms(&self, now: Now) -> Option<u64> {
        let has_store_work = self.store.needs_read
            || self.store.row.is_some() && (!self.is_saved() || self.is_site_unsaved());

        let version = self.config.version();
        let has_lagging_agent = reports(&self.surroundings.local)
            .any(|(_, report)| report.config != version || report.replicated_config != version);
        let awaits_condition = self
            .distribution
            .pending_since_ms
            .is_some_and(|since_ms| now.ms <= since_ms + CONDITION_DELAY_MS);

        let is_unsettled = has_store_work
            || has_lagging_agent
            || awaits_condition
            || self.needs_peer_contacts()
            || self.peers.is_some()
            || self.automatic_edit().is_some();
        is_unsettled.then_some(TICK_MS)
    }

    /// Returns what the gateway should route by.
    pub fn decision(&self, now: Now) -> RoutingInputs {
        let routed = self.roster.routed();
        let grant = match self.roster.site.pending_grant() {
            Some(_) => self.offered_grant(&self.evidence(), now),
            // The evidence is expensive to gather.
            None => None,
        };

        RoutingInputs {
            suspended: self.suspended_resources().cloned().collect(),
            config: self.config.latest().clone(),
            installed_revision: self.distribution.installed,
            members: routed.members.clone(),
            epoch: routed.set.epoch,
            voters: self.roster.voter_set(&self.surroundings.revoked),
            routable: self.distribution.routable().collect(),
            signed_voters: self.roster.signed_voters().cloned(),
            grant,
        }
    }

    /// Returns the resources that fail closed. Until a merge is committed, the latest config may
    /// grant access that the other one has withdrawn.
    fn suspended_resources(&self) -> impl Iterator<Item = &Name> {
        let stored = match &self.store.row {
            Some(row) if !self.is_saved() => Some(&row.config),
            _ => None,
        };
        let outdated = stored
            .into_iter()
            .chain(self.config.diverged())
            .flat_map(|other| self.config.latest().outdated_by(other));

        let in_conflict = self.config.conflicts().iter().filter_map(|key| match key {
            SettingKey::Resource(name) => Some(name),
            _ => None,
        });
        outdated.chain(in_conflict)
    }

    pub fn take_notices(&mut self) -> Vec<Notice> {
        std::mem::take(&mut self.notices)
    }

    /// The latest config that this gateway has seen.
    pub const fn config(&self) -> &Arc<SignedConfig> {
        self.config.latest()
    }

    /// The latest revision of [`Self::config`] that a majority of the voters has had.
    pub const fn installed_revision(&self) -> Revision {
        self.distribution.installed
    }

    pub const fn site(&self) -> &SiteRecord {
        &self.roster.site
    }

    /// Returns the agents whose revocation matters to the controller.
    pub fn known_agents(&self) -> impl Iterator<Item = AgentId> {
        let site = self.site();
        site.membership
            .agents()
            .chain(site.grant.as_ref().map(|grant| grant.seed))
    }

    pub(crate) fn revision_input<'a>(&'a self, author: &'a str, now: Now) -> RevisionInput<'a> {
        RevisionInput {
            group: self.key.group,
            author,
            now_ms: now.unix_ms,
            id: now.random,
            key: &*self.key.key,
        }
    }

    /// Checks that the group can install a config through this gateway now.
    ///
    /// # Errors
    ///
    /// Returns why it cannot.
    pub fn check_quorum(&self) -> Result<(), EditError> {
        let voters = &self.site().membership.set.voters;
        let local_voters = self
            .local_members()
            .filter(|(agent, _)| voters.contains(agent))
            .count();
        let witnesses = self
            .working_members()
            .filter(|(agent, _)| local_voters == 0 || voters.contains(agent))
            .count();

        // One voter's claim does not outweigh two that deny it.
        if witnesses > 0 && witnesses * 2 >= local_voters {
            return Ok(());
        }

        // The rest only chooses the error, but the choice matters: an edit waits out an election,
        // and gives up sooner on a lost quorum.
        let reachable = self
            .local_members()
            .map(|(agent, report)| count_reachable_voters(agent, report, voters))
            .max();
        Err(match reachable {
            None => EditError::NoAgent,
            Some(reachable) if reachable >= majority(voters) => EditError::NoLeader,
            Some(reachable) => EditError::NoQuorum {
                voters: voters.len(),
                reachable,
            },
        })
    }

    /// Returns the feature level of the group, if it is known.
    pub(crate) fn feature_level(&self) -> Option<FeatureLevel> {
        self.working_members()
            .map(|(_, report)| report.feature_level)
            .max()
            .or(self.site().level)
    }

    pub(crate) fn has_local_agents(&self) -> bool {
        !self.surroundings.local.is_empty()
    }

    /// Returns why the group rejected the last install, or the empty string if it did not.
    pub(crate) fn rejection(&self) -> &str {
        self.distribution.rejection.as_deref().unwrap_or_default()
    }

    fn voters(&self) -> BTreeSet<AgentId> {
        self.roster.voters(&self.surroundings.revoked)
    }

    fn local_members(&self) -> impl Iterator<Item = (AgentId, &AgentReport)> {
        reports(&self.surroundings.local).filter(|(agent, _)| self.roster.is_member(*agent))
    }

    /// Returns the members that respond to this gateway and report a quorum.
    fn working_members(&self) -> impl Iterator<Item = (AgentId, &AgentReport)> {
        self.local_members().filter(|(agent, report)| {
            report.has_quorum && self.surroundings.local[agent].responding_ms.is_some()
        })
    }
}

/// Counts the voters whose votes `agent` could collect.
fn count_reachable_voters(
    agent: AgentId,
    report: &AgentReport,
    voters: &BTreeSet<AgentId>,
) -> usize {
    voters
        .iter()
        .filter(|voter| {
            if **voter == agent {
                !report.raft.failed
            } else {
                report.reachable_peers.contains(voter)
            }
        })
        .count()
}
