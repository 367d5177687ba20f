//! Keeps this gateway's in-memory state in sync with changes that other gateways make in the shared
//! store.
//!
//! Users and tokens are read from the store on every use. Groups, agents, revocations, locks and
//! quotas are cached, and follow the store's change feed. Each round also compares the store with
//! this gateway's revocation journal.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    time::Duration,
};

use crate::{registry::Registry, tunnels::clone_detection::IdentityEvent};
use tokio::time::{Instant, timeout};
use tracing::{info, warn};
use warren_core::{id::GroupId, status::ConditionKind};
use warren_net::sampled;
use warren_store::{
    GroupRecord, Keys, Store, StoreError, Subscription, Table, audit_writer,
    repository::revocations::ReappliedRevocations,
};
use warren_tunnel::CloseReason;

/// Interval between rounds without changes.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);

/// Updates cached state whenever the store changes.
#[derive(Debug)]
pub struct StoreSync {
    store: Store,
    registry: Registry,
    changes: Subscription,
    /// Separate, because the local copy of the store does not have this table.
    revocations: Subscription,
    /// Everything that was committed before this time has been applied.
    synced_at: Option<Instant>,
    are_locks_stale: bool,
}

impl StoreSync {
    pub fn new(store: Store, registry: Registry) -> Self {
        let tables = &[Table::Customers, Table::Groups, Table::Agents, Table::Locks];
        Self {
            changes: store.changes().subscribe(tables),
            revocations: store.changes().subscribe(&[Table::RevokedCredentials]),
            store,
            registry,
            synced_at: None,
            are_locks_stale: false,
        }
    }

    /// Never returns.
    pub async fn run(mut self) {
        let mut has_failed = false;
        loop {
            let changed = async {
                tokio::select! {
                    () = self.changes.changed() => {}
                    () = self.revocations.changed() => {}
                }
            };
            let _ = timeout(ROUND_INTERVAL, changed).await;
            // The feed's reader waits for a store that does not respond, so this task need not.
            if self.store.changes().read_at() > self.synced_at {
                let result = self.sync_once().await;
                if let Some(error) = result.as_ref().err().filter(|_| !has_failed) {
                    warn!(
                        error = error as &dyn Error,
                        "failed to read changes from the store; sessions are not affected"
                    );
                }
                has_failed = result.is_err();
            }
        }
    }

    /// Applies the changes that the feed has read.
    pub async fn sync_once(&mut self) -> Result<(), StoreError> {
        let changes = self.changes.take();
        // A store that is read-only must not hold up the rest. The journal rejects revoked tokens
        // meanwhile.
        let journal = Box::pin(self.sync_revocation_journal()).await;
        if let Err(error) = &journal {
            sampled!(
                warn,
                error = error as &dyn Error,
                "failed to sync the revocation journal, retrying"
            );
        }
        if changes.affects(Table::Locks) || self.are_locks_stale {
            self.registry.reload_locks(&self.store).await?;
            // The locks depend on the journal, so they must be reloaded once it has caught up.
            self.are_locks_stale = journal.is_err();
        }
        self.registry
            .quotas()
            .reload(&self.store, &changes.keys(Table::Customers))
            .await?;
        let groups = changes.keys(Table::Groups);
        self.sync_groups(&groups).await?;
        self.sync_agents(&groups.union(changes.keys(Table::Agents)))
            .await?;
        self.synced_at = changes.read_at();
        changes.finish();
        Ok(())
    }

    /// Copies new revocations to the journal, and applies those that the store has lost.
    async fn sync_revocation_journal(&self) -> Result<(), StoreError> {
        let detail = "revoking credentials again, because the store has forgotten their revocation";
        let revocations = self.store.revocations();
        let stored = self.revocations.take();
        let read_at = stored.read_at();
        revocations.read_changes(&stored).await?;
        stored.finish();
        let mut is_first_batch = true;
        loop {
            let ReappliedRevocations { count, changes } =
                revocations.reapply_missing(read_at).await?;
            if count == 0 {
                return Ok(());
            }
            IdentityEvent::RevocationRelearned.count(count as u64);
            if is_first_batch {
                warn!("{detail}");
                self.registry
                    .health()
                    .gateway_conditions()
                    .raise(ConditionKind::StoreRolledBack, detail);
            }
            if is_first_batch || !changes.is_empty() {
                let action = "revocations.reapply";
                audit_writer::write_entry_with_changes(
                    &self.store,
                    "gateway",
                    action,
                    "store",
                    "ok",
                    changes,
                )
                .await;
            }
            is_first_batch = false;
        }
    }

    async fn sync_agents(&self, groups: &Keys<GroupId>) -> Result<(), StoreError> {
        let mut by_group = BTreeMap::<_, Vec<_>>::new();
        for agent in self.store.agents().list_changed(groups).await? {
            if agent.is_revoked() && !self.registry.is_revoked(agent.id) {
                let closed =
                    self.registry
                        .disconnect_agent(agent.group, agent.id, CloseReason::Revoked);
                if closed > 0 {
                    info!(group = %agent.group, agent = %agent.id, tunnels = closed, "agent was revoked; closing its tunnels");
                }
            }
            by_group.entry(agent.group).or_default().push(agent);
        }
        for group in self.known_groups(groups) {
            let mut agents = by_group.remove(&group).unwrap_or_default();
            agents.sort_by_key(|agent| (agent.enrolled_s, agent.id));
            self.registry.health().set_enrolled_agents(group, &agents);
        }
        Ok(())
    }

    async fn sync_groups(&self, groups: &Keys<GroupId>) -> Result<(), StoreError> {
        // List the known groups first, so that one created during the read is not mistaken for a
        // deleted one.
        let known = self.known_groups(groups);
        let stored = self.store.groups().list_changed(groups).await?;
        self.apply_groups(known, &stored);
        Ok(())
    }

    /// Returns those of `groups` that the registry has.
    fn known_groups(&self, groups: &Keys<GroupId>) -> BTreeSet<GroupId> {
        let directory = self.registry.directory();
        match groups {
            Keys::All => directory.stored_group_ids().into_iter().collect(),
            Keys::Only(ids) => ids
                .iter()
                .copied()
                .filter(|id| directory.is_stored(*id))
                .collect(),
        }
    }

    /// Applies a list of groups. `known` has the groups that this gateway knew before it read the
    /// list.
    fn apply_groups(&self, mut known: BTreeSet<GroupId>, groups: &[GroupRecord]) {
        for group in groups {
            match known.remove(&group.id) {
                // This gateway may have deleted the group during the read.
                true => self.registry.directory().refresh_group_record(group),
                false => self.registry.directory().set_group_record(group),
            }
        }
        for deleted in known {
            info!(group = %deleted, "closing the tunnels of a deleted group");
            self.registry.remove_group(deleted, CloseReason::Revoked);
        }
    }
}

#[cfg(test)]
mod tests;
