//! Preconnected database sessions, and their behavior with connection limits, DNS changes and late cancels.

use std::{
    fs,
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    process::Child,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use warren_testkit::{Place, Postgres, Process, eventually, hold};

use super::logins::{PASSWORD, World, read};

const SOON: Duration = Duration::from_secs(20);
const PLACES: usize = 7;
const SETTINGS: [&str; 2] = ["listen_addresses=127.0.0.1", "password_encryption=scram-sha-256"];

impl World {
    /// Runs a query with `program` as the `application_name`, so that it matches no preconnected session.
    fn ask_as(&self, program: &str, sql: &str) -> Result<String, String> {
        let done = self.psql(&self.token, &format!("application_name={program}"), sql).output();
        read(&done.map_err(|error| error.to_string())?)
    }

    /// Starts a long query. Returns once it holds a connection slot on the server, or has been rejected.
    fn sleep_as(&self, program: &str) -> Result<Child, String> {
        let mut psql = self.psql(&self.token, &format!("application_name={program}"), "SELECT 1");
        let mut sleeper =
            psql.args(["-c", "SELECT pg_sleep(60)"]).spawn().map_err(|error| error.to_string())?;
        match sleeper.stdout.as_mut().ok_or("its output is not piped")?.read_exact(&mut [0]) {
            Ok(()) => Ok(sleeper),
            Err(_) => Err(format!("{:?}", sleeper.wait_with_output())),
        }
    }

    /// Starts a database that has only [`CONNECTION_SLOTS`] connections available to the site's account.
    fn narrow(members: usize) -> Self {
        let settings = [&SETTINGS[..], &["max_connections=10", "superuser_reserved_connections=3"]].concat();
        Self::around(Postgres::start(&settings), &vec![PASSWORD; members])
    }

    fn wake(&self, sleepers: Vec<Child>) {
        self.database.sql(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name LIKE 'sleeper%'",
        );
        sleepers.into_iter().for_each(|mut sleeper| assert!(!sleeper.wait().unwrap().success()));
    }
}

/// Selects the PIDs of the backends that were preconnected for `psql` and have not run a query yet.
const WAITS: &str = "SELECT pid FROM pg_stat_activity WHERE application_name = 'psql (etl)' AND query = ''";

#[test]
#[ignore = "needs PostgreSQL"]
fn a_program_that_logs_in_again_finds_a_session_that_waits() {
    let world = World::new(&[PASSWORD]);
    for _ in 0..3 {
        // A preconnected session expires after 3 s, so a busy machine may need several attempts.
        eventually("the next caller gets a preconnected session", SOON, || {
            let waiting = world.ask_as("other", WAITS).unwrap();
            let own = world.ask("SELECT pg_backend_pid()");
            waiting.lines().any(|pid| pid == own).then_some(())
        });
    }
    eventually("preconnected sessions are not listed", SOON, || {
        world.ask("SELECT 1");
        let waiting = world.ask_as("other", WAITS).unwrap();
        let listed = world.site.json(&["sessions", "list"]);
        (!waiting.is_empty() && listed.as_array()?.is_empty()).then_some(())
    });

    // Preconnected sessions must not prevent a recently used database from being dropped.
    for number in 0..3 {
        world.database.sql(&format!("CREATE DATABASE passing_{number} OWNER app"));
        let named = format!("dbname=passing_{number}");
        let ask = || read(&world.psql(&world.token, &named, "SELECT 1").output().unwrap());
        (0..3).for_each(|_| assert_eq!(ask().unwrap(), "1"));
        world.database.sql(&format!("DROP DATABASE passing_{number}"));
    }

    // A preconnected session has the same settings as a new one.
    let shown = "SELECT current_user, current_setting('application_name'), current_setting('work_mem')";
    assert_eq!(world.ask(shown), "app|psql (etl)|4MB");
    world
        .site
        .run(&[
            "resources",
            "update",
            "shop",
            "--postgres",
            "user=app,password=secret:shop,database=postgres",
        ])
        .ok();
    assert_eq!(
        world.ask("SELECT current_database()"),
        "postgres",
        "sessions with the old settings are discarded"
    );
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_password_that_is_set_once_more_is_the_same_password() {
    let world = World::new(&[PASSWORD]);
    for number in 0..50 {
        world.database.sql(&format!("ALTER ROLE app PASSWORD '{PASSWORD}'"));
        assert_eq!(world.ask_as(&format!("program-{number}"), "SELECT 1").unwrap(), "1");
    }
    assert!(!world.database.log().contains("password authentication failed"));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn sessions_that_wait_give_way_to_callers() {
    let world = World::narrow(1);
    // Each login leaves a preconnected session behind. The last slot is left for the agent's health check.
    let sleepers = (1..PLACES).map(|number| world.sleep_as(&format!("sleeper-{number}")).unwrap());
    world.wake(sleepers.collect());
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_full_server_is_not_down() {
    let world = World::narrow(3);
    // Retry, because up to three health checks may hold slots at the same time.
    let sleep = |number| {
        eventually("the query gets a connection slot", SOON, || {
            world.sleep_as(&format!("sleeper-{number}")).ok()
        })
        .0
    };
    let mut sleepers: Vec<_> = (0..PLACES).map(sleep).collect();
    let begun = Instant::now();
    let said = world.ask_as("late", "SELECT 1").unwrap_err();
    assert!(begun.elapsed() < Duration::from_secs(5), "{:?}", begun.elapsed());
    let full = ["too many clients", "remaining connection slots", "too many connections"];
    assert!(full.iter().any(|reason| said.contains(reason)), "{said}");
    for session in world.site.sessions("shop") {
        assert_eq!(
            session["attempts"].as_array().map(Vec::len),
            Some(1),
            "one login, not one for each member: {session}"
        );
    }
    hold("the resource stays up", Duration::from_secs(4), || {
        world.site.json(&["resources", "show", "shop"])["healthy_agents"] == 3
    });
    assert!(sleepers[0].try_wait().unwrap().is_none(), "open sessions survive");
    world.wake(sleepers);
    eventually("a connection slot is free", SOON, || world.ask_as("late", "SELECT 1").ok());
}

/// Simulates a planned switchover, in which the old primary stays up but becomes read-only.
#[test]
#[ignore = "needs PostgreSQL and root"]
fn sessions_follow_the_name_of_their_server() {
    let former = Postgres::start(&SETTINGS);
    let next = Postgres::start_at(former.port(), &["listen_addresses=127.0.0.2", SETTINGS[1]]);
    next.sql(&format!("CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'"));
    next.sql("CREATE DATABASE shop OWNER app");
    next.speak_tls("host all all 0.0.0.0/0 scram-sha-256");
    let dir = tempfile::tempdir().unwrap();
    let hosts = dir.path().join("hosts");
    let lead_to = |address: &str| {
        fs::write(&hosts, format!("127.0.0.1 localhost\n{address} db.corp.internal\n")).unwrap();
    };
    lead_to("127.0.0.1");
    let world = World::reached_at("db.corp.internal", former, &[PASSWORD], &Place::with_hosts(&hosts));
    world.database.sql("ALTER SYSTEM SET default_transaction_read_only = on");
    world.database.sql("SELECT pg_reload_conf()");
    let is_read_only = "SHOW default_transaction_read_only";
    (0..5).for_each(|_| assert_eq!(world.ask(is_read_only), "on"));
    lead_to("127.0.0.2");
    hold("preconnected sessions expire", Duration::from_secs(10), || true);
    (0..50).for_each(|_| assert_eq!(world.ask(is_read_only), "off"));
}

/// A minimal PostgreSQL client.
struct Client {
    stream: TcpStream,
    /// The process ID and secret key from `BackendKeyData`.
    key: Vec<u8>,
}

impl Client {
    fn connect(at: SocketAddr) -> Self {
        let mut stream = TcpStream::connect(at).unwrap();
        stream.set_read_timeout(Some(SOON)).unwrap();
        let words = [&196_608_u32.to_be_bytes()[..], b"user\0any\0\0"].concat();
        stream
            .write_all(&[&u32::try_from(words.len() + 4).unwrap().to_be_bytes()[..], &words].concat())
            .unwrap();
        let mut client = Self { stream, key: Vec::new() };
        assert_eq!(client.until_ready(), None);
        client
    }

    /// Reads messages up to `ReadyForQuery`, and returns the server's error, if any.
    fn until_ready(&mut self) -> Option<String> {
        let mut error = None;
        loop {
            let mut head = [0; 5];
            self.stream.read_exact(&mut head).unwrap();
            let length = u32::from_be_bytes(head[1..].try_into().unwrap());
            let mut body = vec![0; usize::try_from(length).unwrap() - 4];
            self.stream.read_exact(&mut body).unwrap();
            match head[0] {
                b'K' => self.key = body,
                b'E' => error = Some(String::from_utf8_lossy(&body).replace('\0', " ")),
                b'Z' => return error,
                _ => {}
            }
        }
    }

    fn say(&mut self, sql: &str) {
        let length = u32::try_from(sql.len() + 5).unwrap().to_be_bytes();
        self.stream.write_all(&[b"Q", &length[..], sql.as_bytes(), &[0]].concat()).unwrap();
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_late_cancel_hits_no_later_statement() {
    let world = World::new(&[PASSWORD]);
    let ca = world.site.ca();
    let args = ["connect", "site/shop", "--api", &world.site.url(), "--ca", &ca, "--token", &world.token];
    let mut connect =
        Process::start("connect", &world.site.path("connect"), &args.map(str::to_owned), &Place::default());
    let ready: Value = connect.ready();
    let at: SocketAddr = ready["endpoints"][0]["listen"].as_str().unwrap().parse().unwrap();
    let mut client = Client::connect(at);
    client.say("SELECT pg_sleep(2)");
    world.wait_for_sleeper();

    let agent = Pid::from_raw(world.site.agents[0].process.id().try_into().unwrap()).unwrap();
    kill_process(agent, Signal::STOP).unwrap();
    let mut cancel = TcpStream::connect(at).unwrap();
    let packet = [&16_u32.to_be_bytes()[..], &80_877_102_u32.to_be_bytes(), &client.key].concat();
    cancel.write_all(&packet).unwrap();
    hold("the agent is frozen", Duration::from_secs(3), || true);
    kill_process(agent, Signal::CONT).unwrap();
    // The sleep itself may or may not be canceled.
    let _ = client.until_ready();
    for _ in 0..200 {
        client.say("SELECT 1");
        assert_eq!(client.until_ready(), None);
    }
    // A request with a wrong key opens no session, although this address has one.
    let sessions = world.site.sessions("shop").len();
    let mut forged = TcpStream::connect(world.at).unwrap();
    forged.write_all(&[&packet[..15], &[!packet[15]]].concat()).unwrap();
    assert_eq!(forged.read(&mut [0]).unwrap(), 0);
    assert_eq!(world.site.sessions("shop").len(), sessions);
    // A cancel request that arrives during the statement cancels it.
    client.say("SELECT pg_sleep(60)");
    world.wait_for_sleeper();
    TcpStream::connect(at).unwrap().write_all(&packet).unwrap();
    assert!(client.until_ready().unwrap().contains("canceling statement"));
}
