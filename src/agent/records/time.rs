//! Small helpers for timestamps and deadlines.

use std::time::{Instant, SystemTime, UNIX_EPOCH};

use jiff::Timestamp;
use serde::Serializer;

/// Serializes milliseconds since the Unix epoch as an RFC 3339 timestamp.
pub fn serialize_rfc3339<S: Serializer>(ms: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    let time = i64::try_from(*ms)
        .ok()
        .and_then(|ms| Timestamp::from_millisecond(ms).ok());
    serializer.collect_str(&time.unwrap_or(Timestamp::MAX))
}

/// Returns the current time in milliseconds since the Unix epoch.
pub fn now_ms() -> u64 {
    unix_ms(SystemTime::now())
}

/// Converts `time` to milliseconds since the Unix epoch. An earlier time becomes 0.
pub fn unix_ms(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Sleeps until `deadline`, or forever if there is none.
pub async fn sleep_until_deadline(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline.into()).await,
        None => std::future::pending().await,
    }
}
