//! The `health_check` and `when_down` settings of a resource.

use std::{str::FromStr, time::Duration};

use thiserror::Error;

use super::keyword::keywords;
use crate::fields::parse_duration;

/// The allowed range of health check intervals.
const EVERY: std::ops::RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(86_400);

/// How often members check that a target accepts connections.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum Probe {
    /// Uses the interval in each agent's config file.
    #[default]
    Usual,
    /// Disables health checks. Only the outcomes of sessions show whether the target works.
    Off,
    /// 1 s to 1 day, in whole seconds.
    Every(Duration),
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
#[error("expected `default`, `off`, or an interval in whole seconds from 1s to 1d, such as 30s or 5m")]
pub struct ProbeError;

impl Probe {
    /// `None` if the interval is out of range or not a whole number of seconds.
    pub(super) fn every(interval: Duration) -> Option<Self> {
        (EVERY.contains(&interval) && interval.subsec_nanos() == 0).then_some(Self::Every(interval))
    }

    pub fn is_usual(&self) -> bool {
        *self == Self::Usual
    }
}

impl FromStr for Probe {
    type Err = ProbeError;

    /// Parses the value of `--health-check`.
    fn from_str(text: &str) -> Result<Self, ProbeError> {
        match text {
            "default" => Ok(Self::Usual),
            "off" => Ok(Self::Off),
            _ => parse_duration(text).and_then(Self::every).ok_or(ProbeError),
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
        let every = |seconds| Probe::Every(Duration::from_secs(seconds));
        for (text, expected) in
            [("off", Probe::Off), ("default", Probe::Usual), ("5m", every(300)), ("1d", every(86_400))]
        {
            assert_eq!(text.parse(), Ok(expected));
        }
        for wrong in ["never", "0s", "500ms", "1500ms", "2d"] {
            assert!(wrong.parse::<Probe>().is_err(), "{wrong}");
        }
    }
}
