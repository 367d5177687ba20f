//! Validation of request fields. Every error names the field.

use std::{fmt::Display, str::FromStr, time::Duration};

use warren_api::time;
use warren_apply::rules::NAME_IS_ID;
use warren_core::id::Name;
use warren_problem::Problem;

const SECONDS_PER_DAY: u64 = 86_400;

/// Parses a string field.
pub(crate) fn parse_field<T: FromStr<Err: Display>>(field: &str, text: &str) -> Result<T, Problem> {
    text.parse()
        .map_err(|error| Problem::invalid_field(field, error))
}

/// Parses the `name` of a new object whose IDs have the type `Id`.
pub(crate) fn parse_new_name<Id: FromStr>(text: &str) -> Result<Name, Problem> {
    if text.parse::<Id>().is_ok() {
        return Err(Problem::invalid_field("name", NAME_IS_ID));
    }
    parse_field("name", text)
}

/// Returns a duration in seconds, or `None` if the field is unset.
///
/// Fractions are rejected rather than rounded, because a `ttl` that is rounded down to 0 would
/// never expire.
pub(crate) fn duration_seconds(
    field: &str,
    value: Option<time::Duration>,
    max: Duration,
) -> Result<Option<u64>, Problem> {
    let Some(value) = value else { return Ok(None) };

    let seconds = match u64::try_from(value.seconds) {
        Ok(seconds) if value.nanos >= 0 => seconds,
        _ => return Err(Problem::invalid_field(field, "must not be negative")),
    };
    if value.nanos != 0 {
        return Err(Problem::invalid_field(
            field,
            "must be a whole number of seconds",
        ));
    }

    match max.as_secs() {
        max if seconds <= max => Ok(Some(seconds)),
        max if max >= 2 * SECONDS_PER_DAY => Err(Problem::invalid_field(
            field,
            format!("must be at most {} days ({max}s)", max / SECONDS_PER_DAY),
        )),
        max => Err(Problem::invalid_field(
            field,
            format!("must be at most {max}s"),
        )),
    }
}

/// Returns a timestamp in Unix milliseconds, or `None` if the field is unset.
pub(crate) fn timestamp_millis(
    field: &str,
    value: Option<time::Timestamp>,
) -> Result<Option<u64>, Problem> {
    let Some(value) = value else { return Ok(None) };

    let is_valid = u64::try_from(value.seconds)
        .is_ok_and(|seconds| seconds <= time::MAX_MILLIS / 1_000)
        && (0..1_000_000_000).contains(&value.nanos);
    if !is_valid {
        return Err(Problem::invalid_field(
            field,
            "must be a time between the years 1970 and 9999",
        ));
    }

    Ok(Some(time::to_millis(Some(value))))
}

/// Maximum length of a text filter, in characters.
pub(crate) const MAX_FILTER_CHARS: usize = 255;

/// Returns `None` for an empty filter. Control characters are rejected, because PostgreSQL fails on
/// a NUL.
pub(crate) fn text_filter(field: &str, text: String) -> Result<Option<String>, Problem> {
    if text.chars().count() > MAX_FILTER_CHARS || text.contains(char::is_control) {
        let message =
            format!("must have at most {MAX_FILTER_CHARS} characters, and no control characters");
        return Err(Problem::invalid_field(field, message));
    }
    Ok(Some(text).filter(|text| !text.is_empty()))
}

/// The error for a `page_token` that no earlier response contained.
pub(crate) fn invalid_page_token() -> Problem {
    Problem::invalid_field(
        "page_token",
        "expected the `next_page_token` of a previous response",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_must_be_whole_seconds_within_range() {
        let check = |value, nanos| {
            let value = Some(time::Duration {
                seconds: value,
                nanos,
            });
            duration_seconds("ttl", value, Duration::from_secs(2 * SECONDS_PER_DAY))
                .map_err(|error| error.message)
        };
        assert_eq!(
            [check(0, 0), check(172_800, 0)],
            [Ok(Some(0)), Ok(Some(172_800))]
        );
        assert_eq!(
            check(172_801, 0).unwrap_err(),
            "ttl: must be at most 2 days (172800s)"
        );
        assert_eq!(check(-1, 0).unwrap_err(), "ttl: must not be negative");
        assert_eq!(check(0, -1).unwrap_err(), "ttl: must not be negative");
        assert_eq!(
            check(0, 500_000_000).unwrap_err(),
            "ttl: must be a whole number of seconds"
        );
    }

    #[test]
    fn timestamps_must_be_within_range() {
        let check = |seconds, nanos| {
            timestamp_millis("since_time", Some(time::Timestamp { seconds, nanos }))
                .ok()
                .map(Option::unwrap)
        };
        assert_eq!(check(1, 500_000_000), Some(1_500));
        assert_eq!(
            [
                check(-1, 0),
                check(i64::MAX, 0),
                check(1, -1),
                check(1, 1_000_000_000)
            ],
            [None; 4]
        );
    }
}
