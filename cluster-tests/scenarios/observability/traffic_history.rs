//! The gateways' traffic history: it agrees with their Prometheus metrics, marks changes, and
//! respects scopes.

use std::{net::SocketAddr, process::Command, time::Duration};

use serde_json::{Value, json};
use warren_testkit::{
    CliOutput, ExtraGateway, GROUP, Postgres, Site, caller, eventually, http, poll_until, target,
};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Sends REST requests to one gateway as one user.
struct RestClient {
    url: String,
    ca: String,
    token: String,
}

impl RestClient {
    fn new(site: &Site, url: &str, token: &str) -> Self {
        Self {
            url: url.to_owned(),
            ca: site.ca_path(),
            token: token.to_owned(),
        }
    }

    /// Returns the body of the response, which may be a problem.
    fn get(&self, path: &str) -> Value {
        let mut curl = Command::new("curl");
        curl.args([
            "-sS",
            "--noproxy",
            "*",
            "--cacert",
            &self.ca,
            "--oauth2-bearer",
            &self.token,
        ]);
        let output = curl
            .arg(format!("{}/v1/{path}", self.url))
            .output()
            .unwrap();
        serde_json::from_str(&CliOutput::from(output).assert_success().stdout).unwrap()
    }

    /// Waits for a response that `is_expected` accepts, and returns it.
    fn wait_for(
        &self,
        description: &str,
        path: &str,
        is_expected: impl Fn(&Value) -> bool,
    ) -> Value {
        let found = poll_until(TIMEOUT, || Some(self.get(path)).filter(&is_expected));
        found
            .unwrap_or_else(|| panic!("not within {TIMEOUT:?}: {description}: {}", self.get(path)))
            .0
    }
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// Returns a series' new sessions, failed sessions, and bytes in each direction.
fn series_totals(series: &Value) -> [f64; 4] {
    ["opened", "failed", "bytes_to_target", "bytes_to_caller"]
        .map(|key| series[key].as_f64().unwrap_or(-1.0))
}

/// Returns the same totals from the metrics of all `gateways`, which count a session only when it
/// ends.
fn metric_totals(gateways: [SocketAddr; 2], open_sessions: f64) -> [f64; 4] {
    let metrics = gateways.map(http::metrics).join("\n");
    let sum = |name: &str, label: &str| {
        http::sum_samples(&metrics, name, &format!("group=\"{GROUP}\"{label}"))
    };
    let ended = |label: &str| sum("warren_gateway_sessions_total", label);
    let bytes = |direction: &str| {
        sum(
            "warren_gateway_session_bytes_total",
            &format!(",direction=\"{direction}\""),
        )
    };
    let failed = ended("") - ended(",result=\"closed\"") - ended(",result=\"caller_disconnected\"");
    [
        ended("") + open_sessions,
        failed,
        bytes("to_target"),
        bytes("to_caller"),
    ]
}

/// Returns the area under the chart of bytes to targets, without the step that is still in
/// progress.
fn charted_bytes(traffic: &Value) -> f64 {
    let seconds = |key: &str| {
        traffic[key]
            .as_str()
            .unwrap()
            .parse::<jiff::Timestamp>()
            .unwrap()
            .as_second()
    };
    let start_s = seconds("start_time");
    let since_s = seconds("recorded_since_time");
    let rates = items(&traffic["total"]["to_target_bytes_per_second"]);
    let steps = (1_i64..).zip(&rates[..rates.len() - 1]);
    steps
        .map(|(step, rate)| {
            rate.as_f64().unwrap() * (start_s + step * 10 - since_s).clamp(0, 10) as f64
        })
        .sum()
}

fn has_marker(traffic: &Value, kind: &str, agent: &str) -> bool {
    items(&traffic["markers"])
        .iter()
        .any(|marker| marker["kind"] == kind && marker["agent_name"] == agent)
}

/// Creates a customer with an agent and a session of 1,000 bytes. Returns the token of its admin.
fn add_customer(site: &mut Site) -> String {
    site.run_json(&["customers", "create", "acme"]);
    site.run_json(&["groups", "create", "plant", "--customer", "acme"]);
    let token = site.run_json(&["tokens", "create", "--group", "acme/plant"]);
    let agent = site.start_agent("plant-1", token["token"].as_str().unwrap(), &[]);
    site.agents.push(agent);
    let target = target::echo().to_string();
    let create = [
        "resources",
        "create",
        "erp",
        "--group",
        "acme/plant",
        "--target",
        &target,
    ];
    eventually("the resource is created", TIMEOUT, || {
        site.run(&create).resource_exists().then_some(())
    });
    // A resource that was created before the agent joined reaches the group's config a moment
    // later.
    let (address, _) = eventually("the resource has a port", TIMEOUT, || {
        let resource = site.api.try_get("groups/acme%2Fplant/resources/erp")?;
        resource["listen"].as_str()?.parse::<SocketAddr>().ok()
    });
    eventually("a session opens", TIMEOUT, || {
        caller::verify_echo(address, 1_000).ok()
    });
    let user = site.run_json(&[
        "users",
        "create",
        "ann",
        "--role",
        "admin",
        "--customer",
        "acme",
    ]);
    user["token"].as_str().unwrap().to_owned()
}

#[test]
#[ignore = "needs curl and PostgreSQL"]
fn history_of_two_gateways_agrees_with_their_metrics_and_respects_scopes() {
    let postgres = Postgres::start(&[]);
    let store = postgres.create_database("warren");
    let key = postgres.data_dir().with_file_name("operator.key");
    let shared = [
        "--store",
        &store,
        "--operator-key-file",
        key.to_str().unwrap(),
    ];
    let mut site = Site::builder().gateway_args(&shared).start();
    // No agent connects to the second gateway, so it forwards its sessions to the first.
    let mut second = ExtraGateway::start(&site, 2, &shared);
    site.add_agent("agent-1", &[]);
    site.add_agent("agent-2", &[]);
    site.wait_for_members(2);
    let metrics = [
        site.gateway.address("metrics"),
        second.process.address("metrics"),
    ];
    let [local, remote] = [site.url(), second.url.clone()]
        .map(|url| RestClient::new(&site, &url, &site.admin_token()));

    let echo = site.create_resource("echo", target::echo());
    let broken =
        site.create_resource_with("broken", target::refusing(), &["--when-down", "accept"]);
    let forwarded = SocketAddr::from(([127, 0, 0, 2], echo.port()));
    for address in [echo, echo, echo, forwarded, forwarded] {
        eventually("a session opens", TIMEOUT, || {
            caller::verify_echo(address, 100_000).ok()
        });
    }
    assert!(caller::closes_without_data(broken) && caller::closes_without_data(broken));
    let mut open = caller::connect(echo).unwrap();
    caller::round_trip(&mut open, &[7; 5_000]).unwrap();
    let customer_token = add_customer(&mut site);

    // The bytes of the session that is still open are included.
    for (client, range) in [(&local, "ten_minutes"), (&remote, "hour"), (&remote, "day")] {
        let path = format!("groups/{GROUP}/traffic?range={range}");
        let traffic = client.wait_for("the history agrees with the metrics", &path, |traffic| {
            let totals = series_totals(&traffic["total"]);
            totals == metric_totals(metrics, 1.0)
                && totals[3] >= 505_000.0
                && traffic["rates"]["sessions"] == 1
        });
        let per_agent: f64 = items(&traffic["agents"])
            .iter()
            .map(|agent| series_totals(agent)[3])
            .sum();
        assert_eq!(
            per_agent,
            series_totals(&traffic["total"])[3],
            "forwarded sessions have an agent too"
        );
        let failures = items(&traffic["failures"])
            .iter()
            .filter(|failure| failure["resource"] == "broken");
        assert_eq!(
            failures
                .map(|failure| failure["count"].as_u64().unwrap())
                .sum::<u64>(),
            2,
            "{traffic}"
        );
    }
    let topology = remote.wait_for(
        "the topology is complete",
        &format!("groups/{GROUP}/topology"),
        |topology| {
            let direct = items(&topology["peer_links"])
                .iter()
                .filter(|link| link["path"] == "direct")
                .count();
            let open = items(&topology["edges"])
                .iter()
                .filter(|edge| edge["rates"]["sessions"] == 1)
                .count();
            (
                items(&topology["gateways"]).len(),
                items(&topology["tunnels"]).len(),
                direct,
                open,
            ) == (2, 2, 2, 1)
        },
    );
    let agent = local.get(&format!(
        "agents/{}",
        topology["tunnels"][0]["agent_id"].as_str().unwrap()
    ));
    assert!(
        agent["remote_address"] == "127.0.0.1" && agent["platform"].as_str().unwrap().contains('/'),
        "{agent}"
    );

    let site_bytes = metric_totals(metrics, 1.0)[2];
    remote.wait_for("the overview has both groups", "overview", |overview| {
        series_totals(&overview["total"])[2] == site_bytes + 1_000.0
            && overview["online_agents"] == 3
    });
    for url in [site.url(), second.url.clone()] {
        let customer = RestClient::new(&site, &url, &customer_token);
        let overview = customer.wait_for(
            "the customer sees only its own totals",
            "overview",
            |overview| {
                let counts = [
                    &overview["total_size"],
                    &overview["agents"],
                    &overview["online_agents"],
                ];
                series_totals(&overview["total"])[2] == 1_000.0
                    && counts == [&json!(1); 3]
                    && overview["rates"]["sessions"] == 0
            },
        );
        let text = overview.to_string();
        assert!(
            !["agent-1", "agent-2", "echo", "broken"]
                .iter()
                .any(|name| text.contains(name)),
            "{text}"
        );
        for path in ["traffic", "topology"] {
            assert_eq!(
                customer.get(&format!("groups/{GROUP}/{path}"))["reason"],
                "unknown_group"
            );
        }
        assert_eq!(customer.get("gateways")["status"], 403);
    }

    let path = format!("groups/{GROUP}/traffic?range=ten_minutes");
    site.run(&["agents", "drain", "agent-1", "--force"])
        .assert_success();
    remote.wait_for("the drain is marked", &path, |traffic| {
        has_marker(traffic, "agent_drained", "agent-1")
    });
    site.agents[1].process.kill();
    remote.wait_for("the failure is marked", &path, |traffic| {
        has_marker(traffic, "agent_offline", "agent-2")
    });
    site.run(&["groups", "delete", "acme/plant", "--force"])
        .assert_success();
    local.wait_for(
        "the deleted group leaves the totals",
        "overview",
        |overview| series_totals(&overview["total"])[2] == site_bytes,
    );
    local.wait_for(
        "the area under the chart agrees with the metrics",
        &path,
        |traffic| (charted_bytes(traffic) - site_bytes).abs() < 1.0,
    );

    drop(open);
    site.agents
        .iter_mut()
        .for_each(|agent| agent.process.kill());
    site.run_json(&["groups", "create", "a-sign-up"]);
    site.upgrade_gateway(Default::default());
    let usage = site.run_json(&["customers", "usage", "acme", "--days", "2"]);
    let bytes = items(&usage["days"])
        .iter()
        .map(|day| day["bytes_to_target"].as_u64().unwrap());
    assert_eq!(
        bytes.sum::<u64>(),
        1_000,
        "usage survives a restart: {usage}"
    );
    eventually("the outage is ranked before the sign-up", TIMEOUT, || {
        let status = site.run(&["status"]).try_json()?;
        let states = items(&status["groups"]).iter().map(|group| &group["state"]);
        (states.eq(["down", "awaiting_setup"]) && status["down_groups"] == 1).then_some(())
    });
}
