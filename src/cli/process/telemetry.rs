//! Sets up logging and Prometheus metrics for a gateway or an agent.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    time::Duration,
};

use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use tokio::{sync::Mutex, task::spawn_blocking, time::sleep};
use tracing_subscriber::{
    EnvFilter, Layer, Registry, filter::FilterExt, fmt, layer::SubscriberExt, reload,
    util::SubscriberInitExt,
};
use warren_agent::LogBuffer;
use warren_core::{group::timing::Timing, settings::log_format::LogFormat};
use warren_gateway::{GroupMetrics, metrics::BUCKETS_SECONDS};
use warren_terminal::{
    exit::{CliError, OrUsage},
    output::supports_color,
};

use log_buffer_layer::LogBufferFilter;
use log_rate_limit::LogRateLimit;

mod log_buffer_layer;
#[cfg(windows)]
pub mod log_file;
mod log_rate_limit;
mod log_writer;
pub mod metrics_catalog;
pub(crate) mod otlp;

/// Default log levels for noisy libraries, which the user's filter can override. openraft warns
/// about every election, and the group crate logs the important events itself. Unauthenticated
/// clients can trigger HTTP/2 warnings at any rate, so the gateway counts those instead.
const LIBRARY_LOG_DEFAULTS: &str =
    "openraft=off,sqlx=warn,h2=error,hyper=warn,hyper_util=warn,tonic=warn,tower=warn,rustls=warn";
/// How often histogram samples are aggregated. The recorder buffers every sample until then.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// A handle to the process's logging and metrics.
#[derive(Clone)]
pub(crate) struct Telemetry {
    filter: reload::Handle<EnvFilter, Registry>,
    /// The filter of the agent's in-memory log buffer.
    buffer_filter: Option<Arc<LogBufferFilter>>,
    prometheus: Option<PrometheusHandle>,
    /// Set once a gateway has started.
    groups: Arc<OnceLock<GroupMetrics>>,
    /// Held while metrics are rendered, so that concurrent scrapes cannot occupy every CPU.
    rendering: Arc<Mutex<()>>,
    data_dir: PathBuf,
    log_writer: Option<Arc<log_writer::LogWriter>>,
}

/// The settings for [`Telemetry::start`].
pub(crate) struct TelemetryOptions<'a> {
    pub(crate) log_filter: &'a str,
    pub(crate) log_format: LogFormat,
    /// Log lines are also written here.
    pub(crate) log_buffer: Option<LogBuffer>,
    pub(crate) limits_log_rate: bool,
    pub(crate) has_metrics: bool,
    /// The directory that the disk metrics describe.
    pub(crate) data_dir: &'a Path,
}

impl Telemetry {
    /// Initializes logging and metrics. Fails if the log filter is invalid or if called twice.
    pub(crate) fn start(options: TelemetryOptions<'_>) -> Result<Self, CliError> {
        let (output_filter, handle) = reload::Layer::new(parse_filter(options.log_filter)?);
        let (buffer_layer, buffer_filter) = options
            .log_buffer
            .map(|buffer| log_buffer_layer::build_layer(buffer, options.log_filter))
            .unzip();

        let lines = log_writer::LogWriter::start(output());
        let writer = fmt::layer()
            .with_writer(lines.writer.clone())
            .log_internal_errors(false);
        let formatter = match options.log_format {
            LogFormat::Text => writer.with_ansi(supports_color(&io::stderr())).boxed(),
            LogFormat::Json => writer.json().flatten_event(true).boxed(),
        };
        let output_layer = if options.limits_log_rate {
            formatter
                .with_filter(output_filter.and(LogRateLimit::new()))
                .boxed()
        } else {
            formatter.with_filter(output_filter).boxed()
        };

        tracing_subscriber::registry()
            .with(output_layer)
            .with(buffer_layer)
            .try_init()
            .or_usage("logging is already initialized")?;

        if *Timing::current() != Timing::DEFAULT {
            tracing::warn!("WARREN_TEST_SHORT_TIMERS is set, which is only for Warren's own tests");
        }

        let prometheus = if options.has_metrics {
            Some(install_recorder()?)
        } else {
            None
        };
        Ok(Self {
            filter: handle,
            buffer_filter,
            prometheus,
            groups: Arc::default(),
            rendering: Arc::default(),
            data_dir: options.data_dir.to_owned(),
            log_writer: Some(Arc::new(lines)),
        })
    }

    /// Replaces the log filter.
    pub(crate) fn set_log_filter(&self, filter: &str) -> Result<(), CliError> {
        if let Some(buffer_filter) = &self.buffer_filter {
            buffer_filter.set_directives(filter);
        }
        let filter = parse_filter(filter)?;
        self.filter
            .reload(filter)
            .or_usage("failed to change the log filter")
    }

    /// Adds a gateway's group metrics to every scrape. Only the first call has an effect.
    pub(crate) fn set_group_metrics(&self, groups: GroupMetrics) {
        self.groups.get_or_init(|| groups);
    }

    /// Renders all metrics in the Prometheus text format, and passes them through `finish`. Both
    /// run off the threads that carry sessions. Returns `None` if that thread panics or the process
    /// is exiting.
    pub(crate) async fn scrape(
        &self,
        finish: impl FnOnce(String) -> String + Send + 'static,
    ) -> Option<String> {
        let turn = self.rendering.clone().lock_owned().await;
        let telemetry = self.clone();
        let rendering = spawn_blocking(move || {
            let _turn = turn;
            finish(telemetry.render_metrics())
        });
        rendering.await.ok()
    }

    fn render_metrics(&self) -> String {
        let Some(prometheus) = &self.prometheus else {
            return String::new();
        };
        let cpu = metrics_catalog::record_process_metrics(&self.data_dir);
        metrics_catalog::record_dropped_log_lines(
            self.log_writer
                .as_deref()
                .map_or(0, log_writer::LogWriter::dropped_lines),
        );
        let groups = self.groups.get().map(GroupMetrics::render);
        groups.unwrap_or_default() + &strip_nan_samples(&prometheus.render()) + &cpu
    }

    /// Creates an instance for tests that is not installed globally.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn detached() -> Self {
        let (_, filter) = reload::Layer::new(EnvFilter::new("off"));
        let prometheus = Some(recorder_builder().build_recorder().handle());
        Self {
            filter,
            buffer_filter: None,
            prometheus,
            groups: Arc::default(),
            rendering: Arc::default(),
            data_dir: PathBuf::from("."),
            log_writer: None,
        }
    }
}

#[cfg(unix)]
use io::stderr as output;

#[cfg(windows)]
fn output() -> log_file::LogFileWriter {
    log_file::LogFileWriter
}

/// Removes NaN samples. The recorder cannot delete a gauge, so obsolete ones are set to NaN, which
/// would break any sum over them.
fn strip_nan_samples(rendered: &str) -> String {
    rendered
        .split_inclusive('\n')
        .filter(|line| !line.trim_end().ends_with(" NaN"))
        .collect()
}

fn parse_filter(filter: &str) -> Result<EnvFilter, CliError> {
    EnvFilter::try_new(format!("{LIBRARY_LOG_DEFAULTS},{filter}")).map_err(|error| {
        CliError::usage(format!(
            "invalid log filter `{filter}` (examples: `info`, `info,warren_agent=debug`)"
        ))
        .with_source(error.to_string())
    })
}

fn recorder_builder() -> PrometheusBuilder {
    PrometheusBuilder::new()
        .set_buckets_for_metric(Matcher::Suffix("_seconds".into()), &BUCKETS_SECONDS)
        .expect("the list of buckets is not empty")
}

fn install_recorder() -> Result<PrometheusHandle, CliError> {
    let handle = recorder_builder()
        .install_recorder()
        .or_usage("metrics are already initialized")?;
    metrics_catalog::describe_all();
    tokio::spawn(aggregate_histograms(handle.clone()));
    Ok(handle)
}

async fn aggregate_histograms(prometheus: PrometheusHandle) {
    loop {
        sleep(UPKEEP_INTERVAL).await;
        let prometheus = prometheus.clone();
        drop(spawn_blocking(move || prometheus.run_upkeep()).await);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_log_filter_is_rejected() {
        assert!(parse_filter("info").is_ok());
        assert!(parse_filter("warn,openraft=debug").is_ok());
        let message = parse_filter("info,warren=loud").unwrap_err().to_string();
        assert!(
            message.starts_with("invalid log filter `info,warren=loud`"),
            "{message}"
        );
    }

    #[test]
    fn openraft_logs_are_off_by_default() {
        let library_line = |filter| {
            let subscriber = tracing_subscriber::registry().with(parse_filter(filter).unwrap());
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
    fn cpu_time_is_a_fractional_counter() {
        let text = Telemetry::detached().render_metrics();
        let (_, cpu) = text
            .split_once("# TYPE process_cpu_seconds_total counter\n")
            .unwrap();
        let value = cpu
            .lines()
            .next()
            .unwrap()
            .strip_prefix("process_cpu_seconds_total ")
            .unwrap();
        assert!(
            value.contains('.') && value.parse::<f64>().is_ok(),
            "{text}"
        );
    }

    #[test]
    fn nan_gauges_are_omitted() {
        let recorder = recorder_builder().build_recorder();
        ::metrics::with_local_recorder(&recorder, || {
            ::metrics::gauge!("warren_x", "group" => "gone").set(f64::NAN);
            ::metrics::gauge!("warren_x", "group" => "here").set(1.0);
        });
        let text = strip_nan_samples(&recorder.handle().render());
        assert!(
            !text.contains("gone") && text.contains(r#"warren_x{group="here"} 1"#),
            "{text}"
        );
    }

    #[tokio::test]
    async fn metrics_are_rendered_off_the_runtime_thread() {
        let current_thread = || format!("{:?}", std::thread::current().id());
        let telemetry = Telemetry::detached();
        let renderer = telemetry.scrape(move |_| current_thread()).await;
        assert_ne!(renderer.unwrap(), current_thread());
    }

    #[test]
    fn durations_are_exported_as_histograms() {
        let recorder = recorder_builder().build_recorder();
        ::metrics::with_local_recorder(&recorder, || {
            ::metrics::histogram!("warren_x_seconds").record(0.2)
        });
        let text = recorder.handle().render();
        assert!(
            text.contains(r#"warren_x_seconds_bucket{le="0.25"} 1"#),
            "{text}"
        );
    }
}
