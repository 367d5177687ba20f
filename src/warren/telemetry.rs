//! Logs and metrics of a server process.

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
pub(crate) mod output;

/// Buckets from a loopback round trip to the longest deadline in the program.
const BUCKETS_SECONDS: [f64; 16] =
    [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0];
/// A gauge of [`Gauges::Renewed`] is forgotten when it has not been set for this time.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(300);
/// Log filters for noisy libraries at `info`. A user's filter for one of them overrides this. The group logs
/// what matters of Raft itself; openraft also warns of every election. Any stranger can cause HTTP/2 warnings
/// at any rate, so the gateway counts these instead.
const QUIET: &str =
    "openraft=off,sqlx=warn,h2=error,hyper=warn,hyper_util=warn,tonic=warn,tower=warn,rustls=warn";

/// How often a process sets its gauges.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Gauges {
    /// When a value changes. Such gauges are kept for the process's lifetime.
    Lasting,
    /// Every few seconds. Gauges of deleted groups and members are forgotten, so that old names do not pile
    /// up.
    Renewed,
}

/// The process's log and metrics.
#[derive(Clone)]
pub(crate) struct Telemetry {
    filter: reload::Handle<EnvFilter, Registry>,
    /// What the journal gets besides.
    more: Option<Arc<Detail>>,
    prometheus: Option<PrometheusHandle>,
    data_dir: PathBuf,
    lines: Option<Arc<lines::Lines>>,
}

impl Telemetry {
    /// Sets up the process's log, and its metrics if `gauges` is set. The metrics include the free space at
    /// `data_dir`. `journal` gets the log's lines as well. Call this once.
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

    /// All metrics in Prometheus' text format.
    pub(crate) fn render(&self) -> String {
        let Some(prometheus) = &self.prometheus else { return String::new() };
        let cpu = metrics::record_process(&self.data_dir);
        metrics::record_lost_lines(self.lines.as_deref().map_or(0, lines::Lines::lost));
        without_the_gone(&prometheus.render()) + &cpu
    }

    /// Must be called every few seconds: the recorder keeps every single sample until then.
    pub(crate) fn upkeep(&self) {
        if let Some(prometheus) = &self.prometheus {
            prometheus.run_upkeep();
        }
    }

    /// A recorder and a filter that are not connected to the process.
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
fn output() -> output::Lines {
    output::Lines
}

/// The recorder cannot remove gauges. Gauges of things that no longer exist are set to NaN instead, which
/// would spoil every sum over them, so this removes their lines.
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
    // Building fails only for an empty list of buckets.
    PrometheusBuilder::new()
        .set_buckets_for_metric(Matcher::Suffix("_seconds".into()), &BUCKETS_SECONDS)
        .expect("the list of buckets is not empty")
}

/// A recorder that drops each gauge that was not set for `after`.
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
