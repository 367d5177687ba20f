//! Formats timestamps: RFC 3339 in JSON, relative in tables, and both local and relative in detail
//! views.

use jiff::{SignedDuration, Timestamp, tz::TimeZone};
use serde::{Serialize, Serializer};
use warren_api::time;

/// A timestamp that may be unknown. Serializes as RFC 3339 in UTC, or null.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DisplayTime(Option<Timestamp>);

impl DisplayTime {
    /// Converts Unix seconds. Zero means unknown.
    pub fn from_seconds(seconds: u64) -> Self {
        Self::from_millis(seconds.saturating_mul(1_000))
    }

    /// Converts Unix milliseconds. Zero means unknown.
    pub fn from_millis(millis: u64) -> Self {
        let known = i64::try_from(millis).ok().filter(|millis| *millis != 0);
        Self(known.and_then(|millis| Timestamp::from_millisecond(millis).ok()))
    }

    /// Formats the time relative to `now`, such as `3m ago` or `in 6d 23h`. Empty if unknown.
    pub(crate) fn relative_to(self, now: Timestamp) -> String {
        let Some(at) = self.0 else {
            return String::new();
        };
        let ahead = at.duration_since(now);
        match ahead.as_secs() {
            0 => "now".into(),
            seconds if seconds > 0 => format!("in {}", format_coarse_duration(ahead)),
            _ => format!("{} ago", format_coarse_duration(ahead.abs())),
        }
    }

    /// Formats the time relative to the current time.
    pub fn relative(self) -> String {
        self.relative_to(Timestamp::now())
    }

    /// Formats the local date and time. Empty if unknown.
    pub fn absolute(self) -> String {
        let Some(at) = self.0 else {
            return String::new();
        };
        at.to_zoned_datetime(TimeZone::system())
            .strftime("%Y-%m-%d %H:%M:%S %:z")
            .to_string()
    }
}

impl From<Option<time::Timestamp>> for DisplayTime {
    fn from(at: Option<time::Timestamp>) -> Self {
        Self::from_millis(time::to_millis(at))
    }
}

impl Serialize for DisplayTime {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Some(at) => serializer.collect_str(&at),
            None => serializer.serialize_none(),
        }
    }
}

/// Formats a time for a table, such as `3m ago`. Empty if it is not set.
pub fn short_time(at: Option<time::Timestamp>) -> String {
    DisplayTime::from(at).relative()
}

/// Formats the local date and time, followed by the relative time in parentheses. Empty if it is
/// not set.
pub fn long_time(at: Option<time::Timestamp>) -> String {
    let at = DisplayTime::from(at);
    match at.0 {
        Some(_) => format!("{} ({})", at.absolute(), at.relative()),
        None => String::new(),
    }
}

/// Formats a duration such as `1.5 ms`. Empty if it is not set.
pub fn millis(duration: Option<time::Duration>) -> String {
    match duration {
        Some(_) => format!("{:.1} ms", time::to_micros(duration) as f64 / 1e3),
        None => String::new(),
    }
}

/// Converts to milliseconds, rounding up so that a nonzero duration is never reported as 0.
pub fn ceil_millis(time: std::time::Duration) -> u64 {
    u64::try_from(time.as_micros().div_ceil(1_000)).unwrap_or(u64::MAX)
}

/// Formats a duration with at most two units, such as `6d 23h`.
fn format_coarse_duration(duration: SignedDuration) -> String {
    const UNITS: [(i64, &str); 4] = [(86_400, "d"), (3_600, "h"), (60, "m"), (1, "s")];
    let seconds = duration.as_secs();
    let Some(largest) = UNITS.iter().position(|(size, _)| seconds >= *size) else {
        return "0s".into();
    };
    let (size, unit) = UNITS[largest];
    let head = format!("{}{unit}", seconds / size);
    match UNITS
        .get(largest + 1)
        .map(|(below, name)| (seconds % size / below, name))
    {
        Some((count, name)) if count > 0 => format!("{head} {count}{name}"),
        _ => head,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_time_has_at_most_two_units() {
        let now = Timestamp::from_second(1_000_000).unwrap();
        let relative = |seconds| DisplayTime::from_seconds(seconds).relative_to(now);
        assert_eq!(relative(1_000_000), "now");
        assert_eq!(relative(1_000_000 - 180), "3m ago");
        assert_eq!(relative(1_000_000 + 7 * 86_400 - 3_600), "in 6d 23h");
        assert_eq!(relative(1_000_000 + 86_400 + 5), "in 1d");
        assert_eq!(relative(0), "");
    }

    #[test]
    fn serializes_as_utc_or_null() {
        assert_eq!(
            serde_json::to_string(&DisplayTime::from_seconds(60)).unwrap(),
            r#""1970-01-01T00:01:00Z""#
        );
        assert_eq!(
            serde_json::to_string(&DisplayTime::from_millis(0)).unwrap(),
            "null"
        );
        assert_eq!(
            DisplayTime::from_millis(u64::MAX),
            DisplayTime::from_millis(0)
        );
    }

    #[test]
    fn ceil_millis_rounds_up() {
        use std::time::Duration;
        assert_eq!(ceil_millis(Duration::from_micros(1)), 1);
        assert_eq!(ceil_millis(Duration::from_micros(2_001)), 3);
        assert_eq!(ceil_millis(Duration::ZERO), 0);
    }
}
