//! Database sessions are closed between transactions, and HTTP connections between requests.

use std::{
    io::{BufRead, BufReader, PipeReader, Read, Write, pipe},
    net::{SocketAddr, TcpStream},
    process::{Child, Command, Stdio},
    time::Duration,
};

use warren_testkit::{
    ExtraGateway, GROUP, LaunchEnv, MariaDb, Postgres, Process, Site, eventually, http,
    mysql_client, servers::http_app,
};

use super::hot_restart::upgrade;
use crate::{
    access::callers::{listen_address, start_connect},
    availability::multi_gateway::address_at_gateway,
    databases::{
        mysql::MysqlFixture,
        postgres::{PASSWORD, PostgresFixture},
    },
};

const TIMEOUT: Duration = Duration::from_secs(30);
/// Takes longer than Warren needs to close a quiet session that is due.
const SLOW_QUERY: &str = "SELECT 0 FROM pg_sleep(7)";
/// What the clients print after a close without an error. The MySQL client's codes start at 2000.
const POSTGRES_CLOSED: &str = "connection to server was lost";
const MYSQL_CLOSED: &str = "ERROR 20";

/// A database's command-line client, which keeps its connection open between statements, as a pool
/// does.
struct SqlShell {
    process: Child,
    output: BufReader<PipeReader>,
}

impl SqlShell {
    /// Starts the client and waits until it has logged in.
    fn start(mut command: Command) -> Self {
        let (output, writer) = pipe().unwrap();
        command
            .stdin(Stdio::piped())
            .stdout(writer.try_clone().unwrap())
            .stderr(writer);
        let mut shell = Self {
            process: command.spawn().unwrap(),
            output: BufReader::new(output),
        };
        drop(command);
        assert_eq!(shell.run("SELECT 1"), "1");
        shell
    }

    fn psql(fixture: &PostgresFixture, address: SocketAddr) -> Self {
        let mut psql = Command::new(fixture.database.tool_path("psql"));
        psql.env("PGPASSWORD", &fixture.token)
            .args(["-X", "-At", "-v", "VERBOSITY=verbose"]);
        psql.arg(format!(
            "host={} port={} user=etl dbname=shop",
            address.ip(),
            address.port()
        ));
        Self::start(psql)
    }

    fn mysql(fixture: &MysqlFixture, address: SocketAddr, extra: &[&str]) -> Self {
        let password = format!("--password={}", fixture.token);
        let port = format!("--port={}", address.port());
        let options = [
            "--host=127.0.0.1",
            &port,
            "-u",
            "etl",
            &password,
            "--unbuffered",
        ];
        Self::start(mysql_client(
            &[&options[..], &["--skip-reconnect"], extra].concat(),
        ))
    }

    /// Runs statements that print one line, and returns it.
    fn run(&mut self, sql: &str) -> String {
        writeln!(self.process.stdin.as_mut().unwrap(), "{sql};").unwrap();
        let mut line = String::new();
        while line.is_empty() || line.contains("[Warning]") {
            line.clear();
            assert_ne!(
                self.output.read_line(&mut line).unwrap(),
                0,
                "the client has exited"
            );
        }
        line.trim().to_owned()
    }

    /// Runs a last statement, and returns all remaining output.
    fn finish(mut self) -> String {
        writeln!(self.process.stdin.take().unwrap(), "SELECT 1;").unwrap();
        let mut output = String::new();
        self.output.read_to_string(&mut output).unwrap();
        output
    }
}

impl Drop for SqlShell {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Starts two gateways and two agents. The agents know only the first gateway.
fn start_two_gateways() -> (PostgresFixture, ExtraGateway) {
    let database = Postgres::start(&[
        "listen_addresses=127.0.0.1",
        "password_encryption=scram-sha-256",
    ]);
    let store = database.create_database("warren");
    let key = database.data_dir().with_file_name("operator.key");
    let shared = [
        "--store",
        &store,
        "--operator-key-file",
        key.to_str().unwrap(),
    ];
    let fixture = PostgresFixture::with_gateway_args(
        &shared,
        "127.0.0.1",
        database,
        &[PASSWORD; 2],
        &LaunchEnv::default(),
    );
    let second_args = [&shared[..], &["--drain-timeout", "10s"]].concat();
    let second = ExtraGateway::start(&fixture.site, 2, &second_args);
    eventually("the second gateway has opened the port", TIMEOUT, || {
        TcpStream::connect(address_at_gateway(2, fixture.address)).ok()
    });
    (fixture, second)
}

/// Opens a session to a resource that selects only `agent-0`. A gateway may not know of that
/// selector yet.
fn open_on_first_agent(fixture: &PostgresFixture, address: SocketAddr) -> SqlShell {
    let open = || {
        let shell = SqlShell::psql(fixture, address);
        let elsewhere = fixture
            .site
            .run_list(&["sessions", "list", "--agent", "agent-1"]);
        elsewhere.as_array().unwrap().is_empty().then_some(shell)
    };
    eventually("the session is on the first agent", TIMEOUT, open).0
}

fn count_retired(gateway: &mut Process) -> usize {
    let metrics = http::metrics(gateway.address("metrics"));
    http::sum_samples(
        &metrics,
        "warren_gateway_sessions_total",
        "result=\"retired\"",
    ) as usize
}

fn wait_for_retired(gateway: &mut Process, count: usize) {
    eventually("the sessions are retired", TIMEOUT, || {
        (count_retired(gateway) == count).then_some(())
    });
}

#[track_caller]
fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{text}");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn shutdown_closes_forwarded_postgres_sessions_between_transactions() {
    let (mut fixture, mut second) = start_two_gateways();
    fixture
        .site
        .run_json(&["resources", "update", "shop", "--agents", "agent-0"]);
    let address = address_at_gateway(2, fixture.address);
    let mut idle = open_on_first_agent(&fixture, address);
    let mut busy = open_on_first_agent(&fixture, address);
    fixture
        .site
        .run_json(&["resources", "update", "shop", "--agents", "agent-0,agent-1"]);
    assert_eq!(busy.run("BEGIN"), "BEGIN");

    fixture.site.agents[0].process.terminate();
    assert_eq!(busy.run(SLOW_QUERY), "0");
    assert_eq!(idle.run("SELECT 2"), "2");

    wait_for_retired(&mut second.process, 1);
    assert_contains(&idle.finish(), POSTGRES_CLOSED);
    assert_eq!(busy.run("CREATE TABLE kept AS SELECT 7"), "SELECT 1");
    assert_eq!(busy.run("COMMIT"), "COMMIT");
    assert!(fixture.site.agents[0].process.wait(TIMEOUT).success());
    wait_for_retired(&mut second.process, 2);

    let mut last = SqlShell::psql(&fixture, address);
    assert_eq!(last.run("TABLE kept"), "7");
    second.process.terminate();
    assert!(second.process.wait(TIMEOUT).success());
    assert_contains(&last.finish(), POSTGRES_CLOSED);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn operator_drain_waits_for_jobs_and_resets_only_on_request() {
    let mut fixture = PostgresFixture::new(&[PASSWORD; 2]);
    let run = |fixture: &PostgresFixture, line: &str| {
        fixture.site.run_json(&Vec::from_iter(line.split(' ')));
    };
    run(&fixture, "resources update shop --agents agent-0");
    let mut quiet = open_on_first_agent(&fixture, fixture.address);
    let mut busy = open_on_first_agent(&fixture, fixture.address);
    run(&fixture, "resources update shop --agents agent-0,agent-1");
    assert_eq!(busy.run("BEGIN"), "BEGIN");

    // Neither the first half of a drain nor the end of a canceled one closes anything.
    run(&fixture, "agents drain agent-0");
    assert_eq!(busy.run(SLOW_QUERY), "0");
    run(&fixture, "agents drain agent-0 --timeout 6s --reset-busy");
    run(&fixture, "agents enable agent-0");
    assert_eq!(busy.run(SLOW_QUERY), "0");
    assert_eq!(quiet.run("SELECT 2"), "2");

    let waited = fixture
        .site
        .run(&["agents", "drain", "agent-0", "--timeout", "2s", "--wait"]);
    assert_eq!(waited.code, 1, "{waited:?}");
    assert_contains(&waited.stderr, "etl");
    wait_for_retired(&mut fixture.site.gateway, 1);
    assert_contains(&quiet.finish(), POSTGRES_CLOSED);
    assert_eq!(busy.run("SELECT 3"), "3");

    run(
        &fixture,
        "agents drain agent-0 --reset-busy --timeout 2s --wait",
    );
    assert_contains(&busy.finish(), POSTGRES_CLOSED);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn crashed_gateway_frees_the_locks_of_the_sessions_that_it_forwarded() {
    let (fixture, mut second) = start_two_gateways();
    // Only the confirmation of the crash can end the wait in time.
    let patient = ["resources", "update", "shop", "--resume-timeout", "5m"];
    fixture.site.run_json(&patient);
    let try_lock = "SELECT pg_try_advisory_lock(1)";
    let mut holder = SqlShell::psql(&fixture, address_at_gateway(2, fixture.address));
    assert_eq!(holder.run(try_lock), "t");
    assert_eq!(fixture.query(try_lock), "f");

    second.process.kill();
    eventually("the lock is free", TIMEOUT, || {
        (fixture.query(try_lock) == "t").then_some(())
    });
}

#[test]
#[ignore = "needs MariaDB"]
fn agent_drain_and_connect_shutdown_close_idle_mysql_and_http_connections() {
    let mut fixture = MysqlFixture::with_site(
        Site::builder().start(),
        MariaDb::start(),
        &[PASSWORD; 2],
        "1s",
    );
    fixture
        .database
        .sql("CREATE TABLE shop.kept (n INT) ENGINE=InnoDB");
    fixture
        .site
        .run_json(&["resources", "update", "shop", "--policy", "active_standby"]);
    let ca = format!("--ssl-ca={}", fixture.site.ca_path());
    let mut busy = SqlShell::mysql(&fixture, fixture.address, &[&ca]);
    let agent = fixture.site.sessions("shop")[0]["agent_name"]
        .as_str()
        .unwrap()
        .to_owned();
    let idle = SqlShell::mysql(&fixture, fixture.address, &[&ca]);
    assert_eq!(
        busy.run("BEGIN; INSERT INTO kept VALUES (7); SELECT 1"),
        "1"
    );

    fixture
        .site
        .run_json(&["agents", "drain", &agent, "--force", "--close-quiet"]);
    wait_for_retired(&mut fixture.site.gateway, 1);
    assert_contains(&idle.finish(), MYSQL_CLOSED);
    assert_eq!(busy.run("SELECT n FROM kept"), "7");
    writeln!(busy.process.stdin.as_mut().unwrap(), "COMMIT;").unwrap();
    wait_for_retired(&mut fixture.site.gateway, 2);
    assert_eq!(fixture.database.sql("SELECT n FROM shop.kept").trim(), "7");

    fixture
        .site
        .create_resource_with("web", http_app::mirror(), &["--http", "on"]);
    let created = fixture
        .site
        .run_json(&["callers", "create", "app", "--allow", "site/*"]);
    let ports = [
        "site/shop",
        "site/web",
        "--listen",
        "127.0.0.1:0",
        "--listen",
        "127.0.0.1:0",
    ];
    let mut connect = start_connect(&fixture.site, created["token"].as_str().unwrap(), &ports);
    let ready = connect.wait_ready();
    let tunneled = SqlShell::mysql(&fixture, listen_address(&ready, 0), &["--skip-ssl"]);
    let mut keep_alive = TcpStream::connect(listen_address(&ready, 1)).unwrap();
    keep_alive
        .write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
        .unwrap();
    keep_alive.read_exact(&mut [0]).unwrap();
    connect.terminate();
    assert!(connect.wait(TIMEOUT).success());
    assert_contains(&tunneled.finish(), MYSQL_CLOSED);
    // A reset would be an error.
    keep_alive.read_to_end(&mut Vec::new()).unwrap();
}

#[test]
#[ignore = "needs PostgreSQL"]
fn rebalance_and_maximum_age_close_sessions_at_all_gateways() {
    let (mut fixture, mut second) = start_two_gateways();
    let site = &fixture.site;
    let addresses = [fixture.address, address_at_gateway(2, fixture.address)];
    let count_on = |agent| {
        site.run_list(&["sessions", "list", "--agent", agent])
            .as_array()
            .unwrap()
            .len()
    };
    let mut pool = Vec::new();
    site.run_json(&["resources", "update", "shop", "--agents", "agent-0"]);
    for address in addresses.repeat(4) {
        pool.push(open_on_first_agent(&fixture, address));
    }
    site.run_json(&[
        "resources",
        "update",
        "shop",
        "--agents",
        "agent-0,agent-1",
        "--policy",
        "round_robin",
    ]);
    let rebalance = |flags: &[&str]| {
        let args = [&["groups", "rebalance", GROUP], flags].concat();
        site.run_with_env(&args, &[("WARREN_API", &second.url)])
            .try_json()
            .map(|json| json["count"].clone())
    };
    eventually("half of the sessions are excess", TIMEOUT, || {
        (rebalance(&["--dry-run"])? == 4).then_some(())
    });
    assert_eq!(count_on("agent-0"), 8);

    assert_eq!(rebalance(&[]).unwrap(), 4);
    eventually("the excess is closed", TIMEOUT, || {
        (count_on("agent-0") == 4).then_some(())
    });
    pool.extend((0..2).map(|_| SqlShell::psql(&fixture, fixture.address)));
    eventually("the new sessions are listed", TIMEOUT, || {
        (count_on("agent-1") == 2).then_some(())
    });
    assert_contains(&site.api.list("audit").to_string(), "groups.rebalance");

    site.run_json(&["resources", "update", "shop", "--max-session-age", "1s"]);
    eventually("all sessions are retired", TIMEOUT, || {
        (count_retired(&mut fixture.site.gateway) + count_retired(&mut second.process) == 10)
            .then_some(())
    });
    assert_contains(&pool.pop().unwrap().finish(), POSTGRES_CLOSED);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn idle_sessions_survive_hot_restarts_until_an_operator_moves_them() {
    let database = Postgres::start(&[
        "listen_addresses=127.0.0.1",
        "password_encryption=scram-sha-256",
    ]);
    let mut fixture = PostgresFixture::with_gateway_args(
        &[],
        "127.0.0.1",
        database,
        &[PASSWORD; 2],
        &LaunchEnv::default(),
    );
    fixture
        .site
        .run_json(&["resources", "update", "shop", "--policy", "round_robin"]);
    let mut shells = [(); 4].map(|()| SqlShell::psql(&fixture, fixture.address));
    let site = &mut fixture.site;
    upgrade(&site.agents[0].process);
    upgrade(&site.gateway);
    eventually("the old gateway only finishes sessions", TIMEOUT, || {
        site.gateway.log().contains("ports closed").then_some(())
    });
    for shell in &mut shells {
        assert_eq!(shell.run("SELECT 2"), "2");
    }
    let open_count = || site.api.list("sessions").as_array().unwrap().len();
    assert_eq!(open_count(), 4);
    let rebalance = |flags: &[&str]| {
        site.run_json(&[&["groups", "rebalance", GROUP], flags].concat())["count"].clone()
    };
    assert_eq!(rebalance(&[]), 0);
    site.run_json(&["agents", "drain", "agent-1", "--close-quiet"]);
    eventually("the drained agent's sessions are closed", TIMEOUT, || {
        (open_count() == 2).then_some(())
    });
    site.run_json(&["agents", "enable", "agent-1"]);
    eventually("the group is uneven", TIMEOUT, || {
        (rebalance(&["--dry-run"]) == 2).then_some(())
    });
    assert_eq!(rebalance(&[]), 2);
    eventually("the other sessions are closed", TIMEOUT, || {
        (open_count() == 0).then_some(())
    });
    for shell in shells {
        assert_contains(&shell.finish(), POSTGRES_CLOSED);
    }
}
