//! What each tenant uses of its quotas.

use warren_core::{id::Tenant, limits::quota::Quota};

use super::UsageRepository;
use crate::{
    Result,
    db::quota_check::{measure, with_account},
};

impl UsageRepository<'_> {
    /// Returns how much of a quota the tenant uses, or 0 if the quota is not about stored data.
    pub async fn measure(self, tenant: Tenant, quota: Quota) -> Result<u64> {
        measure(self.db, tenant, quota).await
    }

    /// Makes each later transaction of the current request fail with
    /// [`QuotaExceeded`](crate::StoreError::QuotaExceeded) if it takes its tenant beyond `limit`.
    /// Has no effect outside `with_tenant_account`.
    pub fn enforce(self, quota: Quota, limit: u64) {
        with_account(|account| account.limits.borrow_mut().insert(quota, limit));
    }
}
