//! Clients that start a database login and never complete it.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    sync::Arc,
    time::Duration,
};

use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned, crypto::aws_lc_rs};
use rustls_pki_types::{CertificateDer, pem::PemObject};
use warren_testkit::{eventually, http};

use super::{
    logins::{PASSWORD, World},
    logins_mysql,
};

const CROWD: usize = 1_000;
const SOON: Duration = Duration::from_secs(30);
const TLS_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
/// Maximum gateway memory per idle client, in bytes, including memory retained from earlier rounds.
const COST_MAX: u64 = 150_000;

/// Opens [`IDLE_CLIENTS`] connections. Each sends one of `payloads` and then stays idle.
fn crowd(at: SocketAddr, words: &[&[u8]]) -> Vec<TcpStream> {
    let caller = |number: usize| {
        let mut caller = TcpStream::connect(at).unwrap();
        caller.set_read_timeout(Some(SOON)).unwrap();
        // The gateway may already have closed the connection.
        let _ = caller.write_all(words[number % words.len()]);
        caller
    };
    (0..CROWD).map(caller).collect()
}

/// Waits until the gateway has closed every connection, and returns the bytes that each one received.
fn ends(crowd: Vec<TcpStream>) -> Vec<Vec<u8>> {
    let end = |mut caller: TcpStream| {
        let mut told = Vec::new();
        if let Err(error) = caller.read_to_end(&mut told) {
            assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset, "the connection is still open");
        }
        told
    };
    crowd.into_iter().map(end).collect()
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_thousand_silent_callers_keep_nobody_out_of_postgresql() {
    let mut world = World::new(&[PASSWORD]);
    let metrics = world.site.gateway.address("metrics");
    let refused = |reason: &str| {
        let label = format!("reason=\"{reason}\"");
        http::sum(&http::metrics(metrics), "warren_gateway_rejected_total", &label)
    };
    assert_eq!(world.ask("SELECT 1"), "1");
    // No data, an SSLRequest, a partial ClientHello, and a plaintext StartupMessage.
    let login = [&[0, 0, 0, 18, 0, 3, 0, 0][..], b"user\0etl\0\0"].concat();
    let words: [&[u8]; 4] = [&[], &TLS_REQUEST, &[0x16, 3, 1, 2, 0, 1], &login];

    let before = world.site.gateway.held_bytes();
    let mut sizes = Vec::new();
    for _ in 0..3 {
        let crowd = crowd(world.at, &words);
        (0..3).for_each(|_| assert_eq!(world.ask("SELECT 1"), "1"));
        sizes.push(world.site.gateway.held_bytes());
        let told = ends(crowd);
        let in_words = told.iter().filter(|told| holds(told, "requires TLS")).count();
        assert_eq!(in_words, CROWD / 4);
    }
    println!("{before} bytes before, then {sizes:?} per round");
    let each = sizes[2].saturating_sub(before) / u64::try_from(CROWD).unwrap();
    assert!(each < COST_MAX, "{each} bytes per client in the third round");
    assert!(refused("login_timeout") > 2_000.0, "they are counted: {}", refused("login_timeout"));
}

fn holds(told: &[u8], words: &str) -> bool {
    String::from_utf8_lossy(told).contains(words)
}

#[test]
#[ignore = "needs PostgreSQL"]
fn a_caller_that_shows_no_token_is_told_that_it_is_late() {
    let world = World::new(&[PASSWORD]);
    let mut roots = RootCertStore::empty();
    for root in CertificateDer::pem_file_iter(world.site.ca()).unwrap() {
        roots.add(root.unwrap()).unwrap();
    }
    let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
    let config = config.with_safe_default_protocol_versions().unwrap();
    let config = config.with_root_certificates(roots).with_no_client_auth();
    let mut socket = TcpStream::connect(world.at).unwrap();
    socket.set_read_timeout(Some(SOON)).unwrap();
    socket.write_all(&TLS_REQUEST).unwrap();
    socket.read_exact(&mut [0]).unwrap();
    let session = ClientConnection::new(Arc::new(config), world.at.ip().into()).unwrap();
    let mut stream = StreamOwned::new(session, socket);
    stream.write_all(&[&[0, 0, 0, 18, 0, 3, 0, 0][..], b"user\0etl\0\0"].concat()).unwrap();
    let mut told = Vec::new();
    stream.read_to_end(&mut told).unwrap();
    assert_eq!(&told[..9], &[b'R', 0, 0, 0, 8, 0, 0, 0, 3], "it is asked for a password");
    assert!(holds(&told, "FATAL") && holds(&told, "timed out waiting for a token"), "{told:?}");
}

#[test]
#[ignore = "needs MariaDB"]
fn a_thousand_silent_callers_keep_nobody_out_of_mariadb() {
    let mut world = logins_mysql::World::new(&[PASSWORD]);
    let metrics = world.site.gateway.address("metrics");
    let status = |name: &str| -> u64 {
        let shown = world.database.sql(&format!("SHOW GLOBAL STATUS LIKE '{name}'"));
        shown.split_whitespace().last().unwrap().parse().unwrap()
    };
    let ask = || world.ask(&world.token, &[], "SELECT 1").ok().filter(|one| one == "1");
    assert!(ask().is_some());
    let aborted = status("Aborted_connects");
    let crowd = crowd(world.at, &[&[], &[32, 0, 0]]);
    assert!(ask().is_some());
    let told = ends(crowd);
    let late = told.iter().filter(|told| holds(told, "timed out waiting for a token")).count();
    assert!(late > CROWD * 9 / 10, "{late}");
    eventually("the server has few connections", SOON, || (status("Threads_connected") < 10).then_some(()));
    assert_eq!(status("Aborted_connects"), aborted, "no connection was aborted");
    let counted = http::sum(&http::metrics(metrics), "warren_gateway_rejected_total", "reason=\"login");
    assert!(counted >= 1_000.0, "they are counted: {counted}");
}
