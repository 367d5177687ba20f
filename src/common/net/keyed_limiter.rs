//! A concurrency limiter that counts permits per key, such as a group or a source address.

use std::{collections::BTreeMap, num::NonZeroU32, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, futures::OwnedNotified},
    time::timeout,
};

/// How long a session waits for a slot. A client that closes its connection and opens another
/// arrives before the close has reached the target and come back.
const SLOT_TIMEOUT: Duration = Duration::from_secs(1);

/// Limits how many permits each key holds at once. Clones share their counts.
///
/// The default limiter has no overall capacity, so only the limit in each call applies.
#[derive(Debug, Clone)]
pub struct KeyedLimiter<K>(Arc<Mutex<PermitCounts<K>>>);

#[derive(Debug)]
struct PermitCounts<K> {
    capacity: usize,
    share_factor: usize,
    in_use: usize,
    /// The number of permits that each key holds. Keys that hold none are removed.
    by_key: BTreeMap<K, HeldPermits>,
}

#[derive(Debug, Default)]
struct HeldPermits {
    count: usize,
    /// Created by the first waiter.
    released: Option<Arc<Notify>>,
}

/// All slots are in use. Holds the limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the resource has reached its session limit (max_sessions: {0})")]
pub struct SlotsFullError(NonZeroU32);

/// A key has reached its limit or used up its fair share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LimitReached {
    /// The number of permits that the key holds.
    pub held: usize,
}

/// One permit of a [`KeyedLimiter`], released on drop.
#[derive(Debug)]
pub struct Permit<K: Ord> {
    limiter: KeyedLimiter<K>,
    key: K,
}

impl<K: Ord + Clone> KeyedLimiter<K> {
    /// Creates a limiter with `capacity` permits, of which no key can take all.
    ///
    /// A key gets a permit while it holds fewer than `share_factor` times the free permits. A
    /// single key can therefore take half of the capacity with a factor of 1, and four fifths with
    /// a factor of 4.
    pub fn fair_share(capacity: usize, share_factor: usize) -> Self {
        Self(Arc::new(Mutex::new(PermitCounts {
            capacity,
            share_factor,
            in_use: 0,
            by_key: BTreeMap::new(),
        })))
    }

    pub fn capacity(&self) -> usize {
        self.0.lock().capacity
    }

    /// Returns whether `key` holds any permit.
    pub fn is_held_by(&self, key: &K) -> bool {
        self.0.lock().by_key.contains_key(key)
    }

    /// Acquires a permit for `key`.
    ///
    /// # Errors
    ///
    /// Fails if `key` has used up its fair share.
    pub fn try_acquire(&self, key: K) -> Result<Permit<K>, LimitReached> {
        self.try_acquire_up_to(key, usize::MAX)
    }

    /// Acquires a permit for `key`, which may hold at most `limit` of them.
    ///
    /// # Errors
    ///
    /// Fails if `key` has reached `limit` or used up its fair share.
    pub fn try_acquire_up_to(&self, key: K, limit: usize) -> Result<Permit<K>, LimitReached> {
        let mut counts = self.0.lock();
        let held = counts.by_key.get(&key).map_or(0, |held| held.count);
        let fair_share = (counts.capacity - counts.in_use).saturating_mul(counts.share_factor);
        if held >= limit.min(fair_share) {
            return Err(LimitReached { held });
        }

        counts.in_use += 1;
        counts.by_key.entry(key.clone()).or_default().count += 1;
        Ok(Permit {
            limiter: self.clone(),
            key,
        })
    }

    /// Waits for one of a resource's `limit` session slots. Slots are counted even without a limit,
    /// so that a new limit applies to the sessions that are already open. Cancel safe.
    ///
    /// # Errors
    ///
    /// Fails if no slot becomes free within one second.
    pub async fn acquire_slot(
        &self,
        key: &K,
        limit: Option<NonZeroU32>,
    ) -> Result<Permit<K>, SlotsFullError> {
        let limit = limit.unwrap_or(NonZeroU32::MAX);
        let acquire = async {
            let mut released = None;
            loop {
                if let Ok(permit) = self.try_acquire_up_to(key.clone(), limit.get() as usize) {
                    return permit;
                }

                // The first attempt is repeated at once, because a release before the subscription
                // wakes nobody.
                if let Some(released) = released {
                    released.await;
                }
                released = self.subscribe(key);
            }
        };

        timeout(SLOT_TIMEOUT, acquire)
            .await
            .map_err(|_| SlotsFullError(limit))
    }

    /// Returns a future for the next release of a permit of `key`, or `None` if it holds none.
    fn subscribe(&self, key: &K) -> Option<OwnedNotified> {
        let mut counts = self.0.lock();
        let released = counts.by_key.get_mut(key)?.released.get_or_insert_default();
        Some(released.clone().notified_owned())
    }
}

impl<K: Ord + Clone> Default for KeyedLimiter<K> {
    fn default() -> Self {
        Self::fair_share(usize::MAX, 1)
    }
}

impl<K: Ord> Drop for Permit<K> {
    fn drop(&mut self) {
        let mut counts = self.limiter.0.lock();
        counts.in_use -= 1;
        if let Some(held) = counts.by_key.get_mut(&self.key) {
            held.count -= 1;
            if let Some(released) = &held.released {
                released.notify_waiters();
            }
            if held.count == 0 {
                counts.by_key.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acquire_all(limiter: &KeyedLimiter<u64>, key: u64) -> Vec<Permit<u64>> {
        std::iter::from_fn(|| limiter.try_acquire(key).ok()).collect()
    }

    #[test]
    fn greedy_key_leaves_permits_for_later_keys() {
        let limiter = KeyedLimiter::fair_share(120, 1);
        let held = [1, 2, 3, 4].map(|key| acquire_all(&limiter, key));
        assert_eq!(held.each_ref().map(Vec::len), [60, 30, 15, 8]);
        let limiter = KeyedLimiter::fair_share(100, 4);
        let held = [1, 2, 3].map(|key| acquire_all(&limiter, key));
        assert_eq!(held.each_ref().map(Vec::len), [80, 16, 4]);
    }

    #[test]
    fn released_permits_are_redistributed() {
        let limiter = KeyedLimiter::fair_share(120, 1);
        let mut first = acquire_all(&limiter, 1);
        let second = acquire_all(&limiter, 2);
        first.truncate(10);
        assert_eq!(second.len() + acquire_all(&limiter, 2).len(), 55);
        drop((first, second));
        assert_eq!(acquire_all(&limiter, 3).len(), 60);
        assert!(limiter.0.lock().by_key.is_empty());
    }

    #[test]
    fn per_key_limit_does_not_affect_other_keys() {
        let limiter = KeyedLimiter::default();
        let mut held: Vec<_> =
            std::iter::from_fn(|| limiter.try_acquire_up_to(1, 8).ok()).collect();
        assert_eq!((held.len(), limiter.0.lock().in_use), (8, 8));
        assert!(limiter.try_acquire_up_to(2, 8).is_ok());
        held.pop();
        assert!(limiter.try_acquire_up_to(1, 8).is_ok());
        drop(held);
        assert!(limiter.0.lock().by_key.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn new_limit_counts_open_sessions_and_waiter_gets_the_released_slot() {
        let limiter = KeyedLimiter::default();
        let one = NonZeroU32::new(1);
        let open = limiter.acquire_slot(&"plc", None).await.unwrap();
        assert!(limiter.acquire_slot(&"plc", one).await.is_err());
        limiter.acquire_slot(&"other", one).await.unwrap();
        let release = async {
            tokio::time::sleep(SLOT_TIMEOUT / 2).await;
            drop(open);
        };
        let (first, second, ()) = tokio::join!(
            limiter.acquire_slot(&"plc", one),
            limiter.acquire_slot(&"plc", one),
            release
        );
        assert_ne!(first.is_ok(), second.is_ok());
        drop((first, second));
        assert!(limiter.0.lock().by_key.is_empty());
    }
}
