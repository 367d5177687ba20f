//! Keeps config checkpoints current, and restores a group that has gone back in time or was replaced.
//!
//! ```text
//! a majority lacks committed entries ─▶ confirm ─▶ `rollback` grant ─┐
//! every agent was replaced ─▶ a new agent bootstraps the group ──────┴─▶ new epoch ─▶ restore the checkpoint
//! ```

use std::{collections::BTreeMap, error::Error, time::Duration};

use thiserror::Error;
use tokio::{
    task::JoinHandle,
    time::{sleep, timeout},
};
use tracing::{debug, info, warn};
use warren_api::v1::change_request::Command;
use warren_core::{epoch_grant::GrantReason, id::GroupId, state::RequestId, status::ConditionKind};
use warren_proxy::{
    checkpoint_store::{self, CheckpointError},
    epoch_grants::{GrantError, request_grant},
    metrics::{count_checkpoint_failure, count_config_restore},
    registry::{CheckpointStatus, ConditionSubject, Registry},
};
use warren_store::{
    Store, StoreError,
    audit_writer::{self, ProvisionalEntry},
};

use crate::api::propose::{PROPOSE_TIMEOUT, propose_with_id};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long voters that seem to be behind get to catch up by themselves.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for the group to report a restored config.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
const ACTOR: &str = "gateway";

#[derive(Debug, Error)]
enum RestoreError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Grant(#[from] GrantError),
    #[error("{0}")]
    Proposal(String),
}

/// The work in progress on one group. It is canceled when dropped.
struct GroupTask(JoinHandle<()>);

impl Drop for GroupTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Reconciles all groups with their checkpoints. Runs until it is dropped.
pub async fn run(registry: Registry, store: Store) {
    // One task per group, so that a slow agent delays no other group.
    let mut tasks: BTreeMap<GroupId, GroupTask> = BTreeMap::new();
    loop {
        tasks.retain(|_, task| !task.0.is_finished());
        for group in registry.stored_group_ids() {
            let status = registry.checkpoint_status(group);
            let is_rolled_back = status.is_rolled_back();
            // A survivor that has started its epoch is not agreed on until the grant is active.
            let is_between_epochs = status.reports.iter().any(|(id, report)| {
                status.known.voters.contains(id)
                    && report.epoch > status.known.epoch
                    && !status.is_up_to_date(report)
            });
            if !is_rolled_back && !is_between_epochs {
                set_condition(&registry, group, None);
            }
            let holders =
                offline_log_holders(&registry, &status).filter(|_| !registry.has_member_at_peer(group));
            registry.set_condition(
                group,
                &ConditionSubject::Group,
                ConditionKind::LogHoldersOffline,
                holders.as_deref(),
            );
            if is_rolled_back || checkpoint_store::is_update_due(group, &status) {
                let spawn = || GroupTask(tokio::spawn(reconcile(registry.clone(), store.clone(), group)));
                tasks.entry(group).or_insert_with(spawn);
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn reconcile(registry: Registry, store: Store, group: GroupId) {
    let mut has_failed = false;
    match checkpoint_store::update(&registry, &store, group).await {
        Ok(()) | Err(CheckpointError::Conflict) => {}
        Err(error) => {
            warn!(%group, error = &error as &dyn Error, "failed to save config checkpoint, retrying");
            has_failed = true;
        }
    }
    let status = registry.checkpoint_status(group);
    let result = if status.suspected_rollback().is_some() {
        start_new_epoch(&registry, &store, group, &status).await
    } else if status.needs_restore() {
        restore(&registry, &store, group, &status).await
    } else {
        Ok(())
    };
    if let Err(error) = result {
        count_checkpoint_failure("restore");
        warn!(%group, error = &error as &dyn Error, "failed to restore group config, retrying");
        has_failed = true;
    }
    if has_failed {
        sleep(RETRY_INTERVAL).await;
    }
}

/// Lets one voter continue the group in a new epoch, if a rollback is confirmed. The members' logs may hold
/// different entries at the same term and index, which Raft cannot repair.
async fn start_new_epoch(
    registry: &Registry,
    store: &Store,
    group: GroupId,
    before: &CheckpointStatus,
) -> Result<(), RestoreError> {
    sleep(CATCH_UP_TIMEOUT).await;
    let status = registry.checkpoint_status(group);
    // A group that makes progress is not rolled back, even if some voters always trail it.
    if (status.acknowledged(), &status.known) != (before.acknowledged(), &before.known)
        || status.suspected_rollback().is_none()
    {
        return Ok(());
    }
    let epoch = registry.known_epoch(group);
    if epoch > status.known.epoch && status.member_reports().any(|report| report.epoch == epoch) {
        // A survivor has just started a new epoch.
        return Ok(());
    }
    let Some(rollback) = registry.confirm_rollback(group).await else {
        debug!(%group, "suspected rollback was not confirmed");
        return Ok(());
    };
    let revision = status.reports.get(&rollback.survivor).map_or(0, |report| report.revision);
    set_condition(registry, group, Some(&describe(revision, &status)));
    if !status.reports.contains_key(&rollback.survivor) {
        // The survivor's own gateway has the same evidence, and a current report from it.
        return Ok(());
    }
    let min_epoch = status.stored().map_or(0, |stored| stored.voter_set.epoch);
    match request_grant(registry, store, group, rollback.survivor, GrantReason::Rollback, min_epoch).await {
        Ok(_) | Err(GrantError::Pending | GrantError::Conflict) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Merges the stored checkpoint into the group's config.
async fn restore(
    registry: &Registry,
    store: &Store,
    group: GroupId,
    status: &CheckpointStatus,
) -> Result<(), RestoreError> {
    let detail = describe(status.agreed.as_ref().map_or(0, |agreed| agreed.revision), status);
    set_condition(registry, group, Some(&detail));
    let Some(config) = checkpoint_store::prepare_restore(registry, store, group).await? else {
        return Ok(());
    };
    let (id, command) = (RequestId(rand::random()), Command::Restore(config.into()));
    // If this gateway stops before it has written the audit entry, the revision must not look like an attack.
    // A read-only store does not hold up the restore.
    let provisional = match store.groups().get(group).await? {
        Some(record) => ProvisionalEntry::write(store, ACTOR, "", &record).await.ok(),
        None => return Ok(()),
    };
    let proposed =
        propose_with_id(registry, group, registry.known_epoch(group), id, ACTOR, command, PROPOSE_TIMEOUT)
            .await;
    if let Ok(revision) = proposed {
        report_restore(registry, store, group, id, revision, status).await;
    }
    if let Some(entry) =
        provisional.filter(|_| !proposed.as_ref().is_err_and(|problem| problem.maybe_applied))
    {
        entry.replace(store, None).await;
    }
    proposed.map(drop).map_err(|problem| RestoreError::Proposal(problem.message))
}

/// Logs and audits a restore, unless the request of a peer gateway took effect instead of request `id`.
async fn report_restore(
    registry: &Registry,
    store: &Store,
    group: GroupId,
    id: RequestId,
    revision: u64,
    status: &CheckpointStatus,
) {
    let mut changes = registry.watch_group(group);
    let is_restored_by_peer = async {
        loop {
            let agreed =
                registry.checkpoint_status(group).agreed.filter(|agreed| status.is_up_to_date(agreed));
            if let Some(agreed) = agreed {
                // With `u64::MAX`, only a version that is still listed counts.
                return !agreed.config.lineage.includes_request(id, revision, u64::MAX);
            }
            if changes.changed().await.is_err() {
                return false;
            }
        }
    };
    if timeout(REPORT_TIMEOUT, is_restored_by_peer).await == Ok(true) {
        return;
    }
    info!(%group, revision, "restored the group's config from its checkpoint");
    count_config_restore("group");
    let (subject, lines) =
        (format!("{group} revision {revision}"), vec![audit_writer::revision_line(revision)]);
    audit_writer::write_entry_with_changes(store, ACTOR, "config.restore", &subject, "ok", lines).await;
}

/// Names the members of a group if none of them is connected, while new agents wait to join.
fn offline_log_holders(registry: &Registry, status: &CheckpointStatus) -> Option<String> {
    let members = &status.agreed.as_ref()?.members;
    if status.reports.is_empty()
        || status.reports.iter().any(|(id, report)| report.epoch > 0 || members.contains_key(id))
    {
        return None;
    }
    let holders = members.iter().filter(|(id, _)| !registry.is_revoked(**id));
    let holders: Vec<_> = holders.map(|(id, member)| format!("{id} ({})", member.name)).collect();
    (!holders.is_empty()).then(|| holders.join(", "))
}

fn describe(revision: u64, status: &CheckpointStatus) -> String {
    let acknowledged = status.stored().map_or(0, |stored| stored.revision);
    format!(
        "the agents have lost committed changes (at revision {revision}, last acknowledged {acknowledged})"
    )
}

fn set_condition(registry: &Registry, group: GroupId, detail: Option<&str>) {
    registry.set_condition(group, &ConditionSubject::Group, ConditionKind::ConfigRolledBack, detail);
}
