//! Counts sessions by interval and outcome, for charts.

use std::{
    collections::BTreeMap,
    num::NonZeroU64,
    time::{Duration, SystemTime},
};

use warren_api::{time, v1::SessionCount};
use warren_records::{SessionCounts, SessionFilter};

pub(super) const MAX_INTERVAL: Duration = Duration::from_secs(30 * 86_400);
const MAX_INTERVALS: u64 = 200;

/// Turns `filter` into one that counts the sessions of the latest intervals.
pub(super) fn counting_filter(filter: &SessionFilter, interval_s: NonZeroU64) -> SessionFilter {
    let end = filter.until.unwrap_or_else(SystemTime::now);
    let last = end
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
        / interval_s;
    let start_s = last.saturating_sub(MAX_INTERVALS - 1) * interval_s.get();
    let since = filter
        .since
        .max(Some(SystemTime::UNIX_EPOCH + Duration::from_secs(start_s)));
    SessionFilter {
        since,
        count_interval_s: Some(interval_s),
        ..filter.clone()
    }
}

pub(super) fn counts_to_proto(counts: SessionCounts) -> Vec<SessionCount> {
    counts
        .into_iter()
        .map(|((start_s, outcome), count)| SessionCount {
            start_time: time::from_seconds(start_s),
            outcome: outcome.to_owned(),
            count,
        })
        .collect()
}

/// Adds up the counts that several gateways report for the same interval and outcome.
pub(super) fn sum_counts(counts: impl Iterator<Item = SessionCount>) -> Vec<SessionCount> {
    let mut sums: BTreeMap<(u64, String), SessionCount> = BTreeMap::new();
    for next in counts {
        let key = (time::to_millis(next.start_time), next.outcome.clone());
        let count = next.count;
        sums.entry(key)
            .and_modify(|sum| sum.count = sum.count.saturating_add(count))
            .or_insert(next);
    }
    sums.into_values().collect()
}
