//! Conversions to and from the protobuf `Timestamp` and `Duration` types.
//!
//! Internal records use 0 for an unknown time, whereas messages leave the field unset. These
//! conversions saturate rather than fail, so user input must be validated separately.

pub use prost_types::{Duration, Timestamp};

/// Converts Unix seconds to a timestamp. 0 becomes `None`.
pub fn from_seconds(seconds: u64) -> Option<Timestamp> {
    from_millis(seconds.saturating_mul(1_000))
}

/// The last millisecond of the year 9999, which is the latest time that a `Timestamp` can hold.
pub const MAX_MILLIS: u64 = 253_402_300_799_999;

/// Converts Unix milliseconds to a timestamp. 0 becomes `None`.
///
/// Later times are capped at [`MAX_MILLIS`], so a time reported by an agent can always be encoded
/// as JSON.
pub fn from_millis(millis: u64) -> Option<Timestamp> {
    let millis = millis.min(MAX_MILLIS);
    (millis > 0).then(|| Timestamp {
        seconds: (millis / 1_000) as i64,
        nanos: (millis % 1_000) as i32 * 1_000_000,
    })
}

/// Converts a timestamp to Unix milliseconds. `None` and times before 1970 become 0.
pub fn to_millis(time: Option<Timestamp>) -> u64 {
    let Some(Timestamp { seconds, nanos }) = time else {
        return 0;
    };
    let millis = seconds
        .saturating_mul(1_000)
        .saturating_add(i64::from(nanos / 1_000_000));
    u64::try_from(millis).unwrap_or_default().min(MAX_MILLIS)
}

/// Converts a standard duration, capped at the 10,000 years that a `Duration` can hold.
pub fn duration(duration: std::time::Duration) -> Duration {
    const MAX_SECONDS: u64 = 315_576_000_000;
    Duration {
        seconds: duration.as_secs().min(MAX_SECONDS) as i64,
        nanos: duration.subsec_nanos() as i32,
    }
}

/// A duration in whole seconds.
pub fn seconds(seconds: u64) -> Duration {
    duration(std::time::Duration::from_secs(seconds))
}

/// Converts a duration to microseconds. `None` and negative durations become 0.
pub fn to_micros(duration: Option<Duration>) -> u64 {
    let Some(Duration { seconds, nanos }) = duration else {
        return 0;
    };
    u64::try_from(
        seconds
            .saturating_mul(1_000_000)
            .saturating_add(i64::from(nanos / 1_000)),
    )
    .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_round_trip_and_saturate() {
        assert_eq!(from_millis(0), None);
        assert_eq!(
            from_millis(1_500),
            Some(Timestamp {
                seconds: 1,
                nanos: 500_000_000
            })
        );
        assert_eq!(to_millis(from_millis(1_500)), 1_500);
        assert_eq!(to_millis(from_seconds(u64::MAX)), MAX_MILLIS);
        assert_eq!(
            to_millis(Some(Timestamp {
                seconds: i64::MIN,
                nanos: -1
            })),
            0
        );
        assert_eq!(
            to_millis(Some(Timestamp {
                seconds: i64::MAX,
                nanos: i32::MAX
            })),
            MAX_MILLIS
        );
    }

    #[test]
    fn durations_round_trip_and_saturate() {
        assert_eq!(
            to_micros(Some(duration(std::time::Duration::from_micros(1_000_900)))),
            1_000_900
        );
        assert_eq!(
            to_micros(Some(Duration {
                seconds: -1,
                nanos: 0
            })),
            0
        );
        assert_eq!(seconds(u64::MAX).seconds, 315_576_000_000);
    }
}
