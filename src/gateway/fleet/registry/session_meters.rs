//! The counters behind a group's session metrics.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use crate::metrics::BUCKETS_SECONDS;

/// How long a group's counters are exported after its last session.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// What a session needs to update its group's metrics.
#[derive(Debug)]
pub struct SessionMeters {
    /// The group's name.
    pub label: Arc<str>,
    pub(crate) counters: Arc<SessionCounters>,
}

/// The session counters of one group, or of all groups. They are allocated only while there is
/// traffic.
#[derive(Debug, Default)]
pub struct SessionCounters(Mutex<Option<Box<ActiveCounters>>>);

#[derive(Debug, Default)]
struct ActiveCounters {
    totals: SessionTotals,
    /// When the counters expire. `None` until their latest values have been scraped.
    expires_at: Option<Instant>,
}

/// The values of [`SessionCounters`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SessionTotals {
    /// Ended sessions, by result.
    pub ended: BTreeMap<&'static str, u64>,
    pub bytes_to_target: u64,
    pub bytes_to_caller: u64,
    pub opened: u64,
    /// The sessions that opened within each of [`BUCKETS_SECONDS`]. Cumulative.
    pub opened_within: [u64; BUCKETS_SECONDS.len()],
    pub open_duration: Duration,
}

impl SessionMeters {
    /// Creates meters whose counters are not exported.
    #[cfg(any(test, feature = "testing"))]
    pub fn for_group(label: Arc<str>) -> Arc<Self> {
        Arc::new(Self {
            label,
            counters: Arc::default(),
        })
    }

    /// Records how long a caller waited until its target was reached.
    pub fn record_open_duration(&self, elapsed: Duration) {
        self.counters.update(|totals| {
            totals.opened += 1;
            totals.open_duration += elapsed;
            for (count, bound) in totals.opened_within.iter_mut().zip(BUCKETS_SECONDS) {
                *count += u64::from(elapsed.as_secs_f64() <= bound);
            }
        });
    }

    pub fn count_ended(&self, result: &'static str) {
        self.counters
            .update(|totals| *totals.ended.entry(result).or_default() += 1);
    }

    /// Adds the bytes sent to the target (`up`) and to the caller (`down`).
    pub fn add_bytes(&self, up: u64, down: u64) {
        self.counters.update(|totals| {
            totals.bytes_to_target += up;
            totals.bytes_to_caller += down;
        });
    }
}

impl SessionCounters {
    fn update(&self, change: impl FnOnce(&mut SessionTotals)) {
        let mut active = self.0.lock();
        let active = active.get_or_insert_default();
        active.expires_at = None;
        change(&mut active.totals);
    }

    /// Returns the values for a scrape, or `None` if the counters are idle. Counters that are
    /// `in_use` never are.
    pub fn scrape(&self, in_use: bool, now: Instant) -> Option<SessionTotals> {
        let mut slot = self.0.lock();
        if in_use {
            slot.get_or_insert_default().expires_at = None;
        }
        let active = slot.as_mut()?;
        if now >= *active.expires_at.get_or_insert(now + IDLE_TIMEOUT) {
            *slot = None;
            return None;
        }
        Some(active.totals.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_expire_only_after_their_last_value_was_scraped() {
        let meters = SessionMeters::for_group("site".into());
        let start = Instant::now();
        let closed = |in_use, timeouts: u32| {
            let totals = meters
                .counters
                .scrape(in_use, start + IDLE_TIMEOUT * timeouts);
            totals.map(|totals| totals.ended.values().sum::<u64>())
        };
        assert_eq!(closed(false, 0), None);
        meters.count_ended("closed");
        assert_eq!(closed(false, 2), Some(1), "the scraper was late");
        assert_eq!(closed(true, 4), Some(1), "a session is open");
        assert_eq!(closed(false, 4), Some(1));
        assert_eq!(closed(false, 5), None);
        meters.count_ended("closed");
        assert_eq!(closed(false, 6), Some(1));
    }
}
