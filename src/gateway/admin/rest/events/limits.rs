//! Limits the number of event streams and the CPU time that their polls use.
//!
//! Polls start one at a time, with a delay proportional to the cost of earlier polls. Tenants take turns, so
//! one with many streams mostly delays its own.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    pin::pin,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::Mutex as Queue,
    time::{Instant, sleep_until, timeout},
};
use tonic::Code;
use warren_core::id::{CustomerId, GroupId, UserId};
use warren_net::limiter::{KeyedLimiter, Permit};
use warren_store::{Scope, audit::ids};

use crate::error::Problem;

const STREAMS_MAX: usize = 256;
const OF_PARTY_MAX: usize = 64;
const OF_USER_MAX: usize = 16;
/// Polls may use one part in this many of a runtime thread. Tests use no throttling, which would make them
/// slow.
const SHARE: u32 = if cfg!(test) { 1 } else { 20 };
/// After this time the next poll may start, even if this one still waits for an agent or a peer gateway.
const ALONE_MAX: Duration = Duration::from_millis(50);
/// Caps the time charged for one step, in case the process was suspended during it.
const STEP_MAX: Duration = Duration::from_millis(100);

/// The unit of fairness among event streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Party {
    /// Users with access to all groups.
    Global,
    Customer(CustomerId),
    /// A group that has no customer.
    Group(GroupId),
}

#[derive(Debug, Default)]
pub(super) struct Seats {
    by_party: KeyedLimiter<Party>,
    by_user: KeyedLimiter<(Party, UserId)>,
    party_queues: Mutex<BTreeMap<Party, Weak<Queue<()>>>>,
    turn: Queue<()>,
    paid_at: Mutex<Option<Instant>>,
}

/// Permission to keep one event stream open.
#[derive(Debug)]
pub(super) struct Seat {
    seats: Arc<Seats>,
    turn: Arc<Queue<()>>,
    _permits: (Permit<Party>, Permit<(Party, UserId)>),
}

impl Seats {
    pub(super) fn take(self: &Arc<Self>, user: UserId, scope: &Scope) -> Result<Seat, Problem> {
        let party = match ids(Some(scope)) {
            (Some(customer), _) => Party::Customer(customer),
            (None, Some(group)) => Party::Group(group),
            (None, None) => Party::Global,
        };
        // Holding this lock also makes the three checks atomic.
        let mut queues = self.party_queues.lock();
        // The overall limit exempts the gateway's operators, so customers cannot lock them out.
        let (true, Ok(party_permit), Ok(user_permit)) = (
            party == Party::Global || self.by_party.in_use() < STREAMS_MAX,
            self.by_party.try_acquire_up_to(party, OF_PARTY_MAX),
            self.by_user.try_acquire_up_to((party, user), OF_USER_MAX),
        ) else {
            let message = "too many open event streams; close one, or poll the API instead";
            return Err(Problem::new(Code::ResourceExhausted, "rate_limited", message));
        };
        queues.retain(|_, queue| queue.strong_count() > 0);
        let turn = queues.get(&party).and_then(Weak::upgrade).unwrap_or_default();
        queues.insert(party, Arc::downgrade(&turn));
        Ok(Seat { seats: self.clone(), turn, _permits: (party_permit, user_permit) })
    }
}

impl Seat {
    /// Runs `poll` when it is this stream's turn, and charges its CPU time.
    pub(super) async fn in_turn<T>(&self, look: impl Future<Output = T>) -> T {
        let turn = (self.turn.lock().await, self.seats.turn.lock().await);
        let paid_at = *self.seats.paid_at.lock();
        if let Some(paid_at) = paid_at {
            sleep_until(paid_at).await;
        }
        let mut look = pin!(look);
        let mut counted = poll_fn(|context| {
            let begun = Instant::now();
            let step = look.as_mut().poll(context);
            let mut paid_at = self.seats.paid_at.lock();
            *paid_at = Some(paid_at.unwrap_or(begun).max(begun) + begun.elapsed().min(STEP_MAX) * SHARE);
            step
        });
        if let Ok(seen) = timeout(ALONE_MAX, &mut counted).await {
            return seen;
        }
        drop(turn);
        counted.await
    }
}

#[cfg(test)]
mod tests {
    use warren_store::CustomerRef;

    use super::*;

    fn take(seats: &Arc<Seats>, customer: u64, user: u64) -> Option<Seat> {
        let customer = CustomerRef { id: CustomerId::from_random(customer), name: "acme".parse().ok()? };
        seats.take(UserId::from_random(user), &Scope::Customer(customer)).ok()
    }

    #[test]
    fn no_user_and_no_customer_takes_all_seats() {
        let seats = Arc::default();
        let most = |who: fn(u64) -> (u64, u64)| {
            let taken: Vec<_> =
                (0..999).map(who).filter_map(|(customer, user)| take(&seats, customer, user)).collect();
            taken.len()
        };
        assert_eq!(
            [most(|_| (1, 1)), most(|n| (1, n)), most(|n| (n, n))],
            [OF_USER_MAX, OF_PARTY_MAX, STREAMS_MAX]
        );
        assert_eq!((seats.by_party.in_use(), seats.by_user.in_use()), (0, 0));
        let _all: Vec<_> = (0..999).filter_map(|n| take(&seats, n, n)).collect();
        assert!(seats.take(UserId::from_random(1), &Scope::All).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_customer_waits_for_one_look_of_another_however_many_hang() {
        let (seats, begun) = (Arc::default(), Instant::now());
        for user in 0..9 {
            let seat = take(&seats, 1, user).unwrap();
            tokio::spawn(async move { seat.in_turn(std::future::pending::<()>()).await });
        }
        tokio::task::yield_now().await;
        take(&seats, 2, 9).unwrap().in_turn(async {}).await;
        assert!(begun.elapsed() < ALONE_MAX * 2);
    }
}
