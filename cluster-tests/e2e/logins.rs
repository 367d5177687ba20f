//! Benchmarks database logins over a high-latency link: directly, through a TCP resource, and with
//! a caller token.
//!
//! Requires root, iproute2, nftables, iptables, and Debian's postgresql and mariadb-server.

use std::{
    fs,
    net::{IpAddr, SocketAddr},
    process::Command,
    time::{Duration, Instant},
};

use warren_testkit::{
    MariaDb, Postgres, Site,
    faults::netns::{self, Lan},
};

use crate::process::{combined_output, path_str};

mod session_cost;

const ROUNDS: usize = 3;
/// Latency between the host with the callers and gateway and the host with the agent and databases.
const LINK_LATENCY: Duration = Duration::from_millis(50);
const PASSWORD: &str = "only-the-site-knows-this";
const LOGIN_SPEC: &str = "user=app,password=secret:shop,database=shop";
/// Number of logins per client in each round.
const LOGINS_PER_ROUND: usize = 10;

/// An address and credentials with which a client reaches a database.
struct DatabaseEndpoint {
    name: &'static str,
    address: SocketAddr,
    user: &'static str,
    password: String,
    /// Path of the CA file. Without one, MariaDB clients load all system roots on each login, which
    /// dominates the time.
    ca: String,
}

type LoginBenchmark = fn(&DatabaseEndpoint, usize) -> Duration;

pub(crate) fn run_benchmark() {
    netns::run_isolated(|| {
        let mut lan = Lan::new();
        let mut remote = lan.add_host();
        let settings = ["listen_addresses=*", "password_encryption=scram-sha-256"];
        let postgres = remote.run_on_host(|| Postgres::start(&settings));
        let mariadb = remote.run_on_host(|| MariaDb::start_with(&["--bind-address=0.0.0.0"]));
        create_accounts(&postgres, &mariadb);

        let mut site = Site::builder().start();
        let secret = site.path("secret");
        fs::write(&secret, PASSWORD).expect("the temporary file is writable");
        let file = site.path("agent.yaml");
        let servers = format!("{}:1024-65535", remote.address());
        fs::write(
            &file,
            format!(
                "secrets: {{shop: {{source: 'file:{}', for: '{servers}'}}}}\n",
                secret.display()
            ),
        )
        .expect("the temporary file is writable");
        site.add_agent_in(
            &remote.launch_env(),
            "agent-1",
            &["--config", path_str(&file)],
        );
        site.wait_for_members(1);
        let certificate = mariadb.certificate();
        let server_ca = path_str(&certificate);
        let endpoints = |port: u16, kind: &str| {
            let target = SocketAddr::new(remote.address(), port);
            let plain = site.create_resource(&format!("{kind}-plain"), target);
            let login =
                site.create_resource_with(kind, target, &[&format!("--{kind}"), LOGIN_SPEC]);
            let created = site.run_json(&[
                "callers",
                "create",
                kind,
                "--allow",
                &format!("site/{kind}"),
            ]);
            let token = created["token"].as_str().expect("a token").to_owned();
            let endpoint = |name, address, password: &str, ca: &str| {
                let password = password.to_owned();
                let ca = ca.to_owned();
                DatabaseEndpoint {
                    name,
                    address,
                    user: "app",
                    password,
                    ca,
                }
            };
            [
                endpoint("direct", target, PASSWORD, server_ca),
                endpoint("plain resource", plain, PASSWORD, server_ca),
                endpoint("login", login, &token, &site.ca_path()),
            ]
        };
        let to_postgres = endpoints(postgres.port(), "postgres");
        let to_mariadb = endpoints(mariadb.port(), "mysql");
        session_cost::compare_session_costs(&mut site, [&to_postgres[1], &to_postgres[2]]);
        remote.set_rtt(LINK_LATENCY);
        println!(
            "login and SELECT 1, {LINK_LATENCY:?} away, medians of {ROUNDS} rounds of {LOGINS_PER_ROUND} logins"
        );
        for clients in [1, 8] {
            compare_login_times(
                "PostgreSQL, pgbench -C",
                &to_postgres,
                clients,
                time_pgbench_login,
            );
            compare_login_times(
                "MariaDB, mariadb-slap",
                &to_mariadb,
                clients,
                time_mariadb_login,
            );
        }
    });
}

fn create_accounts(postgres: &Postgres, mariadb: &MariaDb) {
    postgres.sql(&format!("CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'"));
    postgres.sql("CREATE DATABASE shop OWNER app");
    postgres.enable_tls("host all all 0.0.0.0/0 scram-sha-256");
    mariadb.sql(&format!(
        "CREATE DATABASE shop; CREATE USER app@'%' IDENTIFIED BY '{PASSWORD}'; GRANT ALL ON shop.* TO app@'%'"
    ));
}

/// Prints the median time to log in and run one query through each endpoint, alternating between
/// them.
fn compare_login_times(
    label: &str,
    endpoints: &[DatabaseEndpoint],
    clients: usize,
    run: LoginBenchmark,
) {
    let mut times = vec![Vec::new(); endpoints.len()];
    for _ in 0..ROUNDS {
        endpoints
            .iter()
            .zip(&mut times)
            .for_each(|(endpoint, times)| times.push(run(endpoint, clients)));
    }
    let medians = times.iter_mut().map(|times| {
        times.sort_unstable();
        times[ROUNDS / 2].as_secs_f64() * 1e3
    });
    let medians: Vec<_> = medians.collect();
    let results = endpoints
        .iter()
        .zip(&medians)
        .map(|(endpoint, median)| format!("{} {median:.1} ms", endpoint.name));
    let ratio = medians.last().unwrap_or(&0.0) / medians[0];
    println!(
        "{label}, {clients} clients: {}: {ratio:.2} x",
        results.collect::<Vec<_>>().join(", ")
    );
}

/// Returns the mean time for one login and query with pgbench.
fn time_pgbench_login(endpoint: &DatabaseEndpoint, clients: usize) -> Duration {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let script = dir.path().join("script.sql");
    fs::write(&script, "SELECT 1;\n").expect("the temporary file is writable");
    let mut bench = Command::new("pgbench");
    bench
        .env("PGPASSWORD", &endpoint.password)
        .env("PGSSLMODE", "require")
        .args(["-n", "-C", "-f", path_str(&script)]);
    bench.args([
        "-c",
        &clients.to_string(),
        "-j",
        &clients.to_string(),
        "-t",
        &LOGINS_PER_ROUND.to_string(),
    ]);
    time_per_login(
        bench
            .args(host_args(endpoint, "-p"))
            .args(["-U", endpoint.user, "shop"]),
    )
}

fn time_mariadb_login(endpoint: &DatabaseEndpoint, clients: usize) -> Duration {
    let mut slap = Command::new("mariadb-slap");
    slap.args([
        "--no-defaults",
        "--skip-ssl-verify-server-cert",
        "--detach=1",
        "--query=SELECT 1",
    ]);
    slap.arg(format!("--ssl-ca={}", endpoint.ca));
    slap.args([
        "--create-schema=shop",
        "--no-drop",
        "--delimiter=;",
        "-u",
        endpoint.user,
    ]);
    slap.args([
        format!("--password={}", endpoint.password),
        format!("--concurrency={clients}"),
    ]);
    slap.arg(format!(
        "--number-of-queries={}",
        LOGINS_PER_ROUND * clients
    ));
    time_per_login(slap.args(host_args(endpoint, "-P")))
}

fn host_args(endpoint: &DatabaseEndpoint, port: &str) -> [String; 4] {
    let address: IpAddr = endpoint.address.ip();
    [
        "-h".to_owned(),
        address.to_string(),
        port.to_owned(),
        endpoint.address.port().to_string(),
    ]
}

fn time_per_login(command: &mut Command) -> Duration {
    let started = Instant::now();
    let output = command.output().expect("the client is installed");
    assert!(output.status.success(), "{}", combined_output(&output));
    started.elapsed() / u32::try_from(LOGINS_PER_ROUND).expect("few logins")
}
