//! Bookkeeping for a pool of preconnected sessions, sized by recent misses.
//!
//! Each miss adds a worker. A worker keeps one session in the pool and replaces it when it is taken.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use tokio::sync::{oneshot, watch};
use warren_core::id::{GroupId, Name};

use crate::sessions::ResourceKey;

/// How long the pool keeps one session ready for a key after the last login with that key.
const KEEP_WARM: Duration = Duration::from_secs(30);
/// Maximum number of workers for all keys together.
const MAX_WORKERS: usize = 256;

/// Identifies sessions that are interchangeable.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PoolKey {
    pub(super) group: GroupId,
    pub(super) resource: Name,
    pub(super) caller: Arc<str>,
    pub(super) preface: Bytes,
}

pub(super) struct PreconnectPool<T> {
    subpools: BTreeMap<PoolKey, Subpool<T>>,
    workers: usize,
    max_workers_per_key: usize,
}

/// The sessions and workers of one key.
struct Subpool<T> {
    ready: Vec<ReadySession<T>>,
    workers: usize,
    last_request: Instant,
    /// Set to true to stop the workers. Each worker holds a receiver until it has stopped.
    stop: watch::Sender<bool>,
}

struct ReadySession<T> {
    session: T,
    /// Notifies the worker that its session was taken.
    on_taken: oneshot::Sender<()>,
}

impl<T> PreconnectPool<T> {
    /// Creates an empty pool. A limit of 0 disables preconnecting.
    pub(super) const fn new(max_workers_per_key: usize) -> Self {
        Self { subpools: BTreeMap::new(), workers: 0, max_workers_per_key }
    }

    pub(super) fn take(&mut self, key: &PoolKey) -> Option<T> {
        let ReadySession { session, on_taken } = self.subpools.get_mut(key)?.ready.pop()?;
        // This fails only if the worker has stopped.
        let _ = on_taken.send(());
        Some(session)
    }

    /// Records that a login requested a session, and whether one was ready (`was_hit`). If another worker
    /// must be started, returns that worker's stop signal.
    pub(super) fn record_request(
        &mut self,
        key: &PoolKey,
        was_hit: bool,
        now: Instant,
    ) -> Option<watch::Receiver<bool>> {
        let new =
            || Subpool { ready: Vec::new(), workers: 0, last_request: now, stop: watch::Sender::new(false) };
        let subpool = self.subpools.entry(key.clone()).or_insert_with(new);
        subpool.last_request = now;
        let has_capacity = subpool.workers < self.max_workers_per_key && self.workers < MAX_WORKERS;
        let adds_worker = !was_hit && !*subpool.stop.borrow() && has_capacity;
        subpool.workers += usize::from(adds_worker);
        self.workers += usize::from(adds_worker);
        let stop = adds_worker.then(|| subpool.stop.subscribe());
        if subpool.workers == 0 {
            self.subpools.remove(key);
        }
        stop
    }

    /// Adds a worker's session. The receiver resolves when the session is taken.
    pub(super) fn put(&mut self, key: &PoolKey, session: T) -> oneshot::Receiver<()> {
        let (on_taken, receiver) = oneshot::channel();
        if let Some(subpool) = self.subpools.get_mut(key) {
            subpool.ready.push(ReadySession { session, on_taken });
        }
        receiver
    }

    /// Removes and returns a worker's unused session, or returns `None` if a caller has already taken it.
    /// `receiver` is the one that [`Self::put`] returned for the session.
    pub(super) fn remove_unused_session(
        &mut self,
        key: &PoolKey,
        receiver: &mut oneshot::Receiver<()>,
    ) -> Option<T> {
        receiver.close();
        let ready = &mut self.subpools.get_mut(key)?.ready;
        let index = ready.iter().position(|ready| ready.on_taken.is_closed())?;
        Some(ready.remove(index).session)
    }

    /// Returns whether the resource has a worker, even one whose session is not ready yet.
    pub(super) fn has_workers(&self, resource_key: &ResourceKey) -> bool {
        self.subpools_of(resource_key).next().is_some()
    }

    /// Signals all workers of a resource to stop. They have stopped when the returned senders are closed.
    pub(super) fn stop_workers(&self, resource_key: &ResourceKey) -> Vec<watch::Sender<bool>> {
        let signals: Vec<_> = self.subpools_of(resource_key).map(|subpool| subpool.stop.clone()).collect();
        signals.iter().for_each(|signal| signal.send_modify(|stop| *stop = true));
        signals
    }

    /// Returns whether a worker should keep running after its session expired unused, and unregisters it if
    /// not. Only the last worker for a key keeps running, until [`KEEP_WARM`] after the key's last login.
    pub(super) fn retain_idle_worker(&mut self, key: &PoolKey, now: Instant) -> bool {
        let Some(subpool) = self.subpools.get(key) else { return false };
        let is_retained = subpool.workers == 1 && now.duration_since(subpool.last_request) < KEEP_WARM;
        if !is_retained {
            self.remove_worker(key);
        }
        is_retained
    }

    pub(super) fn remove_worker(&mut self, key: &PoolKey) {
        let Some(subpool) = self.subpools.get_mut(key) else { return };
        subpool.workers -= 1;
        self.workers -= 1;
        if subpool.workers == 0 {
            self.subpools.remove(key);
        }
    }

    fn subpools_of(&self, resource_key: &ResourceKey) -> impl Iterator<Item = &Subpool<T>> {
        let ResourceKey { group, resource } = resource_key.clone();
        self.subpools
            .range(PoolKey { group, resource, caller: Arc::default(), preface: Bytes::new() }..)
            .take_while(|(key, _)| key.group == resource_key.group && key.resource == resource_key.resource)
            .map(|(_, subpool)| subpool)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shop() -> ResourceKey {
        ResourceKey { group: GroupId::from_random(1), resource: "shop".parse().unwrap() }
    }

    fn key() -> PoolKey {
        PoolKey {
            group: shop().group,
            resource: shop().resource,
            caller: "etl".into(),
            preface: Bytes::new(),
        }
    }

    #[test]
    fn pool_grows_with_misses_and_shrinks_when_idle() {
        let (mut disabled, key, now) = (PreconnectPool::<u8>::new(0), key(), Instant::now());
        assert!(disabled.record_request(&key, false, now).is_none() && disabled.subpools.is_empty());
        let mut pool = PreconnectPool::<u8>::new(8);
        let started = (0..20).filter_map(|_| pool.record_request(&key, false, now)).count();
        assert_eq!(started, 8);
        assert!(pool.record_request(&key, true, now).is_none());
        for _ in 1..8 {
            assert!(!pool.retain_idle_worker(&key, now));
        }
        assert!(pool.retain_idle_worker(&key, now + KEEP_WARM / 2), "the last worker stays");
        assert!(!pool.retain_idle_worker(&key, now + KEEP_WARM));
        assert!(pool.subpools.is_empty() && pool.workers == 0);
    }

    #[test]
    fn session_is_either_taken_or_withdrawn() {
        let (mut pool, key, now) = (PreconnectPool::new(8), key(), Instant::now());
        (0..3).for_each(|_| assert!(pool.record_request(&key, false, now).is_some()));
        let [mut first, mut second, mut third] = [1, 2, 3].map(|session| pool.put(&key, session));
        assert_eq!(pool.remove_unused_session(&key, &mut first), Some(1));
        assert_eq!(pool.take(&key), Some(3));
        assert_eq!(pool.remove_unused_session(&key, &mut third), None);
        assert_eq!(third.try_recv(), Ok(()), "the worker is notified");
        assert_eq!(pool.remove_unused_session(&key, &mut second), Some(2));
        assert_eq!(pool.take(&key), None);
    }

    #[test]
    fn stop_signal_reaches_workers_without_a_ready_session() {
        let (mut pool, key, now) = (PreconnectPool::<u8>::new(8), key(), Instant::now());
        let other_key = PoolKey { resource: "shop-2".parse().unwrap(), ..key.clone() };
        let [stop, other_stop] = [&key, &other_key].map(|key| pool.record_request(key, false, now).unwrap());
        assert_eq!(pool.stop_workers(&shop()).len(), 1);
        assert!(*stop.borrow() && !*other_stop.borrow());
        assert!(pool.record_request(&key, false, now).is_none() && pool.has_workers(&shop()));
        pool.remove_worker(&key);
        assert!(!pool.has_workers(&shop()) && pool.record_request(&key, false, now).is_some());
    }
}
