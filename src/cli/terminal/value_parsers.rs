//! Parsers for the flag values that several commands accept.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use warren_core::settings::config_reader::parse_duration;

/// An invalid flag value. Holds a description of the valid ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected {0}")]
pub struct InvalidValue(pub &'static str);

const INVALID_DURATION: InvalidValue = InvalidValue("a duration such as 30s or 5m");

pub fn parse_timeout(text: &str) -> Result<Duration, InvalidValue> {
    parse_duration(text).ok_or(INVALID_DURATION)
}

pub fn parse_nonzero_timeout(text: &str) -> Result<Duration, InvalidValue> {
    parse_duration(text)
        .filter(|timeout| !timeout.is_zero())
        .ok_or(INVALID_DURATION)
}

/// Parses a duration of one or more whole seconds.
pub fn parse_lifetime(text: &str) -> Result<Duration, InvalidValue> {
    parse_duration(text)
        .filter(|lifetime| lifetime.as_secs() > 0 && lifetime.subsec_nanos() == 0)
        .ok_or(InvalidValue(
            "a duration of at least 1s in whole seconds, such as 30m, 1h or 7d",
        ))
}

/// Parses an RFC 3339 timestamp, or a duration that is counted back from now.
pub fn parse_since(text: &str) -> Result<Timestamp, InvalidValue> {
    let since = match parse_duration(text) {
        Some(ago) => {
            SignedDuration::try_from(ago).and_then(|ago| Timestamp::now().checked_sub(ago))
        }
        None => text.parse(),
    };
    since.map_err(|_| {
        InvalidValue("a duration such as 12h or 7d, or a timestamp such as 2027-01-31T08:00:00Z")
    })
}

/// Reads an environment variable, treating an empty value as unset.
pub fn nonempty_env_var(name: &str) -> Option<String> {
    std::env::var(name)
        .ok()
        .filter(|value| !value.trim().is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn since_accepts_timestamp_or_duration() {
        assert_eq!(
            parse_since("1970-01-01T00:01:00Z").unwrap(),
            Timestamp::from_second(60).unwrap()
        );
        let hours = Timestamp::now()
            .duration_since(parse_since("2h").unwrap())
            .as_secs()
            .div_euclid(3_600);
        assert!((1..=2).contains(&hours), "{hours}");
        assert!(parse_since("yesterday").is_err() && parse_since("99999999999999d").is_err());
    }
}
