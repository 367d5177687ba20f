//! A real Prometheus on loopback that scrapes the site.

use std::{
    fs,
    io::{self, Read, Write},
    net::SocketAddr,
    path::Path,
    process::{Command, Stdio},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use serde_json::{Value, json};
use tempfile::TempDir;
use warren_testkit::{ChildGuard, caller, eventually, ports};

use crate::process::{start_server, write_file};

/// Scrapes and evaluates the rules once a second.
const CONFIG: &str = "\
global: {scrape_interval: 1s, scrape_timeout: 1s, evaluation_interval: 1s}
rule_files: [rules.yml]
scrape_configs:
  - job_name: warren-gateway
    file_sd_configs: [{files: [gateway.json], refresh_interval: 1s}]
  - job_name: warren-agent
    file_sd_configs: [{files: [agents.json], refresh_interval: 1s}]
";

/// Shorter replacements for the rules' range windows and offsets, so that alerts resolve quickly.
const WINDOWS: [(&str, &str); 6] = [
    ("5m", "15s"),
    ("10m", "80s"),
    ("15m", "60s"),
    ("30m", "20s"),
    ("1h", "20s"),
    ("6h", "30s"),
];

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
    /// Starts Prometheus with the given rule file, after shortening its range windows and setting
    /// every `for` to `pending`.
    pub(crate) fn start(rules: &Path, pending: &str) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let text = fs::read_to_string(rules).expect("the rules can be read");
        let text = WINDOWS.iter().fold(text, |text, (long, short)| {
            text.replace(&format!("[{long}]"), &format!("[{short}]"))
                .replace(&format!("offset {long}"), &format!("offset {short}"))
        });
        let shortened = text.lines().map(|line| match line.split_once("for: ") {
            Some((before, _)) if before.trim().is_empty() => format!("{before}for: {pending}\n"),
            _ => format!("{line}\n"),
        });
        write_file(dir.path(), "rules.yml", &shortened.collect::<String>());
        write_file(dir.path(), "prometheus.yml", CONFIG);
        write_file(dir.path(), "gateway.json", "[]");
        write_file(dir.path(), "agents.json", "[]");
        let address = ports::reserve();
        let log =
            fs::File::create(dir.path().join("log")).expect("a temporary directory can be written");
        let mut command = Command::new("prometheus");
        command
            .current_dir(dir.path())
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"]);
        command
            .arg(format!("--web.listen-address={address}"))
            .stdout(Stdio::null())
            .stderr(log);
        let server = start_server(&mut command, address);
        Self {
            address,
            dir,
            _server: server,
        }
    }

    /// Replaces the scrape targets of `job`. Each target is an instance name and an address.
    pub(crate) fn set_scrape_targets(&self, job: &str, targets: &[(String, SocketAddr)]) {
        let targets: Vec<_> = targets
            .iter()
            .map(|(name, address)| json!({"targets": [address.to_string()], "labels": {"instance": name}}))
            .collect();
        // Written to another file and renamed, so that Prometheus never reads half a file.
        let file = self.dir.path().join(format!("{job}.json"));
        let temp_path = write_file(self.dir.path(), "new", &Value::from(targets).to_string());
        fs::rename(&temp_path, &file).expect("a temporary directory can be written");
    }

    /// Runs an instant query. The error is the message from Prometheus.
    pub(crate) fn query(&self, expr: &str) -> Result<Vec<Value>, String> {
        let data = self.call_api(&format!("/api/v1/query?query={}", percent_encode(expr)))?;
        Ok(data["result"].as_array().cloned().unwrap_or_default())
    }

    /// Runs a range query from `from` until now, with a step of one second.
    pub(crate) fn query_range(&self, from: SystemTime, expr: &str) -> Result<Vec<Series>, String> {
        let seconds = |time: SystemTime| {
            time.duration_since(UNIX_EPOCH)
                .unwrap_or_default()
                .as_secs()
        };
        let start = seconds(from);
        let end = seconds(SystemTime::now());
        let data = self.call_api(&format!(
            "/api/v1/query_range?query={}&start={start}&end={end}&step=1",
            percent_encode(expr)
        ))?;
        Ok(data["result"]
            .as_array()
            .into_iter()
            .flatten()
            .map(Series::from_json)
            .collect())
    }

    /// Waits until an expression has a result.
    pub(crate) fn wait_for(&self, description: &str, expr: &str, timeout: Duration) {
        eventually(description, timeout, || {
            let found = self
                .query(expr)
                .unwrap_or_else(|error| panic!("{expr}: {error}"));
            (!found.is_empty()).then_some(())
        });
    }

    /// Returns the name and expression of each loaded rule.
    pub(crate) fn rules(&self) -> Vec<(String, String)> {
        let loaded = self
            .call_api("/api/v1/rules")
            .expect("Prometheus lists its rules");
        let groups = loaded["groups"].as_array().into_iter().flatten();
        let rules = groups.flat_map(|group| group["rules"].as_array().into_iter().flatten());
        let as_string = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        rules
            .map(|rule| (as_string(&rule["name"]), as_string(&rule["query"])))
            .collect()
    }

    fn call_api(&self, path: &str) -> Result<Value, String> {
        let text = http_get(self.address, path)
            .map_err(|error| format!("Prometheus does not answer: {error}"))?;
        let response: Value =
            serde_json::from_str(&text).map_err(|error| format!("{error}: {text}"))?;
        match response["status"].as_str() {
            Some("success") => Ok(response["data"].clone()),
            _ => Err(response["error"].to_string()),
        }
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

/// Runs `promtool check metrics` on `metrics` and returns its findings, or an empty string if there
/// are none.
pub(crate) fn lint_metrics(metrics: &str) -> String {
    let mut promtool = Command::new("promtool");
    promtool
        .args(["check", "metrics"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut promtool = promtool.spawn().expect("promtool is installed");
    let mut input = promtool.stdin.take().expect("the stream is piped");
    input.write_all(metrics.as_bytes()).expect("promtool reads");
    drop(input);
    let output = promtool.wait_with_output().expect("promtool ends");
    let findings = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(
        output.status.success() || !findings.is_empty(),
        "promtool gives no reason"
    );
    findings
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
