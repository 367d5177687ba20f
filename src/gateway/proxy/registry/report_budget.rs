//! Limits the CPU time and store writes that one group's snapshots can cause.

use std::{collections::BTreeMap, time::Duration};

use tokio::{
    sync::{Mutex, MutexGuard},
    time::{Instant, sleep},
};
use warren_core::id::AgentId;

/// Snapshot processing pauses only after it has used this much CPU time. This lets small snapshots through
/// without delay, even when all members report a change at once.
const PAUSE_THRESHOLD: Duration = Duration::from_millis(50);
/// Processing one group's snapshots may take `1 / CPU_SHARE_DIVISOR` of a thread's time.
const CPU_SHARE_DIVISOR: u32 = 10;
/// Minimum time between two store writes for one agent.
const STORE_WRITE_INTERVAL: Duration = Duration::from_secs(60);

/// Serializes the processing of one group's snapshots, and limits it to a tenth of a thread's time. The
/// budget outlives tunnels, so reconnecting does not reset it.
#[derive(Debug, Default)]
pub(crate) struct ReportBudget {
    /// CPU time spent since the last pause.
    spent: Mutex<Duration>,
    last_writes: parking_lot::Mutex<BTreeMap<AgentId, Instant>>,
}

/// Permission to process one snapshot.
#[derive(Debug)]
pub(crate) struct ReportPermit<'a>(MutexGuard<'a, Duration>);

impl ReportBudget {
    /// Waits for earlier snapshots to be processed, and then for any pause that their cost requires.
    pub(crate) async fn acquire(&self) -> ReportPermit<'_> {
        let mut spent = self.spent.lock().await;
        if *spent >= PAUSE_THRESHOLD {
            sleep(*spent * (CPU_SHARE_DIVISOR - 1)).await;
            *spent = Duration::ZERO;
        }
        ReportPermit(spent)
    }

    /// Rate-limits store writes for one agent. Returns `None` if a write is allowed now, and otherwise how
    /// long to wait.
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
        let (budget, start) = (ReportBudget::default(), Instant::now());
        for _ in 0..4 {
            budget.acquire().await.charge(Duration::from_millis(1));
        }
        assert_eq!(start.elapsed(), Duration::ZERO);
        budget.acquire().await.charge(Duration::from_millis(96));
        drop(budget.acquire().await);
        assert_eq!(start.elapsed(), Duration::from_millis(900));
        drop(budget.acquire().await);
        assert_eq!(start.elapsed(), Duration::from_millis(900), "the pause is not repeated");
    }

    #[tokio::test(start_paused = true)]
    async fn canceled_acquire_leaves_pause_to_next_caller() {
        let budget = ReportBudget::default();
        budget.acquire().await.charge(Duration::from_millis(100));
        let canceled = tokio::time::timeout(Duration::from_millis(50), budget.acquire()).await;
        let start = Instant::now();
        drop(budget.acquire().await);
        assert!(canceled.is_err() && start.elapsed() == Duration::from_millis(900));
    }

    #[test]
    fn store_writes_are_limited_to_one_per_minute_per_agent() {
        let (budget, now, agent) = (ReportBudget::default(), Instant::now(), AgentId::from_random);
        let at = |seconds| now + Duration::from_secs(seconds);
        assert_eq!(
            (budget.throttle_store_write(agent(1), now), budget.throttle_store_write(agent(2), now)),
            (None, None)
        );
        assert_eq!(budget.throttle_store_write(agent(1), at(20)), Some(Duration::from_secs(40)));
        assert_eq!(budget.throttle_store_write(agent(1), at(60)), None);
        assert_eq!(budget.last_writes.lock().len(), 1, "the expired entry is evicted");
    }
}
