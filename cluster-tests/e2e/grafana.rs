//! Tests the Grafana dashboards and Prometheus alert rules against a running group.
//!
//! Prometheus scrapes a gateway and three agents under load while faults are injected and repaired
//! in turn. Then every panel, annotation, variable and rule expression is evaluated. The test fails
//! if an expression is invalid or returns no data, or if an alert does not fire and resolve with
//! its fault. Set `GRAFANA_FRAMES=FILE` to save the panel data for `grafana/draw`.

use std::{
    collections::BTreeMap,
    env, fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::{Duration, Instant, SystemTime},
};

use serde_json::{Value, json};
use warren_cluster_tests::cluster::{Cluster, Fault};
use warren_testkit::{
    ExtraGateway, LaunchEnv, Postgres, Relay, Site,
    faults::netns::{self, Firewall},
    http,
    load::{CallerProfile, Lifetime, SessionLoad},
    target,
};

use crate::process;

use prometheus::{Prometheus, Series};

mod dashboards;
mod prometheus;
mod scenarios;

/// Replaces the `for` duration of every alert rule, to keep the test short.
const PENDING_PERIOD: &str = "2s";
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const CALLERS: CallerProfile = CallerProfile {
    callers: 12,
    open_interval: Duration::from_millis(100),
    lifetime: Lifetime::Between(Duration::from_secs(2), Duration::from_secs(2)),
    request_interval: Duration::from_millis(100),
    seed: 0,
};
/// Queries that return no data in this test, by title or by metric, each with the reason.
const EXPECTED_EMPTY: [(&str, &str); 13] = [
    ("customer", "the test group has no customer"),
    ("Setup file", "the test gateway has no setup file"),
    ("Queued command calls", "no command is called"),
    ("Command calls over the limit", "no command is called"),
    ("Config restore", "no backup is restored"),
    ("Config sync failure", "the store does not fail"),
    ("Dedicated port events", "no port is leased"),
    ("Epoch grants", "the group needs no recovery"),
    ("warren_agent_secret_refusals", "no secret is used"),
    ("warren_gateway_ejections", "no agent is an outlier"),
    ("warren_gateway_forwarded_tunnels", "no tunnel moves"),
    (
        "warren_group_bandwidth_report_failures",
        "faults come later",
    ),
    ("warren_tunnel_bulk_connection", "no transfer is large"),
];
/// Enables tracing with an unreachable collector, which is enough to produce the span metrics.
const NO_COLLECTOR: &str = "http://127.0.0.1:9";
/// The alert that needs an agent of another version. Set `WARREN_OLD_BIN` to test it.
const VERSION_SKEW_ALERT: &str = "WarrenVersionSkew";
/// Alerts that no scenario causes. `grafana/alerts/tests` tests them with synthetic series.
const NOT_TRIGGERED: [&str; 10] = [
    "WarrenAccessLogEntriesDropped",
    "WarrenAgentIdentityCloned",
    "WarrenAgentNotJoined",
    "WarrenAuditEntriesDropped",
    "WarrenGatewayDegraded",
    "WarrenGroupDegraded",
    "WarrenNotificationsFailing",
    "WarrenProcessNotReady",
    "WarrenResourceDegraded",
    "WarrenResourcePortUnavailable",
];

pub(crate) fn run_test() {
    assert!(
        rustix::process::geteuid().is_root(),
        "a small disk is mounted: run it as root"
    );
    netns::run_isolated(run_in_namespace);
}

fn run_in_namespace() {
    let mut run = MonitoredSite::start();
    run.assert_no_alerts();
    run.drain_agent();
    run.create_resources();
    run.compress_and_limit_traffic();
    run.cut_tunnels();
    run.fail_targets();
    run.kill_one_agent();
    run.kill_several_processes();
    run.partition_follower();
    run.freeze_leaders();
    run.slow_down_disk();
    run.fill_disk();
    run.isolate_agent();
    run.shorten_certificates();
    run.mix_versions();
    run.open_rogue_tunnels();
    run.forward_through_peer_gateway();
    run.send_plaintext_to_tls_ports();
    run.assert_queries_and_alerts();
}

/// Returns the launch settings for the binary in `WARREN_OLD_BIN`, if that is set.
fn other_version() -> Option<LaunchEnv> {
    env::var_os("WARREN_OLD_BIN").map(LaunchEnv::with_binary)
}

struct MonitoredSite {
    cluster: Cluster,
    /// The second gateway, once it has been started.
    second_gateway: Option<ExtraGateway>,
    /// Command-line flags shared by all gateways.
    gateway_args: Vec<String>,
    _postgres: Postgres,

    firewall: Firewall,
    prometheus: Prometheus,
    started_at: SystemTime,
    echo: SocketAddr,
    load: SessionLoad,
    /// The time of the latest fault or repair.
    last_change: Instant,
    /// How long each alert took to fire after its fault, and to resolve after the repair.
    alerts: BTreeMap<&'static str, (Duration, Option<Duration>)>,
}

impl MonitoredSite {
    fn start() -> Self {
        let firewall = Firewall::install();
        let postgres = Postgres::start(&[]);
        let key = postgres.data_dir().with_file_name("operator.key");
        let gateway_args = [
            "--store",
            &postgres.create_database("warren"),
            "--operator-key-file",
            process::path_str(&key),
        ];
        let gateway_args = gateway_args.map(str::to_owned).to_vec();
        let traced = LaunchEnv::default().with_env("OTEL_EXPORTER_OTLP_ENDPOINT", NO_COLLECTOR);
        let builder = Site::builder().gateway_args(&as_strs(&gateway_args));
        let mut site = builder
            .gateway_in(traced.clone())
            .gateway_config("")
            .start();
        let relay = Relay::start(site.listen_addr());
        let config = &site.write_file(
            "agent.yaml",
            "egress: {deny: [127.0.0.99/32]}\npeer_relay: false\n",
        );
        for number in 1..=3 {
            let name = format!("agent-{number}");
            site.add_agent_at(&relay.url(), &traced, &name, &["--config", config]);
        }
        site.wait_for_members(3);
        let prometheus = Prometheus::start(
            &workspace_root().join("grafana/alerts/warren.yml"),
            PENDING_PERIOD,
        );
        let echo = site.create_resource("echo", target::echo());
        let load = SessionLoad::start(&[echo], CALLERS);
        let started_at = SystemTime::now();
        let last_change = Instant::now();
        let mut cluster = Cluster::new(site);
        // All agents share this relay.
        cluster.tunnels.push(relay);
        let mut run = Self {
            cluster,
            second_gateway: None,
            gateway_args,
            _postgres: postgres,
            firewall,
            prometheus,
            started_at,
            echo,
            load,
            last_change,
            alerts: BTreeMap::new(),
        };
        run.update_scrape_targets();
        run
    }

    /// Updates the scrape targets. Needed after a restart, because the metrics ports change.
    fn update_scrape_targets(&mut self) {
        let mut gateways = vec![(
            "gateway-1".to_owned(),
            self.cluster.site.gateway.address("metrics"),
        )];
        let other = self
            .second_gateway
            .as_mut()
            .map(|other| ("gateway-2".to_owned(), other.process.address("metrics")));
        gateways.extend(other);
        self.prometheus.set_scrape_targets("gateway", &gateways);
        let agents: Vec<_> = self
            .cluster
            .site
            .agents
            .iter_mut()
            .map(|agent| (agent.name.clone(), agent.process.address("metrics")))
            .collect();
        self.prometheus.set_scrape_targets("agents", &agents);
    }

    /// Waits until the alerts fire, and records the times.
    fn wait_until_firing(&mut self, alerts: &[&'static str]) {
        for alert in alerts {
            self.prometheus.wait_for(
                &format!("{alert} fires"),
                &firing_query(alert),
                WAIT_TIMEOUT,
            );
            self.alerts
                .insert(alert, (self.last_change.elapsed(), None));
        }
    }

    fn wait_until_resolved(&mut self, alerts: &[&'static str]) {
        for alert in alerts {
            let query = format!("absent({})", firing_query(alert));
            self.prometheus
                .wait_for(&format!("{alert} resolves"), &query, WAIT_TIMEOUT * 2);
            self.alerts.entry(alert).or_default().1 = Some(self.last_change.elapsed());
        }
    }

    /// Returns whether a query has any result now.
    fn matches(&self, query: &str) -> bool {
        !self
            .prometheus
            .query(query)
            .expect("the expression is valid")
            .is_empty()
    }

    /// Injects a fault, and heals it once its alerts fire.
    fn inject_until_firing(&mut self, fault: Fault, victims: &[usize], alerts: &[&'static str]) {
        self.last_change = Instant::now();
        let entry = self.cluster.inject(fault, victims);
        self.wait_until_firing(alerts);
        self.last_change = Instant::now();
        self.cluster.heal(entry);
        self.cluster.site.wait_for_members(3);
        self.update_scrape_targets();
    }

    /// Runs `promtool check metrics` on every process and returns its findings.
    fn lint_metrics(&mut self) -> Vec<String> {
        let others = self
            .second_gateway
            .iter_mut()
            .map(|other| &mut other.process);
        let agents = self
            .cluster
            .site
            .agents
            .iter_mut()
            .map(|agent| &mut agent.process);
        let processes = std::iter::once(&mut self.cluster.site.gateway)
            .chain(others)
            .chain(agents);
        let texts = processes.map(|process| http::metrics(process.address("metrics")));
        texts
            .map(|text| prometheus::lint_metrics(&text))
            .filter(|findings| !findings.is_empty())
            .collect()
    }

    /// Asserts that every expression returned data and that every alert fired and resolved.
    fn assert_queries_and_alerts(mut self) {
        let mut failures = self.lint_metrics();
        let opens = self.load.finish().len();
        let seconds = self.started_at.elapsed().unwrap_or_default().as_secs();
        let mut frames = Vec::new();
        let mut query_count = 0;
        for board in ["group-status", "gateway-fleet", "agent-raft"] {
            let path = workspace_root().join(format!("grafana/dashboards/{board}.json"));
            for query in dashboards::load_queries(&path, &format!("{seconds}s")) {
                query_count += 1;
                let location = format!("{} / {}", query.dashboard, query.title);
                let found = self.prometheus.query_range(self.started_at, &query.expr);
                let series = match found {
                    Ok(series) => series,
                    Err(error) => {
                        failures.push(format!("{location}: {error} in {}", query.expr));
                        continue;
                    }
                };
                let may_be_empty = EXPECTED_EMPTY.iter().any(|(name, _)| {
                    *name == query.title || name.starts_with("warren_") && query.expr.contains(name)
                });
                if !may_be_empty && !series.iter().any(Series::has_data) {
                    failures.push(format!("{location} returned no data: {}", query.expr));
                }
                if let Some(id) = query.id {
                    frames.push(panel_frame(&query.dashboard, id, &query.legend, &series));
                }
            }
        }
        let rules = self.prometheus.rules();
        for (name, expr) in &rules {
            let is_skipped = NOT_TRIGGERED.contains(&name.as_str())
                || name == VERSION_SKEW_ALERT && other_version().is_none();
            // A recording rule has a colon in its name.
            match self.alerts.get(name.as_str()) {
                Some((_, Some(_))) => {}
                Some((_, None)) => failures.push(format!("{name} did not resolve")),
                None if is_skipped || name.contains(':') => {}
                None => failures.push(format!("{name} did not fire")),
            }
            match self.prometheus.query_range(self.started_at, expr) {
                Ok(series) if series.iter().any(Series::has_data) || is_skipped => {}
                Ok(_) => failures.push(format!("rule {name} returned no data: {expr}")),
                Err(error) => failures.push(format!("rule {name}: {error} in {expr}")),
            }
        }
        println!(
            "{opens} opens; {query_count} expressions of dashboards and {} rules in {seconds} s",
            rules.len()
        );
        for (alert, (fired, resolved)) in &self.alerts {
            match resolved {
                Some(resolved) => {
                    println!(
                        "{alert}: fired after {fired:.1?}, ended {resolved:.1?} after the cure"
                    )
                }
                None => println!("{alert}: fired after {fired:.1?}"),
            }
        }
        if let Some(file) = env::var_os("GRAFANA_FRAMES") {
            fs::write(file, Value::from(frames).to_string()).expect("the frames can be written");
        }
        assert!(failures.is_empty(), "{}", failures.join("\n"));
    }
}

fn as_strs(words: &[String]) -> Vec<&str> {
    words.iter().map(String::as_str).collect()
}

fn firing_query(alert: &str) -> String {
    // For disks, only the one that the test fills counts.
    let instance = if alert == "WarrenDiskSpaceLow" {
        "agent-4"
    } else {
        ".*"
    };
    format!("ALERTS{{alertname=\"{alert}\", alertstate=\"firing\", instance=~\"{instance}\"}}")
}

fn panel_frame(board: &str, panel: u64, legend: &str, series: &[Series]) -> Value {
    let series: Vec<_> = series
        .iter()
        .map(|one| {
            let finite = one.samples.iter().filter(|(_, value)| value.is_finite());
            json!({"labels": one.labels, "samples": finite.collect::<Vec<_>>()})
        })
        .collect();
    json!({"board": board, "panel": panel, "legend": legend, "series": series})
}

fn workspace_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}
