//! Limits the number of event streams and the CPU time that their polls use.
//!
//! Polls start one at a time, with a delay proportional to the cost of earlier polls. Tenants take
//! turns, so one with many streams mostly delays its own.

use std::{future::poll_fn, pin::pin, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::Mutex as Queue,
    time::{Instant, sleep_until, timeout},
};
use tonic::Code;
use warren_core::{
    id::{Tenant, UserId},
    limits::weak_map::WeakMap,
};
use warren_net::keyed_limiter::{KeyedLimiter, Permit};
use warren_store::Scope;

use crate::error::Problem;

const MAX_STREAMS: usize = 256;
const MAX_STREAMS_PER_TENANT: usize = 64;
const MAX_STREAMS_PER_USER: usize = 16;
/// Polling for event streams may use at most 1/`THROTTLE_FACTOR` of a runtime thread's time. Tests
/// run without throttling.
const THROTTLE_FACTOR: u32 = if cfg!(test) { 1 } else { 20 };
/// Maximum time for which one stream's poll blocks the polls of other streams, for example while it
/// waits for an agent or a peer gateway.
const MAX_EXCLUSIVE_TIME: Duration = Duration::from_millis(50);
/// Maximum time that one `Future::poll` call counts toward throttling, in case the process was
/// suspended during the call.
const MAX_CHARGED_STEP: Duration = Duration::from_millis(100);

/// Limits and polling turns apply per tenant. Users with access to all groups have none.
#[derive(Debug, Default)]
pub(super) struct StreamLimiter {
    by_tenant: KeyedLimiter<Option<Tenant>>,
    by_user: KeyedLimiter<(Option<Tenant>, UserId)>,
    tenant_queues: Mutex<WeakMap<Option<Tenant>, Queue<()>>>,
    poll_queue: Queue<()>,
    next_poll_at: Mutex<Option<Instant>>,
}

/// Permission to keep one event stream open.
#[derive(Debug)]
pub(super) struct StreamPermit {
    limiter: Arc<StreamLimiter>,
    tenant_queue: Arc<Queue<()>>,
    _tenant: Permit<Option<Tenant>>,
    _user: Permit<(Option<Tenant>, UserId)>,
}

impl StreamLimiter {
    pub(super) fn try_acquire(
        self: &Arc<Self>,
        user: UserId,
        scope: &Scope,
    ) -> Result<StreamPermit, Problem> {
        let tenant = scope.tenant();
        // Holding this lock also makes the three checks atomic.
        let mut queues = self.tenant_queues.lock();
        // The overall limit exempts the gateway's operators, so customers cannot lock them out.
        let (true, Ok(tenant_permit), Ok(user_permit)) = (
            tenant.is_none() || self.by_tenant.in_use() < MAX_STREAMS,
            self.by_tenant
                .try_acquire_up_to(tenant, MAX_STREAMS_PER_TENANT),
            self.by_user
                .try_acquire_up_to((tenant, user), MAX_STREAMS_PER_USER),
        ) else {
            let message = "too many open event streams; close one, or poll the API instead";
            return Err(Problem::new(
                Code::ResourceExhausted,
                "rate_limited",
                message,
            ));
        };
        let tenant_queue = queues.get_or_insert(tenant, Queue::default());
        Ok(StreamPermit {
            limiter: self.clone(),
            tenant_queue,
            _tenant: tenant_permit,
            _user: user_permit,
        })
    }
}

impl StreamPermit {
    /// Waits for this stream's turn and runs `poll`. The more CPU time `poll` uses, the longer all
    /// streams wait for the next turn.
    pub(super) async fn run_throttled<T>(&self, poll: impl Future<Output = T>) -> T {
        let turn = (
            self.tenant_queue.lock().await,
            self.limiter.poll_queue.lock().await,
        );
        let next_poll_at = *self.limiter.next_poll_at.lock();
        if let Some(next_poll_at) = next_poll_at {
            sleep_until(next_poll_at).await;
        }
        let mut poll = pin!(poll);
        let mut metered = poll_fn(|context| {
            let started = Instant::now();
            let step = poll.as_mut().poll(context);
            let mut next_poll_at = self.limiter.next_poll_at.lock();
            *next_poll_at = Some(
                next_poll_at.unwrap_or(started).max(started)
                    + started.elapsed().min(MAX_CHARGED_STEP) * THROTTLE_FACTOR,
            );
            step
        });
        if let Ok(output) = timeout(MAX_EXCLUSIVE_TIME, &mut metered).await {
            return output;
        }
        drop(turn);
        metered.await
    }
}

#[cfg(test)]
mod tests {
    use warren_core::id::CustomerId;
    use warren_store::CustomerRef;

    use super::*;

    fn try_acquire(limiter: &Arc<StreamLimiter>, customer: u64, user: u64) -> Option<StreamPermit> {
        let customer = CustomerRef {
            id: CustomerId::from_random(customer),
            name: "acme".parse().ok()?,
        };
        limiter
            .try_acquire(UserId::from_random(user), &Scope::Customer(customer))
            .ok()
    }

    #[test]
    fn streams_are_limited_per_user_tenant_and_gateway() {
        let limiter = Arc::default();
        let count_granted = |ids: fn(u64) -> (u64, u64)| {
            let taken: Vec<_> = (0..999)
                .map(ids)
                .filter_map(|(customer, user)| try_acquire(&limiter, customer, user))
                .collect();
            taken.len()
        };
        assert_eq!(
            [
                count_granted(|_| (1, 1)),
                count_granted(|n| (1, n)),
                count_granted(|n| (n, n))
            ],
            [MAX_STREAMS_PER_USER, MAX_STREAMS_PER_TENANT, MAX_STREAMS]
        );
        assert_eq!(
            (limiter.by_tenant.in_use(), limiter.by_user.in_use()),
            (0, 0)
        );
        let _all: Vec<_> = (0..999)
            .filter_map(|n| try_acquire(&limiter, n, n))
            .collect();
        assert!(
            limiter
                .try_acquire(UserId::from_random(1), &Scope::All)
                .is_ok()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_polls_delay_other_tenant_by_one_turn() {
        let limiter = Arc::default();
        let started = Instant::now();
        for user in 0..9 {
            let permit = try_acquire(&limiter, 1, user).unwrap();
            tokio::spawn(async move { permit.run_throttled(std::future::pending::<()>()).await });
        }
        tokio::task::yield_now().await;
        try_acquire(&limiter, 2, 9)
            .unwrap()
            .run_throttled(async {})
            .await;
        assert!(started.elapsed() < MAX_EXCLUSIVE_TIME * 2);
    }
}
