//! Measures the latency of one customer's new sessions while another customer attacks the gateway.
//!
//! Each attack comes from a new customer with the default quotas, and is measured from its first
//! request, so that it includes the bursts that quotas allow. The attacker holds sessions, opens
//! new ones, and keeps API connections busy without ever backing off. Needs curl.

use std::{
    net::SocketAddr,
    process::{Command, Stdio},
    time::Duration,
};

use serde_json::json;
use warren_testkit::{
    ChildGuard, Site, caller, eventually,
    load::{LoadResults, SessionLoad},
    rpc::RpcClient,
    target,
    thread_group::ThreadGroup,
    wait::sleep,
};

use crate::herd;

const QUIET_TIME: Duration = Duration::from_secs(10);
const ATTACK_TIME: Duration = Duration::from_secs(30);
/// By then, the attacker has used up the bursts that its quotas allow.
const BURST_TIME: Duration = Duration::from_secs(10);
const VICTIM_INTERVAL: Duration = Duration::from_millis(5);
const CHURN_INTERVAL: Duration = Duration::from_millis(4);
const HELD_SESSIONS: usize = 600;
const API_CONNECTIONS: usize = 16;
const TIMEOUT: Duration = Duration::from_secs(30);

const REJECTED_METRIC: &str = "warren_gateway_rejected_total";

const VALIDATE: &str = "groups/plant/config/validate";
const SESSIONS: &str = "sessions?include_closed=true&page_size=1000";
const STATUS: &str = "groups/plant/status";

/// The REST paths that each attack repeats. Every attack also creates and deletes callers.
const ATTACKS: [(&str, &[&str]); 4] = [
    ("mixed", &[VALIDATE, SESSIONS, "audit", STATUS]),
    ("documents", &[VALIDATE]),
    ("lists", &[SESSIONS]),
    ("small", &[STATUS]),
];

struct Customer {
    port: SocketAddr,
    token: String,
}

pub(crate) fn run_benchmark() {
    let mut site = Site::builder().start();
    let victim = add_customer(&mut site, "victim");

    println!("p99 in ms, and its ratio to the quiet one. The goal is a ratio of at most 2.");
    println!("attack     quiet  whole attack  after the burst  refused  gateway MiB");
    for (name, paths) in ATTACKS {
        let attacker = add_customer(&mut site, name);
        let quiet = open_sessions(victim.port, QUIET_TIME)
            .latencies()
            .quantile_ms(0.99);
        let refused_before = site.gateway.metric(REJECTED_METRIC, "quota_");
        let (attempts, bytes) = during_attack(&site, &attacker, paths, || {
            (
                open_sessions(victim.port, ATTACK_TIME),
                site.gateway.anonymous_rss_bytes(),
            )
        });
        let refused = site.gateway.metric(REJECTED_METRIC, "quota_") - refused_before;
        let whole = describe_p99(&attempts, quiet);
        let sustained = describe_p99(&attempts.since(attempts[0].started + BURST_TIME), quiet);
        println!(
            "{name:<9}  {quiet:>5.2}  {whole:>12}  {sustained:>15}  {refused:>7}  {:>11}",
            bytes >> 20
        );
    }
}

/// Formats the 99th percentile of the time to the first response, and its ratio to `quiet`.
fn describe_p99(attempts: &LoadResults, quiet: f64) -> String {
    let p99 = attempts.latencies().quantile_ms(0.99);
    format!("{p99:.2} ({:.1})", p99 / quiet)
}

fn add_customer(site: &mut Site, name: &str) -> Customer {
    let group = format!("{name}/plant");
    site.run_json(&["customers", "create", name]);
    site.run_json(&["groups", "create", "plant", "--customer", name]);
    let mut agent = site.start_agent(name, &site.create_token_for(&group, &[]), &[]);
    agent.process.wait_ready();
    site.agents.push(agent);
    let target = target::echo().to_string();
    let port = herd::create_resource(site, &group, "db", &target);
    eventually("the resource works", TIMEOUT, || {
        caller::open_echo(port).ok()
    });
    let admin = site.run_json(&[
        "users",
        "create",
        "admin",
        "--role",
        "admin",
        "--customer",
        name,
    ]);
    Customer {
        port,
        token: admin["token"].as_str().expect("a token").to_owned(),
    }
}

/// Panics if a session fails.
fn open_sessions(port: SocketAddr, duration: Duration) -> LoadResults {
    let load = SessionLoad::opens(port, 4, 4 * VICTIM_INTERVAL);
    sleep(duration);
    load.finish().assert_no_failures()
}

fn during_attack<T>(
    site: &Site,
    attacker: &Customer,
    paths: &[&str],
    measure: impl FnOnce() -> T,
) -> T {
    let _held: Vec<_> = (0..HELD_SESSIONS)
        .map(|_| caller::open_echo(attacker.port).expect("a session"))
        .collect();
    let _loops: Vec<_> = paths
        .iter()
        .map(|path| start_request_loop(site, attacker, path, API_CONNECTIONS / paths.len()))
        .collect();
    let churn = SessionLoad::opens(attacker.port, 1, CHURN_INTERVAL);
    let api = RpcClient::to_gateway(
        site.listen_addr(),
        "localhost",
        site.ca_path().as_ref(),
        &attacker.token,
    );
    let mut writer = ThreadGroup::default();
    writer.spawn(move |stop| {
        for number in (0..u32::MAX).take_while(|_| !stop.is_set()) {
            // A deletion counts toward quotas of its own, so the attacker sends it even if the
            // creation was refused.
            let name = format!("caller-{number}");
            let _ = api.create_caller(&name, "plant/*", None, false);
            let _ = api.delete_caller(&name);
        }
    });
    let result = measure();
    writer.stop_and_join();
    churn.finish();
    result
}

/// Starts a curl process that repeats one request.
fn start_request_loop(
    site: &Site,
    attacker: &Customer,
    path: &str,
    connections: usize,
) -> ChildGuard {
    let mut curl = Command::new("curl");
    curl.args([
        "-s",
        "--http1.1",
        "--noproxy",
        "*",
        "--cacert",
        &site.ca_path(),
        "--oauth2-bearer",
        &attacker.token,
    ]);
    curl.args([
        "--parallel",
        "--parallel-immediate",
        "--parallel-max",
        &connections.to_string(),
    ]);
    // curl repeats the request for each number, but does not send the fragment.
    curl.arg(format!("{}/v1/{path}#[1-10000000]", site.url()));
    if path == VALIDATE {
        let resources: Vec<_> = (1..=900)
            .map(|port| format!("r{port}: {{target: '127.0.0.1:{port}'}}"))
            .collect();
        let body = json!({ "document": format!("resources: {{{}}}", resources.join(",")) });
        curl.args([
            "--json",
            &format!("@{}", site.write_file("validate.json", &body.to_string())),
        ]);
    }
    ChildGuard::spawn(curl.stdout(Stdio::null()).stderr(Stdio::null())).expect("curl starts")
}
