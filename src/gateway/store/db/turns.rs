//! Makes tenants take turns at the database's connections.
//!
//! A tenant's statements wait for each other here, before they take a connection. Otherwise, those
//! that wait for their tenant's lock could hold every connection. All tenants together get only part
//! of the pool, which leaves the rest to the change feed, the probes and users with global scope.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};
use warren_core::{id::Tenant, limits::weak_map::WeakMap};

use super::ACQUIRE_TIMEOUT;

/// The connections of all tenants together. A transaction may read on a second connection, so reads
/// must never wait for writes.
const MAX_READERS: usize = 4;
const MAX_WRITERS: usize = 6;

/// What a tenant wants a connection for. Each has its own queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lane {
    Read,
    Write,
    /// A write that only removes access, and so does not wait behind the tenant's other writes.
    Removal,
}

#[derive(Debug)]
pub(super) struct Turns {
    by_tenant: Mutex<WeakMap<(Tenant, Lane), Semaphore>>,
    readers: Arc<Semaphore>,
    writers: Arc<Semaphore>,
}

/// Ends when it is dropped.
#[derive(Debug)]
pub(super) struct Turn {
    _own: OwnedSemaphorePermit,
    _shared: OwnedSemaphorePermit,
}

impl Default for Turns {
    fn default() -> Self {
        Self {
            by_tenant: Mutex::default(),
            readers: Arc::new(Semaphore::new(MAX_READERS)),
            writers: Arc::new(Semaphore::new(MAX_WRITERS)),
        }
    }
}

impl Turns {
    /// Waits behind the tenant's own statements, and then behind a few of each other tenant.
    pub(super) async fn take(&self, tenant: Tenant, lane: Lane) -> sqlx::Result<Turn> {
        let (own_permits, shared) = match lane {
            Lane::Read => (2, &self.readers),
            Lane::Write | Lane::Removal => (1, &self.writers),
        };
        let own = self
            .by_tenant
            .lock()
            .get_or_insert((tenant, lane), Semaphore::new(own_permits));

        let waiting = async {
            Some(Turn {
                _own: own.acquire_owned().await.ok()?,
                _shared: shared.clone().acquire_owned().await.ok()?,
            })
        };
        let turn = timeout(ACQUIRE_TIMEOUT, waiting).await;
        turn.ok().flatten().ok_or(sqlx::Error::PoolTimedOut)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use warren_core::id::CustomerId;

    use super::*;

    #[tokio::test]
    async fn tenant_with_many_writes_holds_up_only_its_own() {
        let [busy, quiet] = [1, 2].map(|id| Tenant::Customer(CustomerId::from_random(id)));
        let turns = Turns::default();
        let _writing = turns.take(busy, Lane::Write).await.unwrap();
        let mut waiting: Vec<_> = (0..20)
            .map(|_| turns.take(busy, Lane::Write).boxed())
            .collect();
        assert!(waiting.iter_mut().all(|turn| turn.now_or_never().is_none()));

        for (tenant, lane) in [
            (quiet, Lane::Write),
            (busy, Lane::Removal),
            (busy, Lane::Read),
        ] {
            assert!(
                turns.take(tenant, lane).now_or_never().is_some(),
                "{lane:?}"
            );
        }
    }
}
