//! Token buckets by key, with a count of the events that were suppressed.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

/// The maximum number of keys that are tracked.
const MAX_KEYS: usize = 16_384;

/// Allows each key a burst of events, and then one event per interval.
///
/// Memory is bounded by forgetting keys, never by refusing a new one: a flood of keys must not lock
/// out the others. To bound the total rate as well, add a second limit with a coarser key.
#[derive(Debug)]
pub struct RateLimit<K> {
    interval: Duration,
    burst: u32,
    buckets: BTreeMap<K, Bucket>,
}

#[derive(Debug)]
struct Bucket {
    /// When the bucket will have refilled to its full burst size.
    full_at: Instant,
    suppressed: u64,
}

impl<K: Ord> RateLimit<K> {
    /// Allows `burst` events at once, and one more per `interval`.
    pub const fn new(interval: Duration, burst: u32) -> Self {
        Self {
            interval,
            burst,
            buckets: BTreeMap::new(),
        }
    }

    /// Allows `rate` events per second, in bursts of twice that.
    pub fn per_second(rate: u32) -> Self {
        Self::new(Duration::from_secs(1) / rate.max(1), rate.saturating_mul(2))
    }

    /// Counts an event, and returns whether it is within the limit.
    pub fn admit(&mut self, key: K, now: Instant) -> bool {
        self.sample(key, now).is_some()
    }

    /// Returns whether an event would exceed the limit, without counting it.
    pub fn is_exhausted(&self, key: &K, now: Instant) -> bool {
        self.buckets
            .get(key)
            .is_some_and(|bucket| bucket.full_at + self.interval > now + self.interval * self.burst)
    }

    /// Counts an event. If it is within the limit, returns how many events of this key were
    /// suppressed before it.
    pub fn sample(&mut self, key: K, now: Instant) -> Option<u64> {
        if self.buckets.len() >= MAX_KEYS && !self.buckets.contains_key(&key) {
            self.buckets.retain(|_, bucket| bucket.full_at > now);
            // Otherwise each new key would cost another scan.
            if self.buckets.len() > MAX_KEYS / 2 {
                self.buckets.clear();
            }
        }

        let bucket = self.buckets.entry(key).or_insert(Bucket {
            full_at: now,
            suppressed: 0,
        });
        let full_at = bucket.full_at.max(now) + self.interval;
        if full_at > now + self.interval * self.burst {
            bucket.suppressed += 1;
            return None;
        }

        bucket.full_at = full_at;
        Some(std::mem::take(&mut bucket.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allows_a_burst_and_then_the_rate() {
        let mut limit = RateLimit::per_second(5);
        let start = Instant::now();
        assert_eq!((0..20).filter(|_| limit.admit('a', start)).count(), 10);
        assert!(limit.admit('b', start), "other keys are not affected");
        let later = start + Duration::from_secs(1);
        assert_eq!((0..20).filter(|_| limit.admit('a', later)).count(), 5);
    }

    #[test]
    fn burst_of_one_allows_each_key_once_per_interval() {
        let hour = Duration::from_secs(3_600);
        let mut limit = RateLimit::new(hour, 1);
        let start = Instant::now();
        assert!(!limit.is_exhausted(&'a', start) && limit.admit('a', start));
        assert!(limit.is_exhausted(&'a', start + hour / 2) && !limit.admit('a', start + hour / 2));
        assert!(limit.admit('b', start));
        assert!(!limit.is_exhausted(&'a', start + hour) && limit.admit('a', start + hour));
    }

    #[test]
    fn reports_suppressed_events_once() {
        let mut limit = RateLimit::new(Duration::from_secs(1), 1);
        let start = Instant::now();
        let samples =
            [0, 0, 0, 1, 2].map(|seconds| limit.sample((), start + Duration::from_secs(seconds)));
        assert_eq!(samples, [Some(0), None, None, Some(2), Some(0)]);
    }

    #[test]
    fn a_flood_of_keys_is_bounded_and_refuses_no_new_key() {
        let mut limit = RateLimit::per_second(1);
        let now = Instant::now();
        assert!((0..3 * MAX_KEYS).all(|key| limit.admit(key, now)));
        assert!(limit.buckets.len() <= MAX_KEYS);
    }
}
