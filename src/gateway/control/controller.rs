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

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use warren_balance::routing_inputs::RoutingInputs;
use warren_core::{
    condition::ConditionKind,
    config::feature_level::FeatureLevel,
    group::{
        epoch_grant::{EpochGrant, GrantReason, SignedGrant},
        membership::{VoterSet, VoterStatement},
        signed::{Signed, SigningKey, VerifyingKey},
        signed_config::{
            ConfigUpdate, ConfigVersion, Conflict, RevisionInput, Setting, SettingKey, SignedConfig,
        },
        state::{Declarations, Revision},
    },
    id::{AgentId, GroupId, Name},
    message_formatting::join,
};

use crate::{
    delivery::{AgentLink, InstallResult, Pacer},
    edit_error::EditError,
    recovery::{Evidence, RecoveryTimer},
    report::{AgentReport, Contacts, reports},
    site::{Membership, SiteRecord, majority},
};

/// The author of the revisions that no user or agent asked for.
pub(crate) const GATEWAY_AUTHOR: &str = "gateway";
/// How often to poll while anything is unsettled. This and all other times are in milliseconds.
const TICK_MS: u64 = 250;
/// How long an agent may be ahead before its config is fetched. A peer gateway's commit arrives
/// sooner.
const FETCH_DELAY_MS: u64 = 200;
/// How long edits wait for the config of an agent that is ahead.
const FETCH_WAIT_MS: u64 = 2_000;
/// Minimum time between two saves of the site record, and between two automatic edits.
const WRITE_INTERVAL_MS: u64 = 200;
/// How long a grant is offered to its seed.
const GRANT_LIFETIME_MS: u64 = 30_000;
/// How long the reports of the peer gateways count.
const PEER_REPORT_LIFETIME_MS: u64 = 3_000;
/// How long the store or the group may lack the config before that is a condition.
const CONDITION_DELAY_MS: u64 = 2_000;

/// The key that all gateways of a store share.
pub trait GatewayKey: SigningKey + VerifyingKey + fmt::Debug + Send + Sync {}

impl<T: SigningKey + VerifyingKey + fmt::Debug + Send + Sync> GatewayKey for T {}

/// The gateway's clocks, and a fresh random number.
#[derive(Debug, Clone, Copy)]
pub struct Now {
    /// Monotonic.
    pub ms: u64,
    pub unix_ms: u64,
    pub random: u64,
}

/// What a gateway sees of a group without asking anyone.
#[derive(Debug, Clone, Default)]
pub struct Surroundings {
    /// The agents that have a tunnel to this gateway.
    pub local: Contacts,
    /// Those of [`GroupController::known_agents`] that are revoked.
    pub revoked: BTreeSet<AgentId>,
    /// Whether no other gateway can share the store.
    pub is_standalone: bool,
    pub has_member_at_peer: bool,
    /// A gateway that drains is losing its tunnels, and must not conclude that the agents are lost.
    pub is_draining: bool,
}

/// A group's row in the store.
#[derive(Debug, Clone, Default)]
pub struct StoredState {
    pub config: Arc<SignedConfig>,
    pub site: SiteRecord,
    /// Increases with each write of `site`.
    pub site_version: u64,
    /// The store was restored, and the group has not reported since.
    pub awaits_report: bool,
}

/// Replaces the stored config if it is still `base`.
#[derive(Debug, Clone)]
pub struct ConfigWrite {
    pub base: Arc<SignedConfig>,
    pub next: Arc<SignedConfig>,
    /// The conflicts that `next` adds.
    pub conflicts: Vec<Conflict>,
}

/// The store's response to a [`ConfigWrite`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CommitResult {
    Committed,
    /// The stored config is not `base`.
    Conflict,
    /// Other resources have the listen addresses of these.
    AddressesTaken(Vec<Name>),
}

/// Replaces the stored site record if it is still at `version`.
#[derive(Debug, Clone)]
pub struct SiteWrite {
    pub version: u64,
    pub site: SiteRecord,
    pub awaits_report: bool,
    /// The grant that this write issues.
    pub grant: Option<SignedGrant>,
}

/// I/O that the controller asks for. Each task must be followed by a call of the method that it
/// names.
#[derive(Debug, Clone)]
pub enum Task {
    /// Read the group's row. See [`GroupController::on_loaded`] and
    /// [`GroupController::finish_store_task`].
    Load,
    /// See [`GroupController::on_config_saved`] and [`GroupController::finish_store_task`].
    SaveConfig(ConfigWrite),
    /// See [`GroupController::on_site_saved`] and [`GroupController::finish_store_task`].
    SaveSite(SiteWrite),
    /// Read a config from an agent. See [`GroupController::finish_fetch`].
    Fetch {
        agent: AgentId,
        version: ConfigVersion,
    },
    /// Send a config to a member. See [`GroupController::finish_install`].
    Install {
        agent: AgentId,
        update: ConfigUpdate,
        is_catch_up: bool,
    },
    /// Make the [`GroupController::automatic_edit`]. See
    /// [`GroupController::finish_automatic_edit`].
    Edit,
    /// Find out which agents may replace the revoked members. See
    /// [`GroupController::finish_listing_replacements`].
    ListReplacements,
}

/// An edit that no user asked for.
#[derive(Debug, Clone)]
pub struct AutomaticEdit {
    /// The agent that has declared the resource, or `None` if the gateway assigns ports.
    pub declared_by: Option<AgentId>,
    pub settings: Vec<Setting>,
}

impl AutomaticEdit {
    /// Returns the author to record in the revision.
    pub fn author(&self) -> String {
        match self.declared_by {
            Some(agent) => format!("agent {agent}"),
            None => GATEWAY_AUTHOR.to_owned(),
        }
    }
}

/// Something that has happened, for the log, the metrics and the audit log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    /// The group had lost installed changes, and has this revision now.
    GroupRestored(Revision),
    EpochStarted(EpochGrant),
    /// The store had lost the voters of this epoch, and an agent supplied them.
    VotersRestored(u64),
}

/// See the [module's documentation](self).
#[derive(Debug)]
pub struct GroupController {
    group: GroupId,
    key: Arc<dyn GatewayKey>,
    config: Arc<SignedConfig>,
    /// Whether a retired key has signed `config`.
    is_config_retired: bool,
    /// The entries of `config` that are in conflict.
    conflicts: Vec<SettingKey>,
    /// The last revision on this controller's branch. An edit takes it until the store has
    /// responded, so that a commit with an unknown outcome ends the branch.
    pub(crate) branch_tip: Option<ConfigVersion>,
    /// An agent's config that has to be merged with `config`.
    pub(crate) diverged: Option<Arc<SignedConfig>>,
    /// The latest revision in the history of `config` that a majority of the voters has had.
    installed: Revision,
    site: SiteRecord,
    unconfirmed: Option<Box<Membership>>,
    signed_voters: Option<Signed<VoterStatement>>,
    /// The connected agents that some gateway has recorded as voters.
    proven_voters: BTreeSet<AgentId>,
    /// The row as it was last read or written.
    stored: Option<StoredState>,
    is_stored_stale: bool,
    /// The config when the running [`Task::Load`] started.
    version_before_load: Option<ConfigVersion>,
    /// Whether a read has shown that the store lacks something. `stored` alone may just be old.
    pub(crate) is_store_behind: bool,
    /// Whether a member with quorum shows that the store has the group's config.
    is_confirmed: bool,
    was_ever_confirmed: bool,
    /// The resources whose ports went to others while the store lacked them.
    pub(crate) taken_addresses: Vec<Name>,
    surroundings: Surroundings,
    /// The peer gateways' contacts, whether all of them answered, and when.
    peers: Option<(Contacts, bool, u64)>,
    replacements: BTreeSet<AgentId>,
    links: BTreeMap<AgentId, AgentLink>,
    /// Why the group rejected the last install.
    rejection: String,
    pending_since_ms: Option<u64>,
    pub(crate) unsaved_since_ms: Option<u64>,
    next_site_save_ms: u64,
    recovery: RecoveryTimer,
    store_tasks: Pacer,
    edits: Pacer,
    replacement_lists: Pacer,
    notices: Vec<Notice>,
}

/// Inputs.
impl GroupController {
    pub fn new(group: GroupId, key: Arc<dyn GatewayKey>) -> Self {
        Self {
            group,
            key,
            config: Arc::default(),
            is_config_retired: false,
            conflicts: Vec::new(),
            branch_tip: None,
            diverged: None,
            installed: 0,
            site: SiteRecord::default(),
            unconfirmed: None,
            signed_voters: None,
            proven_voters: BTreeSet::new(),
            stored: None,
            is_stored_stale: false,
            version_before_load: None,
            is_store_behind: false,
            is_confirmed: false,
            was_ever_confirmed: false,
            taken_addresses: Vec::new(),
            surroundings: Surroundings::default(),
            peers: None,
            replacements: BTreeSet::new(),
            links: BTreeMap::new(),
            rejection: String::new(),
            pending_since_ms: None,
            unsaved_since_ms: None,
            next_site_save_ms: 0,
            recovery: RecoveryTimer::default(),
            store_tasks: Pacer::default(),
            edits: Pacer::default(),
            replacement_lists: Pacer::default(),
            notices: Vec::new(),
        }
    }

    /// Takes in the agents' latest reports. Call this after every other input too, and before every
    /// output.
    pub fn observe(&mut self, surroundings: Surroundings, now: Now) {
        self.surroundings = surroundings;
        self.peers
            .take_if(|(.., at_ms)| now.ms > *at_ms + PEER_REPORT_LIFETIME_MS);
        self.update_proven_voters();
        // The order matters. Quorums are discounted against the updated membership, and the steps
        // after that must count only the quorums that remain.
        self.update_membership();
        self.discount_outdated_quorums();
        self.update_installed();
        self.site.level = self.site.level.max(self.feature_level());
        self.update_links(now);
        self.is_store_behind &= !self.is_saved();
        let is_known = |(_, report)| self.unknown_config(report).is_none();
        let has_witness = self.working_members().any(is_known);
        self.is_confirmed = has_witness && self.check_saved(now.ms, now).is_ok();
        self.was_ever_confirmed |= self.is_confirmed;
        let since = |was: Option<u64>, is: bool| is.then(|| was.unwrap_or(now.ms));
        self.taken_addresses
            .retain(|_| self.unsaved_since_ms.is_some());
        self.pending_since_ms = since(
            self.pending_since_ms,
            self.installed < self.config.revision(),
        );
        self.unsaved_since_ms = since(
            self.unsaved_since_ms,
            self.stored.is_some() && !self.is_saved(),
        );
    }

    /// Records the agents that the other gateways can reach, and whether all of them have said so.
    pub fn on_peer_contacts(&mut self, contacts: Contacts, is_complete: bool, now: Now) {
        self.peers = Some((contacts, is_complete, now.ms));
    }

    /// Records that another gateway, or a restore, may have changed the group's row.
    pub const fn on_store_changed(&mut self) {
        self.is_stored_stale = true;
    }

    pub fn on_loaded(&mut self, stored: StoredState) {
        // The store may have been restored from a backup, so its row only adds to what is known.
        self.adopt_if_later(&stored.config);
        self.site.join(&stored.site);
        self.stored = Some(stored);
    }

    pub fn on_config_saved(&mut self, write: &ConfigWrite, result: &CommitResult) {
        match result {
            CommitResult::Committed => {
                self.adopt_if_later(&write.next);
                self.taken_addresses.clear();
                // A concurrent read may already have returned a later config, which must stay.
                if let Some(stored) = self
                    .stored
                    .as_mut()
                    .filter(|stored| write.next.includes(&stored.config))
                {
                    stored.config = write.next.clone();
                }
            }
            CommitResult::Conflict => self.is_stored_stale = true,
            CommitResult::AddressesTaken(names) => self.taken_addresses.clone_from(names),
        }
    }

    pub fn on_site_saved(&mut self, write: &SiteWrite, was_saved: bool) {
        let stored = match self.stored.as_mut() {
            Some(stored) if was_saved => stored,
            _ => {
                self.is_stored_stale = true;
                return;
            }
        };

        stored.site.clone_from(&write.site);
        stored.site_version = write.version + 1;
        stored.awaits_report = write.awaits_report;
        // A grant takes effect only once it is stored. If two gateways issue one at the same time,
        // only one write succeeds, so only one seed gets a grant.
        if write.grant.is_some() {
            self.site.grant.clone_from(&write.grant);
        }
    }

    /// Ends a [`Task::Load`], [`Task::SaveConfig`] or [`Task::SaveSite`]. A write that failed may
    /// have happened.
    pub fn finish_store_task(&mut self, has_succeeded: bool, now: Now) {
        self.is_stored_stale |= !has_succeeded;
        // Compare with the config from before the read. A commit that finished during the read may
        // be missing from the result, and is no sign of a restore.
        let expected = self.version_before_load.take();
        if has_succeeded
            && let Some(version) = expected
            && let Some(stored) = &self.stored
        {
            self.is_store_behind = self.diverged.is_some() || !stored.config.follows(version);
        }

        // A taken address backs off like a failure. Otherwise, the repair would be retried in a
        // tight loop for as long as it waits for the port.
        if has_succeeded && self.taken_addresses.is_empty() {
            // A read that succeeds does not show that writes will.
            let failures = if self.is_saved() && !self.is_site_unsaved() {
                0
            } else {
                self.store_tasks.failures
            };
            self.store_tasks.succeed(now.ms);
            self.store_tasks.failures = failures;
        } else {
            self.store_tasks.fail(now.ms);
        }
    }

    pub fn finish_fetch(&mut self, agent: AgentId, config: Option<SignedConfig>, now: Now) {
        let is_recognized = |config: &SignedConfig| {
            config
                .head()
                .is_some_and(|head| head.is_valid(self.group, &*self.key))
                || self.is_retired(config) && config.is_plausible()
        };
        let config = config
            .filter(is_recognized)
            .filter(|config| !self.config.follows(config.version()))
            .map(Arc::new);
        if let Some(link) = self.links.get_mut(&agent) {
            // A fetch that brings nothing new counts as a failure, so that an agent that only
            // claims to be ahead stops holding up edits in `check_saved`.
            if config.is_some() {
                link.fetch.succeed(now.ms + FETCH_DELAY_MS)
            } else {
                link.fetch.fail(now.ms)
            }
        }
        let Some(config) = config else { return };
        // A config with a retired key's signature may be forged. It is never adopted as it is, only
        // merged as untrusted.
        if !self.is_retired(&config) {
            self.adopt_if_later(&config);
        }
        // The store may have it already.
        self.is_stored_stale = true;
        if !self.config.includes(&config) {
            self.diverged = Some(config);
        }
    }

    /// `installed_before` is the [`RoutingInputs::installed_revision`] from when the task started.
    pub fn finish_install(
        &mut self,
        agent: AgentId,
        result: &InstallResult,
        installed_before: Revision,
        now: Now,
    ) {
        if let Some(link) = self.links.get_mut(&agent) {
            link.finish_install(result, now.ms);
        }
        match result {
            InstallResult::Applied(applied) => {
                self.rejection.clear();
                if applied.previous_revision < installed_before.min(applied.config.revision) {
                    self.notices
                        .push(Notice::GroupRestored(applied.config.revision));
                }
            }
            InstallResult::Rejected(reason) => self.rejection.clone_from(reason),
            InstallResult::Failed => {}
        }
    }

    pub fn finish_automatic_edit(&mut self, has_changed_config: bool, now: Now) {
        if has_changed_config {
            self.edits.succeed(now.ms + WRITE_INTERVAL_MS)
        } else {
            self.edits.fail(now.ms)
        }
    }

    pub fn finish_listing_replacements(&mut self, replacements: BTreeSet<AgentId>, now: Now) {
        self.replacements = replacements;
        // Back off even after a success, because `poll` asks again for as long as the group is
        // orphaned.
        self.replacement_lists.fail(now.ms);
    }

    fn adopt_if_later(&mut self, config: &Arc<SignedConfig>) {
        // A higher revision is not enough. A restored store uses revision numbers again, and
        // adopting such a config would drop changes.
        if config.version() == self.config.version() || !config.includes(&self.config) {
            return;
        }
        self.config = config.clone();
        self.is_config_retired = self.is_retired(config);
        self.diverged.take_if(|diverged| config.includes(diverged));
        let conflicts = config.entries().filter(|entry| entry.is_in_conflict);
        self.conflicts = conflicts.map(|entry| entry.setting.key()).collect();
    }

    fn update_proven_voters(&mut self) {
        self.proven_voters
            .retain(|agent| self.surroundings.local.contains_key(agent));
        for (agent, report) in reports(&self.surroundings.local) {
            let is_proof = |statement: &Signed<VoterStatement>| {
                statement.set.voters.contains(&agent) && statement.is_valid(self.group, &*self.key)
            };
            // The proof lasts until the agent disconnects. If a signed statement replaces the
            // voters, `has_conflicting_log` must still recognize the former ones.
            let is_proven = self.proven_voters.contains(&agent)
                || self.site.membership.set.voters.contains(&agent)
                || report.known_voters.as_ref().is_some_and(is_proof);
            self.proven_voters.extend(is_proven.then_some(agent));
        }
    }

    fn update_membership(&mut self) {
        for (agent, report) in reports(&self.surroundings.local) {
            let known = &self.site.membership.set;
            // A signed statement needs no majority. After a restore of the store, the voters that
            // it knows may have been replaced, and may never report again.
            if let Some(statement) = report.known_voters.as_ref().filter(|statement| {
                statement.set.position() > known.position()
                    && (statement.set.epoch, &statement.set.voters) != (known.epoch, &known.voters)
                    && statement.is_valid(self.group, &*self.key)
            }) {
                // A peer gateway may have signed it a moment ago.
                if self.surroundings.is_standalone || !self.surroundings.has_member_at_peer {
                    self.notices
                        .push(Notice::VotersRestored(statement.set.epoch));
                }
                self.site.membership.set.clone_from(&statement.set);
            }
            // The latest epoch that its seed has started is the group's, even if the store has
            // forgotten the grant.
            let started = self
                .site
                .grant
                .iter()
                .chain(&report.raft.grant)
                .find(|grant| {
                    (grant.seed, grant.epoch) == (agent, report.epoch)
                        && grant.epoch > self.site.membership.set.epoch
                        && (report.has_quorum || report.applied >= report.raft.last_log_index)
                        && grant.is_valid(self.group, &*self.key)
                });
            let reported = started.map(|grant| (**grant, Membership::reported(report)));
            if let Some((grant, reported)) =
                reported.filter(|(_, reported)| !reported.set.voters.is_empty())
            {
                self.notices.push(Notice::EpochStarted(grant));
                self.site.membership = reported;
            }
        }
        let no_contacts = Contacts::new();
        let remote = self
            .peers
            .as_ref()
            .map_or(&no_contacts, |(contacts, ..)| contacts);
        if let Some(agreed) =
            self.site
                .membership
                .agreed(&self.voters(), &self.surroundings.local, remote)
        {
            self.site.membership = agreed;
            self.unconfirmed = None;
        }
        let agreed = &self.site.membership;
        // Keep the previous value until the agreed membership catches up. Otherwise, routing would
        // fall back to the older members whenever the voters' reports disagree.
        let unconfirmed = agreed
            .unconfirmed(&self.voters(), &self.surroundings.local)
            .map(Box::new)
            .or(self.unconfirmed.take());
        self.unconfirmed = unconfirmed.filter(|later| {
            later.set.position() >= agreed.set.position() && !later.has_same_members(agreed)
        });
        // The applied index is left out, or each log entry would need a new signature.
        let is_signed = |signed: &Signed<VoterStatement>| {
            (signed.set.epoch, &signed.set.voters) == (agreed.set.epoch, &agreed.set.voters)
        };
        if agreed.set.epoch > 0 && !self.signed_voters.as_ref().is_some_and(is_signed) {
            let statement = VoterStatement {
                group: self.group,
                set: agreed.set.clone(),
            };
            // Only connected agents need it.
            let is_needed = !self.surroundings.local.is_empty();
            self.signed_voters = is_needed.then(|| Signed::new(statement, &*self.key));
        }
    }

    fn discount_outdated_quorums(&mut self) {
        let known = VoterSet {
            voters: self.voters(),
            ..self.site.membership.set
        };
        let remote = self.peers.iter_mut().flat_map(|(contacts, ..)| contacts);
        for (agent, contact) in self.surroundings.local.iter_mut().chain(remote) {
            if let Some(report) = &mut contact.report {
                // An agent in an earlier epoch, or one restored to when it was the only voter, can
                // have a quorum that is not the group's. That must not confirm a config or hold off
                // a recovery.
                report.has_quorum &= report.epoch >= known.epoch
                    && !known.is_outdated_sole_voter(*agent, report.position(), &report.raft);
            }
        }
    }

    /// A config is installed once a majority of the voters reports it. If no majority can report to
    /// this gateway, one member's word has to do, as in Raft itself.
    fn update_installed(&mut self) {
        let voters = self.voters();
        // Revision numbers are comparable only within this config's history. A higher one on a
        // diverged branch does not show that the voter has this config.
        let has_config =
            |(_, report): &(AgentId, &AgentReport)| self.config.follows(report.replicated_config);
        let by_voters =
            reports(&self.surroundings.local).filter(|(agent, _)| voters.contains(agent));
        let mut versions: Vec<_> = by_voters
            .filter(has_config)
            .map(|(_, report)| report.replicated_config)
            .collect();
        versions.sort_unstable();
        let by_majority = versions
            .len()
            .checked_sub(majority(&voters))
            .map(|index| versions[index]);
        let can_majority_report = self
            .working_members()
            .filter(|(agent, _)| voters.contains(agent))
            .count()
            >= majority(&voters);
        let by_one = if can_majority_report {
            None
        } else {
            self.working_members()
                .filter(has_config)
                .map(|(_, report)| report.replicated_config)
                .max()
        };

        let by_store = Some(self.site.installed).filter(|version| self.config.follows(*version));
        let latest = by_majority.max(by_one).max(by_store).unwrap_or_default();
        self.installed = self.installed.max(latest.revision);
        self.site.installed = self.site.installed.max(latest);
    }

    fn update_links(&mut self, now: Now) {
        let mut links = std::mem::take(&mut self.links);
        let arrival_of = |agent: &AgentId| {
            self.surroundings
                .local
                .get(agent)
                .map(|contact| contact.arrival)
        };
        let had_links = !links.is_empty();
        // An agent that reconnects may have received a later config in the meantime, so it has to
        // become routable again.
        links.retain(|agent, link| arrival_of(agent) == Some(link.arrival));
        // A VM that is reverted with its memory loses its tunnels, and has an outdated tip.
        self.branch_tip.take_if(|_| had_links && links.is_empty());
        for (agent, report) in reports(&self.surroundings.local) {
            let link = links.entry(agent).or_default();
            link.arrival = arrival_of(&agent).unwrap_or(0);
            let is_known = self.unknown_config(report).is_none();
            // This stays set. An agent can be briefly ahead after any commit by a peer gateway, and
            // must keep getting sessions.
            link.is_routable |= is_known;
            link.unknown_since_ms = (!is_known).then(|| link.unknown_since_ms.unwrap_or(now.ms));
        }
        self.links = links;
    }
}

/// Outputs.
impl GroupController {
    /// Returns the tasks to start now.
    pub fn poll(&mut self, now: Now) -> Vec<Task> {
        let evidence = self.evidence();
        // A second grant would supersede the one on offer while its seed is starting the epoch.
        let mut recovery = self.recovery.check(&evidence, now.ms);
        if recovery.is_some() && self.offered_grant(&evidence, now).is_some() {
            recovery = None;
        }

        let mut tasks = self.next_fetches(now);
        tasks.extend(self.next_store_task(recovery, now));
        tasks.extend(self.next_install(now));
        tasks.extend(self.next_catch_ups(now));
        if self.edits.is_ready(now.ms)
            && self.automatic_edit().is_some()
            && self.edits.try_start(now.ms)
        {
            tasks.push(Task::Edit);
        }
        let has_log = reports(&self.surroundings.local).any(|(_, report)| report.epoch > 0);
        if self.stored.is_some()
            && evidence.is_orphaned()
            && has_log
            && self.replacement_lists.try_start(now.ms)
        {
            tasks.push(Task::ListReplacements);
        }
        tasks
    }

    /// Returns after how many milliseconds to poll again if no input arrives. A settled group needs
    /// no timer.
    pub fn next_poll_ms(&self, now: Now) -> Option<u64> {
        let lacks_config = |(_, report): (AgentId, &AgentReport)| {
            report.config != self.config.version()
                || report.replicated_config != self.config.version()
        };
        let is_unsettled = self.is_stored_stale
            || self.stored.is_some() && (!self.is_saved() || self.is_site_unsaved())
            || reports(&self.surroundings.local).any(lacks_config)
            || self
                .pending_since_ms
                .is_some_and(|since_ms| now.ms <= since_ms + CONDITION_DELAY_MS)
            || self.needs_peer_contacts()
            || self.peers.is_some()
            || self.automatic_edit().is_some();
        is_unsettled.then_some(TICK_MS)
    }

    pub fn decision(&self, now: Now) -> RoutingInputs {
        let routed = self.routed_membership();
        let routable = self.links.iter().filter(|(_, link)| link.is_routable);
        let stored = match &self.stored {
            Some(stored) if !self.is_saved() => Some(&stored.config),
            _ => None,
        };

        // Until the merge is committed, this config may grant access that the other one has
        // withdrawn. The affected resources fail closed.
        let outdated = stored
            .into_iter()
            .chain(&self.diverged)
            .flat_map(|other| self.config.outdated_by(other));
        let in_conflict = self.conflicts.iter().filter_map(|key| match key {
            SettingKey::Resource(name) => Some(name),
            _ => None,
        });
        RoutingInputs {
            suspended: outdated.chain(in_conflict).cloned().collect(),
            config: self.config.clone(),
            installed_revision: self.installed,
            members: routed.members.clone(),
            epoch: routed.set.epoch,
            voters: VoterSet {
                voters: self.voters(),
                ..self.site.membership.set
            },
            routable: routable
                .map(|(agent, link)| (*agent, link.arrival))
                .collect(),
            signed_voters: self.signed_voters.clone(),
            grant: self
                .site
                .pending_grant()
                .and_then(|_| self.offered_grant(&self.evidence(), now)),
        }
    }

    /// Returns each condition that the controller is responsible for, with its detail if it is
    /// raised.
    pub fn conditions(&self, now: Now) -> [(ConditionKind, Option<String>); 5] {
        let is_lasting = |since_ms: Option<u64>| {
            since_ms.is_some_and(|since_ms| now.ms >= since_ms + CONDITION_DELAY_MS)
        };
        // The delay hides the time that an install normally takes. If no member can install the
        // config, there is nothing to wait for.
        let is_out_of_reach =
            self.working_members().next().is_none() && !self.surroundings.has_member_at_peer;
        let is_pending =
            is_lasting(self.pending_since_ms) || self.pending_since_ms.is_some() && is_out_of_reach;
        let rolled_back = if self.is_store_behind && is_lasting(self.unsaved_since_ms) {
            Some("the store lacks changes that the group or a gateway has".to_owned())
        } else {
            // A peer gateway may have recorded a position that is later than the reports here. A
            // grant waits until they have had time to catch up.
            let reason = self.site.pending_grant().map(|grant| grant.reason);
            let is_certain =
                self.surroundings.is_standalone || reason == Some(GrantReason::Rollback);
            (is_certain && self.evidence().is_rolled_back())
                .then(|| "the agents have lost committed log entries".to_owned())
        };
        let awaiting_report = self.awaits_report().then(String::new);
        [
            (
                ConditionKind::ConfigPending,
                is_pending.then(|| self.rejection.clone()),
            ),
            (ConditionKind::ConfigRolledBack, rolled_back),
            (ConditionKind::ConfigUnconfirmed, awaiting_report),
            (ConditionKind::ConfigConflict, self.describe_conflicts()),
            (ConditionKind::LogHoldersOffline, self.offline_log_holders()),
        ]
    }

    pub fn take_notices(&mut self) -> Vec<Notice> {
        std::mem::take(&mut self.notices)
    }

    /// The latest config that this gateway has seen.
    pub const fn config(&self) -> &Arc<SignedConfig> {
        &self.config
    }

    /// Returns whether the group may have a later config. Any start may follow a restore that the
    /// store cannot recognize.
    pub fn may_be_stale(&self) -> bool {
        let has_reported = self.was_ever_confirmed || self.surroundings.has_member_at_peer;
        let has_had_agents = self.site.membership.set.epoch > 0;
        self.awaits_report() || self.diverged.is_some() || has_had_agents && !has_reported
    }

    pub const fn installed_revision(&self) -> Revision {
        self.installed
    }

    pub const fn site(&self) -> &SiteRecord {
        &self.site
    }

    /// Returns the agents whose revocation matters to the controller.
    pub fn known_agents(&self) -> impl Iterator<Item = AgentId> {
        self.site
            .membership
            .agents()
            .chain(self.site.grant.as_ref().map(|grant| grant.seed))
    }

    /// Returns whether the local agents alone cannot settle the group's membership or its recovery.
    pub fn needs_peer_contacts(&self) -> bool {
        if reports(&self.surroundings.local).next().is_none() {
            return false;
        }
        let evidence = self.evidence();
        let agreed = &self.site.membership;
        let mut voters = reports(&self.surroundings.local)
            .filter(|(agent, _)| agreed.set.voters.contains(agent));
        let disagrees = |report: &AgentReport| {
            evidence.is_behind(report) || !Membership::reported(report).has_same_members(agreed)
        };
        self.working_members().next().is_none()
            || evidence.is_orphaned()
            || evidence.has_conflicting_log
            || voters.any(|(_, report)| disagrees(report))
    }

    /// Returns the agents that respond to this gateway, for its peers.
    pub fn local_contacts(&self) -> Contacts {
        let mut contacts = self.surroundings.local.clone();
        contacts.retain(|_, contact| contact.responding_ms.is_some());
        contacts
    }

    pub fn evidence(&self) -> Evidence {
        let mut contacts = self.local_contacts();
        let local_count = contacts.len();
        for (agent, remote) in self.peers.iter().flat_map(|(contacts, ..)| contacts) {
            let known = contacts.entry(*agent).or_insert_with(|| remote.clone());
            known.responding_ms = known.responding_ms.max(remote.responding_ms);
        }
        let has_remote_contacts = contacts.len() > local_count;
        contacts.retain(|agent, _| !self.surroundings.revoked.contains(agent));
        let have_peers_answered =
            self.surroundings.is_standalone || self.peers.as_ref().is_some_and(|peers| peers.1);
        Evidence {
            site: self.site.clone(),
            revoked: self.surroundings.revoked.clone(),
            contacts,
            is_complete: have_peers_answered && !self.surroundings.is_draining,
            replacements: self.replacements.clone(),
            has_remote_contacts,
            has_conflicting_log: self.has_conflicting_log(),
        }
    }

    /// Returns the write that grants a new epoch to `seed`, or `None` if the group's row has not
    /// been read. This is the only way to start a group, or to recover one.
    pub fn grant(&self, seed: AgentId, reason: GrantReason, now: Now) -> Option<SiteWrite> {
        let epoch = self.evidence().next_epoch(now.unix_ms);
        let grant = EpochGrant {
            group: self.group,
            epoch,
            seed,
            reason,
            issued_at_ms: now.unix_ms,
        };
        let grant = Some(Signed::new(grant, &*self.key));
        let site = SiteRecord {
            grant: grant.clone(),
            ..self.site.clone()
        };
        Some(SiteWrite {
            version: self.stored.as_ref()?.site_version,
            site,
            awaits_report: self.awaits_report(),
            grant,
        })
    }

    /// Returns the edit that creates a declared resource, or gives ports to the resources without
    /// one.
    pub fn automatic_edit(&self) -> Option<AutomaticEdit> {
        // In a config that lacks changes, an existing resource can look missing. Creating it again
        // could cause a conflict in the merge.
        if !self.is_saved() || self.awaits_report() {
            return None;
        }
        let members = &self.site.membership.members;
        let attributes = members.values().map(|member| &member.attributes).collect();
        let declarations = Declarations {
            config: &self.config,
            members: attributes,
        };
        // A declaration is relative to the config that its agent has.
        let is_in_sync = self
            .working_members()
            .any(|(_, report)| report.replicated_config == self.config.version());
        let mut declaring = members
            .iter()
            .filter(|(agent, _)| is_in_sync && !self.surroundings.revoked.contains(agent));
        let declared = declaring.find_map(|(agent, member)| {
            let setting = declarations
                .setting_for(member.attributes.quick_start.as_ref()?, member.declared_at)?;
            Some(AutomaticEdit {
                declared_by: Some(*agent),
                settings: vec![setting],
            })
        });
        declared.or_else(|| {
            // Only an operator may resolve a conflict. Including such an entry would fail the whole
            // edit, and keep the other resources from getting ports.
            let entries = self.config.entries().filter(|entry| !entry.is_in_conflict);
            let settings = entries.map(|entry| &entry.setting);
            let portless = settings.filter(|setting| {
                setting.as_resource().is_some_and(|(_, known)| {
                    known.listen.port == 0 && !known.resource.is_port_closed()
                })
            });
            let settings: Vec<_> = portless.cloned().collect();
            (!settings.is_empty()).then(|| AutomaticEdit {
                declared_by: None,
                settings,
            })
        })
    }

    pub(crate) fn revision_input<'a>(&'a self, author: &'a str, now: Now) -> RevisionInput<'a> {
        let key = &*self.key;
        RevisionInput {
            group: self.group,
            author,
            now_ms: now.unix_ms,
            id: now.random,
            key,
        }
    }

    /// Checks that the store has everything that this gateway has seen. An edit that began at
    /// `started_ms` also waits a moment for what the gateway is about to see. Any agent can claim
    /// to be ahead, so that wait must end.
    pub(crate) fn check_saved(&self, started_ms: u64, now: Now) -> Result<(), EditError> {
        let is_fetching = |link: &AgentLink| {
            link.fetch.failures == 0
                && link
                    .unknown_since_ms
                    .is_some_and(|since_ms| now.ms < since_ms.min(started_ms) + FETCH_WAIT_MS)
        };
        if self.is_saved() && !self.links.values().any(is_fetching) {
            Ok(())
        } else {
            Err(EditError::Restoring)
        }
    }

    /// Returns whether the store was restored, and may lack changes that the group has.
    pub(crate) fn awaits_report(&self) -> bool {
        !self.is_confirmed && self.stored.as_ref().is_some_and(|row| row.awaits_report)
    }

    /// Checks that the group can install a config through this gateway now.
    ///
    /// # Errors
    ///
    /// Returns why it cannot.
    pub fn check_quorum(&self) -> Result<(), EditError> {
        let members =
            || reports(&self.surroundings.local).filter(|(agent, _)| self.is_member(*agent));
        let voters = &self.site.membership.set.voters;
        let local_voters = members()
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
        let reachable = members().map(|(agent, report)| {
            let can_vote = |voter: &&AgentId| {
                if **voter == agent {
                    !report.raft.failed
                } else {
                    report.reachable_peers.contains(voter)
                }
            };
            voters.iter().filter(can_vote).count()
        });
        Err(match reachable.max() {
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
            .or(self.site.level)
    }

    pub(crate) fn has_local_agents(&self) -> bool {
        !self.surroundings.local.is_empty()
    }

    pub(crate) fn rejection(&self) -> &str {
        &self.rejection
    }

    fn next_fetches(&mut self, now: Now) -> Vec<Task> {
        // Only one diverged config is kept, so fetching pauses until it has been merged.
        if self.diverged.is_some() {
            return Vec::new();
        }

        let mut tasks = Vec::new();
        for (agent, report) in reports(&self.surroundings.local) {
            let Some(version) = self.unknown_config(report) else {
                continue;
            };
            let Some(link) = self.links.get_mut(&agent) else {
                continue;
            };
            let is_due = link
                .unknown_since_ms
                .is_some_and(|since_ms| now.ms >= since_ms + FETCH_DELAY_MS);
            // An agent that is not routable yet gets no sessions until its config is known, so it
            // skips the delay.
            if (is_due || !link.is_routable) && link.fetch.try_start(now.ms) {
                tasks.push(Task::Fetch { agent, version });
            }
        }
        tasks
    }

    fn next_store_task(
        &mut self,
        recovery: Option<(AgentId, GrantReason)>,
        now: Now,
    ) -> Option<Task> {
        if !self.store_tasks.is_ready(now.ms) {
            return None;
        }
        // Reading comes first, because each write is conditional on the stored row and would fail
        // against a stale copy.
        let task = if std::mem::take(&mut self.is_stored_stale)
            || self.stored.is_none() && self.has_local_agents()
        {
            self.version_before_load = Some(self.config.version());
            Task::Load
        } else if !self.is_saved() {
            Task::SaveConfig(self.repair_of(&self.stored.as_ref()?.config, now))
        } else if let Some((seed, reason)) = recovery {
            Task::SaveSite(self.grant(seed, reason, now)?)
        } else if self.is_site_unsaved() && now.ms >= self.next_site_save_ms {
            self.next_site_save_ms = now.ms + WRITE_INTERVAL_MS;
            Task::SaveSite(SiteWrite {
                version: self.stored.as_ref()?.site_version,
                site: self.site.clone(),
                awaits_report: self.awaits_report(),
                grant: None,
            })
        } else {
            return None;
        };
        self.store_tasks.try_start(now.ms).then_some(task)
    }

    /// Sends the stored config to one member of a group that lacks it: to the leader, or else to
    /// each in turn.
    fn next_install(&mut self, now: Now) -> Option<Task> {
        let version = self.config.version();
        // One request at a time is enough, because Raft replicates the config to the other members.
        if !self.is_saved()
            || self
                .links
                .values()
                .any(|link| link.is_installing(version, now.ms))
        {
            return None;
        }
        let voters = self.voters();
        let holders = self.working_members().filter(|(agent, report)| {
            voters.contains(agent) && report.replicated_config == version
        });
        if holders.count() >= majority(&voters) {
            return None;
        }
        let followers_of = |leader: AgentId| {
            self.working_members()
                .filter(|(_, report)| report.leader == Some(leader))
                .count()
        };
        // A member whose config this one does not include would reject the update. Its config has
        // to be fetched first.
        let lagging = self.working_members().filter(|(agent, report)| {
            report.replicated_config != version
                && self.config.follows(report.replicated_config)
                && self
                    .links
                    .get(agent)
                    .is_some_and(|link| link.may_install(version, now.ms))
        });
        let (agent, report) = lagging.min_by_key(|(agent, _)| {
            (
                self.links[agent].turn(version),
                std::cmp::Reverse(followers_of(*agent)),
            )
        })?;
        self.start_install(agent, report.replicated_config, false, now)
    }

    /// Sends the config to each member that has no quorum to get it from, but only if the group has
    /// installed it before. This carries no change to a site, and lets an agent that was restored
    /// from a backup serve.
    fn next_catch_ups(&mut self, now: Now) -> Vec<Task> {
        let version = self.config.version();
        let lagging = reports(&self.surroundings.local).filter(|(agent, report)| {
            !report.has_quorum
                && self.installed == version.revision
                && report.config != version
                && self.is_member(*agent)
                && self.config.follows(report.config)
                && self
                    .links
                    .get(agent)
                    .is_some_and(|link| link.may_install(version, now.ms))
        });
        let lagging: Vec<_> = lagging
            .map(|(agent, report)| (agent, report.config))
            .collect();
        lagging
            .into_iter()
            .filter_map(|(agent, held)| self.start_install(agent, held, true, now))
            .collect()
    }

    fn start_install(
        &mut self,
        agent: AgentId,
        held: ConfigVersion,
        is_catch_up: bool,
        now: Now,
    ) -> Option<Task> {
        let link = self.links.get_mut(&agent)?;
        let update = self.config.update_since(if link.needs_all_entries {
            0
        } else {
            held.revision
        })?;
        link.start_install(update.head.version, is_catch_up, now.ms);
        Some(Task::Install {
            agent,
            update,
            is_catch_up,
        })
    }

    /// Returns the pending grant for as long as its seed should get it. A bootstrap grant goes by
    /// enrollment instead.
    fn offered_grant(&self, evidence: &Evidence, now: Now) -> Option<SignedGrant> {
        let grant = self.site.pending_grant()?;
        // A group that has regained its quorum no longer needs the new epoch. After a rollback or a
        // replacement, a quorum does not show that the group has recovered.
        let is_needed = match grant.reason {
            GrantReason::Bootstrap => false,
            GrantReason::QuorumLost | GrantReason::Admin => !evidence.has_quorum(),
            GrantReason::Rollback | GrantReason::Replacement => true,
        };
        // The grant may come from a gateway whose clock is ahead. Once it expires, `poll` can issue
        // another one, perhaps to another seed.
        let is_fresh = now.unix_ms.abs_diff(grant.issued_at_ms) < GRANT_LIFETIME_MS;
        (is_needed && is_fresh && evidence.contacts.contains_key(&grant.seed))
            .then(|| grant.clone())
    }

    fn describe_conflicts(&self) -> Option<String> {
        let mut keys = self.conflicts.clone();
        // The settings of a former member have no effect, and cannot be saved.
        keys.retain(|key| !matches!(key, SettingKey::Agent(agent) if !self.is_member(*agent)));
        (!keys.is_empty()).then(|| join(&keys, ", "))
    }

    /// Names the members if none of them is connected, while new agents wait to join.
    fn offline_log_holders(&self) -> Option<String> {
        let mut local = reports(&self.surroundings.local).peekable();
        local.peek()?;
        if self.surroundings.has_member_at_peer
            || local.any(|(agent, report)| report.epoch > 0 || self.is_member(agent))
        {
            return None;
        }
        let holders = self
            .site
            .membership
            .members
            .iter()
            .filter(|(id, _)| !self.surroundings.revoked.contains(id));
        let holders: Vec<_> = holders
            .map(|(id, member)| format!("{id} ({})", member.name))
            .collect();
        (!holders.is_empty()).then(|| holders.join(", "))
    }

    /// Returns whether a voter is stuck with a log that the store has forgotten. That is another
    /// log of the same epoch, if the store was restored to before the group's first agent, or a
    /// copy of a later epoch that has no leader.
    fn has_conflicting_log(&self) -> bool {
        let known = &self.site.membership;
        // Only proven voters count. Otherwise, any agent could force a new epoch by claiming to
        // have such a log.
        reports(&self.surroundings.local)
            .filter(|(agent, _)| self.proven_voters.contains(agent))
            .any(|(agent, report)| {
                let own_voters = &report.raft.voters;
                let is_leaderless = !own_voters.is_empty() && !report.has_quorum;
                let is_outsider =
                    !known.contains(agent) && own_voters.is_disjoint(&known.set.voters);
                report.epoch == known.set.epoch && is_outsider
                    || report.epoch > known.set.epoch && is_leaderless
            })
    }

    pub(crate) fn is_retired(&self, config: &SignedConfig) -> bool {
        config
            .head()
            .is_some_and(|head| head.is_retired(self.group, &*self.key))
    }

    fn unknown_config(&self, report: &AgentReport) -> Option<ConfigVersion> {
        [report.config, report.replicated_config]
            .into_iter()
            .find(|version| !self.config.follows(*version))
    }

    /// Returns whether the store had every config that this gateway has seen, when it was last read
    /// or written, with a signature that the agents accept.
    fn is_saved(&self) -> bool {
        // Only agents verify it, so a rotation does not make every gateway write every group.
        let needs_signature = self.is_config_retired && self.has_local_agents();
        self.diverged.is_none()
            && !needs_signature
            && self
                .stored
                .as_ref()
                .is_some_and(|stored| stored.config.version() == self.config.version())
    }

    fn is_site_unsaved(&self) -> bool {
        self.stored.as_ref().is_some_and(|stored| {
            self.site.differs_from(&stored.site) || stored.awaits_report && self.is_confirmed
        })
    }

    /// Returns the agreed voters that are not revoked. A revoked one never reports again, so a
    /// majority that counted it could be out of reach for good.
    fn voters(&self) -> BTreeSet<AgentId> {
        &self.site.membership.set.voters - &self.surroundings.revoked
    }

    fn routed_membership(&self) -> &Membership {
        self.unconfirmed.as_deref().unwrap_or(&self.site.membership)
    }

    fn is_member(&self, agent: AgentId) -> bool {
        self.routed_membership().contains(agent)
    }

    /// Returns the members that respond to this gateway and report a quorum.
    fn working_members(&self) -> impl Iterator<Item = (AgentId, &AgentReport)> {
        reports(&self.surroundings.local).filter(|(agent, report)| {
            report.has_quorum
                && self.is_member(*agent)
                && self.surroundings.local[agent].responding_ms.is_some()
        })
    }
}

#[cfg(test)]
mod tests;
