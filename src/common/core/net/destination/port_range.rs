//! The ports that a destination pattern covers.

use std::fmt;

/// A range of ports, with both ends included.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PortRange {
    low: u16,
    high: u16,
}

impl PortRange {
    pub(super) const ALL: Self = Self {
        low: 1,
        high: u16::MAX,
    };

    pub(super) const fn single(port: u16) -> Self {
        Self {
            low: port,
            high: port,
        }
    }

    /// Parses `PORT` or `LOW-HIGH`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (low, high) = text.split_once('-').unwrap_or((text, text));
        let low = low.parse().ok()?;
        let high = high.parse().ok()?;
        (low > 0 && low <= high).then_some(Self { low, high })
    }

    pub(super) fn contains(self, port: u16) -> bool {
        (self.low..=self.high).contains(&port)
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.low == self.high {
            write!(f, "{}", self.low)
        } else {
            write!(f, "{}-{}", self.low, self.high)
        }
    }
}
