//! Consistent probability sampling of traces.

use std::{fmt, str::FromStr};

use thiserror::Error;

use super::TraceId;

/// The fraction of traces that are sampled, from 0 to 1.
///
/// The decision depends only on the 56 random bits of the trace ID (W3C Trace Context, level 2).
/// Processes with the same ratio sample the same traces, and a lower ratio samples a subset.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct SampleRatio(f64);

/// Why a string is not a valid sampling ratio.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("invalid sampling ratio `{0}`: expected a number from 0 to 1, such as 0.05")]
pub struct SampleRatioError(String);

/// The ratio is never NaN.
impl Eq for SampleRatio {}

const RANDOM_BITS: u32 = 56;

impl SampleRatio {
    pub const ALL: Self = Self(1.0);

    pub fn is_sampled(self, trace: TraceId) -> bool {
        let random = trace.low_half() & ((1 << RANDOM_BITS) - 1);
        !trace.is_zero() && random >= self.threshold()
    }

    /// Returns OpenTelemetry's rejection threshold (`th`). A trace is sampled if the random 56 bits
    /// of its ID are at least this value.
    pub fn threshold(self) -> u64 {
        ((1.0 - self.0) * (1_u64 << RANDOM_BITS) as f64) as u64
    }

    pub fn ratio(self) -> f64 {
        self.0
    }
}

impl FromStr for SampleRatio {
    type Err = SampleRatioError;

    fn from_str(text: &str) -> Result<Self, SampleRatioError> {
        let ratio = text
            .trim()
            .parse()
            .ok()
            .filter(|ratio| (0.0..=1.0).contains(ratio));
        ratio
            .map(Self)
            .ok_or_else(|| SampleRatioError(text.to_owned()))
    }
}

impl fmt::Display for SampleRatio {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns 10,000 deterministic, evenly distributed trace IDs.
    fn traces() -> impl Iterator<Item = TraceId> {
        let spread = |n: u128| n.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
        (1..=10_000).map(move |n| TraceId(spread(n).to_be_bytes()))
    }

    #[test]
    fn sampled_fraction_matches_the_ratio() {
        for (text, at_least, at_most) in [
            ("0", 0, 0),
            ("0.1", 900, 1_100),
            ("0.5", 4_800, 5_200),
            ("1", 10_000, 10_000),
        ] {
            let sample: SampleRatio = text.parse().unwrap();
            let taken = traces().filter(|trace| sample.is_sampled(*trace)).count();
            assert!((at_least..=at_most).contains(&taken), "{text}: {taken}");
        }
    }

    #[test]
    fn lower_ratio_samples_a_subset() {
        let few: SampleRatio = "0.1".parse().unwrap();
        let many: SampleRatio = "0.3".parse().unwrap();
        assert!(traces().all(|trace| many.is_sampled(trace) || !few.is_sampled(trace)));
    }

    #[test]
    fn zero_trace_id_is_not_sampled() {
        assert!(!SampleRatio::ALL.is_sampled(TraceId([0; 16])));
    }

    #[test]
    fn invalid_ratios_are_rejected() {
        assert_eq!("1".parse(), Ok(SampleRatio::ALL));
        for text in ["", "-0.1", "1.01", "NaN", "inf", "10%", "all"] {
            assert!(text.parse::<SampleRatio>().is_err(), "{text}");
        }
    }
}
