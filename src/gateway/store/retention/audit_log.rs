//! Deletes expired audit entries, and evicts entries if the log is full.

use std::{error::Error, time::Duration};

use strum::IntoEnumIterator;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tracing::warn;

use super::purge;
use crate::{
    Result, Store,
    audit_writer::{AuditDropReason, count_dropped_entries},
    repository::BATCH_PAUSE,
    retention::{PurgeRecord, clock::read_retention_time},
};

const CLEANUP_INTERVAL: Duration = Duration::from_secs(3_600);
/// Maximum number of entries that are not administrative. They take up about half a gigabyte.
const MAX_ENTRIES: u64 = 2_000_000;

/// Deletes entries older than `retention` every hour. Runs until it is dropped.
pub async fn enforce_retention(store: Store, retention: Duration) {
    // Initialize the counters. Prometheus cannot compute a rate from a counter's first sample.
    AuditDropReason::iter().for_each(|reason| count_dropped_entries(reason, 0));

    let mut ticks = interval(CLEANUP_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        match delete_expired_and_evict(&store, retention, MAX_ENTRIES).await {
            Ok(0) => {}
            Ok(evicted) => warn!(
                entries = evicted,
                limit = MAX_ENTRIES,
                "evicted the oldest entries of the most active sources because the audit log is full"
            ),
            Err(error) => warn!(
                error = &error as &dyn Error,
                "failed to delete expired audit log entries"
            ),
        }
    }
}

/// Deletes the audit entries that are older than `retention`.
pub(crate) async fn purge_audit_log(store: &Store, retention: Duration) -> Result<()> {
    let now_s = read_retention_time(store).await?.trusted_s;
    let before_ms = now_s.saturating_sub(retention.as_secs()) * 1_000;

    purge(
        store,
        "old audit log entries",
        PurgeRecord::LogAndAudit,
        |store| async move { store.audit_log().delete_expired(before_ms).await },
    )
    .await
}

/// Deletes expired entries, then evicts any above the limit. Returns the number evicted.
async fn delete_expired_and_evict(
    store: &Store,
    retention: Duration,
    max_entries: u64,
) -> Result<u64> {
    purge_audit_log(store, retention).await?;
    let mut evicted = 0;
    loop {
        let deleted = store.audit_log().evict_over_limit(max_entries).await?;
        if deleted == 0 {
            return Ok(evicted);
        }
        count_dropped_entries(AuditDropReason::Evicted, deleted);
        evicted += deleted;
        sleep(BATCH_PAUSE).await;
    }
}
