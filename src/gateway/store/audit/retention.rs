//! Deletes expired audit entries, and evicts entries if the log is full.

use std::{error::Error, time::Duration};

use tokio::time::{MissedTickBehavior, interval, sleep};
use tracing::warn;

use crate::{
    Result, Store,
    audit::{AuditLost, audit_lost},
    clock::now_ms,
};

const LOOK_EVERY: Duration = Duration::from_secs(3_600);
/// Pause between two batches, which lets other writers proceed.
const PAUSE: Duration = Duration::from_millis(50);
/// About half a gigabyte.
const ENTRIES_MAX: u64 = 2_000_000;

/// Deletes entries older than `retention` every hour. Runs until it is dropped.
pub async fn keep(store: Store, lifetime: Duration) {
    // Initialize the counters. Prometheus cannot compute a rate from a counter's first sample.
    AuditLost::ALL.into_iter().for_each(|reason| audit_lost(reason, 0));
    let mut looks = interval(LOOK_EVERY);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        looks.tick().await;
        let lifetime_ms = u64::try_from(lifetime.as_millis()).unwrap_or(u64::MAX);
        match trim(&store, now_ms().saturating_sub(lifetime_ms), ENTRIES_MAX).await {
            Ok(0) => {}
            Ok(lost) => warn!(
                entries = lost,
                limit = ENTRIES_MAX,
                "evicted the oldest entries of the most active sources because the audit log is full"
            ),
            Err(error) => warn!(error = &error as &dyn Error, "failed to delete expired audit log entries"),
        }
    }
}

/// Deletes expired entries, then evicts any above the limit. Returns the number evicted.
async fn trim(store: &Store, before_ms: u64, entries_max: u64) -> Result<u64> {
    while store.audit_log().delete_expired(before_ms).await? > 0 {
        sleep(PAUSE).await;
    }
    let mut lost = 0;
    loop {
        let deleted = store.audit_log().evict(entries_max).await?;
        if deleted == 0 {
            return Ok(lost);
        }
        audit_lost(AuditLost::Crowded, deleted);
        lost += deleted;
        sleep(PAUSE).await;
    }
}
