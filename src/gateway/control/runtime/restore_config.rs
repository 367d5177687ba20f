//! Commits and audits the repair of a group's config.

use std::time::Duration;

use tracing::warn;
use warren_core::id::GroupId;
use warren_fleet::metrics::{RestoreTarget, count_config_restore};
use warren_store::{AuditRecord, RestoreSign, StoreError, audit_writer::Actor, clock::now_s};

use crate::runtime::audit::{describe_revision, entry};
use crate::runtime::group::{GroupHandle, commit_result};
use crate::{CommitResult, ConfigWrite, GroupController};

impl GroupHandle {
    pub(crate) async fn save_repair(
        &self,
        write: &ConfigWrite,
        uptime: Duration,
    ) -> Result<(), StoreError> {
        // A store that has lost one group's changes may have lost those of any other. This comes
        // first, because the repair removes the evidence.
        if let Some(made_ms) = self.read(GroupController::lost_config_ms) {
            let started_s = now_s().saturating_sub(uptime.as_secs());
            let sign = RestoreSign::LostConfig { made_ms, started_s };
            self.store().restores().report(sign).await?;
        }

        // A new signature after a key rotation restores nothing.
        let is_repair = self.read(|controller| {
            controller.has_diverged_config() || !write.base.includes(controller.config())
        });
        let entries = if is_repair {
            repair_entries(self.id, write)
        } else {
            vec![entry(self.id, &Actor::Gateway, "config.sign", "ok")]
        };

        let outcome = self
            .store()
            .group_states()
            .commit(self.id, &write.base, &write.next, entries)
            .await?;

        let result = commit_result(&outcome);
        if is_repair {
            report_repair(self.id, write, &result);
        }
        self.update(|controller, _| controller.on_config_saved(write, &result));
        Ok(())
    }
}

/// Returns the entries for a write that brings back what the store had lost: one for it, and one
/// for each conflict.
fn repair_entries(group: GroupId, write: &ConfigWrite) -> Vec<AuditRecord> {
    let mut entries = vec![AuditRecord {
        changes: describe_revision(&write.base, &write.next),
        ..entry(group, &Actor::Gateway, "config.recover", "ok")
    }];

    for conflict in &write.conflicts {
        let key = conflict.kept.key();
        let outcome = if write.next.is_in_conflict(&key) {
            format!("{key} is in conflict until it is saved again")
        } else {
            format!("discarded {key}")
        };
        entries.push(AuditRecord {
            changes: conflict.discarded.diff(&conflict.kept),
            ..entry(group, &Actor::Gateway, "config.conflict", &outcome)
        });
    }
    entries
}

fn report_repair(group: GroupId, write: &ConfigWrite, result: &CommitResult) {
    match result {
        CommitResult::Committed => {
            count_config_restore(RestoreTarget::Store);
            let revision = write.next.revision();
            warn!(%group, revision, conflicts = write.conflicts.len(), "restored config changes that the store had lost");
        }
        CommitResult::AddressesTaken(resources) => {
            warn!(%group, ?resources, "other resources have taken the ports of restored ones, which are closed unless theirs are released within a minute");
        }
        CommitResult::Conflict => {}
    }
}
