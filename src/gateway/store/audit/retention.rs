//! Deletes old audit entries. If far too many are left, the source with the most loses its oldest first.

use std::{error::Error, time::Duration};

use tokio::time::{MissedTickBehavior, interval, sleep};
use tracing::warn;

use crate::{
    Result, Store,
    audit::{AuditLost, audit_lost},
    clock::now_ms,
};

const LOOK_EVERY: Duration = Duration::from_secs(3_600);
/// A pause between two steps, so that writers get their turn.
const PAUSE: Duration = Duration::from_millis(50);
/// About half a gigabyte.
const ENTRIES_MAX: u64 = 2_000_000;

/// Never returns.
pub async fn keep(store: Store, lifetime: Duration) {
    // A counter that first appears with a loss hides that loss from every rate: start it at 0.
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

/// Deletes entries that are too old, then surplus ones; returns the number of surplus ones.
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
