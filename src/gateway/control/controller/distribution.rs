//! Carries configs between a controller and the agents that are connected to its gateway.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use warren_core::{
    group::{
        signed_config::{ConfigVersion, SignedConfig},
        state::Revision,
    },
    id::AgentId,
};

use super::{GroupController, Notice, Now, Task, known_config::KnownConfig};
use crate::{
    delivery::{AgentLink, InstallResult},
    report::{Contacts, reports},
    site::majority,
};

/// How long an agent may be ahead before its config is fetched, in milliseconds. A peer gateway's
/// commit arrives sooner.
const FETCH_DELAY_MS: u64 = 200;
/// How long edits wait for the config of an agent that is ahead, in milliseconds. Any agent can claim
/// to be ahead, so that wait must end.
pub(super) const FETCH_WAIT_MS: u64 = 2_000;

/// How far the latest config has spread, and the requests that spread it.
#[derive(Debug, Default)]
pub(super) struct Distribution {
    links: BTreeMap<AgentId, AgentLink>,
    /// The latest revision in the config's history that a majority of the voters has had.
    pub(super) installed: Revision,
    /// Since when that has not been the latest revision.
    pub(super) pending_since_ms: Option<u64>,
    /// Why the group rejected the last install.
    pub(super) rejection: Option<String>,
}

/// Why a config is sent to an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InstallKind {
    /// The group lacks it, and Raft replicates it from that agent.
    Replicate,
    /// The group has installed it, but the agent has no quorum to get it from.
    CatchUp,
}

impl Distribution {
    /// Drops the links of the agents that have disconnected. Returns whether that ended the last one.
    pub(super) fn drop_broken_links(&mut self, local: &Contacts) -> bool {
        let had_links = !self.links.is_empty();

        // An agent that reconnects may have received a later config in the meantime, so it has to
        // become routable again.
        self.links.retain(|agent, link| {
            local
                .get(agent)
                .is_some_and(|contact| contact.arrival == link.arrival)
        });
        had_links && self.links.is_empty()
    }

    pub(super) fn update_links(&mut self, local: &Contacts, config: &KnownConfig, now: Now) {
        for (agent, report) in reports(local) {
            let link = self.links.entry(agent).or_default();
            link.arrival = local[&agent].arrival;

            if config.unknown_version(report).is_some() {
                // It stays routable. An agent can be briefly ahead after any commit by a peer
                // gateway, and must keep getting sessions.
                link.unknown_since_ms.get_or_insert(now.ms);
            } else {
                link.is_routable = true;
                link.unknown_since_ms = None;
            }
        }
    }

    /// Returns the agents that may get sessions, each with its arrival.
    pub(super) fn routable(&self) -> impl Iterator<Item = (AgentId, u64)> {
        self.links
            .iter()
            .filter(|(_, link)| link.is_routable)
            .map(|(agent, link)| (*agent, link.arrival))
    }

    /// Returns whether an edit that began at `started_ms` should wait for an agent's config.
    pub(super) fn is_fetching(&self, started_ms: u64, now: Now) -> bool {
        self.links
            .values()
            .filter(|link| link.fetch.failures == 0)
            .filter_map(|link| link.unknown_since_ms)
            .any(|since_ms| now.ms < since_ms.min(started_ms) + FETCH_WAIT_MS)
    }

    pub(super) fn start_fetches(
        &mut self,
        local: &Contacts,
        config: &KnownConfig,
        now: Now,
    ) -> Vec<Task> {
        // Only one diverged config is kept, so fetching pauses until it has been merged.
        if config.diverged().is_some() {
            return Vec::new();
        }

        let mut tasks = Vec::new();
        for (agent, report) in reports(local) {
            let Some(version) = config.unknown_version(report) else {
                continue;
            };
            let Some(link) = self.links.get_mut(&agent) else {
                continue;
            };

            // An agent that is not routable yet gets no sessions until its config is known, so it
            // skips the delay.
            let is_due = !link.is_routable
                || link
                    .unknown_since_ms
                    .is_some_and(|since_ms| now.ms >= since_ms + FETCH_DELAY_MS);
            if is_due && link.fetch.try_start(now.ms) {
                tasks.push(Task::Fetch { agent, version });
            }
        }
        tasks
    }

    fn may_install(&self, agent: AgentId, version: ConfigVersion, now: Now) -> bool {
        self.links
            .get(&agent)
            .is_some_and(|link| link.may_install(version, now.ms))
    }
}

impl GroupController {
    /// Ends a [`Task::Fetch`]. `config` is `None` if it has failed.
    pub fn finish_fetch(&mut self, agent: AgentId, config: Option<SignedConfig>, now: Now) {
        let link = self.distribution.links.get_mut(&agent);

        // A fetch that brings nothing new counts as a failure, so that an agent that only claims to
        // be ahead stops holding up edits.
        let Some(config) = config.filter(|config| self.config.can_learn_from(config, &self.key))
        else {
            if let Some(link) = link {
                link.fetch.fail(now.ms);
            }
            return;
        };
        if let Some(link) = link {
            link.fetch.succeed(now.ms + FETCH_DELAY_MS);
        }

        self.config.learn_from(Arc::new(config), &self.key);
        // The store may have it already.
        self.store.needs_read = true;
    }

    /// Ends a [`Task::Install`]. `installed_before` is the [`Self::installed_revision`] from when the
    /// task started.
    pub fn finish_install(
        &mut self,
        agent: AgentId,
        result: &InstallResult,
        installed_before: Revision,
        now: Now,
    ) {
        if let Some(link) = self.distribution.links.get_mut(&agent) {
            link.finish_install(result, now.ms);
        }

        match result {
            InstallResult::Applied(applied) => {
                self.distribution.rejection = None;
                if applied.previous_revision < installed_before.min(applied.config.revision) {
                    self.notices
                        .push(Notice::GroupRestored(applied.config.revision));
                }
            }
            InstallResult::Rejected(reason) => self.distribution.rejection = Some(reason.clone()),
            InstallResult::Failed => {}
        }
    }

    pub(super) fn update_installed(&mut self, now: Now) {
        let site = &self.roster.site;
        let by_store = Some(site.installed).filter(|version| self.config.follows(*version));
        let latest = self
            .installed_by_reports()
            .max(by_store)
            .unwrap_or_default();
        self.roster.site.installed = site.installed.max(latest);

        let distribution = &mut self.distribution;
        distribution.installed = distribution.installed.max(latest.revision);
        if distribution.installed < self.config.latest().revision() {
            distribution.pending_since_ms.get_or_insert(now.ms);
        } else {
            distribution.pending_since_ms = None;
        }
    }

    /// Returns the latest config that a majority of the voters reports. If no majority can report to
    /// this gateway, one member's word has to do, as in Raft itself.
    fn installed_by_reports(&self) -> Option<ConfigVersion> {
        let voters = self.voters();
        let majority = majority(&voters);

        // Revision numbers are comparable only within this config's history. A higher one on a
        // diverged branch does not show that the voter has this config.
        let mut versions: Vec<_> = reports(&self.surroundings.local)
            .filter(|(agent, _)| voters.contains(agent))
            .map(|(_, report)| report.replicated_config)
            .filter(|version| self.config.follows(*version))
            .collect();
        versions.sort_unstable();
        let by_majority = versions
            .len()
            .checked_sub(majority)
            .map(|index| versions[index]);

        let working_voters = self
            .working_members()
            .filter(|(agent, _)| voters.contains(agent));
        if working_voters.count() >= majority {
            return by_majority;
        }

        self.working_members()
            .map(|(_, report)| report.replicated_config)
            .filter(|version| self.config.follows(*version))
            .max()
            .max(by_majority)
    }

    /// Sends the stored config to one member of a group that lacks it: to the leader, or else to
    /// each in turn.
    pub(super) fn next_install(&mut self, now: Now) -> Option<Task> {
        let version = self.config.version();
        let links = &self.distribution.links;

        // One request at a time is enough, because Raft replicates the config to the other members.
        if !self.is_saved()
            || links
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

        // A member whose config this one does not include would reject the update. Its config has
        // to be fetched first.
        let (agent, report) = self
            .working_members()
            .filter(|(agent, report)| {
                report.replicated_config != version
                    && self.config.follows(report.replicated_config)
                    && self.distribution.may_install(*agent, version, now)
            })
            .min_by_key(|(agent, _)| {
                (
                    links[agent].turn(version),
                    Reverse(self.count_followers(*agent)),
                )
            })?;
        self.start_install(agent, report.replicated_config, InstallKind::Replicate, now)
    }

    fn count_followers(&self, leader: AgentId) -> usize {
        self.working_members()
            .filter(|(_, report)| report.leader == Some(leader))
            .count()
    }

    /// Sends the config to each member that has no quorum to get it from, but only if the group has
    /// installed it before. This carries no change to a site, and lets an agent that was restored
    /// from a backup serve.
    pub(super) fn next_catch_ups(&mut self, now: Now) -> Vec<Task> {
        let version = self.config.version();
        if self.distribution.installed != version.revision {
            return Vec::new();
        }

        let lagging: Vec<_> = reports(&self.surroundings.local)
            .filter(|(agent, report)| {
                !report.has_quorum
                    && report.config != version
                    && self.roster.is_member(*agent)
                    && self.config.follows(report.config)
                    && self.distribution.may_install(*agent, version, now)
            })
            .map(|(agent, report)| (agent, report.config))
            .collect();

        lagging
            .into_iter()
            .filter_map(|(agent, held)| self.start_install(agent, held, InstallKind::CatchUp, now))
            .collect()
    }

    fn start_install(
        &mut self,
        agent: AgentId,
        held: ConfigVersion,
        kind: InstallKind,
        now: Now,
    ) -> Option<Task> {
        let link = self.distribution.links.get_mut(&agent)?;
        let since = if link.needs_all_entries {
            0
        } else {
            held.revision
        };
        let update = self.config.latest().update_since(since)?;

        let is_catch_up = kind == InstallKind::CatchUp;
        link.start_install(update.head.version, is_catch_up, now.ms);
        Some(Task::Install {
            agent,
            update,
            is_catch_up,
        })
    }
}
