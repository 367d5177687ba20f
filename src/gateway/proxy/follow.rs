//! Keeps this gateway's in-memory state in sync with changes that other gateways make in the shared store.
//!
//! Users, tokens and agents are read from the store on every use. Revocations, group names and listen
//! addresses are cached, and are reloaded when the store's change counter moves. PostgreSQL sends a
//! notification for each change, and the counter is also polled twice a second.

use std::{error::Error, time::Duration};

use tokio::time::{MissedTickBehavior, interval};
use tracing::{info, warn};
use warren_store::{Revocation, Store, StoreError};
use warren_tunnel::CloseReason;

use crate::{ingress::Ingress, registry::Registry, tunnels::Known, views};

const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Reloads cached state from the store whenever the store changes.
#[derive(Debug)]
pub struct Follower {
    store: Store,
    registry: Registry,
    ingress: Ingress,
    known: Known,
    /// Sequence number of the last revocation that was read.
    revocation: u64,
    news: Option<u64>,
    news_beside_views: Option<u64>,
    /// The last read failed. Used to log an outage only once.
    away: bool,
}

impl Follower {
    pub fn new(store: Store, registry: Registry, ingress: Ingress, known: Known) -> Self {
        Self {
            store,
            registry,
            ingress,
            known,
            revocation: 0,
            news: None,
            news_beside_views: None,
            away: false,
        }
    }

    /// Syncs on every change notification and poll interval. Never returns.
    pub async fn run(mut self) {
        let mut bell = self.store.changes().subscribe();
        let mut looks = interval(LOOK_EVERY);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                // The sender is dropped only when the store closes during shutdown.
                Ok(()) = bell.changed() => {}
                _ = looks.tick() => {}
            }
            match self.look().await {
                Ok(()) if self.away => {
                    self.away = false;
                    info!("store is available again");
                }
                Ok(()) => {}
                Err(error) => {
                    if !std::mem::replace(&mut self.away, true) {
                        warn!(
                            error = &error as &dyn Error,
                            "failed to read changes from the store; sessions are not affected"
                        );
                    }
                }
            }
        }
    }

    /// Reloads the cached state if the store has changed.
    ///
    /// # Errors
    ///
    /// Fails if the store cannot be read.
    pub async fn look(&mut self) -> Result<(), StoreError> {
        // Read the counter first, so that changes made during the reload trigger another one.
        let news = self.store.changes().counter().await?;
        if self.news == Some(news) {
            self.known.answered(tokio::time::Instant::now());
            return Ok(());
        }
        // A config change in one group should not make every gateway reload the listeners of all groups.
        let others = self.store.changes().counter_without_snapshots().await?;
        let only_views = self.news_beside_views == Some(others);
        if !only_views {
            self.refuse_revoked().await?;
            self.follow_groups().await?;
        }
        views::read(&self.registry, &self.store).await?;
        let followed = only_views || self.ingress.follow().await?;
        self.known.answered(tokio::time::Instant::now());
        (self.news, self.news_beside_views) = followed.then_some((news, others)).unzip();
        Ok(())
    }

    async fn refuse_revoked(&mut self) -> Result<(), StoreError> {
        for Revocation { number, group, agent } in
            self.store.agents().revocations_after(self.revocation).await?
        {
            let cut = self.registry.cut_agent(group, agent, CloseReason::Revoked);
            if cut > 0 {
                info!(%group, %agent, tunnels = cut, "agent was revoked; closing its tunnels");
            }
            self.revocation = self.revocation.max(number);
        }
        Ok(())
    }

    async fn follow_groups(&mut self) -> Result<(), StoreError> {
        // List the known groups first, so that one created during the read is not mistaken for a deleted one.
        let before = self.registry.named();
        let groups = self.store.groups().list().await?;
        for group in &groups {
            self.registry.name_group(group);
        }
        for gone in before.into_iter().filter(|id| groups.iter().all(|group| group.id != *id)) {
            info!(group = %gone, "closing the tunnels of a deleted group");
            self.registry.cut_group(gone, CloseReason::Revoked);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
