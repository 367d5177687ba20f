//! Syncs the local listeners with the addresses in the shared store.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::time::sleep;
use tracing::{info, warn};
use warren_store::ListenerRecord;

use super::{IngressError, IngressInner, ResourceKey, ResourceListener, bind};

/// How long an agent may still report a resource after its listener has been removed.
const REMOVAL_GRACE: Duration = Duration::from_secs(10);

impl IngressInner {
    /// Applies a list whose read began at `read_started`. Returns false if any listener had to be skipped.
    pub(super) fn apply_stored_listeners(
        self: &Arc<Self>,
        stored: Vec<ListenerRecord>,
        read_started: Instant,
    ) -> bool {
        self.local_changes.with_changed_since(read_started, |changed| {
            self.apply_unchanged_listeners(stored, changed) && changed.is_empty()
        })
    }

    /// Applies `stored`, except to the `changed` listeners, for which it may be out of date.
    fn apply_unchanged_listeners(
        self: &Arc<Self>,
        stored: Vec<ListenerRecord>,
        changed: &BTreeSet<ResourceKey>,
    ) -> bool {
        let to_entry = |record: ListenerRecord| {
            (
                ResourceKey { group: record.group, resource: record.resource },
                record.address.to_local(self.host),
            )
        };
        let stored: BTreeMap<ResourceKey, SocketAddr> = stored.into_iter().map(to_entry).collect();
        let (obsolete, skipped) = {
            let mut entries = self.listeners.lock();
            let stale = entries.iter().filter(|(key, entry)| match stored.get(key) {
                _ if changed.contains(*key) => false,
                // A listener that was saved after the store was read is missing from the list, but must stay
                // open.
                None => entry.seen_in_store,
                Some(address) => entry.address != Some(*address),
            });
            let (held, free): (Vec<_>, Vec<_>) = stale.partition(|(_, entry)| entry.reserved);
            let (obsolete, skipped): (Vec<ResourceKey>, _) =
                (free.into_iter().map(|(key, _)| key.clone()).collect(), !held.is_empty());
            for (key, entry) in
                entries.iter_mut().filter(|(key, entry)| !entry.reserved && !changed.contains(*key))
            {
                entry.seen_in_store = stored.contains_key(key);
            }
            (obsolete, skipped)
        };
        for key in &obsolete {
            self.close_removed_by_peer(key);
        }
        for (key, address) in stored.into_iter().filter(|(key, _)| !changed.contains(key)) {
            if !self.listeners.lock().contains_key(&key) && !self.stop.is_cancelled() {
                self.clone().restore_listener(key, address);
            }
        }
        !skipped
    }

    /// Closes a listener that a peer gateway has removed or moved.
    fn close_removed_by_peer(&self, key: &ResourceKey) {
        let Some(entry) = self.listeners.lock().remove(key) else { return };
        entry.stop.cancel();
        self.quarantine_port(key, &entry);
        self.expect_removal(key);
        info!(group = %key.group, resource = %key.resource, "a peer gateway removed the resource's listener");
    }

    /// Keeps a resource that is about to leave its group's config from being assigned a new port.
    pub(super) fn expect_removal(&self, key: &ResourceKey) {
        let (now, mut removed) = (Instant::now(), self.being_removed.lock());
        removed.retain(|_, at| now.duration_since(*at) < REMOVAL_GRACE);
        removed.insert(key.clone(), now);
    }

    pub(super) fn is_being_removed(&self, key: &ResourceKey) -> bool {
        self.being_removed.lock().get(key).is_some_and(|at| at.elapsed() < REMOVAL_GRACE)
    }

    fn restore_listener(self: Arc<Self>, key: ResourceKey, address: SocketAddr) {
        let stop = self.stop.child_token();
        let bind_retry = stop.child_token();
        let entry = ResourceListener::new(Some(address), stop);
        let entry = ResourceListener { bind_retry: Some(bind_retry.clone()), seen_in_store: true, ..entry };
        self.listeners.lock().insert(key.clone(), entry);
        let Err(error) = self.clone().bind_stored_address(&key) else { return };
        warn!(resource = %key.resource, %address, error = &error as &dyn Error, "failed to bind resource listener, retrying");
        let inner = self.clone();
        self.tasks.spawn(async move {
            let retry = async {
                for pause in bind::retry_delays() {
                    sleep(pause).await;
                    if inner.clone().bind_stored_address(&key).is_ok() {
                        return;
                    }
                }
            };
            tokio::select! {
                () = retry => {}
                () = bind_retry.cancelled() => {}
            }
        });
    }

    /// Binds a resource's stored address and starts accepting. Does nothing if it is already bound or the
    /// resource is gone.
    pub(super) fn bind_stored_address(self: Arc<Self>, key: &ResourceKey) -> Result<(), IngressError> {
        let mut entries = self.listeners.lock();
        let Some(entry) = entries.get_mut(key).filter(|entry| entry.bind_retry.is_some()) else {
            return Ok(());
        };
        let Some(address) = entry.address else { return Ok(()) };
        let listener = bind::bind_resource_port(address, self.dead_peer_timeout)
            .inspect_err(|error| self.set_port_error(key, Some(error.describe_for_status())))?;
        if let Some(bind_retry) = entry.bind_retry.take() {
            bind_retry.cancel();
        }
        let stop = entry.stop.clone();
        drop(entries);
        self.spawn_accept_loop(key.clone(), listener, stop);
        Ok(())
    }
}
