//! Metric descriptions. Each crate lists its metrics, and a test compares them with the docs and
//! dashboards.

/// The type of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetricKind {
    Counter,
    Gauge,
    Histogram,
}

/// The description of one Prometheus metric.
#[derive(Debug, Clone, Copy)]
pub struct MetricInfo {
    /// Full name with its unit, such as `warren_tunnel_bytes_total`.
    pub name: &'static str,
    pub kind: MetricKind,
    /// Label names, each with a bounded set of values.
    pub labels: &'static [&'static str],
    /// The metric's help text, in one sentence.
    pub help: &'static str,
}

/// Creates one entry of a crate's list of metrics.
pub const fn metric(
    name: &'static str,
    kind: MetricKind,
    labels: &'static [&'static str],
    help: &'static str,
) -> MetricInfo {
    MetricInfo {
        name,
        kind,
        labels,
        help,
    }
}
