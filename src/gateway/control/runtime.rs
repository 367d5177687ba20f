//! Runs the controllers of all groups in a gateway.
//!
//! [`Control`] tells each [`GroupHandle`] when its row in the store has changed, and exchanges
//! contacts with the other gateways. Each handle runs one task, which sleeps while its group is
//! settled.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    sync::Arc,
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use tracing::error;
use warren_core::{
    group::timing::millis,
    id::{GatewayId, GroupId},
};
use warren_fleet::registry::Registry;
use warren_net::sampled;
use warren_ports::Ingress;
use warren_store::{Keys, Store, StoreError, Subscription, Table, clock::now_ms};

use crate::{Contacts, GatewayKey, Now, timeouts::ControllerTimeouts};

mod agent_requests;
pub(crate) mod audit;
mod editor;
mod first_join;
pub(crate) mod group;
mod release_transfer;
mod releases;
mod remove_revoked;
#[cfg(feature = "runtime")]
pub(crate) mod restore_config;
#[cfg(feature = "runtime")]
pub(crate) mod restore_revocations;
mod rollout;

pub use agent_requests::{fetch_agent_log, probe_resource};
pub use editor::{CommitError, Editor, EditorStep, PortPolicy};
pub use first_join::FirstJoin;
pub use group::GroupHandle;
pub use releases::{Releases, checksum};
pub use remove_revoked::{RevokedMemberRemover, remove_member};
pub use restore_revocations::RevocationRepair;
pub use rollout::{RolloutTask, change_rollout, load_rollout};

/// The change number of a group that has never been written.
const INITIAL_CHANGE: u64 = 0;

/// The control plane of one gateway. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Control {
    services: Arc<Services>,
    groups: Arc<Mutex<BTreeMap<GroupId, Arc<GroupHandle>>>>,
    changes: Subscription,
    /// The last known change of each group. Locked while changes are applied.
    seen: Arc<tokio::sync::Mutex<BTreeMap<GroupId, u64>>>,
}

/// What the tasks of all groups work with.
#[derive(Debug)]
struct Services {
    store: Store,
    registry: Registry,
    ingress: Arc<Ingress>,
    key: Arc<dyn GatewayKey>,
    gateway: GatewayId,
    /// Canceled when the gateway starts to drain.
    drain: CancellationToken,
    started: Instant,
    /// The groups that have changed since they were last read, and their latest change.
    stale: Mutex<BTreeMap<GroupId, u64>>,
    /// The groups whose controllers need the contacts of the other gateways.
    inquiring: Mutex<BTreeSet<GroupId>>,
    timeouts: ControllerTimeouts,
}

/// What a gateway publishes about one group.
#[derive(Debug, Serialize, Deserialize)]
struct PublishedContacts {
    /// Asks the other gateways to publish their contacts for this group.
    is_inquiry: bool,
    contacts: Contacts,
}

impl Control {
    pub fn new(
        store: Store,
        registry: Registry,
        ingress: Arc<Ingress>,
        key: Arc<dyn GatewayKey>,
        gateway: GatewayId,
        drain: CancellationToken,
    ) -> Self {
        let changes = store
            .changes()
            .subscribe(&[Table::Groups, Table::GroupStates]);
        let services = Services {
            store,
            registry,
            ingress,
            key,
            gateway,
            drain,
            started: Instant::now(),
            stale: Mutex::default(),
            inquiring: Mutex::default(),
            timeouts: ControllerTimeouts::DEFAULT,
        };
        Self {
            services: Arc::new(services),
            groups: Arc::default(),
            changes,
            seen: Arc::default(),
        }
    }

    /// Returns the handle of a group, and starts its controller if necessary.
    pub fn group(&self, group: GroupId) -> Arc<GroupHandle> {
        let mut groups = self.groups.lock();
        if let Some(running) = groups.get(&group).filter(|handle| !handle.is_stopped()) {
            return running.clone();
        }
        let handle = GroupHandle::start(group, self.services.clone());
        groups.insert(group, handle.clone());
        handle
    }

    /// Stops the controller of a deleted group, and closes its ports.
    pub fn remove_group(&self, group: GroupId) {
        let removed = self.groups.lock().remove(&group);
        if let Some(handle) = removed {
            handle.stop();
        }
    }

    /// Starts the controller of every group in the store's view, and opens its ports. Call this
    /// before accepting connections.
    pub async fn load_all(&self) {
        let mut seen = self.seen.lock().await;
        let view = self.services.store.view();
        for (group, stored) in view.read(|records| records.group_states().clone()) {
            seen.insert(group, stored.change);
            if let Err(error) = self.group(group).on_loaded(stored) {
                error!(%group, error = &error as &dyn Error, "failed to read the group's config");
            }
        }
    }

    /// Gives this gateway every change that a peer gateway has committed before the call, in the
    /// groups that are `wanted`.
    ///
    /// # Errors
    ///
    /// Fails if the store is unavailable. A group that cannot be read is skipped, and its
    /// controller reports that.
    pub async fn refresh_groups(&self, wanted: impl Fn(GroupId) -> bool) -> Result<(), StoreError> {
        if !self.services.store.is_shared() {
            return Ok(());
        }
        self.services.store.changes().poll().await?;
        self.apply_changes().await?;
        let stale: Vec<_> = self.services.stale.lock().keys().copied().collect();
        for group in stale.into_iter().filter(|group| wanted(*group)) {
            match self.group(group).refresh().await {
                Ok(_) | Err(StoreError::Corrupt { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Runs until it is dropped, which stops every controller.
    pub async fn run(self) {
        let running = StopOnDrop(self);
        tokio::join!(running.0.follow_store(), running.0.exchange_contacts());
    }

    async fn follow_store(&self) {
        let mut changes = self.changes.clone();
        let mut ticks = interval(self.services.timeouts.cleanup_interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = changes.changed() => match self.apply_changes().await {
                    // The store's monitor reports an outage, and the changes come again.
                    Ok(()) | Err(StoreError::Unavailable { .. }) => {}
                    Err(error) => sampled!(warn, error = &error as &dyn Error, "failed to read changed groups, retrying"),
                },
                _ = ticks.tick() => self.follow_registry(),
            }
        }
    }

    /// Starts, stops and notifies the controllers of the groups that have changed.
    async fn apply_changes(&self) -> Result<(), StoreError> {
        let mut seen = self.seen.lock().await;
        let changes = self.changes.take();
        let groups = changes
            .keys(Table::Groups)
            .union(changes.keys(Table::GroupStates));
        let current = self
            .services
            .store
            .group_states()
            .list_changes(&groups)
            .await?;
        changes.finish();

        let candidates = match groups {
            Keys::All => seen.keys().copied().collect(),
            Keys::Only(groups) => groups,
        };
        for group in candidates {
            if !current.contains_key(&group) {
                seen.remove(&group);
                self.remove_group(group);
            }
        }

        for (group, change) in current {
            let handle = self.group(group);
            if seen.insert(group, change).unwrap_or(INITIAL_CHANGE) != change {
                self.services.stale.lock().insert(group, change);
                handle.update(|controller, _| controller.on_store_changed());
            }
        }
        Ok(())
    }

    /// Starts the controllers of new groups, and stops those of deleted ones.
    fn follow_registry(&self) {
        let existing: BTreeSet<_> = self
            .services
            .registry
            .directory()
            .stored_group_ids()
            .into_iter()
            .collect();
        for group in &existing {
            self.group(*group).mark_existing();
        }

        for handle in self.handles() {
            if !existing.contains(&handle.id) && handle.may_be_deleted() {
                self.remove_group(handle.id);
            }
        }
    }

    /// A gateway that cannot settle a group by itself publishes an inquiry in the store, and every
    /// other gateway answers with the agents that it can reach. What was published expires by
    /// itself.
    async fn exchange_contacts(&self) {
        let mut ticks = interval(self.services.timeouts.contacts_interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // A successor publishes under the same ID.
        while self.services.store.is_shared() && !self.services.drain.is_cancelled() {
            ticks.tick().await;
            if let Err(error) = self.exchange_contacts_once().await {
                sampled!(
                    debug,
                    error = &error as &dyn Error,
                    "failed to exchange contacts with other gateways"
                );
            }
        }
    }

    async fn exchange_contacts_once(&self) -> Result<(), StoreError> {
        let gateways = self.services.store.gateways();
        let peers = gateways.peer_contacts(self.services.gateway).await?;
        // An unreadable message counts as no answer.
        let peers: Vec<BTreeMap<GroupId, PublishedContacts>> = peers
            .iter()
            .map(|bytes| serde_json::from_slice(bytes).unwrap_or_default())
            .collect();

        let mut published = BTreeMap::new();
        let mut inquired = self.services.inquiring.lock().clone();
        inquired.extend(peers.iter().flat_map(BTreeMap::keys));
        for group in inquired {
            if let Some(own) = self.exchange_group(group, &peers) {
                published.insert(group, own);
            }
        }

        if peers.is_empty() || published.is_empty() {
            return Ok(());
        }

        let message = serde_json::to_vec(&published).expect("contacts serialize to JSON");
        gateways
            .publish_contacts(self.services.gateway, message)
            .await
    }

    /// Gives a group's controller the contacts that `peers` have published. Returns what to publish
    /// in turn, or `None` if no gateway is inquiring.
    fn exchange_group(
        &self,
        group: GroupId,
        peers: &[BTreeMap<GroupId, PublishedContacts>],
    ) -> Option<PublishedContacts> {
        let handle = self.groups.lock().get(&group).cloned()?;

        let answers: Vec<_> = peers.iter().filter_map(|peer| peer.get(&group)).collect();
        let is_inquiry = self.services.inquiring.lock().contains(&group);
        if !is_inquiry && !answers.iter().any(|answer| answer.is_inquiry) {
            return None;
        }

        let remote = answers
            .iter()
            .flat_map(|answer| answer.contacts.clone())
            .collect();
        let contacts = handle.update(|controller, now| {
            controller.on_peer_contacts(remote, answers.len() == peers.len(), now);
            controller.local_contacts()
        });
        Some(PublishedContacts {
            is_inquiry,
            contacts,
        })
    }

    fn handles(&self) -> Vec<Arc<GroupHandle>> {
        self.groups.lock().values().cloned().collect()
    }
}

impl Services {
    fn now(&self) -> Now {
        Now {
            ms: millis(self.started.elapsed()),
            unix_ms: now_ms(),
            random: rand::random(),
        }
    }
}

struct StopOnDrop(Control);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.handles().iter().for_each(|handle| handle.stop());
    }
}
