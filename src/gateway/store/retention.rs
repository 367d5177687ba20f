//! Deletes the records that traffic leaves behind, so that their number levels off.

use std::{error::Error, time::Duration};

use tokio::time::sleep;
use warren_net::sampled;

use crate::{Result, Store, clock::now_s};

/// Number of rows deleted per statement, which keeps other writers waiting only for milliseconds.
pub(crate) const DELETE_BATCH_SIZE: u64 = 1_000;
const INTERVAL: Duration = Duration::from_secs(60);
pub(crate) const BATCH_PAUSE: Duration = Duration::from_millis(50);
/// How long an expired caller is kept, so that its client learns why its token fails. In seconds.
const CALLER_RETENTION_S: u64 = 86_400;
const LEASE_RETENTION_S: u64 = 60;
/// How long a revocation outlives its credential, for gateways whose clocks are behind.
const REVOCATION_RETENTION_S: u64 = 300;
const LEASE_AUDIT_RETENTION_S: u64 = 7 * 86_400;
/// A lease has two entries.
const MAX_LEASE_AUDIT_ENTRIES: u64 = 1_000_000;

impl Store {
    /// Never returns.
    pub(crate) async fn enforce_traffic_retention(&self) {
        loop {
            sleep(INTERVAL).await;
            if let Err(error) = self.delete_expired_traffic(now_s()).await {
                sampled!(
                    warn,
                    error = &error as &dyn Error,
                    "failed to delete expired records, retrying"
                );
            }
        }
    }

    pub(crate) async fn delete_expired_traffic(&self, now_s: u64) -> Result<()> {
        let before = |retention_s| now_s.saturating_sub(retention_s);
        self.revocations()
            .journal()
            .forget_expired(before(REVOCATION_RETENTION_S));
        loop {
            let audit_before_ms = before(LEASE_AUDIT_RETENTION_S) * 1_000;
            let deleted = [
                self.callers()
                    .delete_expired(before(CALLER_RETENTION_S), before(LEASE_RETENTION_S))
                    .await?,
                self.revocations()
                    .delete_expired(before(REVOCATION_RETENTION_S))
                    .await?,
                self.idempotency_keys()
                    .delete_expired(now_s * 1_000)
                    .await?,
                self.audit_log().delete_old_leases(audit_before_ms).await?,
            ];
            if !deleted.contains(&DELETE_BATCH_SIZE) {
                break;
            }
            sleep(BATCH_PAUSE).await;
        }
        self.audit_log()
            .evict_leases(MAX_LEASE_AUDIT_ENTRIES)
            .await
            .map(drop)
    }
}
