//! Process-level metrics, and the catalog of all metrics that the binary exports.

use std::path::Path;

use metrics::{counter, describe_counter, describe_gauge, describe_histogram, gauge};
use warren_agent::system_usage::{DiskSpace, ProcessUsage};
use warren_core::{
    condition::{ConditionKind, ConditionSet},
    metric_description::{MetricInfo, MetricKind, metric},
};

// The standard Prometheus process metrics have no `warren_` prefix.
pub(crate) const RESIDENT_BYTES: &str = "process_resident_memory_bytes";
pub(crate) const OPEN_FDS: &str = "process_open_fds";
pub(crate) const CPU_SECONDS_TOTAL: &str = "process_cpu_seconds_total";
pub(crate) const START_TIME_SECONDS: &str = "process_start_time_seconds";
pub(crate) const BUILD_INFO: &str = "warren_build_info";
pub const CONDITION: &str = "warren_condition";
pub(crate) const DATA_AVAILABLE_BYTES: &str = "warren_data_dir_available_bytes";
pub(crate) const OTLP_SPANS_TOTAL: &str = "warren_otlp_spans_total";
pub(crate) const DATA_SIZE_BYTES: &str = "warren_data_dir_size_bytes";
pub(crate) const HOT_RESTARTS_TOTAL: &str = "warren_hot_restarts_total";
pub(crate) const LINGERING_PROCESSES: &str = "warren_lingering_processes";
pub(crate) const LOG_LINES_DROPPED_TOTAL: &str = "warren_log_lines_dropped_total";

pub(crate) const CATALOG: &[MetricInfo] = &[
    metric(
        RESIDENT_BYTES,
        MetricKind::Gauge,
        &[],
        "Resident memory size in bytes.",
    ),
    metric(
        OPEN_FDS,
        MetricKind::Gauge,
        &[],
        "Number of open file descriptors.",
    ),
    metric(
        CPU_SECONDS_TOTAL,
        MetricKind::Counter,
        &[],
        "Total user and system CPU time in seconds.",
    ),
    metric(
        START_TIME_SECONDS,
        MetricKind::Gauge,
        &[],
        "Start time of the process in seconds since the Unix epoch.",
    ),
    metric(
        BUILD_INFO,
        MetricKind::Gauge,
        &["version"],
        "Build information. The value is always 1.",
    ),
    metric(
        HOT_RESTARTS_TOTAL,
        MetricKind::Counter,
        &["result"],
        "Hot restarts by result: `ok` for the one that started this process, and `failed` for each attempt to replace it that failed.",
    ),
    metric(
        LINGERING_PROCESSES,
        MetricKind::Gauge,
        &[],
        "Number of old processes that are finishing their sessions after hot restarts. Their session metrics have the additional label `generation`.",
    ),
    metric(
        CONDITION,
        MetricKind::Gauge,
        &["scope", "condition", "severity"],
        "A condition that this agent or gateway reports at `/readyz`. The value is 1, and the series exists only while the condition applies.",
    ),
    metric(
        DATA_AVAILABLE_BYTES,
        MetricKind::Gauge,
        &[],
        "Available space on the file system that holds the data directory, in bytes.",
    ),
    metric(
        DATA_SIZE_BYTES,
        MetricKind::Gauge,
        &[],
        "Total size of the file system that holds the data directory, in bytes.",
    ),
    metric(
        LOG_LINES_DROPPED_TOTAL,
        MetricKind::Counter,
        &[],
        "Number of log lines dropped because the log output was blocked.",
    ),
    metric(
        OTLP_SPANS_TOTAL,
        MetricKind::Counter,
        &["result"],
        "Number of trace spans, by OTLP export result. The result is exported, or failed (the collector was unreachable or rejected the request).",
    ),
];

/// Returns the metrics of every crate.
pub fn all() -> impl Iterator<Item = &'static MetricInfo> {
    let crates = [
        CATALOG,
        warren_tunnel::metrics::CATALOG,
        warren_group::metrics::CATALOG,
        warren_gateway::metrics::CATALOG,
        warren_gateway::notification_metrics::CATALOG,
        warren_agent_records::metrics::CATALOG,
    ];
    crates.into_iter().flatten()
}

/// Registers the help texts with the recorder.
pub(crate) fn describe_all() {
    for MetricInfo {
        name, kind, help, ..
    } in all()
    {
        match kind {
            MetricKind::Counter => describe_counter!(*name, *help),
            MetricKind::Gauge => describe_gauge!(*name, *help),
            MetricKind::Histogram => describe_histogram!(*name, *help),
        }
    }
}

/// Updates the gauge of the process's conditions for a scrape. The exporter omits NaN values.
pub(crate) fn record_conditions(conditions: &ConditionSet) {
    for kind in ConditionKind::ALL {
        let labels = [
            ("scope", kind.scope().into_str()),
            ("condition", kind.code()),
            ("severity", kind.severity().into_str()),
        ];
        gauge!(CONDITION, &labels).set(if conditions.contains(*kind) {
            1.0
        } else {
            f64::NAN
        });
    }
}

/// Records the total number of log lines dropped since startup.
pub(crate) fn record_dropped_log_lines(count: usize) {
    counter!(LOG_LINES_DROPPED_TOTAL).absolute(count as u64);
}

/// Updates the process and disk gauges for a scrape, and returns the CPU time counter as Prometheus
/// text. That counter is rendered separately because it is fractional, and the recorder supports
/// only integer counters.
#[allow(clippy::disallowed_methods, reason = "blocking API")]
pub(crate) fn record_process_metrics(data_dir: &Path) -> String {
    let usage = ProcessUsage::now();
    let space = DiskSpace::of(data_dir);

    gauge!(BUILD_INFO, "version" => warren_core::release::version()).set(1.0);
    let values = [
        (
            RESIDENT_BYTES,
            usage.resident_bytes.map(|bytes| bytes as f64),
        ),
        (OPEN_FDS, usage.open_fds.map(|fds| fds as f64)),
        (START_TIME_SECONDS, usage.started_s),
        (
            DATA_AVAILABLE_BYTES,
            space.map(|space| space.available_bytes as f64),
        ),
        (DATA_SIZE_BYTES, space.map(|space| space.size_bytes as f64)),
    ];

    for (name, value) in values {
        if let Some(value) = value {
            gauge!(name).set(value);
        }
    }

    usage.cpu_seconds.map(render_cpu_metric).unwrap_or_default()
}

fn render_cpu_metric(seconds: f64) -> String {
    let help = CATALOG
        .iter()
        .find(|metric| metric.name == CPU_SECONDS_TOTAL)
        .map_or("", |metric| metric.help);
    format!(
        "# HELP {CPU_SECONDS_TOTAL} {help}\n# TYPE {CPU_SECONDS_TOTAL} counter\n{CPU_SECONDS_TOTAL} {seconds:.2}\n\n"
    )
}

#[cfg(unix)]
pub(crate) fn count_hot_restart(result: &'static str) {
    counter!(HOT_RESTARTS_TOTAL, "result" => result).increment(1);
}

pub(crate) fn record_lingering_processes(count: usize) {
    gauge!(LINGERING_PROCESSES).set(count as f64);
    // Otherwise, `increase` would miss the first failure.
    counter!(HOT_RESTARTS_TOTAL, "result" => "failed").increment(0);
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn metrics_follow_naming_conventions() {
        let mut seen = BTreeSet::new();
        for metric in all() {
            assert!(seen.insert(metric.name), "{} is listed twice", metric.name);
            assert!(
                ["warren_", "process_"]
                    .iter()
                    .any(|prefix| metric.name.starts_with(prefix)),
                "{}",
                metric.name
            );
            assert!(
                metric.help.ends_with('.') && metric.help.len() > 10,
                "{}: {}",
                metric.name,
                metric.help
            );
            assert!(
                metric.kind != MetricKind::Counter || metric.name.ends_with("_total"),
                "{}",
                metric.name
            );
        }
    }
}
