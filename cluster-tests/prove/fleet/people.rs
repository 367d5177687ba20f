//! What people do meanwhile: calls, open tabs, and first views of pages.

use std::{
    path::Path,
    process::{Child, Command, Stdio},
};

use warren_cluster_tests::Site;

/// The whole lists of the command line. No page asks for them.
pub(super) const WHOLE: [&str; 4] = ["groups", "agents", "resources", "sessions?all=true&limit=10000"];

/// A stream of events, as a tab of the console has one. Ends when dropped.
pub(super) struct Tab(Child);

impl Tab {
    pub(super) fn open(site: &Site, call: &str) -> Self {
        let mut curl = curl(site, &site.admin_token());
        curl.args(["--output", "/dev/null", "--fail", "--get", "--data-urlencode", &format!("watch={call}")]);
        Self(curl.arg(format!("{}/v1/events", site.url())).stdin(Stdio::null()).spawn().expect("curl runs"))
    }

    pub(super) fn is_open(&mut self) -> bool {
        matches!(self.0.try_wait(), Ok(None))
    }
}

impl Drop for Tab {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// What the console asks for.
pub(super) fn usual(group: &str, session: &str) -> Vec<String> {
    [
        "groups?limit=50&troubled=false",
        "groups?limit=20&troubled=true",
        "groups?limit=50&search=site-99",
        &format!("groups/{group}"),
        &format!("groups/{group}/status"),
        &format!("groups/{group}/secrets"),
        &format!("sessions?group={group}&all=true&limit=10&brief=true"),
        "sessions?all=true&limit=100&failed=false&brief=true",
        "sessions?all=true&limit=100&failed=true&brief=true",
        "sessions?all=true&caller=10.9.8.7",
        &format!("sessions/{session}"),
        "agents?group=site-0",
        "callers",
        "notifications",
        "audit?limit=50&failed=false",
        "agents?limit=100",
    ]
    .map(str::to_owned)
    .to_vec()
}

/// Makes a call many times over one connection, as curl does. Tells the times and the size of the answer.
/// Returns the milliseconds within which 99 of 100 were answered.
pub(super) fn measure(site: &Site, token: &str, call: &str, times: usize, pace: u32) -> f64 {
    // What follows the # is not sent, and makes curl ask again.
    let url = format!("{}/v1/{call}#[1-{times}]", site.url());
    let mut curl = curl(site, token);
    curl.args(["--output", "/dev/null", "--rate", &format!("{pace}/s")]);
    let done = curl.args(["--write-out", "%{http_code} %{time_total} %{size_download}\n", &url]).output();
    let done = done.expect("curl runs");
    let (mut took, mut size) = (Vec::new(), 0);
    for line in String::from_utf8_lossy(&done.stdout).lines() {
        let parts: Vec<&str> = line.split(' ').collect();
        let [status, seconds, bytes] = parts[..] else { panic!("curl says {line}") };
        assert_eq!(status, "200", "{call}");
        took.push(seconds.parse::<f64>().expect("seconds") * 1_000.0);
        size = bytes.parse::<u64>().expect("bytes");
    }
    assert_eq!(took.len(), times, "{}", String::from_utf8_lossy(&done.stderr));
    took.sort_by(f64::total_cmp);
    let at = |percent: usize| took[(times * percent).div_ceil(100) - 1];
    println!("{call}: p50 {:.1} ms, p99 {:.1} ms, {:.1} kB", at(50), at(99), size as f64 / 1_000.0);
    at(99)
}

/// How many sessions the console shows as open.
pub(super) fn open_sessions(site: &Site) -> usize {
    let done = curl(site, &site.admin_token()).arg(format!("{}/v1/sessions?limit=1", site.url())).output();
    let list: serde_json::Value = serde_json::from_slice(&done.expect("curl runs").stdout).expect("JSON");
    list["total_open"].as_u64().expect("a count") as usize
}

/// Opens each page in a browser.
pub(super) fn look(site: &Site, pages: &[(&str, &str)]) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("console");
    if !folder.join("node_modules").exists() {
        println!("no pages: `npm install` has not been run in cluster-tests/console");
        return;
    }
    let mut browser = Command::new("node");
    browser.arg(folder.join("first_view.mjs")).args([site.url(), site.admin_token()]);
    browser.args(pages.iter().map(|(name, at)| format!("{name}={at}")));
    assert!(browser.status().expect("node runs").success(), "the pages are shown");
}

fn curl(site: &Site, token: &str) -> Command {
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--show-error", "--cacert", &site.ca()]);
    curl.args(["--header", &format!("authorization: Bearer {token}")]);
    curl
}
