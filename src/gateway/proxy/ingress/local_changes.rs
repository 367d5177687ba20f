//! Tracks the listeners that this gateway closes or moves, so that a read of the store that overlaps such a
//! change does not undo it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::ResourceKey;

/// How long a finished change is remembered. Longer than any read of the store can take.
const RETENTION: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct LocalChanges(Mutex<BTreeMap<ResourceKey, ListenerChanges>>);

#[derive(Debug)]
struct ListenerChanges {
    in_progress: usize,
    last_finished: Instant,
}

/// Marks a listener as changing until it is dropped.
#[derive(Debug)]
pub(super) struct ChangeGuard<'a> {
    changes: &'a LocalChanges,
    key: ResourceKey,
}

impl LocalChanges {
    /// Call this before changing the listener, and keep the guard until both memory and the store are changed.
    pub(super) fn begin(&self, key: &ResourceKey) -> ChangeGuard<'_> {
        let mut all = self.0.lock();
        all.retain(|_, changes| changes.in_progress > 0 || changes.last_finished.elapsed() < RETENTION);
        let unchanged = ListenerChanges { in_progress: 0, last_finished: Instant::now() };
        all.entry(key.clone()).or_insert(unchanged).in_progress += 1;
        ChangeGuard { changes: self, key: key.clone() }
    }

    /// Calls `apply` with the listeners that were changing at any time since `since`. No change begins meanwhile.
    pub(super) fn with_changed_since<T>(
        &self,
        since: Instant,
        apply: impl FnOnce(&BTreeSet<ResourceKey>) -> T,
    ) -> T {
        let all = self.0.lock();
        let changed =
            all.iter().filter(|(_, changes)| changes.in_progress > 0 || changes.last_finished >= since);
        apply(&changed.map(|(key, _)| key.clone()).collect())
    }
}

impl Drop for ChangeGuard<'_> {
    fn drop(&mut self) {
        if let Some(changes) = self.changes.0.lock().get_mut(&self.key) {
            changes.in_progress -= 1;
            changes.last_finished = Instant::now();
        }
    }
}
