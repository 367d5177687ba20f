//! Limits the CPU time, memory and store writes that the reports of one group or one tenant can
//! cause, and the rate at which a tenant's compressed data expands.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{
    sync::{Mutex, MutexGuard, OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep},
};
use warren_core::{
    id::{AgentId, GroupId},
    limits::quota::{Quota, QuotaExceeded},
};
use warren_tunnel::compression::ExpansionLimit;

use super::Registry;

/// Snapshot processing pauses only after it has used this much CPU time. This lets small snapshots
/// through without delay, even when all members report a change at once.
const PAUSE_THRESHOLD: Duration = Duration::from_millis(50);
/// Processing one group's snapshots may take `1 / GROUP_CPU_DIVISOR` of a thread's time.
const GROUP_CPU_DIVISOR: u32 = 10;
/// The same for all groups of a tenant.
const TENANT_CPU_DIVISOR: u32 = 4;
/// How many bytes per second a tenant's sessions may gain by decompression. Compression is for
/// links that are much slower.
const TENANT_EXPANSION_RATE: u64 = 125_000_000;
/// How many configs the gateway fetches from a tenant's agents at once.
const CONCURRENT_FETCHES: usize = 4;
/// Minimum time between two store writes for one agent.
const STORE_WRITE_INTERVAL: Duration = Duration::from_secs(60);

/// The limits of one group. They outlive tunnels, so reconnecting does not reset them.
#[derive(Debug)]
pub(crate) struct ReportBudget {
    pub(crate) cpu: CpuShare,
    last_writes: parking_lot::Mutex<BTreeMap<AgentId, Instant>>,
}

/// The limits that a tenant's groups share.
#[derive(Debug)]
pub struct TenantReportBudget {
    pub(crate) cpu: CpuShare,
    pub expansion: Arc<ExpansionLimit>,
    reserved_bytes: AtomicU64,
    fetches: Arc<Semaphore>,
}

/// Serializes the processing of snapshots, and limits it to a share of a thread's time.
#[derive(Debug)]
pub(crate) struct CpuShare {
    divisor: u32,
    /// CPU time spent since the last pause.
    spent: Mutex<Duration>,
}

/// Permission to process one snapshot.
#[derive(Debug)]
pub(crate) struct ReportPermit<'a>(MutexGuard<'a, Duration>);

/// Counts toward [`Quota::ReportBytes`] until it is dropped.
#[derive(Debug)]
pub(crate) struct ReservedBytes {
    budget: Arc<TenantReportBudget>,
    bytes: u64,
}

pub fn tenant_report_budget(registry: &Registry, group: GroupId) -> Arc<TenantReportBudget> {
    let tenant = registry.directory().tenant(group);
    let mut budgets = registry.inner.report_budgets.lock();
    let budget = budgets.entry(tenant).or_insert_with(|| {
        Arc::new(TenantReportBudget {
            cpu: CpuShare::new(TENANT_CPU_DIVISOR),
            expansion: Arc::new(ExpansionLimit::new(TENANT_EXPANSION_RATE)),
            reserved_bytes: AtomicU64::new(0),
            fetches: Arc::new(Semaphore::new(CONCURRENT_FETCHES)),
        })
    });
    budget.clone()
}

/// Reserves memory for a snapshot from one of the group's agents.
pub(crate) fn reserve_report_bytes(
    registry: &Registry,
    group: GroupId,
    bytes: u64,
) -> Result<ReservedBytes, QuotaExceeded> {
    let quota = Quota::ReportBytes;
    let limit = registry
        .quotas()
        .limit(registry.directory().tenant(group), quota);
    let reserved = ReservedBytes {
        budget: tenant_report_budget(registry, group),
        bytes,
    };
    let total = reserved.budget.reserved_bytes.fetch_add(bytes, Relaxed) + bytes;
    if bytes == 0 || total <= limit {
        Ok(reserved)
    } else {
        Err(QuotaExceeded { quota, limit })
    }
}

/// Waits until the gateway may fetch a config, which can be large, from one of the group's
/// agents.
pub async fn wait_for_fetch_permit(
    registry: &Registry,
    group: GroupId,
) -> Option<OwnedSemaphorePermit> {
    tenant_report_budget(registry, group)
        .fetches
        .clone()
        .acquire_owned()
        .await
        .ok()
}

impl Drop for ReservedBytes {
    fn drop(&mut self) {
        self.budget.reserved_bytes.fetch_sub(self.bytes, Relaxed);
    }
}

impl CpuShare {
    fn new(divisor: u32) -> Self {
        Self {
            divisor,
            spent: Mutex::default(),
        }
    }

    /// Waits for earlier snapshots to be processed, and then for any pause that their cost
    /// requires.
    pub(crate) async fn acquire(&self) -> ReportPermit<'_> {
        let mut spent = self.spent.lock().await;
        if *spent >= PAUSE_THRESHOLD {
            sleep(*spent * (self.divisor - 1)).await;
            *spent = Duration::ZERO;
        }
        ReportPermit(spent)
    }
}

impl Default for ReportBudget {
    fn default() -> Self {
        Self {
            cpu: CpuShare::new(GROUP_CPU_DIVISOR),
            last_writes: parking_lot::Mutex::default(),
        }
    }
}

impl ReportBudget {
    /// Rate-limits store writes for one agent. Returns `None` if a write is allowed now, and
    /// otherwise how long to wait.
    pub(crate) fn throttle_store_write(&self, agent: AgentId, now: Instant) -> Option<Duration> {
        let mut last_writes = self.last_writes.lock();
        last_writes.retain(|_, at| now.duration_since(*at) < STORE_WRITE_INTERVAL);
        if let Some(at) = last_writes.get(&agent) {
            return Some(STORE_WRITE_INTERVAL - now.duration_since(*at));
        }
        last_writes.insert(agent, now);
        None
    }
}

impl ReportPermit<'_> {
    /// Releases the permit and charges the processing time to the budget.
    pub(crate) fn charge(mut self, spent: Duration) {
        *self.0 += spent;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn expensive_snapshots_cause_proportional_pause() {
        let budget = ReportBudget::default().cpu;
        let start = Instant::now();
        for _ in 0..4 {
            budget.acquire().await.charge(Duration::from_millis(1));
        }
        assert_eq!(start.elapsed(), Duration::ZERO);
        budget.acquire().await.charge(Duration::from_millis(96));
        drop(budget.acquire().await);
        assert_eq!(start.elapsed(), Duration::from_millis(900));
        drop(budget.acquire().await);
        assert_eq!(
            start.elapsed(),
            Duration::from_millis(900),
            "the pause is not repeated"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn canceled_acquire_leaves_pause_to_next_caller() {
        let budget = ReportBudget::default().cpu;
        budget.acquire().await.charge(Duration::from_millis(100));
        let canceled = tokio::time::timeout(Duration::from_millis(50), budget.acquire()).await;
        let start = Instant::now();
        drop(budget.acquire().await);
        assert!(canceled.is_err() && start.elapsed() == Duration::from_millis(900));
    }

    #[test]
    fn store_writes_are_limited_to_one_per_minute_per_agent() {
        let budget = ReportBudget::default();
        let now = Instant::now();
        let agent = AgentId::from_random;
        let at = |seconds| now + Duration::from_secs(seconds);
        assert_eq!(
            (
                budget.throttle_store_write(agent(1), now),
                budget.throttle_store_write(agent(2), now)
            ),
            (None, None)
        );
        assert_eq!(
            budget.throttle_store_write(agent(1), at(20)),
            Some(Duration::from_secs(40))
        );
        assert_eq!(budget.throttle_store_write(agent(1), at(60)), None);
        assert_eq!(
            budget.last_writes.lock().len(),
            1,
            "the expired entry is evicted"
        );
    }
}
