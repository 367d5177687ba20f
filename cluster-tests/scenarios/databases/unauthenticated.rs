//! Unauthenticated clients of a MySQL resource cause no connection to the database, and valid
//! callers are unaffected.

use std::{
    io::{BufRead, BufReader, Read},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use warren_testkit::{ExtraGateway, MariaDb, Postgres, Site, eventually};

use crate::databases::mysql::{MysqlFixture, PASSWORD};

const TIMEOUT: Duration = Duration::from_secs(30);
/// Per gateway. The database accepts 151 connections.
const IDLE_CLIENTS: usize = 200;

/// Three agents are connected to the first gateway, and the second gateway forwards its sessions.
#[test]
#[ignore = "needs PostgreSQL and MariaDB"]
fn mysql_is_contacted_only_for_valid_tokens_and_cancellation_works_across_gateways() {
    let store = Postgres::start(&[]);
    let database = MariaDb::start();
    let url = store.create_database("warren");
    let key = store.data_dir().with_file_name("operator.key");
    let shared = [
        "--store",
        &url,
        "--operator-key-file",
        key.to_str().unwrap(),
    ];
    let site = Site::builder().gateway_args(&shared).start();
    let _second = ExtraGateway::start(&site, 2, &shared);
    // Each agent runs one health check, so that later connections can be counted exactly.
    let fixture = MysqlFixture::with_site(site, database, &[PASSWORD; 3], "1h");
    let gateways = [
        fixture.address,
        SocketAddr::from(([127, 0, 0, 2], fixture.address.port())),
    ];
    eventually("all agents have checked the database", TIMEOUT, || {
        (fixture.site.resource("shop")["healthy_agents"] == 3).then_some(())
    });
    let version = fixture.database.sql("SELECT VERSION()");
    for address in gateways {
        eventually(
            "the server's version is shown before the first login",
            TIMEOUT,
            || {
                String::from_utf8_lossy(&read_greeting(address)?.1)
                    .contains(&version)
                    .then_some(())
            },
        );
    }

    let before = global_status(&fixture, "Connections");
    let mut idle = Vec::new();
    for address in gateways {
        idle.extend((0..IDLE_CLIENTS).map(|_| read_greeting(address).unwrap()));
        (0..20).for_each(|_| drop(read_greeting(address)));
    }
    let invalid = [
        &["--host=127.0.0.1"][..],
        &["--host=127.0.0.2", "--skip-ssl-verify-server-cert"][..],
    ];
    let errors = invalid.map(|options| {
        fixture
            .query("wrn_unknown", options, "SELECT 1")
            .unwrap_err()
    });
    assert_eq!(
        global_status(&fixture, "Connections") - before,
        1,
        "only the status query has connected"
    );
    assert!(
        errors.iter().all(|error| error.contains("invalid token")),
        "{errors:?}"
    );

    // This gateway has seen no login, so its greeting is from an agent's health check.
    let options = [
        "--host=127.0.0.2",
        "--skip-ssl-verify-server-cert",
        "--compress",
    ];
    fixture.query(&fixture.token, &options, "SELECT 1").unwrap();

    log_in_concurrently(&fixture, 100);
    drop(idle);
    cancel_at_second_gateway(&fixture);
    assert_eq!(
        global_status(&fixture, "Aborted_connects"),
        0,
        "nothing counts toward max_connect_errors"
    );
}

fn read_greeting(address: SocketAddr) -> Option<(TcpStream, Vec<u8>)> {
    let mut client = TcpStream::connect(address).ok()?;
    client.set_read_timeout(Some(TIMEOUT)).ok()?;
    let mut header = [0; 4];
    client.read_exact(&mut header).ok()?;
    let mut greeting = vec![0; usize::from(u16::from_le_bytes([header[0], header[1]]))];
    client.read_exact(&mut greeting).ok()?;
    Some((client, greeting))
}

fn global_status(fixture: &MysqlFixture, name: &str) -> u64 {
    let row = fixture
        .database
        .sql(&format!("SHOW GLOBAL STATUS LIKE '{name}'"));
    row.split_whitespace().last().unwrap().parse().unwrap()
}

fn log_in_concurrently(fixture: &MysqlFixture, clients: usize) {
    let start = |_| {
        fixture
            .client_command(&fixture.token, &[], "SELECT 1")
            .spawn()
            .unwrap()
    };
    let started: Vec<_> = (0..clients).map(start).collect();
    for client in started {
        let output = client.wait_with_output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

/// Does what a driver does behind a load balancer: it sends the ID from its greeting on a
/// connection to another gateway.
fn cancel_at_second_gateway(fixture: &MysqlFixture) {
    let start_query = |sql: &str| {
        // The client flushes its output only after a result.
        let mut client = fixture
            .client_command(
                &fixture.token,
                &["--unbuffered"],
                &format!("status; SELECT 1; {sql}"),
            )
            .spawn()
            .unwrap();
        let lines = BufReader::new(client.stdout.as_mut().unwrap()).lines();
        let id = lines
            .map_while(Result::ok)
            .find_map(|line| Some(line.strip_prefix("Connection id:")?.trim().to_owned()));
        (client, id.unwrap())
    };
    let running = || {
        fixture.database.sql(
            "SELECT INFO FROM information_schema.PROCESSLIST WHERE STATE = 'User sleep' ORDER BY 1",
        )
    };
    let kill = |id: &str, option: &str| {
        let options = ["--host=127.0.0.2", "--skip-ssl-verify-server-cert", option];
        fixture.query(&fixture.token, &options, &format!("KILL QUERY {id}"))
    };
    let (mut first, first_id) = start_query("DO SLEEP(61)");
    let (mut second, second_id) = start_query("DO SLEEP(62)");
    eventually("both queries run", TIMEOUT, || {
        (running().lines().count() == 2).then_some(())
    });
    kill(&first_id, "--skip-compress").unwrap();
    first.wait().unwrap();
    eventually(
        "the ID of a closed session matches nothing",
        TIMEOUT,
        || {
            kill(&first_id, "--skip-compress")
                .err()
                .filter(|error| error.contains("Unknown thread id"))
        },
    );
    assert_eq!(running(), "DO SLEEP(62)");
    kill(&second_id, "--compress").unwrap();
    eventually("the second query is canceled", TIMEOUT, || {
        running().is_empty().then_some(())
    });
    second.wait().unwrap();
}
