//! Deletes the records that traffic leaves behind, so that their number levels off.

use std::{error::Error, time::Duration};

use tokio::time::sleep;
use tracing::info;
use warren_net::sampled;

use crate::{
    Result, Store,
    audit_writer::{AuditRecorder, new_entry},
    repository::{BATCH_PAUSE, DELETE_BATCH_SIZE, daily_usage::SECONDS_PER_DAY},
    retention::clock::read_retention_time,
};

pub mod audit_log;
pub mod clock;

const INTERVAL: Duration = Duration::from_secs(60);
/// How long an expired caller is kept, so that its client learns why its token fails. In seconds.
const CALLER_RETENTION_S: u64 = 86_400;
const LEASE_RETENTION_S: u64 = 60;
/// How long a revocation outlives its credential, for gateways whose clocks are behind.
const REVOCATION_RETENTION_S: u64 = 300;
const LEASE_AUDIT_RETENTION_S: u64 = 7 * 86_400;
/// A lease has two entries.
const MAX_LEASE_AUDIT_ENTRIES: u64 = 1_000_000;

/// Where a purge is recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PurgeRecord {
    /// For records that expire all the time, and would flood the audit log.
    Log,
    LogAndAudit,
}

/// Logs that `count` records were deleted because of their age, unless there were none.
pub fn log_purge(records: &str, count: u64) {
    if count > 0 {
        info!(records, count, "purged records");
    }
}

/// Never returns.
pub(crate) async fn enforce_traffic_retention(store: &Store) {
    loop {
        sleep(INTERVAL).await;
        if let Err(error) = Box::pin(purge_expired(store)).await {
            sampled!(
                warn,
                error = &error as &dyn Error,
                "failed to delete expired records, retrying"
            );
        }
    }
}

pub(crate) async fn purge_expired(store: &Store) -> Result<()> {
    let now_s = read_retention_time(store).await?.trusted_s;
    store.restores().forget_ended_doubt(now_s).await?;
    delete_expired_traffic(store, now_s).await
}

pub(crate) async fn delete_expired_traffic(store: &Store, now_s: u64) -> Result<()> {
    use PurgeRecord::{Log, LogAndAudit};

    let revocations_s = now_s.saturating_sub(REVOCATION_RETENTION_S);
    store.revocations().journal().forget_expired(revocations_s);

    let leases_s = now_s.saturating_sub(LEASE_RETENTION_S);
    purge(store, "expired leases", Log, |store| async move {
        store.callers().delete_expired(0, leases_s).await
    })
    .await?;

    let callers_s = now_s.saturating_sub(CALLER_RETENTION_S);
    purge(store, "expired callers", LogAndAudit, |store| async move {
        store.callers().delete_expired(callers_s, callers_s).await
    })
    .await?;

    purge(store, "expired revocations", Log, |store| async move {
        store.revocations().delete_expired(revocations_s).await
    })
    .await?;

    purge(store, "expired idempotency keys", Log, |store| async move {
        store.idempotency_keys().delete_expired(now_s * 1_000).await
    })
    .await?;

    purge(store, "expired console sessions", Log, |store| async move {
        store.console_sessions().delete_expired(now_s).await
    })
    .await?;

    purge(
        store,
        "old usage records",
        LogAndAudit,
        |store| async move {
            store
                .daily_usage()
                .delete_expired(now_s / SECONDS_PER_DAY)
                .await
        },
    )
    .await?;

    let entries_ms = now_s.saturating_sub(LEASE_AUDIT_RETENTION_S) * 1_000;
    purge(
        store,
        "old audit log entries of leases",
        Log,
        |store| async move { store.audit_log().delete_old_leases(entries_ms).await },
    )
    .await?;
    store
        .audit_log()
        .evict_leases(MAX_LEASE_AUDIT_ENTRIES)
        .await
        .map(drop)
}

/// Runs `delete_batch` until a batch is not full. Logs the total, also after an error.
pub(crate) async fn purge<F: Future<Output = Result<u64>>>(
    store: &Store,
    records: &str,
    record: PurgeRecord,
    delete_batch: impl Fn(Store) -> F,
) -> Result<()> {
    let mut total = 0;
    let result = loop {
        let deleted = match record {
            PurgeRecord::Log => delete_batch(store.clone()).await,
            PurgeRecord::LogAndAudit => {
                let entry = new_entry("gateway", "retention.purge", records, "ok");
                let recorder = AuditRecorder::counting_rows(entry);
                delete_batch(store.recorded_by(&recorder)).await
            }
        };
        match deleted {
            Ok(count) => {
                total += count;
                if count != DELETE_BATCH_SIZE {
                    break Ok(());
                }
            }
            Err(error) => break Err(error),
        }
        sleep(BATCH_PAUSE).await;
    };

    log_purge(records, total);
    result
}
