//! The store's clock, by which all gateways stamp and judge records: this host's clock, corrected
//! by the offset that each read of the change feed measures.
//!
//! Do not use it to measure durations, or to decide what to delete: see
//! [`read_retention_time`](crate::retention::clock::read_retention_time).

use std::{
    sync::atomic::{AtomicI64, Ordering::Relaxed},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

/// The database reports whole seconds.
const RESOLUTION_MS: u64 = 1_000;
/// A larger offset is not applied, so that a database with a wrong date does not expire or revive
/// credentials on all gateways at once.
const MAX_CORRECTION_MS: u64 = 86_400_000;
const MAX_SKEW_MS: u64 = 30_000;

static OFFSET_MS: AtomicI64 = AtomicI64::new(0);

/// Returns the current time.
pub fn now() -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(now_ms())
}

/// Returns the Unix time in seconds.
pub fn now_s() -> u64 {
    now_ms() / 1_000
}

/// Returns the Unix time in milliseconds.
pub fn now_ms() -> u64 {
    let host_ms = u64::try_from(host_time().as_millis()).unwrap_or(u64::MAX);
    match offset_ms() {
        offset_ms if offset_ms.unsigned_abs() > MAX_CORRECTION_MS => host_ms,
        offset_ms => host_ms.saturating_add_signed(offset_ms),
    }
}

/// Returns how far the store's clock is ahead of this host's. Zero until a measurement shows that
/// they differ.
pub fn offset_ms() -> i64 {
    OFFSET_MS.load(Relaxed)
}

/// Returns whether this host's clock differs from the store's by more than 30 seconds.
pub fn is_skewed() -> bool {
    offset_ms().unsigned_abs() > MAX_SKEW_MS
}

/// Formats a Unix time in seconds as an RFC 3339 timestamp.
pub fn format_timestamp(seconds: u64) -> String {
    let time = i64::try_from(seconds)
        .ok()
        .and_then(|seconds| jiff::Timestamp::from_second(seconds).ok());
    time.map_or_else(|| seconds.to_string(), |time| time.to_string())
}

/// Returns the time since the Unix epoch by this host's clock.
pub(crate) fn host_time() -> Duration {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
}

/// Records the database's Unix time, from a statement that has just returned after `round_trip`.
pub(crate) fn record_store_time(store_s: u64, round_trip: Duration) {
    let host_ms = host_time().saturating_sub(round_trip / 2).as_millis() as i64;
    let measured_ms = store_s as i64 * 1_000 - host_ms;
    OFFSET_MS.store(choose_offset(offset_ms(), measured_ms, round_trip), Relaxed);
}

/// Prefers the current offset and then zero, if the measurement's error allows, so that the clock
/// does not jitter.
fn choose_offset(current_ms: i64, measured_ms: i64, round_trip: Duration) -> i64 {
    let error_ms = RESOLUTION_MS + round_trip.as_millis() as u64 / 2;
    [current_ms, 0]
        .into_iter()
        .find(|candidate_ms| candidate_ms.abs_diff(measured_ms) <= error_ms)
        .unwrap_or(measured_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offset_changes_only_when_a_measurement_rules_it_out() {
        let fast = Duration::from_millis(2);
        let slow = Duration::from_secs(6);
        assert_eq!(choose_offset(0, -500, fast), 0);
        assert_eq!(choose_offset(0, 3_500, slow), 0);
        assert_eq!(choose_offset(0, -120_400, fast), -120_400);
        assert_eq!(choose_offset(120_400, 119_500, fast), 120_400);
        assert_eq!(choose_offset(2_000, 0, slow), 2_000);
        assert_eq!(choose_offset(120_400, 300, fast), 0);
    }
}
