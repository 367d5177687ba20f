//! Formatting helpers for log lines and error messages.

use std::{
    borrow::Cow,
    error::Error,
    time::{Duration, SystemTime},
};

use jiff::{SignedDuration, Timestamp};

/// Formats a duration for a message: `250ms`, `5s`, `1h 30m`. Milliseconds are omitted from one minute up.
pub fn duration(duration: Duration) -> String {
    let millis = i64::try_from(duration.as_millis()).unwrap_or(i64::MAX);
    let millis = if millis < 60_000 { millis } else { millis - millis % 1_000 };
    format!("{:#}", SignedDuration::from_millis(millis))
}

/// Formats a time for a message as RFC 3339 in UTC, truncated to seconds.
pub fn timestamp(time: SystemTime) -> String {
    format!("{:.0}", Timestamp::try_from(time).unwrap_or(Timestamp::MAX))
}

/// Truncates `text` to `max_bytes`, including a trailing ellipsis. `max_bytes` must be at least 4.
pub fn cut_short(text: &str, bytes_max: usize) -> Cow<'_, str> {
    if text.len() <= bytes_max {
        return Cow::Borrowed(text);
    }
    const MARK: &str = " …";
    let head = text.floor_char_boundary(bytes_max - MARK.len());
    Cow::Owned(format!("{}{MARK}", &text[..head]))
}

/// Hides an address that may contain credentials, such as a URL with a password or a connection string.
/// Only the URL scheme is kept.
pub fn redact(address: &str) -> String {
    if !address.contains(['@', '=']) {
        return address.to_owned();
    }
    match address.split_once("://") {
        Some((scheme, _)) if !scheme.contains(['@', '=']) => format!("{scheme}://…"),
        _ => "…".to_owned(),
    }
}

/// Formats an error and its sources as one line, separated by colons.
pub fn causes(error: &(dyn Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        text = format!("{text}: {cause}");
        next = cause.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_formatted_with_units() {
        assert_eq!(duration(Duration::from_micros(250_900)), "250ms");
        assert_eq!(duration(Duration::from_secs(5)), "5s");
        assert_eq!(duration(Duration::from_secs(5_400)), "1h 30m");
        assert_eq!(duration(Duration::from_millis(90_400)), "1m 30s");
    }

    #[test]
    fn timestamps_are_formatted_as_rfc_3339() {
        let time = SystemTime::UNIX_EPOCH + Duration::from_millis(1_700_000_000_250);
        assert_eq!(timestamp(time), "2023-11-14T22:13:20Z");
    }

    #[test]
    fn addresses_with_credentials_are_redacted() {
        assert_eq!(redact("db.corp:5432"), "db.corp:5432");
        assert_eq!(redact("postgres://app:hunter2@db/shop"), "postgres://…");
        assert_eq!(redact("Server=db;Password=hunter2"), "…");
        assert_eq!(redact("app:hunter2@tcp://db"), "…");
    }

    #[test]
    fn a_long_text_is_cut_between_characters() {
        assert_eq!(cut_short("short", 5), "short");
        assert_eq!(cut_short("shorter", 6), "sh …");
    }
}
