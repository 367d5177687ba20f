//! What each tenant uses of its quotas.

use warren_core::{id::Tenant, limits::quota::Quota};

use super::UsageRepository;
use crate::{Result, db::quota_check::measure};

impl UsageRepository<'_> {
    /// Returns how much of a quota the tenant uses, or 0 if the quota is not about stored data.
    pub async fn measure(self, tenant: Tenant, quota: Quota) -> Result<u64> {
        measure(self.db, tenant, quota).await
    }

    /// Makes each later transaction of this handle fail with
    /// [`QuotaExceeded`](crate::StoreError::QuotaExceeded) if it takes its tenant beyond `limit`.
    /// Has no effect unless the handle is from [`Store::charged_to`](crate::Store::charged_to).
    pub fn enforce(self, quota: Quota, limit: u64) {
        if let Some(account) = &self.db.context.account {
            account.enforce(quota, limit);
        }
    }
}
