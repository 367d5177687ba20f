//! Keeps this gateway's in-memory state in sync with changes that other gateways make in the shared
//! store.
//!
//! Users, tokens and agents are read from the store on every use. Revocations, locks, quotas and
//! group names are cached, and are reloaded when the store's change counter moves. PostgreSQL sends
//! a notification for each change, and the counter is also polled twice a second. Each round also
//! compares the store with this gateway's revocation journal. During an outage, the journal is kept
//! up to date through a peer gateway.

use std::{collections::BTreeSet, error::Error, time::Duration};

use tokio::time::{MissedTickBehavior, interval};
use tracing::{info, warn};
use warren_core::{id::GroupId, status::ConditionKind};
use warren_net::sampled;
use warren_store::{
    AgentRevocation, Credential, GroupRecord, Store, StoreError, audit_writer,
    repository::revocations::ReappliedRevocations, with_cached_reads,
};
use warren_tunnel::CloseReason;

use crate::{peering::PeerGateways, registry::Registry, tunnels::clone_detection::IdentityEvent};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Reloads cached state from the store whenever the store changes.
#[derive(Debug)]
pub struct StoreSync {
    store: Store,
    registry: Registry,
    peers: PeerGateways,
    /// The last revocation that was read.
    last_revocation: Option<AgentRevocation>,
    change_counter: Option<u64>,
    /// The last row from a peer gateway that has been applied.
    last_relayed_row: Option<u64>,
    /// The last read failed. Used to log an outage only once.
    store_unavailable: bool,
}

impl StoreSync {
    pub fn new(store: Store, registry: Registry, peers: PeerGateways) -> Self {
        Self {
            store,
            registry,
            peers,
            last_revocation: None,
            change_counter: None,
            last_relayed_row: None,
            store_unavailable: false,
        }
    }

    /// Syncs on every change notification and poll interval. Never returns.
    pub async fn run(mut self) {
        let mut notifications = self.store.changes().subscribe();
        let mut ticks = interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                // The sender is dropped only when the store closes during shutdown.
                Ok(()) = notifications.changed() => {}
                _ = ticks.tick() => {}
            }
            match self.sync_once().await {
                Ok(()) if self.store_unavailable => {
                    self.store_unavailable = false;
                    info!("store is available again");
                }
                Ok(()) => {}
                Err(error) => {
                    if !std::mem::replace(&mut self.store_unavailable, true) {
                        warn!(
                            error = &error as &dyn Error,
                            "failed to read changes from the store; sessions are not affected"
                        );
                    }
                    self.sync_through_peer().await;
                }
            }
        }
    }

    /// Reloads the cached state if the store has changed.
    pub async fn sync_once(&mut self) -> Result<(), StoreError> {
        // Read the counter first, so that changes made during the reload trigger another one.
        let change_counter = self.store.changes().counter_without_group_states().await?;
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
        if self.change_counter == Some(change_counter) {
            return Ok(());
        }
        self.disconnect_revoked_agents().await?;
        self.registry.reload_locks(&self.store).await?;
        self.registry.quotas().reload(&self.store).await?;
        self.sync_groups().await?;
        // The locks depend on the journal, so they must be reloaded once it has caught up.
        self.change_counter = journal.is_ok().then_some(change_counter);
        Ok(())
    }

    /// Learns of revoked tokens and agents, and of locks, without the store.
    async fn sync_through_peer(&mut self) {
        let revocations = self.store.revocations();
        let Some(rows) = self.peers.fetch_revocations(revocations.next_row()).await else {
            return;
        };
        revocations.import_rows(&rows).await;
        if self.last_relayed_row == Some(revocations.next_row()) {
            return;
        }
        for tunnel in self.registry.all_tunnels() {
            if revocations
                .journal()
                .contains(&Credential::Agent(tunnel.agent))
            {
                self.registry
                    .disconnect_agent(tunnel.group, tunnel.agent, CloseReason::Revoked);
            }
        }
        match with_cached_reads(self.registry.reload_locks(&self.store)).await {
            Ok(()) => self.last_relayed_row = Some(revocations.next_row()),
            Err(error) => sampled!(
                warn,
                error = &error as &dyn Error,
                "failed to apply the locks from a peer gateway, retrying"
            ),
        }
    }

    /// Copies new revocations to the journal, and applies those that the store has lost.
    async fn sync_revocation_journal(&self) -> Result<(), StoreError> {
        let detail = "revoking credentials again, because the store has forgotten their revocation";
        let mut is_first_batch = true;
        loop {
            let ReappliedRevocations { count, changes } = self.store.revocations().sync().await?;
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

    async fn disconnect_revoked_agents(&mut self) -> Result<(), StoreError> {
        let after = self
            .last_revocation
            .map_or(0, |last| last.number.saturating_sub(1));
        let mut revocations = self.store.agents().revocations_after(after).await?;
        if self.last_revocation.is_some() && revocations.first() != self.last_revocation.as_ref() {
            // The store was restored from a backup, and is reusing sequence numbers.
            revocations = self.store.agents().revocations_after(0).await?;
        }
        let known = std::mem::replace(&mut self.last_revocation, revocations.last().copied());
        for AgentRevocation { group, agent, .. } in
            revocations.into_iter().filter(|read| Some(*read) != known)
        {
            let closed = self
                .registry
                .disconnect_agent(group, agent, CloseReason::Revoked);
            if closed > 0 {
                info!(%group, %agent, tunnels = closed, "agent was revoked; closing its tunnels");
            }
        }
        Ok(())
    }

    async fn sync_groups(&mut self) -> Result<(), StoreError> {
        // List the known groups first, so that one created during the read is not mistaken for a
        // deleted one.
        let known = self
            .registry
            .directory()
            .stored_group_ids()
            .into_iter()
            .collect();
        let groups = self.store.groups().list().await?;
        self.apply_groups(known, &groups);
        Ok(())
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
