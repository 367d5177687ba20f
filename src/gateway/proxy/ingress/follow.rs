//! Syncs the local listeners with the addresses in the shared store.

use std::{
    collections::BTreeMap,
    error::Error,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::{sync::watch, time::sleep};
use tracing::{info, warn};
use warren_store::ListenerRecord;

use super::{Entry, IngressError, Shared, Wanted, bind};

/// How long an agent may still report a resource after a peer gateway has removed its listener.
const LET_GO_FOR: Duration = Duration::from_secs(10);

impl Shared {
    pub(super) fn follow(self: &Arc<Self>, kept: Vec<ListenerRecord>) -> bool {
        let kept: BTreeMap<Wanted, SocketAddr> = kept
            .into_iter()
            .map(|record| {
                (Wanted { group: record.group, resource: record.resource }, record.at.on(self.host))
            })
            .collect();
        let (gone, passed_over) = {
            let mut entries = self.entries.lock();
            let stale = entries.iter().filter(|(key, entry)| match kept.get(key) {
                // A listener that was saved after the store was read is missing from the list, but must stay
                // open.
                None => entry.seen_in_store,
                Some(address) => entry.address != Some(*address),
            });
            let (held, free): (Vec<_>, Vec<_>) = stale.partition(|(_, entry)| entry.reserved);
            let (gone, passed_over): (Vec<Wanted>, _) =
                (free.into_iter().map(|(key, _)| key.clone()).collect(), !held.is_empty());
            for (key, entry) in entries.iter_mut().filter(|(_, entry)| !entry.reserved) {
                entry.seen_in_store = kept.contains_key(key);
            }
            (gone, passed_over)
        };
        for key in &gone {
            self.clone().let_go(key);
        }
        for (key, address) in kept {
            if !self.entries.lock().contains_key(&key) && !self.stop.is_cancelled() {
                self.clone().restore(key, address);
            }
        }
        !passed_over
    }

    /// Closes a listener that a peer gateway has removed or moved.
    fn let_go(&self, key: &Wanted) {
        let Some(entry) = self.entries.lock().remove(key) else { return };
        entry.stop.cancel();
        self.rest(key, &entry);
        let (now, mut let_go) = (Instant::now(), self.let_go.lock());
        let_go.retain(|_, at| now.duration_since(*at) < LET_GO_FOR);
        let_go.insert(key.clone(), now);
        info!(group = %key.group, resource = %key.resource, "a peer gateway removed the resource's listener");
    }

    pub(super) fn is_let_go(&self, key: &Wanted) -> bool {
        self.let_go.lock().get(key).is_some_and(|at| at.elapsed() < LET_GO_FOR)
    }

    fn restore(self: Arc<Self>, key: Wanted, address: SocketAddr) {
        let stop = self.stop.child_token();
        let waits = stop.child_token();
        let entry = Entry {
            address: Some(address),
            stop,
            waits: Some(waits.clone()),
            reserved: false,
            seen_in_store: true,
            open: watch::Sender::new(true),
        };
        self.entries.lock().insert(key.clone(), entry);
        let Err(error) = self.clone().bind_restored(&key) else { return };
        warn!(resource = %key.resource, %address, error = &error as &dyn Error, "failed to bind resource listener, retrying");
        let shared = self.clone();
        self.tasks.spawn(async move {
            let patiently = async {
                for pause in bind::pauses() {
                    sleep(pause).await;
                    if shared.clone().bind_restored(&key).is_ok() {
                        return;
                    }
                }
            };
            tokio::select! {
                () = patiently => {}
                () = waits.cancelled() => {}
            }
        });
    }

    /// Binds a resource's stored address and starts accepting. Does nothing if it is already bound or the
    /// resource is gone.
    pub(super) fn bind_restored(self: Arc<Self>, key: &Wanted) -> Result<(), IngressError> {
        let mut entries = self.entries.lock();
        let Some(entry) = entries.get_mut(key).filter(|entry| entry.waits.is_some()) else { return Ok(()) };
        let Some(address) = entry.address else { return Ok(()) };
        let listener = bind::bind_for_callers(address, self.dead_peer_timeout)?;
        if let Some(waits) = entry.waits.take() {
            waits.cancel();
        }
        let stop = entry.stop.clone();
        drop(entries);
        self.accept(key.clone(), listener, stop);
        Ok(())
    }
}
