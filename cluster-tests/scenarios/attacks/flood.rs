//! Unauthenticated traffic does not affect valid callers or the site, and operators can see what
//! was rejected.

use std::{
    fs,
    io::{self, Read, Write},
    net::{SocketAddr, TcpListener},
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned, crypto::aws_lc_rs};
use rustls_pki_types::{CertificateDer, pem::PemObject};
use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy, sink},
    net::{TcpSocket, TcpStream},
    runtime::{Builder, Runtime},
    sync::{Mutex, Semaphore},
    time::interval,
};
use tokio_rustls::TlsConnector;
use warren_testkit::{
    MariaDb, Postgres, Site, caller, eventually, http, is_mysql, mysql_client, servers::http_app,
};

const IDLE_CONNECTIONS: usize = 2 * POOL_SIZE;
const IDLE_SOURCES: usize = 20;
/// Small enough to stay full regardless of the open file limit and the machine's speed.
const POOL_SIZE: usize = 2_048;
/// Tying reconnects to the valid callers' progress keeps a slow machine from simply running out of
/// CPU.
const RECONNECTS_PER_REQUEST: usize = 10;
const GUESS_INTERVAL: Duration = Duration::from_millis(10);
/// Enough connections to keep up the rate while the gateway delays its answers to wrong tokens.
const GUESSERS: usize = 60;
const PASSWORD: &str = "only-the-site-knows-this";
const TIMEOUT: Duration = Duration::from_secs(180);

struct FloodFixture {
    site: Site,
    postgres: Postgres,
    mariadb: MariaDb,
    tls: Arc<ClientConfig>,
    web_port: SocketAddr,
    postgres_port: SocketAddr,
    mysql_port: SocketAddr,
}

#[test(heavy)]
#[ignore = "needs PostgreSQL and MariaDB"]
fn valid_callers_succeed_during_a_flood_and_rejections_are_listed() {
    let mut fixture = FloodFixture::new();
    let metrics = fixture.site.gateway.address("metrics");
    let rejected = |labels: &str| {
        let scrape = || http::get(metrics, "/metrics").ok();
        http::sum_samples(
            &eventually("metrics are served", TIMEOUT, scrape).0.1,
            "warren_gateway_rejected_total",
            labels,
        ) as usize
    };
    let started = Instant::now();
    let attack = Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let reconnects = attack.block_on(open_idle_connections(&fixture));
    eventually(
        "the gateway has accepted all idle connections",
        TIMEOUT,
        || (rejected("") >= IDLE_CONNECTIONS - POOL_SIZE).then_some(()),
    );
    let evictions_before = rejected("_evicted");
    assert!(evictions_before > 0, "the pool is full");
    let guesses = start_token_guessing(&fixture, &attack);
    eventually("wrong tokens arrive", TIMEOUT, || {
        (guesses.load(Relaxed) > 100).then_some(())
    });
    let repeat = |count: usize, attempt: &dyn Fn() -> Result<(), String>| -> Vec<String> {
        let attempts = (0..count).inspect(|_| reconnects.add_permits(RECONNECTS_PER_REQUEST));
        attempts.filter_map(|_| attempt().err()).collect()
    };

    // The gateway has never seen this token, and has spent its budget for direct lookups.
    let token = fixture
        .site
        .run_json(&["callers", "create", "etl", "--allow", "site/*"])["token"]
        .take();
    let token = token.as_str().unwrap();
    let measured = Instant::now();
    let guesses_before = guesses.load(Relaxed);
    // Together, these let the attack replace every connection in the pool.
    let failures: Vec<String> = thread::scope(|scope| {
        let clients = [
            scope.spawn(|| repeat(80, &|| fixture.http_get(token))),
            scope.spawn(|| repeat(80, &|| fixture.http_get(token))),
            scope.spawn(|| repeat(15, &|| fixture.query_postgres("etl", token))),
            scope.spawn(|| repeat(15, &|| fixture.query_postgres("scram.etl", token))),
            scope.spawn(|| repeat(30, &|| fixture.query_mysql(token))),
        ];
        clients
            .into_iter()
            .flat_map(|client| client.join().unwrap())
            .collect()
    });
    println!(
        "{} requests failed in {:?}, during {} wrong tokens and {} evictions",
        failures.len(),
        measured.elapsed(),
        guesses.load(Relaxed) - guesses_before,
        rejected("_evicted") - evictions_before,
    );
    assert!(
        failures.is_empty(),
        "{} failed, for example: {}",
        failures.len(),
        failures[0]
    );
    let peak = fixture
        .mariadb
        .sql("SHOW GLOBAL STATUS LIKE 'Max_used_connections'");
    println!("{peak}");
    assert!(
        peak.split_whitespace()
            .last()
            .unwrap()
            .parse::<u32>()
            .unwrap()
            <= 8,
        "{peak}"
    );
    drop(attack);

    let lines = fixture
        .site
        .gateway
        .log()
        .matches("caller rejected")
        .count() as u64;
    assert!(
        (1..=21 + started.elapsed().as_secs()).contains(&lines),
        "{lines} log lines"
    );
    check_rejections_are_listed(&fixture, started);
}

fn check_rejections_are_listed(fixture: &FloodFixture, started: Instant) {
    let site = &fixture.site;
    assert!(
        fixture
            .query_postgres("etl", "wrn_wrong")
            .unwrap_err()
            .contains("invalid token")
    );
    assert!(
        fixture
            .query_mysql("wrn_wrong")
            .unwrap_err()
            .contains("invalid token")
    );
    site.run(&["groups", "create", "other"]).assert_success();
    let foreign = site.run_json(&["callers", "create", "foreign", "--allow", "other/*"]);
    assert!(
        fixture
            .http_get(foreign["token"].as_str().unwrap())
            .unwrap_err()
            .contains("403")
    );
    let failed = || {
        site.run_list(&["sessions", "list", "--failed"])
            .as_array()
            .unwrap()
            .clone()
    };
    let records = failed();
    for (resource, outcome) in [
        ("web", "invalid_token"),
        ("orders", "invalid_token"),
        ("shop", "invalid_token"),
        ("web", "resource_not_allowed"),
    ] {
        let is_match =
            |record: &&Value| record["resource"] == resource && record["outcome"] == outcome;
        let matches: Vec<_> = records.iter().filter(is_match).collect();
        let limit = 6 + started.elapsed().as_secs() / 10;
        assert!(
            (1..=limit).contains(&(matches.len() as u64)),
            "{resource} {outcome}: {records:?}"
        );
        assert!(
            matches[0]["caller_address"]
                .as_str()
                .unwrap()
                .starts_with("127.0.0.1:")
        );
        assert!(
            !matches[0].to_string().contains("foreign"),
            "{}",
            matches[0]
        );
    }

    let user = site.run_json(&[
        "users", "create", "vera", "--role", "viewer", "--group", "other",
    ]);
    let list = |token: &str| {
        site.run_with_env(
            &["sessions", "list", "--failed"],
            &[("WARREN_TOKEN", token)],
        )
    };
    assert_eq!(
        list(user["token"].as_str().unwrap())
            .assert_success()
            .try_list(),
        Some(Value::Array(Vec::new()))
    );
    assert!(list("wrn_wrong").stderr.contains("invalid token"));
    let audit = site.run_list(&["audit", "list", "--failed"]).to_string();
    assert!(
        audit.contains("users.sign-in") && audit.contains("invalid token"),
        "{audit}"
    );

    let target = TcpListener::bind(warren_testkit::ports::reserve()).unwrap();
    site.create_resource("down", target.local_addr().unwrap());
    drop(target);
    eventually("the closed port is listed", TIMEOUT, || {
        failed()
            .into_iter()
            .find(|record| record["resource"] == "down" && record["outcome"] == "port_closed")
    });
}

/// Returns once all idle connections have been opened. A closed one reconnects when it gets a
/// permit.
async fn open_idle_connections(fixture: &FloodFixture) -> Arc<Semaphore> {
    let ports = [
        fixture.site.listen_addr(),
        fixture.web_port,
        fixture.postgres_port,
        fixture.mysql_port,
    ];
    let reconnects = Arc::new(Semaphore::new(0));
    for number in 0..IDLE_CONNECTIONS {
        let mut socket = open_idle_connection(ports, number).await.unwrap();
        let reconnects = reconnects.clone();
        tokio::spawn(async move {
            loop {
                let _closed = copy(&mut socket, &mut sink()).await;
                drop(socket);
                socket = loop {
                    reconnects.acquire().await.unwrap().forget();
                    if let Ok(reopened) = open_idle_connection(ports, number).await {
                        break reopened;
                    }
                };
            }
        });
    }
    reconnects
}

/// Sends wrong tokens until `runtime` is dropped. Returns the number that were answered.
fn start_token_guessing(fixture: &FloodFixture, runtime: &Runtime) -> Arc<AtomicUsize> {
    let _context = runtime.enter();
    let attempts = Arc::new(Mutex::new(interval(GUESS_INTERVAL)));
    let guesses = Arc::new(AtomicUsize::new(0));
    for _ in 0..GUESSERS {
        let tls = TlsConnector::from(fixture.tls.clone());
        let port = fixture.web_port;
        let attempts = attempts.clone();
        let guesses = guesses.clone();
        runtime.spawn(async move {
            loop {
                attempts.lock().await.tick().await;
                if send_invalid_token(&tls, port).await.unwrap_or(false) {
                    guesses.fetch_add(1, Relaxed);
                }
            }
        });
    }
    guesses
}

/// Every source uses every port. Half of the connections send one zero byte, which starts a
/// database login.
async fn open_idle_connection(ports: [SocketAddr; 4], number: usize) -> io::Result<TcpStream> {
    let source = (number % IDLE_SOURCES) as u8;
    let round = number / IDLE_SOURCES;
    let socket = TcpSocket::new_v4()?;
    socket.bind(([127, 0, 0, 101 + source], 0).into())?;
    let mut stream = socket.connect(ports[round % ports.len()]).await?;
    if round % 8 < 4 {
        let _evicted = stream.write_all(&[0]).await;
    }
    Ok(stream)
}

/// Sends one wrong token, after which the gateway closes the connection. Returns whether the
/// gateway rejected the token.
async fn send_invalid_token(tls: &TlsConnector, port: SocketAddr) -> io::Result<bool> {
    let mut stream = tls
        .connect(port.ip().into(), TcpStream::connect(port).await?)
        .await?;
    let token = rand::random::<u64>();
    let request = format!(
        "HEAD / HTTP/1.1
host: {port}
authorization: Bearer wrn_{token}

"
    );
    stream.write_all(request.as_bytes()).await?;
    let mut status = [0; 12];
    stream.read_exact(&mut status).await?;
    Ok(&status == b"HTTP/1.1 401")
}

impl FloodFixture {
    fn new() -> Self {
        let postgres = Postgres::start(&[
            "listen_addresses=127.0.0.1",
            "password_encryption=scram-sha-256",
        ]);
        postgres.sql(&format!("CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'"));
        postgres.enable_tls("host all all 0.0.0.0/0 scram-sha-256");
        let mariadb = MariaDb::start();
        mariadb.sql(&format!(
            "CREATE DATABASE shop; CREATE USER app@'%' IDENTIFIED BY '{PASSWORD}'; GRANT ALL ON shop.* TO app@'%'"
        ));
        let limits = format!("limits: {{unauthenticated_connections: {POOL_SIZE}}}\n");
        let mut site = Site::builder().gateway_config(&limits).start();
        let [orders, shop] =
            [postgres.port(), mariadb.port()].map(|port| format!("127.0.0.1:{port}"));
        add_agent(&mut site, &orders, &shop);
        let login = |database: &str| format!("user=app,password=secret:db,database={database}");
        let postgres_port =
            site.create_resource_with("orders", orders, &["--postgres", &login("postgres")]);
        let mysql_port = site.create_resource_with("shop", shop, &["--mysql", &login("shop")]);
        let web_port = site.create_resource_with("web", http_app::mirror(), &["--http", "on"]);
        let tls = client_config(&site);
        Self {
            site,
            postgres,
            mariadb,
            tls,
            web_port,
            postgres_port,
            mysql_port,
        }
    }

    /// One request on a new connection.
    fn http_get(&self, token: &str) -> Result<(), String> {
        let port = self.web_port;
        let mut response = String::new();
        let session = ClientConnection::new(self.tls.clone(), port.ip().into())
            .map_err(|error| error.to_string())?;
        let socket = caller::connect(port).map_err(|error| error.to_string())?;
        socket
            .set_read_timeout(Some(TIMEOUT))
            .map_err(|error| error.to_string())?;
        let mut stream = StreamOwned::new(session, socket);
        let request = format!(
            "GET / HTTP/1.1\r\nhost: {port}\r\nauthorization: Bearer {token}\r\nconnection: close\r\n\r\n"
        );
        let result = stream
            .write_all(request.as_bytes())
            .and_then(|()| stream.read_to_string(&mut response));
        let is_served =
            response.starts_with("HTTP/1.1 200") && response.contains("Warren-Caller: etl");
        if is_served {
            Ok(())
        } else {
            Err(format!("HTTP: {result:?} {response}"))
        }
    }

    fn query_postgres(&self, user: &str, token: &str) -> Result<(), String> {
        let mut psql = Command::new(self.postgres.tool_path("psql"));
        let port = self.postgres_port.port();
        psql.env("PGPASSWORD", token)
            .args(["-X", "-At", "-c", "SELECT 1"]);
        run_query(psql.arg(format!(
            "host=127.0.0.1 port={port} user={user} dbname=postgres sslmode=require"
        )))
    }

    fn query_mysql(&self, token: &str) -> Result<(), String> {
        let mut mariadb = mysql_client(&["-u", "etl", "--host=127.0.0.1", "-e", "SELECT 1"]);
        mariadb.args([
            format!("--ssl-ca={}", self.site.ca_path()),
            format!("--password={token}"),
        ]);
        run_query(mariadb.arg(format!("--port={}", self.mysql_port.port())))
    }
}

fn add_agent(site: &mut Site, orders: &str, shop: &str) {
    let secret = site.path("secret");
    let config = site.path("agent.yaml");
    fs::write(&secret, PASSWORD).unwrap();
    // MySQL requests the cleartext password if the account is not in its cache.
    let policy = if is_mysql() { ", min_tls: require" } else { "" };
    let secrets = format!(
        "secrets: {{db: {{source: 'file:{}', for: ['{orders}', '{shop}']{policy}}}}}",
        secret.display()
    );
    fs::write(
        &config,
        format!("{secrets}\nhealth_check: {{interval: 2s, timeout: 2s}}\n"),
    )
    .unwrap();
    site.add_agent("agent", &["--config", config.to_str().unwrap()]);
    site.wait_for_members(1);
}

fn client_config(site: &Site) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    for root in CertificateDer::pem_file_iter(site.ca_path()).unwrap() {
        roots.add(root.unwrap()).unwrap();
    }
    let tls = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
    let tls = tls
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    Arc::new(tls.with_no_client_auth())
}

fn run_query(client: &mut Command) -> Result<(), String> {
    let output = client.output().map_err(|error| error.to_string())?;
    if output.stdout == b"1\n" {
        Ok(())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).into_owned())
    }
}
