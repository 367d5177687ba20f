//! Tests the alert rules and dashboards with real Prometheus and Alertmanager servers.
//!
//! Prometheus scrapes only the two gateways. Each step must cause exactly the notifications that it
//! lists, every alert must fire and resolve, and every panel must have data. Set
//! `GRAFANA_FRAMES=FILE` to save the panels' data for `grafana/draw`.

use std::{
    collections::BTreeSet,
    env, fs,
    path::Path,
    time::{Duration, SystemTime},
};

use serde_json::{Value, json};
use warren_testkit::{
    ExtraGateway, Postgres, Relay, Site,
    faults::{disk::SmallDisk, netns, relay::CloseMode},
    http, poll_until,
    servers::http_app,
    wait::sleep,
};

use crate::process::path_str;

use alertmanager::Alertmanager;
use prometheus::{Prometheus, Series};
use scenarios::{SCENARIOS, TestGroup};

mod alertmanager;
mod dashboards;
mod prometheus;
mod scenarios;

const TIMEOUT: Duration = Duration::from_secs(150);
/// Long enough for an unwanted alert to fire or resolve.
const QUIET_PERIOD: Duration = Duration::from_secs(45);
const DISK_KIB: u32 = 16 << 10;
const YEAR: Duration = Duration::from_secs(365 * 86_400);
const GATEWAY_WARNING: &str = "ticket WarrenGatewayWarning";
/// The group that the group and site dashboards show.
const SHOWN_GROUP: &str = "acme/one-of-three-killed";

pub(crate) fn run_test() {
    assert!(
        rustix::process::geteuid().is_root(),
        "a small disk is mounted: run it as root"
    );
    netns::run_isolated(|| {
        let mut fleet = MonitoredFleet::start();
        fleet.expect("no fault", &[], &[]);
        fleet.fail_groups();
        // Some groups stay broken meanwhile, and their alerts must neither resolve nor repeat.
        fleet.restart_gateways();
        fleet.fail_store();
        fleet.kill_gateways();
        let repaired = fleet.repair_groups(true);
        fleet.expect("the last groups are repaired", &[], &repaired);
        fleet.finish();
    });
}

struct MonitoredFleet {
    groups: Vec<TestGroup>,
    site: Site,
    second_gateway: ExtraGateway,
    gateway_disk: SmallDisk,
    postgres: Postgres,
    /// The path to a receiver of the gateways' own notifications.
    receiver: Relay,

    prometheus: Prometheus,
    /// Scrapes the agents of [`SHOWN_GROUP`].
    site_prometheus: Prometheus,
    alertmanager: Alertmanager,
    started_at: SystemTime,
    resolved_alerts: BTreeSet<String>,
    failures: Vec<String>,
}

impl MonitoredFleet {
    fn start() -> Self {
        let postgres = Postgres::start(&[]);
        let store = postgres.create_database("warren");
        let key = postgres.data_dir().with_file_name("operator.key");
        let args = ["--store", &store, "--operator-key-file", path_str(&key)];
        let receiver = Relay::start(http_app::mirror());
        let config = format!(
            "notify: [{{name: ops, webhook: {{url: 'http://{}'}}}}]\n",
            receiver.address()
        );
        let mut site = Site::builder()
            .gateway_args(&args)
            .gateway_config(&config)
            .start();
        site.kill_gateway();
        let data = site.path("gateway/data");
        let gateway_disk = SmallDisk::mount_copy(&data, DISK_KIB);
        let certificate = issue_certificate(&site, YEAR);
        let access_log = data.join("access.log");
        site.write_file(
            "gateway.yaml",
            &format!(
                "{config}caller_cert: {certificate}\naccess_log: {}\n",
                access_log.display()
            ),
        );
        site.restart_gateway_in(gateway_disk.launch_env());
        let config = site.write_file("gateway-2.yaml", &config);
        let mut second_gateway =
            ExtraGateway::start(&site, 2, &[&args[..], &["--config", &config]].concat());

        for customer in ["acme", "globex", "initech"] {
            site.run_json(&["customers", "create", customer]);
        }
        let gateways = [site.listen_addr(), second_gateway.process.address("listen")];
        let mut groups: Vec<_> = SCENARIOS
            .iter()
            .map(|scenario| TestGroup::start(&site, gateways, scenario))
            .collect();
        let alertmanager = Alertmanager::start();
        let site_prometheus = Prometheus::start(None);
        for group in groups
            .iter_mut()
            .filter(|group| group.scenario.group == SHOWN_GROUP)
        {
            let agents = group
                .agents
                .iter_mut()
                .map(|agent| agent.process.address("metrics"));
            site_prometheus.set_scrape_targets("agent", &agents.collect::<Vec<_>>());
        }
        let mut fleet = Self {
            groups,
            site,
            second_gateway,
            gateway_disk,
            postgres,
            receiver,
            prometheus: Prometheus::start(Some(alertmanager.address)),
            site_prometheus,
            alertmanager,
            started_at: SystemTime::now(),
            resolved_alerts: BTreeSet::new(),
            failures: Vec::new(),
        };
        fleet.scrape_gateways(2);
        fleet
    }

    /// Injects all faults that are independent of each other.
    fn fail_groups(&mut self) {
        self.receiver.refuse_connections();
        self.receiver.cut(CloseMode::Reset);
        issue_certificate(&self.site, Duration::from_secs(3600));
        let gateway_alerts = [
            "ticket WarrenNotificationsFailing",
            "ticket WarrenLogEntriesDropped",
            GATEWAY_WARNING,
            "page WarrenGatewayCritical",
        ]
        .map(String::from);
        let mut alerts = gateway_alerts.to_vec();
        for group in &mut self.groups {
            (group.scenario.inject)(&self.site, group);
            alerts.extend(group.scenario.notification());
            // Repeated, because the gateway frees space when it cannot update its copy of the store.
            self.gateway_disk.fill();
        }
        self.expect("faults in all groups", &alerts, &[]);
        self.check_dashboards();
        for name in scenarios::INTENDED {
            self.check_availability(name, 1.0);
        }

        self.receiver.heal();
        self.gateway_disk.free_space();
        issue_certificate(&self.site, YEAR);
        let mut repaired = self.repair_groups(false);
        repaired.extend(gateway_alerts);
        self.expect("most groups are repaired", &[], &repaired);
    }

    /// Returns the notifications that should resolve.
    fn repair_groups(&mut self, is_lasting: bool) -> Vec<String> {
        let mut repaired = Vec::new();
        for group in &mut self.groups {
            if scenarios::LASTING.contains(&group.scenario.group) == is_lasting {
                group.repair();
                repaired.extend(group.scenario.notification());
            }
        }
        repaired
    }

    fn restart_gateways(&mut self) {
        self.site.upgrade_gateway(self.gateway_disk.launch_env());
        self.scrape_gateways(2);
        self.second_gateway.process.terminate();
        self.second_gateway.process.wait(TIMEOUT);
        self.second_gateway.restart(&self.site);
        self.scrape_gateways(2);
        self.expect("rolling restart of the gateways", &[], &[]);
    }

    fn fail_store(&mut self) {
        let warning = [GATEWAY_WARNING.to_owned()];
        let unscraped = ["ticket WarrenGatewayNotScraped".to_owned()];
        self.postgres.stop();
        self.expect("the store is down", &warning, &[]);
        self.postgres.launch();
        self.scrape_gateways(1);
        self.expect(
            "the store is back, and one gateway is not scraped",
            &unscraped,
            &warning,
        );
        self.scrape_gateways(2);
        self.postgres.restart_as_standby();
        self.expect("the store is read-only", &warning, &unscraped);
        self.postgres.promote();
        self.expect("the store is writable", &[], &warning);
    }

    fn kill_gateways(&mut self) {
        let alerts = [GATEWAY_WARNING, "page WarrenNoGatewayReady"].map(String::from);
        self.second_gateway.process.kill();
        self.expect("one gateway is dead", &alerts[..1], &[]);
        self.site.kill_gateway();
        self.expect("both gateways are dead", &alerts[1..], &[]);
        self.scrape_gateways(0);
        self.expect("discovery drops the gateways", &[], &[]);
        self.site.restart_gateway();
        self.scrape_gateways(1);
        self.expect("one gateway is back", &[], &alerts[1..]);
        self.second_gateway.restart(&self.site);
        self.scrape_gateways(2);
        self.expect("both gateways are back", &[], &alerts[..1]);
    }

    /// Scrapes the first `count` gateways. Their metrics ports change with each restart.
    fn scrape_gateways(&mut self, count: usize) {
        let gateways = [&mut self.site.gateway, &mut self.second_gateway.process];
        let addresses = gateways
            .into_iter()
            .take(count)
            .map(|gateway| gateway.address("metrics"));
        self.prometheus
            .set_scrape_targets("gateway", &addresses.collect::<Vec<_>>());
    }

    /// Checks that exactly these notifications arrive. A late extra one fails the next step.
    fn expect(&mut self, step: &str, firing: &[String], resolved: &[String]) {
        println!("{step}");
        let firing = firing.iter().map(|alert| format!("firing {alert}"));
        let resolved = resolved.iter().map(|alert| format!("resolved {alert}"));
        let mut missing: BTreeSet<_> = firing.chain(resolved).collect();
        if missing.is_empty() {
            sleep(QUIET_PERIOD);
        }
        poll_until(TIMEOUT, || {
            for notification in self.alertmanager.take_notifications() {
                let title = notification.title;
                println!("  {title}: {}", notification.text);
                if !missing.remove(&title) {
                    self.failures.push(format!("{step}: unexpected {title}"));
                }
                if title.starts_with("resolved") {
                    self.resolved_alerts.insert(notification.alert);
                }
            }
            missing.is_empty().then_some(())
        });
        self.failures.extend(
            missing
                .iter()
                .map(|title| format!("{step}: missing {title}")),
        );
    }

    fn check_dashboards(&mut self) {
        let mut frames = Vec::new();
        for (board, prometheus) in [
            ("gateway-fleet", &self.prometheus),
            ("group-status", &self.prometheus),
            ("site", &self.site_prometheus),
        ] {
            for query in dashboards::load_queries(board) {
                let series = prometheus.query_range(self.started_at, &query.expr);
                if !series.iter().any(Series::has_data) {
                    self.failures
                        .push(format!("{board}: no data for {}", query.expr));
                }
                let series = series
                    .iter()
                    .map(|one| json!({"labels": one.labels, "samples": one.samples}));
                let series: Vec<_> = series.collect();
                frames.push(json!({"board": board, "panel": query.panel, "legend": query.legend, "series": series}));
            }
        }
        println!("{} dashboard queries", frames.len());
        if let Some(file) = env::var_os("GRAFANA_FRAMES") {
            fs::write(file, Value::from(frames).to_string()).expect("the frames can be written");
        }
    }

    fn check_availability(&mut self, group: &str, expected: f64) {
        let query = format!("avg_over_time(warren:group_available{{group='{group}'}}[1h])");
        let recorded = self.prometheus.query_value(&query);
        let line = format!("{group}: availability {recorded:.2}, expected {expected:.2}");
        println!("{line}");
        if (recorded - expected).abs() > 0.1 {
            self.failures.push(line);
        }
    }

    fn finish(mut self) {
        for (index, scenario) in SCENARIOS.iter().enumerate() {
            if !scenarios::INTENDED.contains(&scenario.group) {
                let seen_by_caller = self.groups[index].availability_since(self.started_at);
                self.check_availability(scenario.group, seen_by_caller);
            }
        }
        let rules = read_grafana_file("alerts/warren.yml");
        for alert in rules
            .lines()
            .filter_map(|line| line.trim().strip_prefix("- alert: "))
        {
            if !self.resolved_alerts.contains(alert) {
                self.failures
                    .push(format!("{alert} did not fire and resolve"));
            }
        }
        for process in [
            &mut self.site.gateway,
            &mut self.groups[0].agents[0].process,
        ] {
            self.prometheus
                .lint_metrics(&http::metrics(process.address("metrics")));
        }
        assert!(self.failures.is_empty(), "{}", self.failures.join("\n"));
    }
}

/// Writes a public certificate that expires after `remaining`, and returns its path.
fn issue_certificate(site: &Site, remaining: Duration) -> String {
    let names = ["localhost", "127.0.0.1"].map(String::from);
    let mut params = rcgen::CertificateParams::new(names).expect("the names are valid");
    params.not_after = (SystemTime::now() + remaining).into();
    let key = rcgen::KeyPair::generate().expect("a key");
    let certificate = params.self_signed(&key).expect("a certificate");
    site.write_file("public.pem", &(certificate.pem() + &key.serialize_pem()))
}

fn read_grafana_file(name: &str) -> String {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../grafana");
    fs::read_to_string(dir.join(name)).expect("the file is in the repository")
}
