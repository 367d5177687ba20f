//! A real Prometheus on loopback.

use std::{
    fs,
    io::{self, Read, Write},
    net::SocketAddr,
    process::Command,
    time::{SystemTime, UNIX_EPOCH},
};

use serde_json::{Value, json};
use tempfile::TempDir;
use warren_testkit::{ChildGuard, caller, ports};

use super::read_grafana_file;
use crate::process::{run_checked, start_server, write_file};

/// Shorter replacements for the rules' pending periods and range windows. A group's page must
/// still wait for its agents to reconnect after a gateway outage.
const DURATIONS: [(&str, &str); 4] = [("1m", "15s"), ("2m", "35s"), ("5m", "35s"), ("15m", "45s")];

#[derive(Debug)]
pub(crate) struct Prometheus {
    address: SocketAddr,
    dir: TempDir,
    _server: ChildGuard,
}

/// Samples of one series over time.
#[derive(Debug)]
pub(crate) struct Series {
    pub(crate) labels: Value,
    /// Pairs of Unix time in seconds and value.
    pub(crate) samples: Vec<(f64, f64)>,
}

impl Prometheus {
    /// Starts Prometheus. With an Alertmanager, it also evaluates the rules.
    pub(crate) fn start(alertmanager: Option<SocketAddr>) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut config = json!({
            "global": {"scrape_interval": "4s", "evaluation_interval": "1s"},
            "scrape_configs": [{"job_name": "warren", "file_sd_configs": [{"files": ["targets.json"]}]}],
        });
        if let Some(address) = alertmanager {
            let mut rules = read_grafana_file("alerts/warren.yml");
            for (long, short) in DURATIONS {
                rules = rules
                    .replace(&format!("[{long}]"), &format!("[{short}]"))
                    .replace(&format!("for: {long}"), &format!("for: {short}"));
            }
            config["rule_files"] = json!([write_file(dir.path(), "rules.yml", &rules)]);
            config["alerting"] =
                json!({"alertmanagers": [{"static_configs": [{"targets": [address]}]}]});
        }
        write_file(dir.path(), "prometheus.yml", &config.to_string());
        let address = ports::reserve();
        let mut command = Command::new("prometheus");
        command
            .current_dir(dir.path())
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"])
            .args(["--log.level=warn", "--scrape.discovery-reload-interval=1s"])
            .arg(format!("--web.listen-address={address}"));
        let server = start_server(&mut command, address);
        Self {
            address,
            dir,
            _server: server,
        }
    }

    /// Replaces the scrape targets, which are named `PREFIX-1` and so on.
    pub(crate) fn set_scrape_targets(&self, prefix: &str, addresses: &[SocketAddr]) {
        let targets = addresses.iter().zip(1..).map(|(address, number)| {
            json!({"targets": [address], "labels": {"instance": format!("{prefix}-{number}")}})
        });
        // Written to another file and renamed, so that Prometheus never reads half a file.
        let file = self.dir.path().join("targets.json");
        let temp_path = write_file(
            self.dir.path(),
            "new",
            &targets.collect::<Value>().to_string(),
        );
        fs::rename(&temp_path, &file).expect("a temporary directory can be written");
    }

    /// Returns the current value of an expression that has one series.
    pub(crate) fn query_value(&self, expr: &str) -> f64 {
        let series = self.query_range(SystemTime::now(), expr);
        assert_eq!(series.len(), 1, "{expr}");
        series[0].samples[0].1
    }

    /// Runs a range query from `from` until now, with a step of one second.
    pub(crate) fn query_range(&self, from: SystemTime, expr: &str) -> Vec<Series> {
        let seconds = |time: SystemTime| {
            time.duration_since(UNIX_EPOCH)
                .unwrap_or_default()
                .as_secs()
        };
        let start = seconds(from);
        let end = seconds(SystemTime::now());
        let query = percent_encode(expr);
        let path = format!("/api/v1/query_range?query={query}&start={start}&end={end}&step=1");
        let text = http_get(self.address, &path).expect("Prometheus responds");
        let response: Value = serde_json::from_str(&text).expect("the response is JSON");
        let result = response["data"]["result"]
            .as_array()
            .unwrap_or_else(|| panic!("{expr}: {text}"));
        result.iter().map(Series::from_json).collect()
    }

    /// Panics unless `metrics` pass `promtool check metrics`.
    pub(crate) fn lint_metrics(&self, metrics: &str) {
        let path = write_file(self.dir.path(), "metrics", metrics);
        let file = fs::File::open(path).expect("the file was just written");
        run_checked(
            Command::new("promtool")
                .args(["check", "metrics"])
                .stdin(file),
        );
    }
}

impl Series {
    fn from_json(result: &Value) -> Self {
        let sample = |pair: &Value| Some((pair[0].as_f64()?, pair[1].as_str()?.parse().ok()?));
        let samples = result["values"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(sample)
            .collect();
        Self {
            labels: result["metric"].clone(),
            samples,
        }
    }

    /// Whether the series has any value to draw.
    pub(crate) fn has_data(&self) -> bool {
        self.samples.iter().any(|(_, value)| value.is_finite())
    }
}

/// Returns the response body of a GET request. Uses HTTP/1.0 to avoid chunked encoding.
fn http_get(address: SocketAddr, path: &str) -> io::Result<String> {
    let mut socket = caller::connect(address)?;
    write!(socket, "GET {path} HTTP/1.0\r\nhost: prometheus\r\n\r\n")?;
    let mut response = String::new();
    socket.read_to_string(&mut response)?;
    let body = response
        .split_once("\r\n\r\n")
        .map(|(_, body)| body.to_owned());
    body.ok_or_else(|| io::Error::other(format!("not an HTTP answer: {response}")))
}

fn percent_encode(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02X}")).collect()
}
