//! Durations in log fields and error messages.

use std::time::Duration;

/// Formats a duration with the units of the config file, such as `250ms`, `1.5s`, `5m` or `3d`. Rounds down.
pub(crate) fn format_duration(duration: Duration) -> String {
    let tenths = duration.subsec_millis() / 100;
    match duration.as_secs() {
        0 => format!("{}ms", duration.as_millis()),
        seconds @ ..10 if tenths > 0 => format!("{seconds}.{tenths}s"),
        seconds @ ..120 => format!("{seconds}s"),
        seconds @ ..7_200 => format!("{}m", seconds / 60),
        seconds @ ..172_800 => format!("{}h", seconds / 3_600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_rounded_down_to_one_unit() {
        let formatted = [250, 1_567, 5_000, 90_400, 300_000, 7_200_000, 260_000_000]
            .map(|ms| format_duration(Duration::from_millis(ms)));
        assert_eq!(formatted, ["250ms", "1.5s", "5s", "90s", "5m", "2h", "3d"]);
    }
}
