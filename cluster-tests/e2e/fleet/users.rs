//! Simulates console and CLI users: API calls, open tabs and page loads.

use std::{
    io::{self, Read},
    path::Path,
    process::{Command, Stdio},
    thread,
    time::Duration,
};

use warren_testkit::{ChildGuard, Site, load::Latencies};

/// The API calls with the largest responses. Only the CLI makes these.
pub(super) const LARGE_LIST_PATHS: [&str; 4] = [
    "groups",
    "agents",
    "resources",
    "sessions?include_closed=true&page_size=1000",
];

/// Polls one path as often as an open console tab does. Stops on drop.
pub(super) struct ConsoleTab(ChildGuard);

impl ConsoleTab {
    /// Starts polling, and waits for the first response.
    pub(super) fn open(site: &Site, ApiCall { token, path, .. }: &ApiCall) -> Self {
        let mut curl = curl_command(site, token);
        curl.args(["--no-buffer", "--fail", "--fail-early", "--rate", "30/m"]);
        // curl repeats the request for each number, and does not send the fragment.
        curl.arg(format!("{}/v1/{path}#[1-100000]", site.url()))
            .stdout(Stdio::piped());
        let mut tab = Self(ChildGuard::spawn(&mut curl).expect("curl runs"));
        let mut responses = tab.0.stdout.take().expect("a pipe");
        responses.read_exact(&mut [0]).expect("a response arrives");
        thread::spawn(move || io::copy(&mut responses, &mut io::sink()));
        tab
    }

    pub(super) fn is_open(&mut self) -> bool {
        matches!(self.0.try_wait(), Ok(None))
    }
}

/// Returns the API paths that the console requests.
pub(super) fn console_api_paths(group: &str, session: &str) -> Vec<String> {
    [
        "groups?page_size=50&unhealthy=false",
        "groups?page_size=20&unhealthy=true",
        "groups?page_size=50&search=site-99",
        "overview?page_size=50",
        &format!("groups/{group}/traffic"),
        &format!("groups/{group}/topology"),
        &format!("groups/{group}"),
        &format!("groups/{group}/status"),
        &format!("groups/{group}/secrets"),
        &format!("sessions?group={group}&include_closed=true&page_size=10&omit_attempts=true"),
        "sessions?include_closed=true&page_size=50&failed=false&omit_attempts=true",
        "sessions?include_closed=true&page_size=50&failed=true&omit_attempts=true",
        "sessions?include_closed=true&caller=10.9.8.7",
        &format!("sessions/{session}"),
        "agents?group=site-0",
        "callers?page_size=50",
        "notifications/receivers",
        "audit?page_size=50&failed=false",
        "agents?page_size=100",
    ]
    .map(str::to_owned)
    .to_vec()
}

/// An API call made by one user, with its measured latencies and response size.
pub(super) struct ApiCall {
    token: String,
    path: String,
    latencies: Vec<Duration>,
    bytes: u32,
}

impl ApiCall {
    pub(super) fn new(token: &str, path: String) -> Self {
        Self {
            token: token.to_owned(),
            path,
            latencies: Vec::new(),
            bytes: 0,
        }
    }

    /// Prints the call's latency and response size. Returns the p99 latency in milliseconds.
    pub(super) fn print_latency(&self) -> f64 {
        let latencies: Latencies = self.latencies.iter().copied().collect();
        println!(
            "{}: {latencies}, {:.1} kB",
            self.path,
            f64::from(self.bytes) / 1_000.0
        );
        latencies.quantile_ms(0.99)
    }
}

/// Makes each call `times` times, at up to `pace` calls per second, over one connection per user.
pub(super) fn measure_calls(site: &Site, calls: &mut [ApiCall], times: usize, pace: u32) {
    for calls in calls.chunk_by_mut(|one, other| one.token == other.token) {
        let mut curl = curl_command(site, &calls[0].token);
        curl.args([
            "--rate",
            &format!("{pace}/s"),
            "--write-out",
            "%{http_code} %{time_total} %{size_download}\n",
        ]);
        for call in calls.iter().cycle().take(calls.len() * times) {
            curl.args([
                "--output",
                "/dev/null",
                &format!("{}/v1/{}", site.url(), call.path),
            ]);
        }
        let output = curl.output().expect("curl runs");
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert_eq!(
            stdout.lines().count(),
            calls.len() * times,
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        for (line, number) in stdout.lines().zip((0..calls.len()).cycle()) {
            let call = &mut calls[number];
            let parts = line.split(' ').collect::<Vec<_>>();
            let ["200", seconds, bytes] = parts[..] else {
                panic!("{}: curl says {line}", call.path)
            };
            call.latencies
                .push(Duration::from_secs_f64(seconds.parse().expect("seconds")));
            call.bytes = bytes.parse().expect("bytes");
        }
    }
}

/// Returns the number of open sessions that the API reports.
pub(super) fn count_open_sessions(site: &Site) -> usize {
    let output = curl_command(site, &site.admin_token())
        .arg(format!("{}/v1/sessions?page_size=1", site.url()))
        .output();
    let list: serde_json::Value =
        serde_json::from_slice(&output.expect("curl runs").stdout).expect("JSON");
    list["total_open"].as_u64().expect("a count") as usize
}

/// Loads each page in a browser and prints the measurements.
pub(super) fn measure_page_loads(site: &Site, pages: &[(&str, &str)]) {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("console");
    if !dir.join("node_modules").exists() {
        println!("no pages: `npm install` has not been run in cluster-tests/console");
        return;
    }
    let mut browser = Command::new("node");
    browser
        .arg(dir.join("first_view.mjs"))
        .args([site.url(), site.admin_token()]);
    browser.args(pages.iter().map(|(name, at)| format!("{name}={at}")));
    assert!(
        browser.status().expect("node runs").success(),
        "the pages are shown"
    );
}

fn curl_command(site: &Site, token: &str) -> Command {
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--show-error", "--cacert", &site.ca_path()]);
    curl.args(["--header", &format!("authorization: Bearer {token}")]);
    curl
}
