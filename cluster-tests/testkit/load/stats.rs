//! Exact medians and percentiles.

use std::{fmt, time::Duration};

use serde_json::{Value, json};

/// The latencies of one run, sorted.
#[derive(Debug)]
pub struct Latencies(Vec<Duration>);

impl FromIterator<Duration> for Latencies {
    fn from_iter<I: IntoIterator<Item = Duration>>(latencies: I) -> Self {
        let mut sorted = Vec::from_iter(latencies);
        sorted.sort_unstable();
        Self(sorted)
    }
}

impl Latencies {
    /// Returns the number of latencies.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns the nearest-rank `quantile` (0 to 1), or zero if there are no latencies.
    pub fn quantile(&self, quantile: f64) -> Duration {
        let rank = (self.0.len() as f64 * quantile).ceil() as usize;
        self.0
            .get(rank.saturating_sub(1))
            .copied()
            .unwrap_or_default()
    }

    /// Like [`Self::quantile`], in milliseconds.
    pub fn quantile_ms(&self, quantile: f64) -> f64 {
        self.quantile(quantile).as_secs_f64() * 1e3
    }

    /// Returns the highest latency, or zero if there are none.
    pub fn max(&self) -> Duration {
        self.quantile(1.0)
    }

    /// Returns the count, p50, p99 and maximum.
    pub fn to_json(&self) -> Value {
        json!({
            "count": self.count(),
            "p50_ms": self.quantile_ms(0.5),
            "p99_ms": self.quantile_ms(0.99),
            "max_ms": self.quantile_ms(1.0),
        })
    }
}

impl fmt::Display for Latencies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "p50 {:.2?}, p99 {:.2?}, max {:.2?}",
            self.quantile(0.5),
            self.quantile(0.99),
            self.max()
        )
    }
}

/// The middle value, or the mean of the two middle values. `None` without values.
pub fn median(values: &[f64]) -> Option<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_unstable_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    match sorted.len() {
        0 => None,
        odd if odd % 2 == 1 => Some(sorted[middle]),
        _ => Some(f64::midpoint(sorted[middle - 1], sorted[middle])),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_use_nearest_rank() {
        let latencies = Latencies::from_iter((1..=200).rev().map(Duration::from_millis));
        assert_eq!(
            [
                latencies.quantile_ms(0.5),
                latencies.quantile_ms(0.99),
                latencies.quantile_ms(1.0)
            ],
            [100.0, 198.0, 200.0]
        );
        assert_eq!(Latencies::from_iter([]).quantile_ms(0.99), 0.0);
    }

    #[test]
    fn median_handles_odd_even_and_empty_input() {
        assert_eq!(median(&[3.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(median(&[4.0, 1.0]), Some(2.5));
        assert_eq!(median(&[]), None);
    }
}
