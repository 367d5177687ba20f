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

use crate::databases::{
    mysql,
    postgres::{PASSWORD, PostgresFixture},
};

const IDLE_CLIENTS: usize = 1_000;
const TIMEOUT: Duration = Duration::from_secs(30);
const TLS_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
/// Maximum gateway memory per idle client, in bytes, including memory retained from earlier rounds.
const MAX_BYTES_PER_CLIENT: u64 = 150_000;

/// Opens [`IDLE_CLIENTS`] connections. Each sends one of `payloads` and then stays idle.
fn connect_idle_clients(address: SocketAddr, payloads: &[&[u8]]) -> Vec<TcpStream> {
    let caller = |number: usize| {
        let mut caller = TcpStream::connect(address).unwrap();
        caller.set_read_timeout(Some(TIMEOUT)).unwrap();
        // The gateway may already have closed the connection.
        let _ = caller.write_all(payloads[number % payloads.len()]);
        caller
    };
    (0..IDLE_CLIENTS).map(caller).collect()
}

/// Waits until the gateway has closed every connection, and returns the bytes that each one
/// received.
fn read_until_closed(clients: Vec<TcpStream>) -> Vec<Vec<u8>> {
    let end = |mut caller: TcpStream| {
        let mut received = Vec::new();
        if let Err(error) = caller.read_to_end(&mut received) {
            assert_eq!(
                error.kind(),
                std::io::ErrorKind::ConnectionReset,
                "the connection is still open"
            );
        }
        received
    };
    clients.into_iter().map(end).collect()
}

#[test]
#[ignore = "needs PostgreSQL"]
fn idle_clients_do_not_block_postgres_logins() {
    let mut fixture = PostgresFixture::new(&[PASSWORD]);
    let metrics = fixture.site.gateway.address("metrics");
    let refused = |reason: &str| {
        let label = format!("reason=\"{reason}\"");
        http::sum_samples(
            &http::metrics(metrics),
            "warren_gateway_rejected_total",
            &label,
        )
    };
    assert_eq!(fixture.query("SELECT 1"), "1");
    // No data, an SSLRequest, a partial ClientHello, and a plaintext StartupMessage.
    let login = [&[0, 0, 0, 18, 0, 3, 0, 0][..], b"user\0etl\0\0"].concat();
    let payloads: [&[u8]; 4] = [&[], &TLS_REQUEST, &[0x16, 3, 1, 2, 0, 1], &login];

    let before = fixture.site.gateway.anonymous_rss_bytes();
    let mut sizes = Vec::new();
    for _ in 0..3 {
        let clients = connect_idle_clients(fixture.address, &payloads);
        (0..3).for_each(|_| assert_eq!(fixture.query("SELECT 1"), "1"));
        sizes.push(fixture.site.gateway.anonymous_rss_bytes());
        let received = read_until_closed(clients);
        let tls_errors = received
            .iter()
            .filter(|received| contains_text(received, "requires TLS"))
            .count();
        assert_eq!(tls_errors, IDLE_CLIENTS / 4);
    }
    println!("{before} bytes before, then {sizes:?} per round");
    let bytes_per_client = sizes[2].saturating_sub(before) / u64::try_from(IDLE_CLIENTS).unwrap();
    assert!(
        bytes_per_client < MAX_BYTES_PER_CLIENT,
        "{bytes_per_client} bytes per client in the third round"
    );
    assert!(
        refused("login_timeout") > 2_000.0,
        "they are counted: {}",
        refused("login_timeout")
    );
}

fn contains_text(received: &[u8], text: &str) -> bool {
    String::from_utf8_lossy(received).contains(text)
}

#[test]
#[ignore = "needs PostgreSQL"]
fn client_without_token_gets_login_timeout_error() {
    let fixture = PostgresFixture::new(&[PASSWORD]);
    let mut roots = RootCertStore::empty();
    for root in CertificateDer::pem_file_iter(fixture.site.ca_path()).unwrap() {
        roots.add(root.unwrap()).unwrap();
    }
    let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
    let config = config.with_safe_default_protocol_versions().unwrap();
    let config = config.with_root_certificates(roots).with_no_client_auth();
    let mut socket = TcpStream::connect(fixture.address).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.write_all(&TLS_REQUEST).unwrap();
    socket.read_exact(&mut [0]).unwrap();
    let session = ClientConnection::new(Arc::new(config), fixture.address.ip().into()).unwrap();
    let mut stream = StreamOwned::new(session, socket);
    stream
        .write_all(&[&[0, 0, 0, 18, 0, 3, 0, 0][..], b"user\0etl\0\0"].concat())
        .unwrap();
    let mut received = Vec::new();
    stream.read_to_end(&mut received).unwrap();
    assert_eq!(
        &received[..9],
        &[b'R', 0, 0, 0, 8, 0, 0, 0, 3],
        "it is asked for a password"
    );
    assert!(
        contains_text(&received, "FATAL")
            && contains_text(&received, "timed out waiting for a token"),
        "{received:?}"
    );
}

#[test]
#[ignore = "needs MariaDB"]
fn idle_clients_do_not_block_mariadb_logins() {
    let mut fixture = mysql::MysqlFixture::new(&[PASSWORD]);
    let metrics = fixture.site.gateway.address("metrics");
    let status = |name: &str| -> u64 {
        let details = fixture
            .database
            .sql(&format!("SHOW GLOBAL STATUS LIKE '{name}'"));
        details.split_whitespace().last().unwrap().parse().unwrap()
    };
    let query = || {
        fixture
            .query(&fixture.token, &[], "SELECT 1")
            .ok()
            .filter(|one| one == "1")
    };
    assert!(query().is_some());
    let aborted = status("Aborted_connects");
    let clients = connect_idle_clients(fixture.address, &[&[], &[32, 0, 0]]);
    assert!(query().is_some());
    let received = read_until_closed(clients);
    let timed_out = received
        .iter()
        .filter(|received| contains_text(received, "timed out waiting for a token"))
        .count();
    assert!(timed_out > IDLE_CLIENTS * 9 / 10, "{timed_out}");
    eventually("the server has few connections", TIMEOUT, || {
        (status("Threads_connected") < 10).then_some(())
    });
    assert_eq!(
        status("Aborted_connects"),
        aborted,
        "no connection was aborted"
    );
    let counted = http::sum_samples(
        &http::metrics(metrics),
        "warren_gateway_rejected_total",
        "reason=\"login",
    );
    assert!(counted >= 1_000.0, "they are counted: {counted}");
}
