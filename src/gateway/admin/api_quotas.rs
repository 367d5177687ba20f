//! Charges API requests and their audit entries to the user's tenant. Users with global scope are not limited.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};
use warren_core::{
    id::Tenant,
    quota::{Quota, QuotaExceeded},
};
use warren_proxy::registry::Registry;

use crate::method_table::MethodSpec;

/// A tenant that has been idle may send this many seconds' worth of requests at once.
const REQUEST_BURST_S: f64 = 10.0;
/// How long a request waits for one of its tenant's earlier requests to finish.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);
/// Requests that only remove access may use this multiple of the audit quota. Some of them can be repeated without end.
const REMOVAL_AUDIT_FACTOR: f64 = 2.0;
const DAY_S: f64 = 86_400.0;

/// Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct ApiQuotas {
    registry: Registry,
    usage: Arc<Mutex<BTreeMap<Tenant, TenantUsage>>>,
}

/// Counts a request as in progress until the last clone is dropped.
#[derive(Debug, Clone, Default)]
pub(crate) struct ApiPermit {
    _permit: Option<Arc<OwnedSemaphorePermit>>,
}

#[derive(Debug, Default)]
struct TenantUsage {
    requests: LeakyBucket,
    audit_bytes: LeakyBucket,
    /// The semaphore for concurrent requests, and the limit for which it was created.
    slots: Option<(u64, Arc<Semaphore>)>,
}

/// Recent usage, which drains at a constant rate.
#[derive(Debug, Default)]
struct LeakyBucket {
    level: f64,
    updated: Option<Instant>,
}

impl ApiQuotas {
    pub(crate) fn new(registry: Registry) -> Self {
        Self { registry, usage: Arc::default() }
    }

    /// Waits for the tenant's turn.
    ///
    /// # Errors
    ///
    /// Fails if the tenant has sent too many requests, has too many in progress for too long, or has written too much
    /// to the audit log. Requests that only remove access have a reserve beyond that quota.
    pub(crate) async fn admit(
        &self,
        tenant: Option<Tenant>,
        spec: &MethodSpec,
    ) -> Result<ApiPermit, QuotaExceeded> {
        let Some(tenant) = tenant else { return Ok(ApiPermit::default()) };
        let slots = self.count_request(tenant, spec, Instant::now())?;
        let Ok(Ok(permit)) = timeout(QUEUE_TIMEOUT, slots.acquire_owned()).await else {
            return Err(self.exceeded(tenant, Quota::ApiConcurrentRequests));
        };
        Ok(ApiPermit { _permit: Some(Arc::new(permit)) })
    }

    /// Counts an audit entry that has been written.
    pub(crate) fn charge_audit_entry(&self, tenant: Tenant, bytes: usize) {
        let per_second = self.limit(tenant, Quota::AuditBytesPerDay) / DAY_S;
        *self.usage.lock().entry(tenant).or_default().audit_bytes.drain(per_second, Instant::now()) +=
            bytes as f64;
    }

    fn count_request(
        &self,
        tenant: Tenant,
        spec: &MethodSpec,
        now: Instant,
    ) -> Result<Arc<Semaphore>, QuotaExceeded> {
        let mut all = self.usage.lock();
        let usage = all.entry(tenant).or_default();
        let per_second = self.limit(tenant, Quota::ApiRequestsPerSecond);
        let requests = usage.requests.drain(per_second, now);
        if *requests >= per_second * REQUEST_BURST_S {
            return Err(self.exceeded(tenant, Quota::ApiRequestsPerSecond));
        }
        *requests += 1.0;
        let per_day = self.limit(tenant, Quota::AuditBytesPerDay);
        let allowed = if spec.removes_access { per_day * REMOVAL_AUDIT_FACTOR } else { per_day };
        if spec.is_mutating && *usage.audit_bytes.drain(per_day / DAY_S, now) >= allowed {
            return Err(self.exceeded(tenant, Quota::AuditBytesPerDay));
        }
        let limit = self.registry.quotas().limit(tenant, Quota::ApiConcurrentRequests);
        usage.slots.take_if(|(created_for, _)| *created_for != limit);
        let permits = usize::try_from(limit).unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS);
        Ok(usage.slots.get_or_insert_with(|| (limit, Arc::new(Semaphore::new(permits)))).1.clone())
    }

    fn limit(&self, tenant: Tenant, quota: Quota) -> f64 {
        self.registry.quotas().limit(tenant, quota) as f64
    }

    fn exceeded(&self, tenant: Tenant, quota: Quota) -> QuotaExceeded {
        QuotaExceeded { quota, limit: self.registry.quotas().limit(tenant, quota) }
    }
}

impl LeakyBucket {
    /// Returns the level at `now`.
    fn drain(&mut self, per_second: f64, now: Instant) -> &mut f64 {
        let elapsed =
            self.updated.replace(now).map_or(Duration::ZERO, |at| now.saturating_duration_since(at));
        self.level = elapsed.as_secs_f64().mul_add(-per_second, self.level).max(0.0);
        &mut self.level
    }
}

#[cfg(test)]
mod tests {
    use warren_core::id::CustomerId;

    use super::*;
    use crate::method_table::find_spec;

    fn customer(number: u64) -> Tenant {
        Tenant::Customer(CustomerId::from_random(number))
    }

    #[test]
    fn request_rate_is_limited_for_each_tenant() {
        let quotas = ApiQuotas::new(Registry::default());
        let start = Instant::now();
        let spec = find_spec("Groups/List").unwrap();
        let admitted =
            |tenant, now| (0..5_000).filter(|_| quotas.count_request(tenant, spec, now).is_ok()).count();
        assert_eq!(admitted(customer(1), start), 1_000);
        assert_eq!(admitted(customer(2), start), 1_000);
        assert_eq!(admitted(customer(1), start + Duration::from_secs(1)), 100);
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_requests_wait_only_for_their_own_tenant() {
        let quotas = ApiQuotas::new(Registry::default());
        let admit = |tenant| quotas.admit(tenant, find_spec("Groups/List").unwrap());
        let mut held =
            futures_util::future::try_join_all((0..8).map(|_| admit(Some(customer(1))))).await.unwrap();
        assert_eq!(admit(Some(customer(1))).await.unwrap_err().quota, Quota::ApiConcurrentRequests);
        assert!(admit(Some(customer(2))).await.is_ok() && admit(None).await.is_ok());
        held.pop();
        assert!(admit(Some(customer(1))).await.is_ok());
    }

    #[tokio::test]
    async fn full_audit_quota_still_allows_reading_and_removing_access() {
        let quotas = ApiQuotas::new(Registry::default());
        quotas.charge_audit_entry(customer(1), 100 << 20);
        let admit = |method| quotas.admit(Some(customer(1)), find_spec(method).unwrap());
        assert_eq!(admit("Config/Set").await.unwrap_err().quota, Quota::AuditBytesPerDay);
        for method in ["Config/Get", "Locks/Create", "Callers/Delete", "Agents/Revoke"] {
            assert!(admit(method).await.is_ok(), "{method}");
        }
        quotas.charge_audit_entry(customer(1), 100 << 20);
        assert_eq!(admit("Locks/Create").await.unwrap_err().quota, Quota::AuditBytesPerDay);
        assert!(admit("Config/Get").await.is_ok());
    }
}
