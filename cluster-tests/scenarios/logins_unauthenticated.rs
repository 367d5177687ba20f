//! Unauthenticated clients of a MySQL resource cause no connection to the database, and valid callers are unaffected.

use std::{
    io::{BufRead, BufReader, Read},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use warren_testkit::{MariaDb, OtherGateway, Postgres, Site, eventually};

use super::logins_mysql::{PASSWORD, World};

const SOON: Duration = Duration::from_secs(30);
/// Per gateway. The database accepts 151 connections.
const IDLE_CLIENTS: usize = 200;

/// Three agents are connected to the first gateway, and the second gateway forwards its sessions.
#[test]
#[ignore = "needs PostgreSQL and MariaDB"]
fn mysql_is_contacted_only_for_valid_tokens_and_cancellation_works_across_gateways() {
    let (store, database) = (Postgres::start(&[]), MariaDb::start());
    let (url, key) = (store.database("warren"), store.data().with_file_name("operator.key"));
    let shared = ["--store", &url, "--operator-key-file", key.to_str().unwrap()];
    let site = Site::builder().gateway_args(&shared).start();
    let _second = OtherGateway::start(&site, 2, &shared);
    // Each agent runs one health check, so that later connections can be counted exactly.
    let world = World::on_site(site, database, &[PASSWORD; 3], "1h");
    let gateways = [world.at, SocketAddr::from(([127, 0, 0, 2], world.at.port()))];
    eventually("all agents have checked the database", SOON, || {
        (world.site.json(&["resources", "show", "shop"])["healthy_agents"] == 3).then_some(())
    });
    let version = world.database.sql("SELECT VERSION()");
    for at in gateways {
        eventually("the server's version is shown before the first login", SOON, || {
            String::from_utf8_lossy(&read_greeting(at)?.1).contains(&version).then_some(())
        });
    }

    let before = status(&world, "Connections");
    let mut idle = Vec::new();
    for at in gateways {
        idle.extend((0..IDLE_CLIENTS).map(|_| read_greeting(at).unwrap()));
        (0..20).for_each(|_| drop(read_greeting(at)));
    }
    let invalid = [&["--host=127.0.0.1"][..], &["--host=127.0.0.2", "--skip-ssl-verify-server-cert"][..]];
    let errors = invalid.map(|options| world.ask("wrn_unknown", options, "SELECT 1").unwrap_err());
    assert_eq!(status(&world, "Connections") - before, 1, "only the status query has connected");
    assert!(errors.iter().all(|error| error.contains("invalid token")), "{errors:?}");

    log_in_concurrently(&world, 100);
    drop(idle);
    cancel_at_second_gateway(&world);
    assert_eq!(status(&world, "Aborted_connects"), 0, "nothing counts toward max_connect_errors");
}

fn read_greeting(at: SocketAddr) -> Option<(TcpStream, Vec<u8>)> {
    let mut client = TcpStream::connect(at).ok()?;
    client.set_read_timeout(Some(SOON)).ok()?;
    let mut header = [0; 4];
    client.read_exact(&mut header).ok()?;
    let mut greeting = vec![0; usize::from(u16::from_le_bytes([header[0], header[1]]))];
    client.read_exact(&mut greeting).ok()?;
    Some((client, greeting))
}

fn status(world: &World, name: &str) -> u64 {
    let row = world.database.sql(&format!("SHOW GLOBAL STATUS LIKE '{name}'"));
    row.split_whitespace().last().unwrap().parse().unwrap()
}

fn log_in_concurrently(world: &World, clients: usize) {
    let start = |_| world.client(&world.token, &[], "SELECT 1").spawn().unwrap();
    let started: Vec<_> = (0..clients).map(start).collect();
    for client in started {
        let output = client.wait_with_output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

/// Does what a driver does behind a load balancer: it sends the ID from its greeting on a connection to another gateway.
fn cancel_at_second_gateway(world: &World) {
    let start_query = |sql: &str| {
        // The client flushes its output only after a result.
        let mut client = world
            .client(&world.token, &["--unbuffered"], &format!("status; SELECT 1; {sql}"))
            .spawn()
            .unwrap();
        let lines = BufReader::new(client.stdout.as_mut().unwrap()).lines();
        let id = lines
            .map_while(Result::ok)
            .find_map(|line| Some(line.strip_prefix("Connection id:")?.trim().to_owned()));
        (client, id.unwrap())
    };
    let running = || {
        world
            .database
            .sql("SELECT INFO FROM information_schema.PROCESSLIST WHERE STATE = 'User sleep' ORDER BY 1")
    };
    let kill = |id: &str, option: &str| {
        let options = ["--host=127.0.0.2", "--skip-ssl-verify-server-cert", option];
        world.ask(&world.token, &options, &format!("KILL QUERY {id}"))
    };
    let (mut first, first_id) = start_query("DO SLEEP(61)");
    let (mut second, second_id) = start_query("DO SLEEP(62)");
    eventually("both queries run", SOON, || (running().lines().count() == 2).then_some(()));
    kill(&first_id, "--skip-compress").unwrap();
    first.wait().unwrap();
    eventually("the ID of a closed session matches nothing", SOON, || {
        kill(&first_id, "--skip-compress").err().filter(|error| error.contains("Unknown thread id"))
    });
    assert_eq!(running(), "DO SLEEP(62)");
    kill(&second_id, "--compress").unwrap();
    eventually("the second query is canceled", SOON, || running().is_empty().then_some(()));
    second.wait().unwrap();
}
