//! Gives the registry the store's locks, quotas, groups and agents, and what it has about resources.

use std::{collections::BTreeSet, sync::Arc};

use futures_util::future::BoxFuture;
use tracing::info;
use warren_core::id::{CustomerId, GroupId};
use warren_store::{Changes, Follower, Keys, Result, Store, Table, View};
use warren_tunnel::CloseReason;

use crate::registry::{Registry, locks::set_locks};

impl Follower for Registry {
    fn apply<'a>(&'a self, store: &'a Store, changes: &'a Changes) -> BoxFuture<'a, Result<()>> {
        let view = store.view();
        if changes.affects(Table::Locks) {
            set_locks(self, view.read(|records| records.locks_in_effect(None)));
        }
        sync_customers(self, view, &changes.keys(Table::Customers));

        let groups = changes.keys(Table::Groups);
        sync_groups(self, view, &groups);
        sync_agents(self, view, &groups.union(changes.keys(Table::Agents)));
        sync_resources(self, view, changes);
        Box::pin(std::future::ready(Ok(())))
    }
}

fn sync_customers(registry: &Registry, view: View<'_>, ids: &Keys<CustomerId>) {
    let stored = view.read(|records| records.customers_in(ids));
    registry.quotas().replace_customers(ids, &stored);
    registry.alert_labels().replace_customers(ids, &stored);
}

fn sync_resources(registry: &Registry, view: View<'_>, changes: &Changes) {
    let groups = changes.keys(Table::ResourceMetadata);
    let metadata = view.read(|records| records.resource_metadata(&groups));
    registry
        .alert_labels()
        .replace_resources(&groups, &metadata);
    for group in known_groups(registry, &groups) {
        registry.mark_group(group);
    }

    let groups = changes.keys(Table::ResourceHistory);
    for group in known_groups(registry, &groups) {
        let stored = view.read(|records| records.resource_history(group));
        registry.health().set_stored_history(group, stored);
    }
}

fn sync_groups(registry: &Registry, view: View<'_>, groups: &Keys<GroupId>) {
    let mut deleted = known_groups(registry, groups);
    let stored = view.read(|records| records.groups_in(groups));
    registry.alert_labels().replace_groups(groups, &stored);
    for group in stored {
        deleted.remove(&group.id);
        registry.directory().set_group_record(&group);
    }
    for group in deleted {
        info!(%group, "closing the tunnels of a deleted group");
        registry.remove_group(group, CloseReason::Revoked);
    }
}

fn sync_agents(registry: &Registry, view: View<'_>, groups: &Keys<GroupId>) {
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
