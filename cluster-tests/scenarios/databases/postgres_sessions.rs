//! PostgreSQL sessions and their behavior with connection limits, DNS changes and late cancels.

use std::{
    fs,
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    process::Child,
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use warren_testkit::{
    LaunchEnv, Postgres, Process, assert_holds, caller, eventually, uninterrupted,
};

use crate::databases::postgres::{PASSWORD, PostgresFixture, stdout_or_stderr};

const TIMEOUT: Duration = Duration::from_secs(20);
const CONNECTION_SLOTS: usize = 7;
const SETTINGS: [&str; 2] = [
    "listen_addresses=127.0.0.1",
    "password_encryption=scram-sha-256",
];

impl PostgresFixture {
    /// Runs a query with `program` as the `application_name`.
    fn query_as(&self, program: &str, sql: &str) -> Result<String, String> {
        let output = self
            .psql(&self.token, &format!("application_name={program}"), sql)
            .output();
        stdout_or_stderr(&output.map_err(|error| error.to_string())?)
    }

    /// Starts a long query. Returns once it holds a connection slot on the server, or has been
    /// rejected.
    fn start_sleep_query_as(&self, program: &str) -> Result<Child, String> {
        let mut psql = self.psql(
            &self.token,
            &format!("application_name={program}"),
            "SELECT 1",
        );
        let mut sleeper = psql
            .args(["-c", "SELECT pg_sleep(60)"])
            .spawn()
            .map_err(|error| error.to_string())?;
        match sleeper
            .stdout
            .as_mut()
            .ok_or("its output is not piped")?
            .read_exact(&mut [0])
        {
            Ok(()) => Ok(sleeper),
            Err(_) => Err(format!("{:?}", sleeper.wait_with_output())),
        }
    }

    /// Starts a database that has only [`CONNECTION_SLOTS`] connections available to the site's
    /// account.
    fn with_few_connection_slots(members: usize) -> Self {
        let settings = [
            &SETTINGS[..],
            &["max_connections=15", "superuser_reserved_connections=8"],
        ]
        .concat();
        Self::with_database(Postgres::start(&settings), &vec![PASSWORD; members])
    }

    fn terminate_sleep_queries(&self, sleepers: Vec<Child>) {
        self.database.sql(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name LIKE 'sleeper%'",
        );
        sleepers
            .into_iter()
            .for_each(|mut sleeper| assert!(!sleeper.wait().unwrap().success()));
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn resetting_same_password_causes_no_login_failure() {
    let fixture = PostgresFixture::new(&[PASSWORD]);
    for number in 0..50 {
        fixture
            .database
            .sql(&format!("ALTER ROLE app PASSWORD '{PASSWORD}'"));
        assert_eq!(
            fixture
                .query_as(&format!("program-{number}"), "SELECT 1")
                .unwrap(),
            "1"
        );
    }
    assert!(
        !fixture
            .database
            .log()
            .contains("password authentication failed")
    );
}

#[test]
#[ignore = "needs PostgreSQL"]
fn callers_can_use_the_free_connection_slots() {
    let fixture = PostgresFixture::with_few_connection_slots(1);
    // The last slot is left for the agent's health check.
    let sleepers = (1..CONNECTION_SLOTS).map(|number| {
        fixture
            .start_sleep_query_as(&format!("sleeper-{number}"))
            .unwrap()
    });
    fixture.terminate_sleep_queries(sleepers.collect());
}

#[test]
#[ignore = "needs PostgreSQL"]
fn server_at_connection_limit_stays_healthy() {
    let fixture = PostgresFixture::with_few_connection_slots(3);
    // Retry, because up to three health checks may hold slots at the same time.
    let sleep = |number| {
        eventually("the query gets a connection slot", TIMEOUT, || {
            fixture
                .start_sleep_query_as(&format!("sleeper-{number}"))
                .ok()
        })
        .0
    };
    let mut sleepers: Vec<_> = (0..CONNECTION_SLOTS).map(sleep).collect();
    let error = fixture.query_as("late", "SELECT 1").unwrap_err();
    let full = [
        "too many clients",
        "remaining connection slots",
        "too many connections",
    ];
    assert!(full.iter().any(|reason| error.contains(reason)), "{error}");
    for session in fixture.site.sessions("shop") {
        assert_eq!(
            session["attempts"].as_array().map(Vec::len),
            Some(1),
            "one login, not one for each member: {session}"
        );
    }
    assert_holds("the resource stays up", Duration::from_secs(4), || {
        fixture.site.resource("shop")["healthy_agents"] == 3
    });
    assert!(
        sleepers[0].try_wait().unwrap().is_none(),
        "open sessions survive"
    );
    fixture.terminate_sleep_queries(sleepers);
    eventually("a connection slot is free", TIMEOUT, || {
        fixture.query_as("late", "SELECT 1").ok()
    });
}

/// Simulates a planned switchover, in which the old primary stays up but becomes read-only.
#[test]
#[ignore = "needs PostgreSQL and root"]
fn next_login_follows_dns_change() {
    let old_primary = Postgres::start(&SETTINGS);
    let next = Postgres::start_at(
        old_primary.port(),
        &["listen_addresses=127.0.0.2", SETTINGS[1]],
    );
    next.sql(&format!("CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'"));
    next.sql("CREATE DATABASE shop OWNER app");
    next.enable_tls("host all all 0.0.0.0/0 scram-sha-256");
    let dir = tempfile::tempdir().unwrap();
    let hosts = dir.path().join("hosts");
    let point_dns_at = |address: &str| {
        fs::write(
            &hosts,
            format!("127.0.0.1 localhost\n{address} db.corp.internal\n"),
        )
        .unwrap();
    };
    point_dns_at("127.0.0.1");
    let fixture = PostgresFixture::with_host(
        "db.corp.internal",
        old_primary,
        &[PASSWORD],
        &LaunchEnv::with_hosts_file(&hosts),
    );
    fixture
        .database
        .sql("ALTER SYSTEM SET default_transaction_read_only = on");
    fixture.database.sql("SELECT pg_reload_conf()");
    let is_read_only = "SHOW default_transaction_read_only";
    (0..5).for_each(|_| assert_eq!(fixture.query(is_read_only), "on"));
    point_dns_at("127.0.0.2");
    (0..10).for_each(|_| assert_eq!(fixture.query(is_read_only), "off"));
}

/// A minimal PostgreSQL client.
struct PostgresClient {
    stream: TcpStream,
    /// The process ID and secret key from `BackendKeyData`.
    cancel_key: Vec<u8>,
}

impl PostgresClient {
    fn connect(address: SocketAddr) -> Self {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let startup = [&196_608_u32.to_be_bytes()[..], b"user\0any\0\0"].concat();
        stream
            .write_all(
                &[
                    &u32::try_from(startup.len() + 4).unwrap().to_be_bytes()[..],
                    &startup,
                ]
                .concat(),
            )
            .unwrap();
        let mut client = Self {
            stream,
            cancel_key: Vec::new(),
        };
        assert_eq!(client.read_until_ready(), None);
        client
    }

    /// Reads messages up to `ReadyForQuery`, and returns the server's error, if any.
    fn read_until_ready(&mut self) -> Option<String> {
        let mut error = None;
        loop {
            let mut head = [0; 5];
            self.stream.read_exact(&mut head).unwrap();
            let length = u32::from_be_bytes(head[1..].try_into().unwrap());
            let mut body = vec![0; usize::try_from(length).unwrap() - 4];
            self.stream.read_exact(&mut body).unwrap();
            match head[0] {
                b'K' => self.cancel_key = body,
                b'E' => error = Some(String::from_utf8_lossy(&body).replace('\0', " ")),
                b'Z' => return error,
                _ => {}
            }
        }
    }

    /// Sends a `CancelRequest` on a new connection, and returns that connection.
    fn send_cancel(&self, address: SocketAddr) -> TcpStream {
        let header = [16_u32, 80_877_102].map(u32::to_be_bytes).concat();
        let mut stream = TcpStream::connect(address).unwrap();
        stream
            .write_all(&[&header[..], &self.cancel_key].concat())
            .unwrap();
        stream
    }

    fn send_query(&mut self, sql: &str) {
        let length = u32::try_from(sql.len() + 5).unwrap().to_be_bytes();
        self.stream
            .write_all(&[b"Q", &length[..], sql.as_bytes(), &[0]].concat())
            .unwrap();
    }
}

/// Runs `warren connect`, and returns its local address, at which clients need no password.
fn start_connect(fixture: &PostgresFixture) -> (Process, SocketAddr) {
    let ca = fixture.site.ca_path();
    let args = [
        "connect",
        "site/shop",
        "--api",
        &fixture.site.url(),
        "--ca",
        &ca,
        "--token",
        &fixture.token,
    ];
    let mut connect = Process::start(
        "connect",
        &fixture.site.path("connect"),
        &args.map(str::to_owned),
        &LaunchEnv::default(),
    );
    let ready: Value = connect.wait_ready();
    let address: SocketAddr = ready["endpoints"][0]["listen"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap();
    (connect, address)
}

#[test]
#[ignore = "needs PostgreSQL"]
fn one_address_cancels_many_queries_at_once() {
    let fixture = PostgresFixture::new(&[PASSWORD]);
    let (_connect, address) = start_connect(&fixture);
    let mut clients: Vec<_> = (0..30).map(|_| PostgresClient::connect(address)).collect();
    for client in &mut clients {
        client.send_query("SELECT pg_sleep(60)");
    }
    let sleeping = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    eventually("all queries run", TIMEOUT, || {
        (fixture.query(sleeping) == "30").then_some(())
    });

    let _requests: Vec<_> = clients
        .iter()
        .map(|client| client.send_cancel(address))
        .collect();
    for client in &mut clients {
        let error = client.read_until_ready().unwrap();
        assert!(error.contains("canceling statement"), "{error}");
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn replayed_cancel_request_is_rate_limited() {
    let fixture = PostgresFixture::new(&[PASSWORD]);
    let (_connect, address) = start_connect(&fixture);
    let client = PostgresClient::connect(address);

    let requests: Vec<_> = (0..80).map(|_| client.send_cancel(address)).collect();
    for mut request in requests {
        caller::wait_for_close(&mut request, TIMEOUT).unwrap();
    }

    let sessions = fixture.site.sessions("shop").len();
    assert!((10..80).contains(&sessions), "{sessions} sessions");
}

#[test]
#[ignore = "needs PostgreSQL"]
fn late_cancel_does_not_affect_later_statement() {
    let fixture = PostgresFixture::new(&[PASSWORD]);
    let (_connect, address) = start_connect(&fixture);
    let mut client = PostgresClient::connect(address);
    client.send_query("SELECT pg_sleep(60)");
    fixture.wait_for_sleep_query();

    let agent = Pid::from_raw(fixture.site.agents[0].process.pid().try_into().unwrap()).unwrap();
    kill_process(agent, Signal::STOP).unwrap();
    let mut cancel = TcpStream::connect(address).unwrap();
    let packet = [
        &16_u32.to_be_bytes()[..],
        &80_877_102_u32.to_be_bytes(),
        &client.cancel_key,
    ]
    .concat();
    cancel.write_all(&packet).unwrap();
    // End the statement, and let the gateway give up on the request, before the agent sees it.
    fixture.database.sql(
        "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE query LIKE 'SELECT pg_sleep%'",
    );
    assert_holds("the agent is frozen", Duration::from_secs(3), || true);
    caller::wait_for_close(&mut cancel, TIMEOUT).unwrap();
    kill_process(agent, Signal::CONT).unwrap();
    let _ = client.read_until_ready();
    for _ in 0..200 {
        client.send_query("SELECT 1");
        assert_eq!(client.read_until_ready(), None);
    }
    // A request with a wrong key opens no session, although this address has one.
    let sessions = fixture.site.sessions("shop").len();
    let mut forged = TcpStream::connect(fixture.address).unwrap();
    forged
        .write_all(&[&packet[..15], &[!packet[15]]].concat())
        .unwrap();
    assert_eq!(uninterrupted(|| forged.read(&mut [0])).unwrap(), 0);
    assert_eq!(fixture.site.sessions("shop").len(), sessions);
    // A cancel request that arrives during the statement cancels it.
    client.send_query("SELECT pg_sleep(60)");
    fixture.wait_for_sleep_query();
    TcpStream::connect(address)
        .unwrap()
        .write_all(&packet)
        .unwrap();
    assert!(
        client
            .read_until_ready()
            .unwrap()
            .contains("canceling statement")
    );
}
