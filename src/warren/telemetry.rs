//! Sets up logging and Prometheus metrics for a gateway or an agent.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use metrics_util::MetricKindMask;
use tracing_subscriber::{
    EnvFilter, Layer, Registry, fmt, layer::SubscriberExt, reload, util::SubscriberInitExt,
};
use warren_agent::Journal;
use warren_core::log_format::LogFormat;

use crate::{exit::Failure, metrics, output::is_styled};
use detail::Detail;

mod detail;
mod lines;
#[cfg(windows)]
pub(crate) mod log_file;

/// Histogram buckets, ranging from a loopback round trip to the longest timeout.
const BUCKETS_SECONDS: [f64; 16] =
    [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0];
/// With [`GaugeRetention::ExpireWhenIdle`], gauges that have not been set for this long are removed.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(300);
/// Default log levels for noisy libraries, which the user's filter can override. openraft warns about every
/// election, and the group crate logs the important events itself. Unauthenticated clients can trigger HTTP/2
/// warnings at any rate, so the gateway counts those instead.
const QUIET: &str =
    "openraft=off,sqlx=warn,h2=error,hyper=warn,hyper_util=warn,tonic=warn,tower=warn,rustls=warn";

/// How long the recorder keeps a gauge that is no longer being set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Gauges {
    /// For processes that set a gauge only when its value changes.
    Lasting,
    /// For processes that set all gauges every few seconds. The series of deleted groups and agents expire.
    Renewed,
}

/// A handle to the process's logging and metrics.
#[derive(Clone)]
pub(crate) struct Telemetry {
    filter: reload::Handle<EnvFilter, Registry>,
    /// The filter of the agent's in-memory log buffer.
    more: Option<Arc<Detail>>,
    prometheus: Option<PrometheusHandle>,
    data_dir: PathBuf,
    lines: Option<Arc<lines::Lines>>,
}

impl Telemetry {
    /// Initializes logging, and metrics if `gauges` is set. Disk metrics describe `data_dir`. Log lines are
    /// also written to `journal`. Fails if `filter` is invalid or if called twice.
    pub(crate) fn start(
        filter: &str,
        format: LogFormat,
        gauges: Option<Gauges>,
        data_dir: &Path,
        journal: Option<Journal>,
    ) -> Result<Self, Failure> {
        let twice = |error| Failure::usage("logging is already initialized").because(error);
        let base = read_filter(filter)?;
        let (journal, more) = journal.map(|journal| detail::journal(journal, filter)).unzip();
        let (filter, handle) = reload::Layer::new(base);
        let lines = lines::Lines::start(output());
        let layer = fmt::layer().with_writer(lines.writer.clone()).log_internal_errors(false);
        let layer = match format {
            LogFormat::Text => layer.with_ansi(is_styled(&io::stderr())).boxed(),
            LogFormat::Json => layer.json().flatten_event(true).boxed(),
        };
        let layer = layer.with_filter(filter);
        tracing_subscriber::registry().with(layer).with(journal).try_init().map_err(twice)?;
        let prometheus = gauges.map(install_recorder).transpose()?;
        let (data_dir, lines) = (data_dir.to_owned(), Some(Arc::new(lines)));
        Ok(Self { filter: handle, more, prometheus, data_dir, lines })
    }

    /// Replaces the log filter.
    pub(crate) fn set_filter(&self, filter: &str) -> Result<(), Failure> {
        if let Some(more) = &self.more {
            more.follow(filter);
        }
        let filter = read_filter(filter)?;
        self.filter
            .reload(filter)
            .map_err(|error| Failure::usage("failed to change the log filter").because(error))
    }

    /// Renders all metrics in the Prometheus text format.
    pub(crate) fn render(&self) -> String {
        let Some(prometheus) = &self.prometheus else { return String::new() };
        let cpu = metrics::record_process(&self.data_dir);
        metrics::record_lost_lines(self.lines.as_deref().map_or(0, lines::Lines::lost));
        without_the_gone(&prometheus.render()) + &cpu
    }

    /// Aggregates histogram samples. Call this every few seconds, because the recorder buffers every sample
    /// until then.
    pub(crate) fn upkeep(&self) {
        if let Some(prometheus) = &self.prometheus {
            prometheus.run_upkeep();
        }
    }

    /// Creates an instance for tests that is not installed globally.
    #[cfg(test)]
    pub(crate) fn detached() -> Self {
        let (_, filter) = reload::Layer::new(EnvFilter::new("off"));
        let prometheus = Some(recorder().build_recorder().handle());
        Self { filter, more: None, prometheus, data_dir: PathBuf::from("."), lines: None }
    }
}

#[cfg(unix)]
use io::stderr as output;

#[cfg(windows)]
fn output() -> log_file::LogFileWriter {
    log_file::LogFileWriter
}

/// Removes NaN samples. The recorder cannot delete a gauge, so obsolete ones are set to NaN, which would
/// break any sum over them.
fn without_the_gone(rendered: &str) -> String {
    rendered.split_inclusive('\n').filter(|line| !line.trim_end().ends_with(" NaN")).collect()
}

fn read_filter(filter: &str) -> Result<EnvFilter, Failure> {
    EnvFilter::try_new(format!("{QUIET},{filter}")).map_err(|error| {
        Failure::usage(format!("invalid log filter `{filter}` (examples: `info`, `info,warren_agent=debug`)"))
            .because(error.to_string())
    })
}

fn recorder() -> PrometheusBuilder {
    PrometheusBuilder::new()
        .set_buckets_for_metric(Matcher::Suffix("_seconds".into()), &BUCKETS_SECONDS)
        .expect("the list of buckets is not empty")
}

/// Returns a builder whose recorder removes gauges that have not been set for `idle_timeout`.
fn forgetting(after: Duration) -> PrometheusBuilder {
    recorder().idle_timeout(MetricKindMask::GAUGE, Some(after))
}

fn install_recorder(gauges: Gauges) -> Result<PrometheusHandle, Failure> {
    let recorder = match gauges {
        Gauges::Lasting => recorder(),
        Gauges::Renewed => forgetting(FORGOTTEN_AFTER),
    };
    let handle = recorder
        .install_recorder()
        .map_err(|error| Failure::usage("metrics are already initialized").because(error))?;
    metrics::describe_all();
    Ok(handle)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_that_is_none_is_wrong_configuration() {
        assert!(read_filter("info").is_ok());
        assert!(read_filter("warn,openraft=debug").is_ok());
        let told = read_filter("info,warren=loud").unwrap_err().to_string();
        assert!(told.starts_with("invalid log filter `info,warren=loud`"), "{told}");
    }

    #[test]
    fn the_raft_library_is_silent_unless_it_is_asked_for() {
        let library_line = |filter| {
            let subscriber = tracing_subscriber::registry().with(read_filter(filter).unwrap());
            tracing::subscriber::with_default(
                subscriber,
                || tracing::enabled!(target: "openraft::core", tracing::Level::ERROR),
            )
        };
        assert!(!library_line("info"));
        assert!(!library_line("debug"));
        assert!(library_line("info,openraft=warn"));
    }

    #[test]
    fn the_processor_time_is_a_counter_with_fractions() {
        let text = Telemetry::detached().render();
        let (_, cpu) = text.split_once("# TYPE process_cpu_seconds_total counter\n").unwrap();
        let value = cpu.lines().next().unwrap().strip_prefix("process_cpu_seconds_total ").unwrap();
        assert!(value.contains('.') && value.parse::<f64>().is_ok(), "{text}");
    }

    #[test]
    fn what_is_no_number_is_left_out() {
        let recorder = recorder().build_recorder();
        ::metrics::with_local_recorder(&recorder, || {
            ::metrics::gauge!("warren_x", "group" => "gone").set(f64::NAN);
            ::metrics::gauge!("warren_x", "group" => "here").set(1.0);
        });
        let text = without_the_gone(&recorder.handle().render());
        assert!(!text.contains("gone") && text.contains(r#"warren_x{group="here"} 1"#), "{text}");
    }

    #[test]
    fn a_gauge_that_is_not_set_any_more_is_forgotten_and_a_counter_is_not() {
        let recorder = forgetting(Duration::from_millis(1)).build_recorder();
        ::metrics::with_local_recorder(&recorder, || {
            ::metrics::gauge!("warren_x", "agent" => "gone").set(1.0);
            ::metrics::counter!("warren_y_total").increment(1);
        });
        let first = recorder.handle().render();
        assert!(first.contains("gone"), "{first}");
        let shown = std::time::Instant::now();
        while shown.elapsed() < Duration::from_millis(2) {}
        let later = recorder.handle().render();
        assert!(!later.contains("gone") && later.contains("warren_y_total 1"), "{later}");
    }

    #[test]
    fn times_are_counted_in_buckets() {
        let recorder = recorder().build_recorder();
        ::metrics::with_local_recorder(&recorder, || ::metrics::histogram!("warren_x_seconds").record(0.2));
        let text = recorder.handle().render();
        assert!(text.contains(r#"warren_x_seconds_bucket{le="0.25"} 1"#), "{text}");
    }
}
