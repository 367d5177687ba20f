//! Adds up the gateways' current rates for one group, agent or resource.

use serde::Serialize;
use warren_api::{time, v1};

use crate::views::format_bytes;

/// The open sessions of a group, agent or resource, and its rates in the last 10 seconds.
#[derive(Debug, Default, PartialEq, Serialize)]
pub(super) struct Activity {
    pub(super) open_sessions: u64,
    pub(super) new_sessions_per_second: f64,
    failed_sessions_per_second: f64,
    /// Throughput in both directions.
    bytes_per_second: f64,
    /// Mean time from accepting a caller to reaching the target. `None` if no new session reached
    /// it.
    #[serde(skip_serializing_if = "Option::is_none")]
    mean_connect_us: Option<u64>,
}

impl Activity {
    pub(super) const COLUMNS: [&'static str; 5] =
        ["OPEN", "NEW/S", "FAILED/S", "LATENCY", "THROUGHPUT"];

    pub(super) fn from_rates(rates: v1::TrafficRates) -> Self {
        let mut activity = Self::default();
        activity.add_rates(rates);
        activity
    }

    pub(super) fn sum(edges: &[&v1::TrafficEdge]) -> Self {
        let mut activity = Self::default();
        let mut weighted_us = 0.0_f64;
        let mut weight = 0.0_f64;
        for edge in edges {
            let rates = edge.rates.unwrap_or_default();
            activity.add_rates(rates);
            if edge.connect_duration.is_some() {
                weighted_us +=
                    time::to_micros(edge.connect_duration) as f64 * rates.opened_per_second;
                weight += rates.opened_per_second;
            }
        }
        Self {
            mean_connect_us: (weight > 0.0).then(|| (weighted_us / weight).round() as u64),
            ..activity
        }
    }

    fn add_rates(&mut self, rates: v1::TrafficRates) {
        self.open_sessions += u64::from(rates.sessions);
        self.new_sessions_per_second += rates.opened_per_second;
        self.failed_sessions_per_second += rates.failed_per_second;
        self.bytes_per_second +=
            rates.to_target_bytes_per_second + rates.to_caller_bytes_per_second;
    }

    pub(super) fn cells(&self) -> [String; 5] {
        [
            self.open_sessions.to_string(),
            format!("{:.1}", self.new_sessions_per_second),
            format!("{:.1}", self.failed_sessions_per_second),
            self.mean_connect_us
                .map(|micros| format!("{:.1} ms", micros as f64 / 1e3))
                .unwrap_or_default(),
            format!("{}/s", format_bytes(self.bytes_per_second.round() as u64)),
        ]
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn edge(opened_per_second: f64, connect_ms: Option<u64>) -> v1::TrafficEdge {
        let rates = v1::TrafficRates {
            sessions: 2,
            opened_per_second,
            failed_per_second: 0.1,
            to_target_bytes_per_second: 20.0,
            to_caller_bytes_per_second: 80.0,
        };
        let connect_duration = connect_ms.map(|ms| time::duration(Duration::from_millis(ms)));
        v1::TrafficEdge {
            rates: Some(rates),
            connect_duration,
            ..Default::default()
        }
    }

    #[test]
    fn rates_are_added_and_latency_is_weighted_by_new_sessions() {
        let activity =
            Activity::sum(&[&edge(3.0, Some(2)), &edge(1.0, Some(10)), &edge(5.0, None)]);
        assert_eq!(activity.cells(), ["6", "9.0", "0.3", "4.0 ms", "300 B/s"]);
        assert_eq!(Activity::sum(&[]).cells(), ["0", "0.0", "0.0", "", "0 B/s"]);
    }
}
