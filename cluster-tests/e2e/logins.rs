//! Benchmarks database logins over a high-latency link: directly, through a TCP resource, and with
//! a caller token.
//!
//! Requires root, iproute2, nftables, iptables, and Debian's postgresql and mariadb-server.

use std::{
    net::SocketAddr,
    process::Command,
    time::{Duration, Instant},
};

use warren_testkit::{
    MariaDb, Postgres, Site,
    faults::netns::{self, Lan},
    load::Latencies,
};

use crate::process::{path_str, run_checked, write_file};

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
        let secret = site.write_file("secret", PASSWORD);
        let servers = format!("{}:1024-65535", remote.address());
        let config = format!("secrets: {{shop: {{source: 'file:{secret}', for: '{servers}'}}}}\n");
        let config = site.write_file("agent.yaml", &config);
        site.grow_to(1, &remote.launch_env(), &["--config", &config]);
        let certificate = mariadb.certificate();
        let server_ca = path_str(&certificate);
        let endpoints = |port: u16, kind: &str| {
            let target = SocketAddr::new(remote.address(), port);
            let plain = site.create_resource(&format!("{kind}-plain"), target);
            let login =
                site.create_resource_with(kind, target, &[&format!("--{kind}"), LOGIN_SPEC]);
            let token = site.create_caller(kind, &[&format!("site/{kind}")]);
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
    let medians: Vec<_> = times
        .into_iter()
        .map(|times| Latencies::from_iter(times).quantile_ms(0.5))
        .collect();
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
    let script = write_file(dir.path(), "script.sql", "SELECT 1;\n");
    let clients = clients.to_string();
    let logins = LOGINS_PER_ROUND.to_string();
    let args = [
        "-n", "-C", "-f", &script, "-c", &clients, "-j", &clients, "-t", &logins,
    ];
    time_per_login(&mut postgres_command("pgbench", endpoint, &args))
}

fn postgres_command(program: &str, endpoint: &DatabaseEndpoint, args: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.env("PGPASSWORD", &endpoint.password).args(args);
    command.arg(format!(
        "postgresql://{}@{}/shop?sslmode=require",
        endpoint.user, endpoint.address
    ));
    command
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
    slap.arg(format!("--host={}", endpoint.address.ip()));
    time_per_login(slap.arg(format!("--port={}", endpoint.address.port())))
}

fn time_per_login(command: &mut Command) -> Duration {
    let started = Instant::now();
    run_checked(command);
    started.elapsed() / u32::try_from(LOGINS_PER_ROUND).expect("few logins")
}
