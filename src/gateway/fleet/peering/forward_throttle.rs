//! Throttles attempts to forward sessions that the peer gateways keep declining.
//!
//! A thousand callers may be waiting for the same resource, and the peers' response to one applies
//! to all. So only one caller asks per interval. As soon as a peer accepts a session, all of them
//! may ask.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::resource_key::ResourceKey;

const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of tracked resources. Further ones are not throttled.
const MAX_TRACKED_RESOURCES: usize = 10_000;

/// The time of the last unsuccessful forwarding attempt for each resource.
#[derive(Debug, Default)]
pub struct ForwardThrottle(Mutex<BTreeMap<ResourceKey, Instant>>);

impl ForwardThrottle {
    /// Allows one attempt per interval to forward a resource's sessions to peer gateways. If the
    /// attempt is throttled, the error is the time at which the next one is allowed.
    pub fn try_acquire(&self, key: &ResourceKey, now: Instant) -> Result<(), Instant> {
        let mut last_attempts = self.0.lock();
        if let Some(next) = last_attempts
            .get(key)
            .map(|at| *at + RETRY_INTERVAL)
            .filter(|next| *next > now)
        {
            return Err(next);
        }
        if last_attempts.len() >= MAX_TRACKED_RESOURCES {
            last_attempts.retain(|_, at| *at + RETRY_INTERVAL > now);
        }
        if last_attempts.len() < MAX_TRACKED_RESOURCES {
            last_attempts.insert(key.clone(), now);
        }
        Ok(())
    }

    /// Records that all peers declined, and returns when to try again.
    pub fn record_declined(&self, key: &ResourceKey, now: Instant) -> Instant {
        if let Some(at) = self.0.lock().get_mut(key) {
            *at = now;
        }
        now + RETRY_INTERVAL
    }

    /// Lifts the throttle for a resource. Returns whether it was throttled.
    pub fn lift(&self, key: &ResourceKey) -> bool {
        self.0.lock().remove(key).is_some()
    }

    /// Lifts all throttles, because a new peer has connected.
    pub(super) fn lift_all(&self) {
        self.0.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use warren_store::testing::{name, test_group_id};

    use super::*;

    fn key(resource: &str) -> ResourceKey {
        ResourceKey {
            group: test_group_id(),
            resource: name(resource),
        }
    }

    #[test]
    fn one_attempt_per_interval_until_lifted() {
        let throttle = ForwardThrottle::default();
        let now = Instant::now();
        let db = key("db");
        let take =
            |resource: &str, after| throttle.try_acquire(&key(resource), now + after).is_ok();
        let moment = Duration::from_millis(1);
        assert!(take("db", Duration::ZERO));
        assert!(!take("db", moment));
        assert!(take("files", moment), "other resources are not throttled");
        assert!(take("db", RETRY_INTERVAL) && !take("db", RETRY_INTERVAL + moment));
        assert!(throttle.lift(&db));
        assert!(take("db", RETRY_INTERVAL + moment));
    }

    #[test]
    fn throttle_returns_next_attempt_time() {
        let throttle = ForwardThrottle::default();
        let now = Instant::now();
        let db = key("db");
        throttle.try_acquire(&db, now).unwrap();
        assert_eq!(throttle.try_acquire(&db, now), Err(now + RETRY_INTERVAL));
        assert!(!throttle.lift(&key("other")));
        // A late rejection restarts the interval.
        let late = now + RETRY_INTERVAL;
        let next = now + 2 * RETRY_INTERVAL;
        assert_eq!(throttle.record_declined(&db, late), next);
        assert_eq!(throttle.try_acquire(&db, late), Err(next));
        throttle.lift_all();
        assert_eq!(throttle.try_acquire(&db, late), Ok(()));
    }
}
