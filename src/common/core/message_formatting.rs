//! Formatting helpers for log lines and error messages.

use std::{
    borrow::Cow,
    collections::BTreeSet,
    error::Error,
    fmt::Display,
    time::{Duration, SystemTime},
};

use jiff::{SignedDuration, Timestamp};

/// Formats a duration for a message: `250ms`, `1.5s`, `5s`, `1h 30m`. Seconds are rounded to
/// tenths, and fractions are omitted from one minute up.
pub fn display_duration(duration: Duration) -> String {
    let millis = i64::try_from(duration.as_millis()).unwrap_or(i64::MAX);
    let tenths = millis.saturating_add(50) / 100;
    match millis {
        ..1_000 => format!("{:#}", SignedDuration::from_millis(millis)),
        1_000..60_000 if tenths % 10 != 0 => format!("{}.{}s", tenths / 10, tenths % 10),
        _ => format!("{:#}", SignedDuration::from_secs(tenths / 10)),
    }
}

/// Formats a time for a message as RFC 3339 in UTC, truncated to seconds.
pub fn display_timestamp(time: SystemTime) -> String {
    format!("{:.0}", Timestamp::try_from(time).unwrap_or(Timestamp::MAX))
}

/// Truncates `text` to `max_bytes`, including a trailing ellipsis. `max_bytes` must be at least 4.
pub fn truncate(text: &str, max_bytes: usize) -> Cow<'_, str> {
    if text.len() <= max_bytes {
        return Cow::Borrowed(text);
    }
    const ELLIPSIS: &str = " …";
    let head = text.floor_char_boundary(max_bytes - ELLIPSIS.len());
    Cow::Owned(format!("{}{ELLIPSIS}", &text[..head]))
}

/// Returns `- LINE` for each line that only `old` has, then `+ LINE` for each that only `new` has.
pub(crate) fn diff_lines(old: &[String], new: &[String]) -> Vec<String> {
    let old_set = BTreeSet::from_iter(old);
    let new_set = BTreeSet::from_iter(new);
    let removed = old
        .iter()
        .filter(|line| !new_set.contains(line))
        .map(|line| format!("- {line}"));
    let added = new
        .iter()
        .filter(|line| !old_set.contains(line))
        .map(|line| format!("+ {line}"));
    removed.chain(added).collect()
}

/// Formats `items` with `separator` between them.
pub fn join(items: impl IntoIterator<Item: Display>, separator: &str) -> String {
    let texts: Vec<_> = items.into_iter().map(|item| item.to_string()).collect();
    texts.join(separator)
}

/// Hides an address that may contain credentials, such as a URL with a password or a connection
/// string. Only the URL scheme is kept.
pub fn redact_address(address: &str) -> String {
    if !address.contains(['@', '=']) {
        return address.to_owned();
    }
    match address.split_once("://") {
        Some((scheme, _)) if !scheme.contains(['@', '=']) => format!("{scheme}://…"),
        _ => "…".to_owned(),
    }
}

/// Hides Warren's tokens, site keys and the passwords of URLs in a message that quotes its input.
pub(crate) fn hide_credentials(message: &str) -> String {
    message
        .split_inclusive(['`', ' '])
        .map(hide_credential_in_word)
        .collect()
}

fn hide_credential_in_word(word: &str) -> String {
    // The random part of a generated token.
    const MIN_SECRET_LEN: usize = 28;

    for prefix in ["wrn_", "wsk_"] {
        if let Some((before, secret)) = word.split_once(prefix) {
            let after =
                secret.trim_start_matches(|c: char| c.is_alphanumeric() || "-_".contains(c));
            if secret.len() - after.len() >= MIN_SECRET_LEN {
                return format!("{before}{prefix}…{after}");
            }
        }
    }

    if let Some((scheme, rest)) = word.split_once("://")
        && let Some((user_info, host)) = rest.rsplit_once('@')
        && user_info.contains(':')
        // A bracket begins a description of the syntax.
        && !user_info.starts_with('[')
    {
        return format!("{scheme}://…@{host}");
    }

    word.to_owned()
}

/// Formats an error and its sources as one line, separated by colons.
pub fn error_chain(error: &(dyn Error + 'static)) -> String {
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
        assert_eq!(display_duration(Duration::from_micros(250_900)), "250ms");
        assert_eq!(display_duration(Duration::from_millis(1_500)), "1.5s");
        assert_eq!(display_duration(Duration::from_millis(1_981)), "2s");
        assert_eq!(display_duration(Duration::from_secs(5)), "5s");
        assert_eq!(display_duration(Duration::from_secs(5_400)), "1h 30m");
        assert_eq!(display_duration(Duration::from_millis(90_400)), "1m 30s");
    }

    #[test]
    fn timestamps_are_formatted_as_rfc_3339() {
        let time = SystemTime::UNIX_EPOCH + Duration::from_millis(1_700_000_000_250);
        assert_eq!(display_timestamp(time), "2023-11-14T22:13:20Z");
    }

    #[test]
    fn token_of_the_shortest_length_is_hidden() {
        let token = format!("wrn_{}", "a".repeat(28));
        assert_eq!(hide_credentials(&format!("got `{token}`")), "got `wrn_…`");
        assert_eq!(hide_credentials("starts with wrn_"), "starts with wrn_");
    }

    #[test]
    fn addresses_with_credentials_are_redacted() {
        assert_eq!(redact_address("db.corp:5432"), "db.corp:5432");
        assert_eq!(
            redact_address("postgres://app:hunter2@db/shop"),
            "postgres://…"
        );
        assert_eq!(redact_address("Server=db;Password=hunter2"), "…");
        assert_eq!(redact_address("app:hunter2@tcp://db"), "…");
    }

    #[test]
    fn long_text_is_truncated_with_an_ellipsis() {
        assert_eq!(truncate("short", 5), "short");
        assert_eq!(truncate("shorter", 6), "sh …");
    }
}
