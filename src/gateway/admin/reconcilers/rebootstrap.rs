//! Bootstraps a group again after all of its members were lost.
//!
//! The Raft log lives on the members' disks and is lost with them, for example when a container has no volume
//! or the only agent is revoked. The gateway still has the group's config and ports. Once an admin has
//! revoked every agent that had the log, the next agent bootstraps the group and the config is restored.
//!
//! ```text
//! discover without a log ─ all former members revoked ─▶ bootstrap ─▶ group connects ─▶ config restored
//! ```

use std::{error::Error, sync::Arc, time::Duration};

use prost::Message;

use tokio::time::sleep;
use tracing::{debug, info, warn};
use warren_api::{
    convert::Snapshot,
    v1::{ConfigChange, GroupSnapshot, change_request::Command, config_change::Change},
};
use warren_core::{
    config::GroupConfig,
    config_reader::ConfigError,
    id::{AgentId, GroupId},
};
use warren_proxy::registry::Registry;
use warren_store::{AgentRecord, Result, Store, audit_writer};

use crate::api::propose::propose;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RESTORE_TIMEOUT: Duration = Duration::from_secs(5);
const ACTOR: &str = "gateway";
const RESTORE_ACTION: &str = "config.restore";

/// Lets `agent`, which has no Raft log, bootstrap its group again if every agent that had the log is revoked.
/// Returns whether it may.
pub(crate) async fn try_rebootstrap(store: &Store, agent: &AgentRecord) -> Result<bool> {
    let group = agent.group;
    let view = store.snapshots().get(group).await?;
    let view = view.and_then(|view| GroupSnapshot::decode(view.snapshot.as_slice()).ok());
    let summary =
        store.snapshots().list_summaries().await?.into_iter().find(|candidate| candidate.group == group);
    let log_holders: Vec<AgentId> = match &view {
        Some(view) => view.members.iter().filter_map(|member| member.id.parse().ok()).collect(),
        None => summary.and_then(|candidate| candidate.bootstrap_agent).into_iter().collect(),
    };
    // Without a snapshot, any other agent might have the log.
    let may_hold_log = |other: &AgentRecord| {
        let is_holder = log_holders.contains(&other.id) || view.is_none() && other.id != agent.id;
        is_holder && other.revoked_s.is_none()
    };
    if log_holders.is_empty() || store.agents().list_in_group(group).await?.iter().any(may_hold_log) {
        return Ok(false);
    }
    let document = view.map(|view| view.document).unwrap_or_default();
    store.bootstrap().rebootstrap(group, agent.id, &document).await
}

/// Restores the configs of re-bootstrapped groups that connect to this gateway. Runs until it is dropped.
pub async fn run(registry: Registry, store: Store) {
    loop {
        match store.bootstrap().pending_restores().await {
            Ok(groups) => {
                registry.set_rebootstrapping(groups.iter().copied().collect());
                for group in groups {
                    restore_config(&registry, &store, group).await;
                }
            }
            Err(error) => {
                debug!(
                    error = &error as &dyn Error,
                    "failed to list groups whose config needs to be restored"
                )
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Restores a group's saved config if the new group is connected and ready.
async fn restore_config(registry: &Registry, store: &Store, group: GroupId) {
    let view = registry.group(group).and_then(|observed| observed.view.clone());
    // The registry keeps the former members' snapshot until the new agent has reported.
    let is_ready = |view: &Arc<Snapshot>| {
        let has_active_member = view.members.keys().any(|member| !registry.is_revoked(*member));
        has_active_member && registry.is_view_agreed(group) && registry.has_tunnels(group)
    };
    let Some(view) = view.filter(is_ready) else { return };
    let saved = match store.bootstrap().saved_config(group).await {
        Ok(Some(saved)) => saved,
        Ok(None) => return,
        Err(error) => {
            return warn!(%group, error = &error as &dyn Error, "failed to restore group config, retrying");
        }
    };
    let document = match merge_configs(&saved, &view.document) {
        Ok(document) => document,
        Err(error) => {
            return warn!(%group, error = &error as &dyn Error, "failed to restore group config, retrying");
        }
    };
    let change =
        ConfigChange { expected_revision: Some(view.revision), change: Some(Change::Replace(document)) };
    match propose(registry, group, ACTOR, Command::Config(change), RESTORE_TIMEOUT).await {
        Ok(revision) => {
            info!(%group, revision, "restored the group's config after the group was bootstrapped again");
            let (subject, revision_line) =
                (format!("{group} revision {revision}"), audit_writer::revision_line(revision));
            audit_writer::write_entry_with_changes(
                store,
                ACTOR,
                RESTORE_ACTION,
                &subject,
                "ok",
                vec![revision_line],
            )
            .await;
            if let Err(error) = store.bootstrap().delete_saved_config(group).await {
                warn!(%group, error = &error as &dyn Error, "failed to mark group config as restored");
            }
        }
        Err(error) => warn!(%group, error = error.message, "failed to restore group config, retrying"),
    }
}

/// Merges the saved config with the current one, which wins on conflicts. The current config may already have
/// content, because the first agent declares its quick-start resources immediately and users may have made
/// changes.
fn merge_configs(saved: &str, current: &str) -> Result<String, ConfigError> {
    let mut config = GroupConfig::parse("saved config", saved)?;
    let current = GroupConfig::parse("config", current)?;
    config.resources.extend(current.resources);
    if !current.destinations.is_empty() {
        config.destinations = current.destinations;
    }
    Ok(config.to_yaml())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn current_config_overrides_saved_config() {
        let saved =
            "resources: {db: {target: 'db:1'}, web: {target: 'old:1'}}\ndestinations: {deny: [10.0.0.0/8]}\n";
        let merged = merge_configs(saved, "resources: {web: {target: 'new:1'}}").unwrap();
        let merged = GroupConfig::parse("t", &merged).unwrap();
        let targets: Vec<_> = merged.resources.values().map(|resource| resource.kind.to_string()).collect();
        assert_eq!(
            (targets, merged.destinations.deny.len()),
            (vec!["db:1".to_owned(), "new:1".to_owned()], 1)
        );
    }
}
