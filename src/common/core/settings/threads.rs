//! The number of worker threads of a server.

use std::{fmt, str::FromStr};

use thiserror::Error;

use super::config_schema::IntegerRange;

/// Maximum number of worker threads.
pub const MAX_THREADS: usize = 1_024;

/// The schema of a [`ThreadCount`].
pub type ThreadCountSchema = IntegerRange<1, { MAX_THREADS as u64 }>;

/// Worker threads of one server, 1 to [`MAX_THREADS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ThreadCount(usize);

/// Why a string is not a valid thread count.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("invalid thread count `{0}`: expected an integer from 1 to {MAX_THREADS}")]
pub struct ThreadCountError(String);

impl ThreadCount {
    /// Returns the default: half of the CPUs, and at least one.
    ///
    /// The kernel accounts for more than half of a tunnel's CPU time. On two CPUs, a second thread
    /// costs 20% more CPU per byte and improves neither throughput nor latency.
    pub fn for_cpus(cpus: usize) -> Self {
        Self((cpus / 2).clamp(1, MAX_THREADS))
    }

    pub fn count(self) -> usize {
        self.0
    }
}

crate::text_value!(ThreadCount => |threads| threads.count());

impl FromStr for ThreadCount {
    type Err = ThreadCountError;

    fn from_str(text: &str) -> Result<Self, ThreadCountError> {
        let count = text
            .trim()
            .parse()
            .ok()
            .filter(|count| (1..=MAX_THREADS).contains(count));
        count
            .map(Self)
            .ok_or_else(|| ThreadCountError(text.to_owned()))
    }
}

impl fmt::Display for ThreadCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_is_half_the_cpus_and_at_least_one() {
        let counts = [0, 1, 2, 3, 4, 64].map(|cpus| ThreadCount::for_cpus(cpus).count());
        assert_eq!(counts, [1, 1, 1, 1, 2, 32]);
    }

    #[test]
    fn invalid_thread_counts_are_rejected() {
        assert_eq!("4".parse(), Ok(ThreadCount(4)));
        for text in ["0", "1025", "-1", "two", "", "1.5"] {
            assert!(text.parse::<ThreadCount>().is_err(), "{text}");
        }
    }
}
