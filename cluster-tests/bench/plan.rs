//! The benchmark's metrics, grouped by the measurement that produces them, and Warren's goal for
//! each.

use std::time::Duration;

use anyhow::Result;
use warren_testkit::faults::netns::LinkProfile;

use crate::{
    measure::{self, Sample, Testbed},
    servers::ServerProtocol,
};

/// The link between the ends of the tunnel in the high-latency topology.
pub(crate) const FAR_LINK: LinkProfile = LinkProfile {
    megabits: 1_000.0,
    rtt: Duration::from_millis(50),
    loss_percent: 0.0,
    queue: Duration::from_millis(50),
};

/// Metrics that come from one measurement. `name` selects the group on the command line.
pub(crate) struct MetricGroup {
    pub(crate) name: &'static str,
    pub(crate) topology: Topology,
    pub(crate) metrics: &'static [Metric],
    pub(crate) measure: fn(&Testbed<'_>) -> Result<Sample>,
}

/// How a peer is deployed for a measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Topology {
    /// Both ends on this machine, with no added delay.
    Local,
    /// Like `Local`, but with new processes for this measurement.
    FreshLocal,
    /// [`FAR_LINK`] between the two sides.
    HighLatency,
    /// Like `Local`, with a real server as the target.
    RealServer(ServerProtocol),
}

#[derive(Debug)]
pub(crate) struct Metric {
    pub(crate) name: &'static str,
    pub(crate) unit: &'static str,
    pub(crate) better: Better,
    pub(crate) goal: Option<Goal>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Better {
    Higher,
    Lower,
}

/// The goal for Warren's median: a minimum or a maximum, depending on the metric's [`Better`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Goal {
    /// This multiple of the best encrypted peer's value.
    RelativeToBest(f64),
    /// This multiple of the best value among these peers.
    RelativeToPeers(&'static [&'static str], f64),
    /// A value in the row's unit.
    Absolute(f64),
}

use Better::{Higher, Lower};
use Goal::{Absolute, RelativeToBest, RelativeToPeers};

const FRP: &[&str] = &["frp", "frp-nomux"];

pub(crate) const GROUPS: [MetricGroup; 13] = [
    MetricGroup {
        name: "bulk1",
        topology: Topology::Local,
        metrics: &[
            metric("bulk 1 up", "MB/s", Higher, Some(RelativeToBest(1.3))),
            metric("bulk 1 down", "MB/s", Higher, Some(RelativeToBest(1.3))),
            metric("CPU, both ends", "s/GB", Lower, Some(RelativeToBest(0.7))),
        ],
        measure: measure::single_stream_throughput,
    },
    MetricGroup {
        name: "bulk16",
        topology: Topology::Local,
        metrics: &[
            metric("bulk 16 up", "MB/s", Higher, Some(RelativeToBest(1.2))),
            metric("bulk 16 down", "MB/s", Higher, Some(RelativeToBest(1.2))),
        ],
        measure: measure::multi_stream_throughput,
    },
    MetricGroup {
        name: "rr1",
        topology: Topology::Local,
        metrics: &[metric("rr 1", "/s", Higher, Some(RelativeToBest(1.0)))],
        measure: measure::single_session_round_trips,
    },
    MetricGroup {
        name: "rr64",
        topology: Topology::Local,
        metrics: &[
            metric("rr 64", "/s", Higher, Some(RelativeToBest(1.2))),
            metric("rr 64 p99", "ms", Lower, None),
        ],
        measure: measure::concurrent_round_trips,
    },
    MetricGroup {
        name: "opens",
        topology: Topology::Local,
        metrics: &[
            metric("opens", "/s", Higher, Some(RelativeToPeers(FRP, 2.0))),
            metric("opens p99", "ms", Lower, None),
        ],
        measure: measure::opens,
    },
    MetricGroup {
        name: "busy",
        topology: Topology::Local,
        metrics: &[
            metric(
                "beside 4 bulk up p99",
                "ms",
                Lower,
                Some(RelativeToBest(0.4)),
            ),
            metric(
                "beside 4 bulk down p99",
                "ms",
                Lower,
                Some(RelativeToBest(0.4)),
            ),
        ],
        measure: measure::latency_under_bulk_load,
    },
    MetricGroup {
        name: "paced",
        topology: Topology::Local,
        metrics: &[metric(
            "beside 100 MB/s p99",
            "ms",
            Lower,
            Some(RelativeToBest(1.0)),
        )],
        measure: measure::latency_under_paced_load,
    },
    MetricGroup {
        name: "slow",
        topology: Topology::Local,
        metrics: &[
            metric("100 callers p99", "ms", Lower, None),
            metric("beside a slow reader p99", "ms", Lower, None),
            metric("  by the one without", "x", Lower, Some(Absolute(1.2))),
        ],
        measure: measure::latency_with_slow_reader,
    },
    MetricGroup {
        name: "idle",
        topology: Topology::FreshLocal,
        metrics: &[
            metric(
                "idle session, both ends",
                "KiB",
                Lower,
                Some(RelativeToBest(0.5)),
            ),
            metric("  server end", "KiB", Lower, None),
            metric("  client end", "KiB", Lower, None),
        ],
        measure: measure::idle_session_memory,
    },
    MetricGroup {
        name: "far",
        topology: Topology::HighLatency,
        metrics: &[
            metric("far: bulk 1 up", "MB/s", Higher, Some(RelativeToBest(1.0))),
            metric(
                "far: bulk 1 down",
                "MB/s",
                Higher,
                Some(RelativeToBest(1.0)),
            ),
            metric("far: opens", "/s", Higher, Some(RelativeToPeers(FRP, 1.0))),
            metric("far: opens p99", "ms", Lower, None),
            metric("far: one open", "round trips", Lower, Some(Absolute(1.2))),
        ],
        measure: measure::high_latency_link,
    },
    MetricGroup {
        name: "http",
        topology: Topology::RealServer(ServerProtocol::Http),
        metrics: &[
            metric("http: 1 down", "MB/s", Higher, Some(RelativeToBest(1.3))),
            metric("http: 16 down", "MB/s", Higher, Some(RelativeToBest(1.2))),
            metric(
                "http: CPU, both ends",
                "s/GB",
                Lower,
                Some(RelativeToBest(0.7)),
            ),
        ],
        measure: measure::download_throughput,
    },
    MetricGroup {
        name: "gets",
        topology: Topology::RealServer(ServerProtocol::Http),
        metrics: &[
            metric("http: GETs", "/s", Higher, Some(RelativeToBest(1.2))),
            metric(
                "http: chunked GETs",
                "/s",
                Higher,
                Some(RelativeToBest(1.2)),
            ),
        ],
        measure: measure::small_requests,
    },
    MetricGroup {
        name: "postgres",
        topology: Topology::RealServer(ServerProtocol::Postgres),
        metrics: &[
            metric(
                "postgres: 1 down",
                "MB/s",
                Higher,
                Some(RelativeToBest(1.3)),
            ),
            metric(
                "postgres: 16 down",
                "MB/s",
                Higher,
                Some(RelativeToBest(1.2)),
            ),
            metric(
                "postgres: CPU, both ends",
                "s/GB",
                Lower,
                Some(RelativeToBest(0.7)),
            ),
        ],
        measure: measure::download_throughput,
    },
];

const fn metric(
    name: &'static str,
    unit: &'static str,
    better: Better,
    goal: Option<Goal>,
) -> Metric {
    Metric {
        name,
        unit,
        better,
        goal,
    }
}

impl Metric {
    /// Returns the entry with the best value for this metric.
    pub(crate) fn best<T: Copy>(&self, values: impl Iterator<Item = (T, f64)>) -> Option<(T, f64)> {
        match self.better {
            Higher => values.max_by(|a, b| a.1.total_cmp(&b.1)),
            Lower => values.min_by(|a, b| a.1.total_cmp(&b.1)),
        }
    }

    pub(crate) fn describe_goal(&self) -> String {
        let sign = if self.better == Higher { '≥' } else { '≤' };
        match self.goal {
            None => String::new(),
            Some(RelativeToBest(factor)) => format!("{sign} {factor} x best"),
            Some(RelativeToPeers(peers, factor)) => format!("{sign} {factor} x {}", peers[0]),
            Some(Absolute(value)) => format!("{sign} {value}"),
        }
    }

    /// Returns whether the value `warren` meets the goal, or `None` if there is no goal or no peer
    /// to compare with.
    pub(crate) fn meets_goal(
        &self,
        warren: f64,
        best: Option<f64>,
        best_among: impl Fn(&[&str]) -> Option<f64>,
    ) -> Option<bool> {
        let bound = match self.goal? {
            RelativeToBest(factor) => best? * factor,
            RelativeToPeers(peers, factor) => best_among(peers)? * factor,
            Absolute(value) => value,
        };
        Some(if self.better == Higher {
            warren >= bound
        } else {
            warren <= bound
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metric_names_are_unique() {
        let mut rows: Vec<_> = GROUPS
            .iter()
            .flat_map(|group| group.metrics)
            .map(|metric| metric.name)
            .collect();
        let count = rows.len();
        rows.sort_unstable();
        rows.dedup();
        assert_eq!(rows.len(), count);
    }

    #[test]
    fn goals_respect_higher_or_lower_is_better() {
        let none = |_: &[&str]| None;
        let speed = metric("speed", "MB/s", Higher, Some(RelativeToBest(1.5)));
        assert_eq!(speed.meets_goal(150.0, Some(100.0), none), Some(true));
        assert_eq!(speed.meets_goal(149.0, Some(100.0), none), Some(false));
        assert_eq!(speed.meets_goal(109.0, None, none), None);
        let time = metric("time", "ms", Lower, Some(RelativeToPeers(FRP, 0.5)));
        assert_eq!(time.meets_goal(2.0, None, |_| Some(4.0)), Some(true));
        assert_eq!(time.meets_goal(2.1, None, |_| Some(4.0)), Some(false));
        assert_eq!(time.meets_goal(2.1, Some(9.0), none), None);
        assert_eq!(
            speed.best([("a", 1.0), ("b", 2.0)].into_iter()),
            Some(("b", 2.0))
        );
        assert_eq!(
            time.best([("a", 1.0), ("b", 2.0)].into_iter()),
            Some(("a", 1.0))
        );
    }
}
