//! The `health_check` and `when_down` settings of a resource.

use std::{str::FromStr, time::Duration};

use thiserror::Error;

use super::keyword_enum::keywords;
use crate::settings::config_reader::parse_duration;

/// The allowed range of health check intervals.
const HEALTH_CHECK_INTERVALS: std::ops::RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(86_400);

/// How often members check that a target accepts connections.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum HealthCheckMode {
    /// Uses the interval in each agent's config file.
    #[default]
    AgentDefault,
    /// Disables health checks. Only the outcomes of sessions show whether the target works.
    Off,
    /// Checks at this interval: 1 s to 1 day, in whole seconds.
    Interval(Duration),
}

keywords! {
    /// What callers get while no agent can reach the target.
    #[derive(Default)]
    WhenDown {
        /// The port refuses connections, so clients with several hosts try the next one.
        #[default]
        Refuse = "refuse",
        /// The port stays open. Each connection retries the target, and is reset if that fails.
        Accept = "accept",
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error(
    "expected `default`, `off`, or an interval in whole seconds from 1s to 1d, such as 30s or 5m"
)]
pub struct HealthCheckModeError;

impl HealthCheckMode {
    /// Returns the mode that checks every `interval`, or `None` if it is out of range or not a
    /// whole number of seconds.
    pub(super) fn with_interval(interval: Duration) -> Option<Self> {
        (HEALTH_CHECK_INTERVALS.contains(&interval) && interval.subsec_nanos() == 0)
            .then_some(Self::Interval(interval))
    }

    pub fn is_default(&self) -> bool {
        *self == Self::AgentDefault
    }
}

impl FromStr for HealthCheckMode {
    type Err = HealthCheckModeError;

    /// Parses the first part of `--health-check`.
    fn from_str(text: &str) -> Result<Self, HealthCheckModeError> {
        match text {
            "default" => Ok(Self::AgentDefault),
            "off" => Ok(Self::Off),
            _ => parse_duration(text)
                .and_then(Self::with_interval)
                .ok_or(HealthCheckModeError),
        }
    }
}

impl WhenDown {
    pub fn is_refuse(&self) -> bool {
        *self == Self::Refuse
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_check_flag_is_parsed() {
        let every = |seconds| HealthCheckMode::Interval(Duration::from_secs(seconds));
        for (text, expected) in [
            ("off", HealthCheckMode::Off),
            ("default", HealthCheckMode::AgentDefault),
            ("5m", every(300)),
            ("1d", every(86_400)),
        ] {
            assert_eq!(text.parse(), Ok(expected));
        }
        for invalid in ["never", "0s", "500ms", "1500ms", "2d"] {
            assert!(invalid.parse::<HealthCheckMode>().is_err(), "{invalid}");
        }
    }
}
