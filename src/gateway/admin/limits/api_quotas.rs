//! Charges API requests, their CPU time and their audit entries to the user's tenant. Users with
//! global scope are not limited.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::{
    sync::{Mutex as AsyncMutex, OwnedMutexGuard, OwnedSemaphorePermit, Semaphore},
    time::{sleep, timeout},
};
use warren_core::{
    id::Tenant,
    limits::quota::{Quota, QuotaExceeded},
};
use warren_fleet::registry::Registry;

use crate::{method_table::MethodSpec, timeouts::QueueTimeouts};

/// A tenant that has been idle may send this many seconds' worth of requests at once.
const REQUEST_BURST_S: f64 = 10.0;
/// The same for CPU time. It is longer, because one large `apply` can take seconds.
const CPU_BURST_S: f64 = 60.0;
/// An admin's requests that only remove access may use this multiple of a quota, so that a misused
/// token can always be revoked. They need a bound too, because some can be repeated without end.
pub(crate) const REMOVAL_FACTOR: u8 = 2;
const DAY_S: f64 = 86_400.0;

/// Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct ApiQuotas {
    registry: Registry,
    usage: Arc<Mutex<BTreeMap<Tenant, TenantUsage>>>,
    timeouts: QueueTimeouts,
}

/// Counts a request as in progress until it is dropped.
#[derive(Debug)]
pub(crate) struct ApiPermit {
    quotas: ApiQuotas,
    tenant: Tenant,
    removes_access: bool,
    _slot: OwnedSemaphorePermit,
}

#[derive(Debug, Default)]
struct TenantUsage {
    /// An admin's requests that only remove access have their own lane, which the others cannot
    /// fill.
    removals: Lane,
    others: Lane,
    audit_bytes: LeakyBucket,
}

#[derive(Debug, Default)]
struct Lane {
    requests: LeakyBucket,
    cpu_ms: LeakyBucket,
    /// `None` until the first request.
    slots: Option<Slots>,
    /// Locked while one of the requests occupies a blocking thread.
    blocking_turn: Arc<AsyncMutex<()>>,
}

/// The semaphore for concurrent requests.
#[derive(Debug)]
struct Slots {
    /// The limit for which it was created.
    limit: u64,
    semaphore: Arc<Semaphore>,
}

/// Recent usage, which drains at a constant rate.
#[derive(Debug, Default)]
struct LeakyBucket {
    level: f64,
    updated: Option<Instant>,
}

impl ApiQuotas {
    pub(crate) fn new(registry: Registry) -> Self {
        Self {
            registry,
            usage: Arc::default(),
            timeouts: QueueTimeouts::DEFAULT,
        }
    }

    /// Waits for the tenant's turn.
    ///
    /// # Errors
    ///
    /// Fails if the tenant has sent too many requests, has too many in progress for too long, has
    /// used too much CPU time, or has written too much to the audit log.
    pub(crate) async fn admit(
        &self,
        tenant: Tenant,
        spec: &MethodSpec,
    ) -> Result<ApiPermit, QuotaExceeded> {
        let result = self.wait_for_slot(tenant, spec).await;
        if result.is_err() {
            sleep(self.timeouts.refusal_delay).await;
        }
        result
    }

    /// Counts an audit entry that has been written.
    pub(crate) fn charge_audit_entry(&self, tenant: Tenant, bytes: usize) {
        let per_second = self.limit(tenant, Quota::AuditBytesPerDay) / DAY_S;
        let mut all = self.usage.lock();
        let bucket = &mut all.entry(tenant).or_default().audit_bytes;
        bucket.drain(per_second, Instant::now());
        bucket.add(bytes as f64);
    }

    async fn wait_for_slot(
        &self,
        tenant: Tenant,
        spec: &MethodSpec,
    ) -> Result<ApiPermit, QuotaExceeded> {
        let slots = self.count_request(tenant, spec, Instant::now())?;
        let Ok(Ok(slot)) = timeout(self.timeouts.request_slot, slots.acquire_owned()).await else {
            return Err(self.exceeded(tenant, Quota::ApiConcurrentRequests));
        };
        let permit = ApiPermit {
            quotas: self.clone(),
            tenant,
            removes_access: spec.removes_access,
            _slot: slot,
        };

        // Checked after the wait, during which the earlier requests were charged.
        if !permit.has_cpu_left(Instant::now()) {
            return Err(self.exceeded(tenant, Quota::ApiCpuMsPerSecond));
        }
        Ok(permit)
    }

    fn count_request(
        &self,
        tenant: Tenant,
        spec: &MethodSpec,
        now: Instant,
    ) -> Result<Arc<Semaphore>, QuotaExceeded> {
        let mut all = self.usage.lock();
        let usage = all.entry(tenant).or_default();

        let per_day = self.limit(tenant, Quota::AuditBytesPerDay);
        let allowed = if spec.removes_access {
            per_day * f64::from(REMOVAL_FACTOR)
        } else {
            per_day
        };
        if spec.is_mutating && usage.audit_bytes.drain(per_day / DAY_S, now) >= allowed {
            return Err(self.exceeded(tenant, Quota::AuditBytesPerDay));
        }

        let lane = usage.lane(spec.removes_access);
        let per_second = self.limit(tenant, Quota::ApiRequestsPerSecond);
        if lane.requests.drain(per_second, now) >= per_second * REQUEST_BURST_S {
            return Err(self.exceeded(tenant, Quota::ApiRequestsPerSecond));
        }
        lane.requests.add(1.0);

        let limit = self
            .registry
            .quotas()
            .limit(tenant, Quota::ApiConcurrentRequests);
        Ok(lane.semaphore_for(limit))
    }

    fn limit(&self, tenant: Tenant, quota: Quota) -> f64 {
        self.registry.quotas().limit(tenant, quota) as f64
    }

    fn exceeded(&self, tenant: Tenant, quota: Quota) -> QuotaExceeded {
        QuotaExceeded {
            quota,
            limit: self.registry.quotas().limit(tenant, quota),
        }
    }
}

impl ApiPermit {
    /// Adds to the tenant's CPU time. Returns whether that is still within the quota.
    pub(crate) fn charge_cpu(&self, time: Duration, now: Instant) -> bool {
        let per_second = self.quotas.limit(self.tenant, Quota::ApiCpuMsPerSecond);
        self.with_lane(|lane| {
            lane.cpu_ms.drain(per_second, now);
            lane.cpu_ms.add(time.as_secs_f64() * 1e3) < per_second * CPU_BURST_S
        })
    }

    fn has_cpu_left(&self, now: Instant) -> bool {
        self.charge_cpu(Duration::ZERO, now)
    }

    /// Waits until no other request of the tenant occupies a blocking thread.
    pub(crate) async fn wait_for_blocking_turn(&self) -> OwnedMutexGuard<()> {
        self.with_lane(|lane| lane.blocking_turn.clone())
            .lock_owned()
            .await
    }

    fn with_lane<T>(&self, action: impl FnOnce(&mut Lane) -> T) -> T {
        action(
            self.quotas
                .usage
                .lock()
                .entry(self.tenant)
                .or_default()
                .lane(self.removes_access),
        )
    }
}

impl TenantUsage {
    const fn lane(&mut self, removes_access: bool) -> &mut Lane {
        if removes_access {
            &mut self.removals
        } else {
            &mut self.others
        }
    }
}

impl Lane {
    /// Returns the semaphore for concurrent requests, which is replaced when `limit` changes.
    fn semaphore_for(&mut self, limit: u64) -> Arc<Semaphore> {
        if let Some(slots) = &self.slots
            && slots.limit == limit
        {
            return slots.semaphore.clone();
        }

        let permits = usize::try_from(limit)
            .unwrap_or(usize::MAX)
            .min(Semaphore::MAX_PERMITS);
        let semaphore = Arc::new(Semaphore::new(permits));
        self.slots = Some(Slots {
            limit,
            semaphore: semaphore.clone(),
        });
        semaphore
    }
}

impl LeakyBucket {
    /// Adds to the usage, and returns the new level.
    fn add(&mut self, amount: f64) -> f64 {
        self.level += amount;
        self.level
    }

    /// Drains the bucket until `now`, and returns its level.
    fn drain(&mut self, per_second: f64, now: Instant) -> f64 {
        let elapsed = self
            .updated
            .replace(now)
            .map_or(Duration::ZERO, |at| now.saturating_duration_since(at));
        self.level = elapsed
            .as_secs_f64()
            .mul_add(-per_second, self.level)
            .max(0.0);
        self.level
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
        let admitted = |tenant, now| {
            (0..5_000)
                .filter(|_| quotas.count_request(tenant, spec, now).is_ok())
                .count()
        };
        assert_eq!(admitted(customer(1), start), 1_000);
        assert_eq!(admitted(customer(2), start), 1_000);
        assert_eq!(admitted(customer(1), start + Duration::from_secs(1)), 100);
        assert!(
            quotas
                .count_request(customer(1), find_spec("Users/Delete").unwrap(), start)
                .is_ok()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_requests_wait_only_for_their_own_tenant() {
        let quotas = ApiQuotas::new(Registry::default());
        let admit = |tenant| quotas.admit(tenant, find_spec("Groups/List").unwrap());
        let mut held = futures_util::future::try_join_all((0..8).map(|_| admit(customer(1))))
            .await
            .unwrap();
        assert_eq!(
            admit(customer(1)).await.unwrap_err().quota,
            Quota::ApiConcurrentRequests
        );
        assert!(admit(customer(2)).await.is_ok());
        assert!(
            quotas
                .admit(customer(1), find_spec("Users/Delete").unwrap())
                .await
                .is_ok()
        );
        held.pop();
        assert!(admit(customer(1)).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn cpu_time_is_limited_for_each_tenant() {
        let quotas = ApiQuotas::new(Registry::default());
        let admit = |tenant, method| quotas.admit(tenant, find_spec(method).unwrap());
        let permit = admit(customer(1), "Config/Validate").await.unwrap();
        let start = Instant::now();
        assert!(permit.charge_cpu(Duration::from_secs(2), start));
        assert!(!permit.charge_cpu(Duration::from_secs(101), start));
        assert_eq!(
            admit(customer(1), "Groups/List").await.unwrap_err().quota,
            Quota::ApiCpuMsPerSecond
        );
        assert!(admit(customer(1), "Users/Delete").await.is_ok());
        assert!(admit(customer(2), "Groups/List").await.is_ok());
        assert!(permit.charge_cpu(Duration::ZERO, start + Duration::from_secs(2_100)));
    }

    #[tokio::test(start_paused = true)]
    async fn full_audit_quota_still_allows_reading_and_removing_access() {
        let quotas = ApiQuotas::new(Registry::default());
        quotas.charge_audit_entry(customer(1), 100 << 20);
        let admit = |method| quotas.admit(customer(1), find_spec(method).unwrap());
        assert_eq!(
            admit("Config/Set").await.unwrap_err().quota,
            Quota::AuditBytesPerDay
        );
        for method in [
            "Config/Get",
            "Tokens/Rotate",
            "Locks/Create",
            "Callers/Delete",
            "Callers/Rotate",
            "Sessions/Terminate",
        ] {
            assert!(admit(method).await.is_ok(), "{method}");
        }
        quotas.charge_audit_entry(customer(1), 100 << 20);
        assert_eq!(
            admit("Locks/Create").await.unwrap_err().quota,
            Quota::AuditBytesPerDay
        );
        assert!(admit("Config/Get").await.is_ok());
    }
}
