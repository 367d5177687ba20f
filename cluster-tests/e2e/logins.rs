//! Benchmarks database logins over a high-latency link: directly, through a TCP resource, and with a caller
//! token.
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
    netns::{self, Lan},
};

use crate::server::{path, text};

mod afterwards;

const ROUNDS: usize = 3;
/// Latency between the host with the callers and gateway and the host with the agent and databases.
const AWAY: Duration = Duration::from_millis(50);
const PASSWORD: &str = "only-the-site-knows-this";
const LOGIN: &str = "user=app,password=secret:shop,database=shop";
/// Number of logins per client in each round.
const LOGINS: usize = 10;

/// An address and credentials with which a client reaches a database.
struct Way {
    name: &'static str,
    at: SocketAddr,
    user: &'static str,
    password: String,
    /// Path of the CA file. Without one, MariaDB clients load all system roots on each login, which dominates
    /// the time.
    ca: String,
}

type Run = fn(&Way, usize) -> Duration;

pub(crate) fn prove() {
    netns::within(|| {
        let mut lan = Lan::new();
        let mut there = lan.host();
        let settings = ["listen_addresses=*", "password_encryption=scram-sha-256"];
        let postgres = there.runs(|| Postgres::start(&settings));
        let mariadb = there.runs(|| MariaDb::start_with(&["--bind-address=0.0.0.0"]));
        make_accounts(&postgres, &mariadb);

        let mut site = Site::builder().start();
        let secret = site.path("secret");
        fs::write(&secret, PASSWORD).expect("the temporary file is writable");
        let file = site.path("agent.yaml");
        let servers = format!("{}:1024-65535", there.address());
        fs::write(
            &file,
            format!("secrets: {{shop: {{source: 'file:{}', for: '{servers}'}}}}\n", secret.display()),
        )
        .expect("the temporary file is writable");
        site.add_agent_in(&there.place(), "agent-1", &["--config", path(&file)]);
        site.wait_for_members(1);
        let certificate = mariadb.certificate();
        let own = path(&certificate);
        let ways = |port: u16, kind: &str| {
            let target = SocketAddr::new(there.address(), port);
            let plain = site.resource(&format!("{kind}-plain"), target);
            let login = site.resource_with(kind, target, &[&format!("--{kind}"), LOGIN]);
            let made = site.json(&["callers", "create", kind, "--allow", &format!("site/{kind}")]);
            let token = made["token"].as_str().expect("a token").to_owned();
            let way = |name, at, password: &str, ca: &str| {
                let (password, ca) = (password.to_owned(), ca.to_owned());
                Way { name, at, user: "app", password, ca }
            };
            [
                way("direct", target, PASSWORD, own),
                way("plain resource", plain, PASSWORD, own),
                way("login", login, &token, &site.ca()),
            ]
        };
        let to_postgres = ways(postgres.port(), "postgres");
        let to_mariadb = ways(mariadb.port(), "mysql");
        afterwards::compare(&mut site, [&to_postgres[1], &to_postgres[2]]);
        there.is_away(AWAY);
        println!("login and SELECT 1, {AWAY:?} away, medians of {ROUNDS} rounds of {LOGINS} logins");
        for clients in [1, 8] {
            compare("PostgreSQL, pgbench -C", &to_postgres, clients, pgbench);
            compare("MariaDB, mariadb-slap", &to_mariadb, clients, slap);
        }
    });
}

fn make_accounts(postgres: &Postgres, mariadb: &MariaDb) {
    postgres.sql(&format!("CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'"));
    postgres.sql("CREATE DATABASE shop OWNER app");
    postgres.speak_tls("host all all 0.0.0.0/0 scram-sha-256");
    mariadb.sql(&format!(
        "CREATE DATABASE shop; CREATE USER app@'%' IDENTIFIED BY '{PASSWORD}'; GRANT ALL ON shop.* TO app@'%'"
    ));
}

/// Prints the median time to log in and run one query through each endpoint, alternating between them.
fn compare(what: &str, ways: &[Way], clients: usize, run: Run) {
    let mut times = vec![Vec::new(); ways.len()];
    for _ in 0..ROUNDS {
        ways.iter().zip(&mut times).for_each(|(way, times)| times.push(run(way, clients)));
    }
    let medians = times.iter_mut().map(|times| {
        times.sort_unstable();
        times[ROUNDS / 2].as_secs_f64() * 1e3
    });
    let medians: Vec<_> = medians.collect();
    let told = ways.iter().zip(&medians).map(|(way, median)| format!("{} {median:.1} ms", way.name));
    let ratio = medians.last().unwrap_or(&0.0) / medians[0];
    println!("{what}, {clients} clients: {}: {ratio:.2} x", told.collect::<Vec<_>>().join(", "));
}

/// Returns the mean time for one login and query with pgbench.
fn pgbench(way: &Way, clients: usize) -> Duration {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let script = dir.path().join("script.sql");
    fs::write(&script, "SELECT 1;\n").expect("the temporary file is writable");
    let mut bench = Command::new("pgbench");
    bench.env("PGPASSWORD", &way.password).env("PGSSLMODE", "require").args([
        "-n",
        "-C",
        "-f",
        path(&script),
    ]);
    bench.args(["-c", &clients.to_string(), "-j", &clients.to_string(), "-t", &LOGINS.to_string()]);
    timed(bench.args(host(way, "-p")).args(["-U", way.user, "shop"]))
}

fn slap(way: &Way, clients: usize) -> Duration {
    let mut slap = Command::new("mariadb-slap");
    slap.args(["--no-defaults", "--skip-ssl-verify-server-cert", "--detach=1", "--query=SELECT 1"]);
    slap.arg(format!("--ssl-ca={}", way.ca));
    slap.args(["--create-schema=shop", "--no-drop", "--delimiter=;", "-u", way.user]);
    slap.args([format!("--password={}", way.password), format!("--concurrency={clients}")]);
    slap.arg(format!("--number-of-queries={}", LOGINS * clients));
    timed(slap.args(host(way, "-P")))
}

fn host(way: &Way, port: &str) -> [String; 4] {
    let address: IpAddr = way.at.ip();
    ["-h".to_owned(), address.to_string(), port.to_owned(), way.at.port().to_string()]
}

fn timed(command: &mut Command) -> Duration {
    let begun = Instant::now();
    let output = command.output().expect("the client is installed");
    assert!(output.status.success(), "{}", text(&output));
    begun.elapsed() / u32::try_from(LOGINS).expect("few logins")
}
