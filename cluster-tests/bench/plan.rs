//! The benchmark's metrics, grouped by the measurement that produces them, and Warren's goal for each.

use std::time::Duration;

use anyhow::Result;

use crate::{
    measure::{self, Bed, Sample},
    servers::Protocol,
};

/// One-way delay between the ends of the tunnel in the high-latency topology.
pub(crate) const FAR: Duration = Duration::from_millis(25);

/// Metrics that come from one measurement. `name` selects the group on the command line.
pub(crate) struct Group {
    pub(crate) name: &'static str,
    pub(crate) setting: Setting,
    pub(crate) rows: &'static [Row],
    pub(crate) measure: fn(&Bed<'_>) -> Result<Sample>,
}

/// How a peer is deployed for a measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Setting {
    /// Both ends on this machine, with no added delay.
    Near,
    /// Like `Local`, but with new processes for this measurement.
    Fresh,
    /// [`FAR`] of delay in each direction between the two sides.
    Far,
    /// Like `Local`, with a real server as the target.
    Before(Protocol),
}

#[derive(Debug)]
pub(crate) struct Row {
    pub(crate) name: &'static str,
    pub(crate) unit: &'static str,
    pub(crate) better: Better,
    pub(crate) wanted: Option<Wanted>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Better {
    More,
    Less,
}

/// The goal for Warren's median: a minimum or a maximum, depending on the metric's [`Better`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Wanted {
    /// This multiple of the best encrypted peer's value.
    OfBest(f64),
    /// This multiple of the best value among these peers.
    Of(&'static [&'static str], f64),
    /// A value in the row's unit.
    Value(f64),
}

use Better::{Less, More};
use Wanted::{Of, OfBest, Value};

const FRP: &[&str] = &["frp", "frp-nomux"];

pub(crate) const GROUPS: [Group; 12] = [
    Group {
        name: "bulk1",
        setting: Setting::Near,
        rows: &[
            row("bulk 1 up", "MB/s", More, Some(OfBest(1.3))),
            row("bulk 1 down", "MB/s", More, Some(OfBest(1.3))),
            row("CPU, both ends", "s/GB", Less, Some(OfBest(0.7))),
        ],
        measure: measure::bulk_one,
    },
    Group {
        name: "bulk16",
        setting: Setting::Near,
        rows: &[
            row("bulk 16 up", "MB/s", More, Some(OfBest(1.2))),
            row("bulk 16 down", "MB/s", More, Some(OfBest(1.2))),
        ],
        measure: measure::bulk_many,
    },
    Group {
        name: "rr1",
        setting: Setting::Near,
        rows: &[row("rr 1", "/s", More, Some(OfBest(1.0)))],
        measure: measure::round_trips_one,
    },
    Group {
        name: "rr64",
        setting: Setting::Near,
        rows: &[row("rr 64", "/s", More, Some(OfBest(1.2))), row("rr 64 p99", "ms", Less, None)],
        measure: measure::round_trips_many,
    },
    Group {
        name: "opens",
        setting: Setting::Near,
        rows: &[row("opens", "/s", More, Some(Of(FRP, 2.0))), row("opens p99", "ms", Less, None)],
        measure: measure::opens,
    },
    Group {
        name: "busy",
        setting: Setting::Near,
        rows: &[
            row("beside 4 bulk up p99", "ms", Less, Some(OfBest(0.4))),
            row("beside 4 bulk down p99", "ms", Less, Some(OfBest(0.4))),
        ],
        measure: measure::beside_bulk,
    },
    Group {
        name: "paced",
        setting: Setting::Near,
        rows: &[row("beside 100 MB/s p99", "ms", Less, Some(OfBest(1.0)))],
        measure: measure::beside_paced_bulk,
    },
    Group {
        name: "slow",
        setting: Setting::Near,
        rows: &[
            row("100 callers p99", "ms", Less, None),
            row("beside a slow reader p99", "ms", Less, None),
            row("  by the one without", "x", Less, Some(Value(1.2))),
        ],
        measure: measure::beside_slow_reader,
    },
    Group {
        name: "idle",
        setting: Setting::Fresh,
        rows: &[
            row("idle session, both ends", "KiB", Less, Some(OfBest(0.5))),
            row("  server end", "KiB", Less, None),
            row("  client end", "KiB", Less, None),
        ],
        measure: measure::idle,
    },
    Group {
        name: "far",
        setting: Setting::Far,
        rows: &[
            row("far: bulk 1 up", "MB/s", More, Some(Of(&["frp"], 5.0))),
            row("far: bulk 1 down", "MB/s", More, Some(Of(&["frp"], 5.0))),
            row("far: opens", "/s", More, Some(Of(FRP, 1.0))),
            row("far: opens p99", "ms", Less, None),
            row("far: one open", "round trips", Less, Some(Value(1.2))),
        ],
        measure: measure::far,
    },
    Group {
        name: "http",
        setting: Setting::Before(Protocol::Http),
        rows: &[
            row("http: 1 down", "MB/s", More, Some(OfBest(1.3))),
            row("http: 16 down", "MB/s", More, Some(OfBest(1.2))),
            row("http: CPU, both ends", "s/GB", Less, Some(OfBest(0.7))),
        ],
        measure: measure::downloads,
    },
    Group {
        name: "postgres",
        setting: Setting::Before(Protocol::Postgres),
        rows: &[
            row("postgres: 1 down", "MB/s", More, Some(OfBest(1.3))),
            row("postgres: 16 down", "MB/s", More, Some(OfBest(1.2))),
            row("postgres: CPU, both ends", "s/GB", Less, Some(OfBest(0.7))),
        ],
        measure: measure::downloads,
    },
];

const fn row(name: &'static str, unit: &'static str, better: Better, wanted: Option<Wanted>) -> Row {
    Row { name, unit, better, wanted }
}

impl Row {
    /// Returns the entry with the best value for this metric.
    pub(crate) fn best<T: Copy>(&self, values: impl Iterator<Item = (T, f64)>) -> Option<(T, f64)> {
        match self.better {
            More => values.max_by(|a, b| a.1.total_cmp(&b.1)),
            Less => values.min_by(|a, b| a.1.total_cmp(&b.1)),
        }
    }

    pub(crate) fn wanted_text(&self) -> String {
        let sign = if self.better == More { '≥' } else { '≤' };
        match self.wanted {
            None => String::new(),
            Some(OfBest(factor)) => format!("{sign} {factor} x best"),
            Some(Of(peers, factor)) => format!("{sign} {factor} x {}", peers[0]),
            Some(Value(value)) => format!("{sign} {value}"),
        }
    }

    /// Returns whether the value `warren` meets the goal, or `None` if there is no goal or no peer to compare
    /// with.
    pub(crate) fn met(
        &self,
        warren: f64,
        best: Option<f64>,
        of: impl Fn(&[&str]) -> Option<f64>,
    ) -> Option<bool> {
        let bound = match self.wanted? {
            OfBest(factor) => best? * factor,
            Of(peers, factor) => of(peers)? * factor,
            Value(value) => value,
        };
        Some(if self.better == More { warren >= bound } else { warren <= bound })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_told_apart() {
        let mut rows: Vec<_> = GROUPS.iter().flat_map(|group| group.rows).map(|row| row.name).collect();
        let count = rows.len();
        rows.sort_unstable();
        rows.dedup();
        assert_eq!(rows.len(), count);
    }

    #[test]
    fn more_is_wanted_of_some_rows_and_less_of_others() {
        let none = |_: &[&str]| None;
        let speed = row("speed", "MB/s", More, Some(OfBest(1.5)));
        assert_eq!(speed.met(150.0, Some(100.0), none), Some(true));
        assert_eq!(speed.met(149.0, Some(100.0), none), Some(false));
        assert_eq!(speed.met(109.0, None, none), None);
        let time = row("time", "ms", Less, Some(Of(FRP, 0.5)));
        assert_eq!(time.met(2.0, None, |_| Some(4.0)), Some(true));
        assert_eq!(time.met(2.1, None, |_| Some(4.0)), Some(false));
        assert_eq!(time.met(2.1, Some(9.0), none), None);
        assert_eq!(speed.best([("a", 1.0), ("b", 2.0)].into_iter()), Some(("b", 2.0)));
        assert_eq!(time.best([("a", 1.0), ("b", 2.0)].into_iter()), Some(("a", 1.0)));
    }
}
