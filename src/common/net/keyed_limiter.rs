//! A concurrency limiter that counts permits per key, such as a group or a source address.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;

/// Limits how many permits each key holds at once. It never waits. Clones share their counts.
///
/// The default limiter has no overall capacity, so only [`Self::try_acquire_up_to`] limits a key.
#[derive(Debug, Clone)]
pub struct KeyedLimiter<K>(Arc<Mutex<PermitCounts<K>>>);

#[derive(Debug)]
struct PermitCounts<K> {
    capacity: usize,
    share_factor: usize,
    in_use: usize,
    /// The number of permits that each key holds. Keys that hold none are removed.
    by_key: BTreeMap<K, usize>,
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
    /// A key gets a permit while it holds fewer than `share_factor` times the free permits. A single key can
    /// therefore take half of the capacity with a factor of 1, and four fifths with a factor of 4.
    pub fn fair_share(capacity: usize, share_factor: usize) -> Self {
        Self(Arc::new(Mutex::new(PermitCounts {
            capacity,
            share_factor,
            in_use: 0,
            by_key: BTreeMap::new(),
        })))
    }

    /// Acquires a permit for `key`.
    ///
    /// # Errors
    ///
    /// Returns the number of permits that `key` holds if it has used up its fair share.
    pub fn try_acquire(&self, key: K) -> Result<Permit<K>, usize> {
        self.try_acquire_up_to(key, usize::MAX)
    }

    /// Acquires a permit for `key`, which may hold at most `limit` of them.
    ///
    /// # Errors
    ///
    /// Returns the number of permits that `key` holds if it has reached `limit` or used up its fair share.
    pub fn try_acquire_up_to(&self, key: K, limit: usize) -> Result<Permit<K>, usize> {
        let mut counts = self.0.lock();
        let held = counts.by_key.get(&key).copied().unwrap_or_default();
        let fair_share = (counts.capacity - counts.in_use).saturating_mul(counts.share_factor);
        if held >= limit.min(fair_share) {
            return Err(held);
        }
        counts.in_use += 1;
        counts.by_key.insert(key.clone(), held + 1);
        Ok(Permit { limiter: self.clone(), key })
    }

    /// The number of permits held by all keys together.
    pub fn in_use(&self) -> usize {
        self.0.lock().in_use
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
            *held -= 1;
            if *held == 0 {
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
        let (mut first, second) = (acquire_all(&limiter, 1), acquire_all(&limiter, 2));
        first.truncate(10);
        assert_eq!(second.len() + acquire_all(&limiter, 2).len(), 55);
        drop((first, second));
        assert_eq!(acquire_all(&limiter, 3).len(), 60);
        assert!(limiter.0.lock().by_key.is_empty());
    }

    #[test]
    fn per_key_limit_does_not_affect_other_keys() {
        let limiter = KeyedLimiter::default();
        let mut held: Vec<_> = std::iter::from_fn(|| limiter.try_acquire_up_to(1, 8).ok()).collect();
        assert_eq!((held.len(), limiter.in_use()), (8, 8));
        assert!(limiter.try_acquire_up_to(2, 8).is_ok());
        held.pop();
        assert!(limiter.try_acquire_up_to(1, 8).is_ok());
        drop(held);
        assert!(limiter.0.lock().by_key.is_empty());
    }
}
