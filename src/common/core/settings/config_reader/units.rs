//! Parses and formats durations and sizes.

use std::time::Duration;

/// The units of a duration other than `ms`, in seconds, largest first.
const DURATION_UNITS: [(&str, u64); 4] = [("d", 86_400), ("h", 3_600), ("m", 60), ("s", 1)];

/// Size units, largest first.
pub(crate) const SIZE_UNITS: [(&str, u64); 5] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("B", 1),
];

/// Reads `500ms`, `30s`, `5m`, `1h`, `7d`; `None` for anything else.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let split = text.find(|c: char| !c.is_ascii_digit())?;
    let (digits, unit) = text.split_at(split);
    let count: u64 = digits.parse().ok()?;
    if unit == "ms" {
        return Some(Duration::from_millis(count));
    }

    let (_, seconds) = DURATION_UNITS.into_iter().find(|(name, _)| *name == unit)?;
    count.checked_mul(seconds).map(Duration::from_secs)
}

/// Formats a duration in the largest unit that is exact, in the form that [`parse_duration`] reads.
pub fn format_duration(duration: Duration) -> String {
    let ms = duration.as_millis();
    if ms == 0 {
        return "0s".to_owned();
    }

    for (unit, seconds) in DURATION_UNITS {
        let size = u128::from(seconds) * 1_000;
        if ms.is_multiple_of(size) {
            return format!("{}{unit}", ms / size);
        }
    }
    format!("{ms}ms")
}

/// Formats a size in the largest unit that is exact, in the form that
/// [`crate::settings::config_schema::ByteSize`] reads.
pub fn format_size(size: u64) -> String {
    let (unit, bytes) = SIZE_UNITS
        .into_iter()
        .find(|(_, bytes)| size >= *bytes && size.is_multiple_of(*bytes))
        .unwrap_or(("B", 1));
    format!("{}{unit}", size / bytes)
}
