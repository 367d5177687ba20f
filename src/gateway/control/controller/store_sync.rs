//! Keeps a group's row in the store up to date with what its controller has seen.

use warren_core::{
    group::{epoch_grant::GrantReason, signed_config::ConfigVersion},
    id::{AgentId, Name},
};

use super::{
    CommitResult, ConfigWrite, GroupController, Now, SiteWrite, StoredState, Task,
    WRITE_INTERVAL_MS,
};
use crate::{delivery::Pacer, edit_error::EditError};

/// What a controller knows about its row, and the one request to the store that it may have running.
#[derive(Debug, Default)]
pub(super) struct StoreSync {
    /// The row as it was last read or written.
    pub(super) row: Option<StoredState>,
    /// Whether the row may have changed since.
    pub(super) needs_read: bool,
    /// The config when the running [`Task::Load`] started.
    version_before_load: Option<ConfigVersion>,
    /// Whether a read has shown that the store lacks something. `row` alone may just be old.
    pub(super) is_behind: bool,
    pub(super) unsaved_since_ms: Option<u64>,
    confirmation: Confirmation,
    /// The resources whose ports went to others while the store lacked them.
    pub(super) taken_addresses: Vec<Name>,
    next_site_save_ms: u64,
    tasks: Pacer,
}

/// When a member with quorum has last shown that the store has the group's config.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Confirmation {
    #[default]
    Never,
    Earlier,
    Now,
}

impl GroupController {
    /// Records that another gateway, or a restore, may have changed the group's row.
    pub const fn on_store_changed(&mut self) {
        self.store.needs_read = true;
    }

    pub fn on_loaded(&mut self, stored: StoredState) {
        // The store may have been restored from a backup, so its row only adds to what is known.
        self.config.adopt_if_later(&stored.config, &self.key);
        self.roster.site.join(&stored.site);
        self.store.row = Some(stored);
    }

    pub fn on_config_saved(&mut self, write: &ConfigWrite, result: &CommitResult) {
        match result {
            CommitResult::Committed => {
                self.config.adopt_if_later(&write.next, &self.key);
                self.store.taken_addresses.clear();

                // A concurrent read may already have returned a later config, which must stay.
                if let Some(row) = &mut self.store.row
                    && write.next.includes(&row.config)
                {
                    row.config = write.next.clone();
                }
            }
            CommitResult::Conflict => self.store.needs_read = true,
            CommitResult::AddressesTaken(names) => self.store.taken_addresses.clone_from(names),
        }
    }

    pub fn on_site_saved(&mut self, write: &SiteWrite, was_saved: bool) {
        let row = match &mut self.store.row {
            Some(row) if was_saved => row,
            _ => {
                self.store.needs_read = true;
                return;
            }
        };

        row.site.clone_from(&write.site);
        row.site_version = write.version + 1;
        row.awaits_report = write.awaits_report;

        // A grant takes effect only once it is stored. If two gateways issue one at the same time,
        // only one write succeeds, so only one seed gets a grant.
        if write.grant.is_some() {
            self.roster.site.grant.clone_from(&write.grant);
        }
    }

    /// Ends a [`Task::Load`], [`Task::SaveConfig`] or [`Task::SaveSite`]. A write that failed may
    /// have happened.
    pub fn finish_store_task(&mut self, has_succeeded: bool, now: Now) {
        let version_before_load = self.store.version_before_load.take();
        if !has_succeeded {
            self.store.needs_read = true;
            self.store.tasks.fail(now.ms);
            return;
        }

        // Compare with the config from before the read. A commit that finished during the read may
        // be missing from the result, and is no sign of a restore.
        if let Some(version) = version_before_load
            && let Some(row) = &self.store.row
        {
            self.store.is_behind = self.config.diverged().is_some() || !row.config.follows(version);
        }

        if !self.store.taken_addresses.is_empty() {
            // Otherwise, the repair would be retried in a tight loop while it waits for the port.
            self.store.tasks.fail(now.ms);
        } else if self.is_saved() && !self.is_site_unsaved() {
            self.store.tasks.succeed(now.ms);
        } else {
            // A read that succeeds does not show that writes will.
            self.store.tasks.succeed_partly(now.ms);
        }
    }

    /// The last step of [`Self::observe`].
    pub(super) fn compare_with_store(&mut self, now: Now) {
        let is_saved = self.is_saved();
        if is_saved {
            self.store.is_behind = false;
        }

        let has_witness = self
            .working_members()
            .any(|(_, report)| self.config.unknown_version(report).is_none());
        if has_witness && self.check_saved(now.ms, now).is_ok() {
            self.store.confirmation = Confirmation::Now;
        } else if self.store.confirmation == Confirmation::Now {
            self.store.confirmation = Confirmation::Earlier;
        }

        // Only a repair waits for ports. An edit has reported them to its user.
        if self.store.unsaved_since_ms.is_none() {
            self.store.taken_addresses.clear();
        }

        if self.store.row.is_some() && !is_saved {
            self.store.unsaved_since_ms.get_or_insert(now.ms);
        } else {
            self.store.unsaved_since_ms = None;
        }
    }

    /// Starts the next request to the store. `recovery` is the seed that should get a grant, and why.
    pub(super) fn next_store_task(
        &mut self,
        recovery: Option<(AgentId, GrantReason)>,
        now: Now,
    ) -> Option<Task> {
        if !self.store.tasks.is_ready(now.ms) {
            return None;
        }

        let task = self.choose_store_task(recovery, now)?;
        self.store.tasks.try_start(now.ms).then_some(task)
    }

    fn choose_store_task(
        &mut self,
        recovery: Option<(AgentId, GrantReason)>,
        now: Now,
    ) -> Option<Task> {
        // Reading comes first, because each write is conditional on the stored row and would fail
        // against a stale copy.
        if self.store.needs_read || self.store.row.is_none() && self.has_local_agents() {
            self.store.needs_read = false;
            self.store.version_before_load = Some(self.config.version());
            return Some(Task::Load);
        }
        let row = self.store.row.as_ref()?;

        if !self.is_saved() {
            return Some(Task::SaveConfig(self.repair_of(&row.config, now)));
        }
        if let Some((seed, reason)) = recovery {
            return self.grant(seed, reason, now).map(Task::SaveSite);
        }
        if !self.is_site_unsaved() || now.ms < self.store.next_site_save_ms {
            return None;
        }

        self.store.next_site_save_ms = now.ms + WRITE_INTERVAL_MS;
        Some(Task::SaveSite(SiteWrite {
            version: row.site_version,
            site: self.roster.site.clone(),
            awaits_report: self.awaits_report(),
            grant: None,
        }))
    }

    /// Returns whether the group may have a later config. Any start may follow a restore that the
    /// store cannot recognize.
    pub fn may_be_stale(&self) -> bool {
        if self.awaits_report() || self.config.diverged().is_some() {
            return true;
        }

        let has_reported =
            self.store.confirmation != Confirmation::Never || self.surroundings.has_member_at_peer;
        self.roster.has_had_agents() && !has_reported
    }

    /// Checks that the store has everything that this gateway has seen. An edit that began at
    /// `started_ms` also waits a moment for what the gateway is about to see.
    pub(crate) fn check_saved(&self, started_ms: u64, now: Now) -> Result<(), EditError> {
        if !self.is_saved() || self.distribution.is_fetching(started_ms, now) {
            return Err(EditError::Restoring);
        }
        Ok(())
    }

    /// Returns whether the store was restored, and may lack changes that the group has.
    pub(crate) fn awaits_report(&self) -> bool {
        self.store.confirmation != Confirmation::Now
            && self.store.row.as_ref().is_some_and(|row| row.awaits_report)
    }

    /// Returns whether the store had every config that this gateway has seen, when it was last read
    /// or written, with a signature that the agents accept.
    pub(super) fn is_saved(&self) -> bool {
        let Some(row) = &self.store.row else {
            return false;
        };

        // Only agents verify it, so a rotation does not make every gateway write every group.
        let needs_signature = self.config.is_retired() && self.has_local_agents();
        row.config.version() == self.config.version()
            && self.config.diverged().is_none()
            && !needs_signature
    }

    pub(super) fn is_site_unsaved(&self) -> bool {
        let Some(row) = &self.store.row else {
            return false;
        };

        let has_obsolete_mark = row.awaits_report && self.store.confirmation == Confirmation::Now;
        self.roster.site.differs_from(&row.site) || has_obsolete_mark
    }
}
