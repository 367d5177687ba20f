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
    fields::ConfigError,
    id::{AgentId, GroupId},
};
use warren_proxy::registry::Registry;
use warren_store::{AgentRecord, Result, Store, audit};

use crate::api::propose::propose;

const LOOK_EVERY: Duration = Duration::from_secs(1);
const ASK_WITHIN: Duration = Duration::from_secs(5);
const WHO: &str = "gateway";
const RESTORE: &str = "config.restore";

/// Lets `agent`, which has no Raft log, bootstrap its group again if every agent that had the log is revoked.
/// Returns whether it may.
pub(crate) async fn succeed(store: &Store, agent: &AgentRecord) -> Result<bool> {
    let group = agent.group;
    let view = store.snapshots().get(group).await?;
    let view = view.and_then(|view| GroupSnapshot::decode(view.snapshot.as_slice()).ok());
    let founder = store.snapshots().list_summaries().await?.into_iter().find(|known| known.group == group);
    let had_it: Vec<AgentId> = match &view {
        Some(view) => view.members.iter().filter_map(|member| member.id.parse().ok()).collect(),
        None => founder.and_then(|known| known.founder).into_iter().collect(),
    };
    // Without a snapshot, any other agent might have the log.
    let may_have_it = |other: &AgentRecord| {
        let named = had_it.contains(&other.id) || view.is_none() && other.id != agent.id;
        named && other.revoked_s.is_none()
    };
    if had_it.is_empty() || store.agents().list_in_group(group).await?.iter().any(may_have_it) {
        return Ok(false);
    }
    let document = view.map(|view| view.document).unwrap_or_default();
    store.bootstrap().rebootstrap(group, agent.id, &document).await
}

/// Restores the configs of re-bootstrapped groups that connect to this gateway. Runs until it is dropped.
pub async fn run(registry: Registry, store: Store) {
    loop {
        match store.bootstrap().pending_restores().await {
            Ok(heirs) => {
                registry.keep_ports_of(heirs.iter().copied().collect());
                for group in heirs {
                    restore(&registry, &store, group).await;
                }
            }
            Err(error) => {
                debug!(
                    error = &error as &dyn Error,
                    "failed to list groups whose config needs to be restored"
                )
            }
        }
        sleep(LOOK_EVERY).await;
    }
}

/// Restores a group's saved config if the new group is connected and ready.
async fn restore(registry: &Registry, store: &Store, group: GroupId) {
    let view = registry.group(group).and_then(|observed| observed.view.clone());
    // The registry keeps the former members' snapshot until the new agent has reported.
    let serves = |view: &Arc<Snapshot>| {
        let lives = view.members.keys().any(|member| !registry.is_revoked(*member));
        lives && registry.is_settled(group) && registry.has_tunnels(group)
    };
    let Some(view) = view.filter(serves) else { return };
    let inherited = match store.bootstrap().saved_config(group).await {
        Ok(Some(inherited)) => inherited,
        Ok(None) => return,
        Err(error) => {
            return warn!(%group, error = &error as &dyn Error, "failed to restore group config, retrying");
        }
    };
    let document = match together(&inherited, &view.document) {
        Ok(document) => document,
        Err(error) => {
            return warn!(%group, error = &error as &dyn Error, "failed to restore group config, retrying");
        }
    };
    let change =
        ConfigChange { expected_revision: Some(view.revision), change: Some(Change::Replace(document)) };
    match propose(registry, group, WHO, Command::Config(change), ASK_WITHIN).await {
        Ok(revision) => {
            info!(%group, revision, "restored the group's config after the group was bootstrapped again");
            let (subject, made) = (format!("{group} revision {revision}"), audit::made(revision));
            audit::write_changes(store, WHO, RESTORE, &subject, "ok", vec![made]).await;
            if let Err(error) = store.bootstrap().delete_saved_config(group).await {
                warn!(%group, error = &error as &dyn Error, "failed to mark group config as restored");
            }
        }
        Err(error) => warn!(%group, error = error.message, "failed to restore group config, retrying"),
    }
}

/// Merges the saved config into the current one, which takes precedence. The first agent declares its
/// quick-start resources immediately, and users may have made changes too.
fn together(inherited: &str, since: &str) -> Result<String, ConfigError> {
    let mut config = GroupConfig::parse("saved config", inherited)?;
    let since = GroupConfig::parse("config", since)?;
    config.resources.extend(since.resources);
    if !since.destinations.is_empty() {
        config.destinations = since.destinations;
    }
    Ok(config.to_yaml())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_came_since_stays_beside_what_was_inherited() {
        let inherited =
            "resources: {db: {target: 'db:1'}, web: {target: 'old:1'}}\ndestinations: {deny: [10.0.0.0/8]}\n";
        let both = together(inherited, "resources: {web: {target: 'new:1'}}").unwrap();
        let both = GroupConfig::parse("t", &both).unwrap();
        let targets: Vec<_> = both.resources.values().map(|resource| resource.kind.to_string()).collect();
        assert_eq!((targets, both.destinations.deny.len()), (vec!["db:1".to_owned(), "new:1".to_owned()], 1));
    }
}
