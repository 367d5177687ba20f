//! Follows the store's table of dedicated ports, and closes the ports of callers that expire.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, Instant},
};

use tokio::time::{sleep, timeout};
use warren_net::sampled;
use warren_store::{PortHolder, PortRecord, clock::now_s, with_cached_reads};

use super::{DedicatedState, report_store_error};
use crate::{
    ingress::{Ingress, IngressInner, port_allocator::PortUse},
    metrics,
};

/// Interval between reads of the store, and between checks for expired callers, while any port is
/// leased.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between releases of the ports that have closed because their callers expired.
const RELEASE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between reads of the whole table, which find changes that a database failover has
/// undone.
const FULL_READ_INTERVAL: Duration = Duration::from_secs(60);
/// The listeners close when the store has not been read for this long, so that clients try another
/// gateway.
const STORE_OUTAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an expired caller stays in the store, in seconds. There can be one for every execution.
const EXPIRED_RETENTION_S: u64 = 60;
const PURGE_INTERVAL: Duration = Duration::from_secs(30);

/// The latest change that was read. The default stands for the start of the table.
#[derive(Debug, Clone, Copy, Default)]
struct PortCursor {
    version: u64,
    port: u16,
}

impl Ingress {
    /// Opens the dedicated ports that are in the store. If that fails,
    /// [`Self::run_dedicated_ports`] does it later.
    pub async fn load_dedicated_ports(&self) {
        self.inner.read_ports(PortCursor::default()).await;
    }

    /// Opens and closes dedicated ports as their callers change. Never returns, because sessions
    /// must also end while the gateway drains.
    pub async fn run_dedicated_ports(self) {
        let inner = &self.inner;
        inner
            .dispatcher
            .peers()
            .port_sync()
            .set_table(Arc::<IngressInner>::downgrade(inner));
        tokio::join!(
            inner.follow_port_changes(),
            inner.close_invalid_ports(),
            inner.release_expired_ports(),
            inner.check_leases_during_outages(),
            inner.mark_activity_periodically()
        );
    }
}

impl IngressInner {
    async fn follow_port_changes(self: &Arc<Self>) {
        let mut cursor = PortCursor::default();
        let mut read_fully_at = Instant::now();
        loop {
            if read_fully_at.elapsed() >= FULL_READ_INTERVAL {
                cursor = PortCursor::default();
                read_fully_at = Instant::now();
            }
            match self.read_ports(cursor).await {
                Some(latest) => {
                    cursor = latest;
                    let _ = timeout(
                        self.port_poll_interval(),
                        self.dispatcher.peers().port_sync().requested(),
                    )
                    .await;
                }
                None => {
                    // The database that comes back may be a restored one.
                    cursor = PortCursor::default();
                    sleep(POLL_INTERVAL).await;
                }
            }
        }
    }

    /// Applies the changes since `cursor`. Returns the new cursor, or `None` if the whole table has
    /// to be read.
    async fn read_ports(self: &Arc<Self>, cursor: PortCursor) -> Option<PortCursor> {
        let started = Instant::now();
        let known = self
            .dedicated
            .state
            .lock()
            .versions
            .values()
            .copied()
            .max()
            .unwrap_or_default();
        let read = Box::pin(async {
            self.load_suspension().await?;
            self.store
                .dedicated_ports()
                .changes_since(cursor.version)
                .await
        });
        // Only a store that no other gateway changes is as good as its local copy.
        let changes = if self.store.is_shared() {
            read.await
        } else {
            with_cached_reads(read).await
        };
        let changes = changes.inspect_err(report_store_error).ok()?;
        // The cursor's own port is listed again, unless the database has gone back in time.
        if cursor.version > 0
            && changes
                .records
                .iter()
                .all(|record| record.port.port != cursor.port)
        {
            return None;
        }
        let latest = changes.records.last().map(|last| PortCursor {
            version: last.version,
            port: last.port.port,
        });
        let mut state = self.dedicated.state.lock();
        state.allocator.now_s = changes.now_s.unwrap_or_else(now_s);
        match cursor.version {
            0 => state.replace_all(&changes.records, known),
            _ => changes
                .records
                .iter()
                .for_each(|record| state.apply(record)),
        }
        self.bind_leased_ports(&mut state);
        self.dispatcher.peers().port_sync().record_read(started);
        Some(latest.unwrap_or_default())
    }

    /// Closes the ports of expired callers without waiting for the store, and all listeners during
    /// an outage.
    async fn close_invalid_ports(&self) {
        loop {
            sleep(POLL_INTERVAL).await;
            let now_s = now_s();
            let mut unavailable = 0;
            let mut state = self.dedicated.state.lock();
            let is_fresh = self.is_port_table_fresh(STORE_OUTAGE_TIMEOUT);
            for leased in state.leased.values_mut() {
                let is_valid = leased.lease.is_valid(now_s);
                if !is_valid {
                    leased.lease.close();
                }
                if !is_valid || !is_fresh {
                    leased.listening = None;
                }
                unavailable += usize::from(is_valid && leased.listening.is_none());
            }
            for (label, count) in state
                .allocator
                .counts()
                .into_iter()
                .chain([("unavailable", unavailable)])
            {
                metrics::set_dedicated_ports(label, count);
            }
        }
    }

    async fn release_expired_ports(&self) {
        let mut purged_at = Instant::now();
        loop {
            sleep(RELEASE_INTERVAL).await;
            let is_due = {
                let state = self.dedicated.state.lock();
                state
                    .leased
                    .values()
                    .any(|leased| leased.lease.credential.has_ended())
                    || !state.versions.is_empty() && purged_at.elapsed() >= PURGE_INTERVAL
            };
            if is_due {
                purged_at = Instant::now();
                if let Err(error) = self
                    .store
                    .dedicated_ports()
                    .release_expired(EXPIRED_RETENTION_S)
                    .await
                {
                    report_store_error(&error);
                }
            }
        }
    }

    fn port_poll_interval(&self) -> Duration {
        if self.dedicated.state.lock().leased.is_empty() {
            IDLE_POLL_INTERVAL
        } else {
            POLL_INTERVAL
        }
    }
}

impl DedicatedState {
    /// Applies the whole table. `known` is the latest version that was known before the read began.
    ///
    /// An earlier lease that the table lacks was lost in a restore or failover of the database. Its
    /// client may still connect, so the port is quarantined, and never goes back to the caller that
    /// had it before.
    pub(super) fn replace_all(&mut self, records: &[PortRecord], known: u64) {
        records.iter().for_each(|record| self.apply(record));
        let held = records.iter().filter_map(|record| match &record.holder {
            PortHolder::Caller(caller) => Some((record.port.port, caller.token_hash)),
            PortHolder::Released { .. } => None,
        });
        let held: BTreeSet<_> = held.collect();
        let lost = self.leased.extract_if(.., |port, leased| {
            self.versions.get(port) <= Some(&known)
                && !held.contains(&(*port, leased.lease.token_hash()))
        });
        for (port, leased) in lost.collect::<Vec<_>>() {
            self.set_use(
                port,
                PortUse::Retired {
                    owner: leased.owner.clone(),
                    at_s: self.allocator.now_s,
                },
            );
            sampled!(
                warn,
                caller = &*leased.lease.credential.principal().name,
                "closing a dedicated port that the store has lost"
            );
        }
    }
}
