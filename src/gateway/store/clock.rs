//! Wall-clock timestamps for records. Do not use them to measure durations, or to decide what
//! to delete: see [`Store::read_retention_time`](crate::Store::read_retention_time).

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Returns the Unix time in seconds.
pub fn now_s() -> u64 {
    host_time().as_secs()
}

/// Returns the Unix time in milliseconds.
pub fn now_ms() -> u64 {
    u64::try_from(host_time().as_millis()).unwrap_or(u64::MAX)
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
