//! What statements do during an outage of the database: fail at once, or read the local copy.

use std::{
    cell::Cell,
    error::Error,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use parking_lot::Mutex;
use tracing::debug;

use super::{DbRow, Replica, Statement};
use crate::clock::now_s;

tokio::task_local! {
    /// Whether the local copy has answered a read.
    static CACHED_READS: Cell<bool>;
}

/// Runs `future` with permission to read from the gateway's local copy of the store while the
/// database is unavailable.
///
/// The copy may lack the latest changes. Use it to admit agents and callers and to show state,
/// never to decide on a change. The permission does not extend to tasks that `future` spawns.
pub fn with_cached_reads<F: Future>(future: F) -> impl Future<Output = F::Output> {
    CACHED_READS.scope(Cell::new(false), future)
}

/// Returns whether the local copy has answered any read within the current [`with_cached_reads`].
pub fn has_read_local_copy() -> bool {
    CACHED_READS.try_with(Cell::get).unwrap_or_default()
}

/// What the [`StoreMonitor`](crate::StoreMonitor) has prepared for an outage.
#[derive(Debug, Default)]
pub(crate) struct OutageFallback {
    is_down: AtomicBool,
    is_stalled: AtomicBool,
    replica: Mutex<Option<Arc<Replica>>>,
    is_replica_outdated: AtomicBool,
}

impl OutageFallback {
    /// While the database is marked as down, statements fail at once instead of waiting for a
    /// timeout.
    pub(crate) fn set_down(&self, is_down: bool) {
        self.is_down.store(is_down, Relaxed);
    }

    pub(crate) fn is_down(&self) -> bool {
        self.is_down.load(Relaxed)
    }

    /// While the database is marked as stalled, writes fail at once.
    pub(crate) fn set_stalled(&self, is_stalled: bool) {
        self.is_stalled.store(is_stalled, Relaxed);
    }

    pub(crate) fn set_replica(&self, replica: Option<Replica>) {
        let previous = std::mem::replace(&mut *self.replica.lock(), replica.map(Arc::new));
        drop(previous);
    }

    pub(crate) fn set_replica_outdated(&self, is_outdated: bool) {
        self.is_replica_outdated.store(is_outdated, Relaxed);
    }

    pub(crate) fn is_replica_outdated(&self) -> bool {
        self.is_replica_outdated.load(Relaxed)
    }

    /// Returns the replica, unless it has expired or is known to lack changes.
    pub(crate) fn usable_replica(&self) -> Option<Arc<Replica>> {
        let replica = self.replica.lock().clone()?;
        (!self.is_replica_outdated() && now_s() < replica.expires_s).then_some(replica)
    }

    pub(crate) fn has_replica(&self) -> bool {
        self.replica.lock().is_some()
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.is_stalled.load(Relaxed)
    }

    /// Runs a query on the replica. Returns `None` outside [`with_cached_reads`], or if the replica
    /// cannot answer it.
    pub(super) async fn read(&self, statement: &Statement) -> Option<Vec<DbRow>> {
        let replica = self.usable_replica()?;
        CACHED_READS.try_with(|has_read| has_read.set(true)).ok()?;
        match replica.fetch_rows(statement).await {
            Ok(rows) => Some(rows),
            Err(error) => {
                let operation = statement.operation();
                let error = &error as &dyn Error;
                debug!(
                    operation,
                    error, "failed to read the local copy of the store"
                );
                None
            }
        }
    }
}
