//! Gives the registry the store's locks, quotas, groups and agents, and what it has about resources.

use std::{collections::BTreeSet, sync::Arc};

use futures_util::future::BoxFuture;
use tracing::info;
use warren_core::id::{CustomerId, GroupId};
use warren_store::{Changes, Follower, Keys, Result, Store, Table};
use warren_tunnel::CloseReason;

use crate::registry::{Registry, locks::set_locks};

impl Follower for Registry {
    fn apply<'a>(&'a self, store: &'a Store, changes: &'a Changes) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if changes.affects(Table::Locks) {
                set_locks(self, store.locks().list_in_effect(None).await?);
            }
            sync_customers(self, store, &changes.keys(Table::Customers)).await?;
            let groups = changes.keys(Table::Groups);
            sync_groups(self, store, &groups).await?;
            sync_agents(self, store, &groups.union(changes.keys(Table::Agents)));
            sync_resources(self, store, changes).await
        })
    }
}

async fn sync_customers(registry: &Registry, store: &Store, ids: &Keys<CustomerId>) -> Result<()> {
    let stored = store.customers().list_with_settings(ids).await?;
    registry.quotas().replace_customers(ids, &stored);
    registry.alert_labels().replace_customers(ids, &stored);
    Ok(())
}

async fn sync_resources(registry: &Registry, store: &Store, changes: &Changes) -> Result<()> {
    let groups = changes.keys(Table::ResourceMetadata);
    let metadata = store.resource_metadata().list_changed(&groups).await?;
    registry
        .alert_labels()
        .replace_resources(&groups, &metadata);
    for group in known_groups(registry, &groups) {
        registry.mark_group(group);
    }

    let groups = changes.keys(Table::ResourceHistory);
    let mut history = store.resource_history().list_changed(&groups).await?;
    for group in known_groups(registry, &groups) {
        let stored = history.remove(&group).unwrap_or_default();
        registry.health().set_stored_history(group, stored);
    }
    Ok(())
}

async fn sync_groups(registry: &Registry, store: &Store, groups: &Keys<GroupId>) -> Result<()> {
    let mut deleted = known_groups(registry, groups);
    let stored = store.groups().list_changed(groups).await?;
    registry.alert_labels().replace_groups(groups, &stored);
    for group in stored {
        deleted.remove(&group.id);
        registry.directory().set_group_record(&group);
    }
    for group in deleted {
        info!(%group, "closing the tunnels of a deleted group");
        registry.remove_group(group, CloseReason::Revoked);
    }
    Ok(())
}

fn sync_agents(registry: &Registry, store: &Store, groups: &Keys<GroupId>) {
    let view = store.view();
    for agent in view.read(|records| records.agents_in(groups)) {
        if agent.is_revoked() && !registry.is_revoked(agent.id) {
            let closed = registry.disconnect_agent(agent.group, agent.id, CloseReason::Revoked);
            if closed > 0 {
                info!(group = %agent.group, agent = %agent.id, tunnels = closed, "agent was revoked; closing its tunnels");
            }
        }
    }
    for group in known_groups(registry, groups) {
        let agents = view.read(|records| records.agents_of(group).to_vec());
        registry
            .health()
            .set_enrolled_agents(group, agents.iter().map(Arc::as_ref));
    }
}

/// Returns those of `groups` that the registry has.
fn known_groups(registry: &Registry, groups: &Keys<GroupId>) -> BTreeSet<GroupId> {
    let directory = registry.directory();
    match groups {
        Keys::All => directory.stored_group_ids().into_iter().collect(),
        Keys::Only(ids) => ids
            .iter()
            .copied()
            .filter(|id| directory.is_stored(*id))
            .collect(),
    }
}

#[cfg(test)]
mod tests;
