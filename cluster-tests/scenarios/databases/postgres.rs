//! PostgreSQL logins: callers authenticate to the gateway with a token, and agents authenticate to
//! the database with a password that stays on the site.

use std::{
    fs,
    io::{ErrorKind, Read, Write},
    net::SocketAddr,
    os::unix::fs::PermissionsExt,
    process::{Child, Command, Output, Stdio},
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};
use warren_core::config::{ResourceType, resource_hostname::Domain};
use warren_testkit::{
    CliOutput, LaunchEnv, PgBouncer, Postgres, Site, assert_holds, eventually, target,
};

pub(crate) const PASSWORD: &str = "only-the-site-knows-this";
/// The resource's hostname at the gateway.
const HOST: &str = "shop--site.db.example.com";
const TIMEOUT: Duration = Duration::from_secs(20);
/// A health check that times out abandons its login, which servers count as a failure. The timeout
/// cannot exceed the agent's interval, so resources set a shorter interval of their own.
pub(crate) const HEALTH_CHECK: &str = "health_check: {interval: 7s, timeout: 7s}";

/// A site with a PostgreSQL resource. Its agents read the password from a file.
pub(crate) struct PostgresFixture {
    pub(crate) site: Site,
    pub(crate) database: Postgres,
    pub(crate) address: SocketAddr,
    pub(crate) token: String,
}

impl PostgresFixture {
    /// Starts one agent for each of `passwords`.
    pub(crate) fn new(passwords: &[&str]) -> Self {
        let database = Postgres::start(&[
            "listen_addresses=127.0.0.1",
            "password_encryption=scram-sha-256",
        ]);
        Self::with_database(database, passwords)
    }

    pub(crate) fn with_database(database: Postgres, passwords: &[&str]) -> Self {
        Self::with_host("127.0.0.1", database, passwords, &LaunchEnv::default())
    }

    /// Starts the agents in the environment `place`. They connect to the database by the name
    /// `host`.
    pub(crate) fn with_host(
        host: &str,
        database: Postgres,
        passwords: &[&str],
        conninfo: &LaunchEnv,
    ) -> Self {
        Self::with_gateway_args(&[], host, database, passwords, conninfo)
    }

    pub(crate) fn with_gateway_args(
        gateway_args: &[&str],
        host: &str,
        database: Postgres,
        passwords: &[&str],
        conninfo: &LaunchEnv,
    ) -> Self {
        database.sql(&format!("CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'"));
        database.sql("CREATE DATABASE shop OWNER app");
        database.enable_tls("host all all 0.0.0.0/0 scram-sha-256");
        let gateway_args = [&["--domain", "db.example.com"], gateway_args].concat();
        let mut site = Site::builder().gateway_args(&gateway_args).start();
        for (number, password) in passwords.iter().enumerate() {
            let secret = site.path(&format!("secret-{number}"));
            fs::write(&secret, format!("{password}\n")).unwrap();
            let file = site.path(&format!("agent-{number}.yaml"));
            let source = format!(
                "source: 'file:{}', for: '{host}:{}'",
                secret.display(),
                database.port()
            );
            fs::write(
                &file,
                format!("secrets: {{shop: {{{source}}}}}\n{HEALTH_CHECK}\n"),
            )
            .unwrap();
            site.add_agent_in(
                conninfo,
                &format!("agent-{number}"),
                &["--config", file.to_str().unwrap()],
            );
        }
        site.wait_for_members(passwords.len());
        let login = "user=app,password=secret:shop,database=shop";
        let target = format!("{host}:{}", database.port());
        let addr = site.create_resource_with(
            "shop",
            target,
            &["--postgres", login, "--health-check", "1s"],
        );
        let created = site.run_json(&["callers", "create", "etl", "--allow", "site/shop"]);
        let token = created["token"].as_str().unwrap().to_owned();
        let url = created["endpoints"][0]["url"].as_str().unwrap();
        let port = site.listen_addr().port();
        let group = site.status()["group_id"].as_str().unwrap().to_owned();
        let named =
            format!("postgresql://{group}.shop:{token}@{HOST}:{port}/shop?sslmode=verify-full");
        assert_eq!(url, named);
        Self {
            site,
            database,
            address: addr,
            token,
        }
    }

    pub(crate) fn psql(&self, password: &str, extra: &str, sql: &str) -> Command {
        self.psql_at(self.address, password, extra, sql)
    }

    pub(super) fn psql_at(
        &self,
        addr: SocketAddr,
        password: &str,
        extra: &str,
        sql: &str,
    ) -> Command {
        let mut psql = Command::new(self.database.tool_path("psql"));
        let ca = self.site.ca_path();
        let conninfo = format!("host={} port={} user=etl", addr.ip(), addr.port());
        psql.env("PGPASSWORD", password)
            .args(["-X", "-At", "-c", sql]);
        psql.arg(format!(
            "{conninfo} sslmode=verify-full sslrootcert={ca} {extra}"
        ));
        psql.stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        psql
    }

    pub(crate) fn query(&self, sql: &str) -> String {
        stdout_or_stderr(&self.psql(&self.token, "", sql).output().unwrap()).unwrap()
    }

    /// Asserts that a query can be canceled. A cancel request uses a new connection, without TLS or
    /// a token.
    fn assert_cancel_works_at(&self, addr: SocketAddr) {
        let mut sleeper = self
            .psql_at(addr, &self.token, "", "SELECT pg_sleep(60)")
            .spawn()
            .unwrap();
        self.wait_for_sleep_query();
        interrupt(&sleeper);
        sleeper.wait().unwrap();
        let mut error = String::new();
        sleeper
            .stderr
            .take()
            .unwrap()
            .read_to_string(&mut error)
            .unwrap();
        assert!(
            error.contains("canceling statement due to user request"),
            "{error}"
        );
    }

    pub(crate) fn wait_for_sleep_query(&self) {
        let sleep_query = "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'SELECT pg_sleep%' AND state = 'active'";
        eventually("the sleep query runs", TIMEOUT, || {
            (self.query(sleep_query) == "1").then_some(())
        });
    }
}

pub(crate) fn stdout_or_stderr(output: &Output) -> Result<String, String> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        Err(text(&output.stderr))
    }
}

/// Returns whether `bytes` contains `text`. Uses grep, because a debug build is too slow for a
/// memory dump.
fn contains_text(bytes: &[u8], text: &str) -> bool {
    let mut grep = Command::new("grep");
    let grep = grep
        .env("LC_ALL", "C")
        .args(["-c", "-a", "-F", text])
        .stdin(Stdio::piped())
        .stdout(Stdio::null());
    let mut grep = grep.spawn().unwrap();
    grep.stdin.take().unwrap().write_all(bytes).unwrap();
    grep.wait().unwrap().success()
}

fn interrupt(child: &Child) {
    let pid = Pid::from_raw(child.id().try_into().unwrap()).unwrap();
    kill_process(pid, Signal::INT).unwrap();
}

#[test]
#[ignore = "needs PostgreSQL"]
fn caller_logs_in_with_token_and_agent_with_site_credentials() {
    let mut fixture = PostgresFixture::new(&[PASSWORD, PASSWORD]);
    let identity_query = "SELECT usename || ' ' || datname || ' ' || application_name || ' ' || ssl FROM pg_stat_activity \
               JOIN pg_stat_ssl USING (pid) WHERE pid = pg_backend_pid()";
    assert_eq!(fixture.query(identity_query), "app shop psql (etl) true");
    let long_name = format!("application_name={}", "a".repeat(63));
    let output = fixture
        .psql(&fixture.token, &long_name, "SHOW application_name")
        .output()
        .unwrap();
    assert_eq!(stdout_or_stderr(&output), Ok("a".repeat(57) + " (etl)"));

    let login_error = |password: &str, extra: &str| {
        stdout_or_stderr(&fixture.psql(password, extra, "SELECT 1").output().unwrap()).unwrap_err()
    };
    assert!(login_error("wrn_unknown", "").contains("FATAL:  invalid token"));
    assert!(login_error(&fixture.token, "sslmode=disable").contains("requires TLS"));
    assert!(
        login_error(&fixture.token, "dbname=nowhere")
            .contains("database \"nowhere\" does not exist")
    );
    fixture.site.create_resource("echo", target::echo());
    let other = fixture
        .site
        .run_json(&["callers", "create", "other", "--allow", "site/echo"]);
    assert!(
        login_error(other["token"].as_str().unwrap(), "")
            .contains("resource `site/shop` does not exist or `other` is not allowed")
    );

    fixture.assert_cancel_works_at(fixture.address);

    // A changed password applies immediately, even on agents that have just read the file.
    fixture
        .database
        .sql("ALTER ROLE app PASSWORD 'the-next-one'");
    for number in 0..2 {
        fs::write(
            fixture.site.path(&format!("secret-{number}")),
            "the-next-one",
        )
        .unwrap();
    }
    assert_eq!(fixture.query("SELECT 1"), "1");

    fixture.site.agents[0].process.kill();
    for _ in 0..10 {
        assert_eq!(fixture.query("SELECT 1"), "1", "the other member serves");
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn private_key_is_rejected_as_password() {
    let key = rcgen::KeyPair::generate().unwrap().serialize_pem();
    let fixture = PostgresFixture::new(&[&key]);
    let probes = fixture.site.run(&["resources", "test", "shop"]);
    assert!(
        probes
            .stdout
            .contains("contains a private key, which can only be used as a client certificate"),
        "{probes:?}"
    );
}

#[test]
#[ignore = "needs PostgreSQL"]
fn agent_with_wrong_password_becomes_unhealthy() {
    let fixture = PostgresFixture::new(&[PASSWORD, "wrong"]);
    let bad = fixture.site.agents[1].id.clone();
    // Until health checks detect the wrong password, a rejected login is retried on the other
    // agent.
    (0..6).for_each(|_| assert_eq!(fixture.query("SELECT 1"), "1"));
    let (message, _) = eventually("the agent is reported as unhealthy", TIMEOUT, || {
        let details = fixture.site.resource("shop");
        (details["healthy_agents"] == 1).then(|| details["problems"].to_string())
    });
    assert!(
        message.contains("agent-1") && message.contains("rejected the login for user `app`"),
        "{message}"
    );
    let probes = fixture.site.run_list(&["resources", "test", "shop"]);
    let results = [0, 1].map(|number| probes[number]["result"].as_str().unwrap());
    assert!(
        results.contains(&"ok") && results.contains(&"login_failed"),
        "{probes}"
    );
    let before = fixture.site.sessions_per_member("shop");
    (0..6).for_each(|_| assert_eq!(fixture.query("SELECT 1"), "1"));
    let after = fixture.site.sessions_per_member("shop");
    assert_eq!(before.get(&bad), after.get(&bad));
}

#[test]
#[ignore = "needs PostgreSQL"]
fn login_failure_is_reported_to_callers_without_locking_account() {
    let fixture = PostgresFixture::new(&["wrong"]);
    eventually("the agent becomes unhealthy", TIMEOUT, || {
        (fixture.site.resource("shop")["healthy_agents"] == 0).then_some(())
    });
    // The port stays open, so that callers get an error message instead of a reset.
    for _ in 0..5 {
        let error = stdout_or_stderr(
            &fixture
                .psql(&fixture.token, "", "SELECT 1")
                .output()
                .unwrap(),
        )
        .unwrap_err();
        assert!(
            error.contains("rejected the login for user `app`"),
            "{error}"
        );
    }
    let tries = fixture
        .database
        .log()
        .matches("password authentication failed")
        .count();
    assert_eq!(tries, 2, "a password that has never worked gets two");
    fs::write(fixture.site.path("secret-0"), PASSWORD).unwrap();
    eventually("another password is tried at once", TIMEOUT, || {
        stdout_or_stderr(
            &fixture
                .psql(&fixture.token, "", "SELECT 1")
                .output()
                .unwrap(),
        )
        .ok()
    });
}

#[test]
#[ignore = "needs PostgreSQL"]
fn gateway_main_port_accepts_postgres_logins() {
    let fixture = PostgresFixture::new(&[PASSWORD]);
    let addr = fixture.site.listen_addr();
    let query = |token: &str, database: &str| {
        stdout_or_stderr(
            &fixture
                .psql_at(addr, token, database, "SELECT current_database()")
                .output()
                .unwrap(),
        )
    };
    assert_eq!(
        query(&fixture.token, "").unwrap(),
        "shop",
        "the token is for one database only"
    );
    assert_eq!(query(&fixture.token, "dbname=site.shop").unwrap(), "shop");
    fixture.assert_cancel_works_at(addr);

    let target = format!("127.0.0.1:{}", fixture.database.port());
    let login = "user=app,password=secret:shop,database=postgres";
    fixture
        .site
        .create_resource_with("other", target, &["--postgres", login]);
    let both = fixture
        .site
        .run_json(&["callers", "create", "both", "--allow", "site/*"]);
    let token = both["token"].as_str().unwrap();
    assert_eq!(query(token, "dbname=site.other").unwrap(), "postgres");
    let error = query(token, "").unwrap_err();
    assert!(
        error.contains("set the database name to one of site.other, site.shop"),
        "{error}"
    );
    assert!(
        query("wrn_unknown", "")
            .unwrap_err()
            .contains("invalid token")
    );
}

#[test]
#[ignore = "needs PostgreSQL"]
fn postgres_login_is_routed_by_hostname() {
    let fixture = PostgresFixture::new(&[PASSWORD]);
    let login = "user=app,password=secret:shop,database=postgres";
    let target = format!("127.0.0.1:{}", fixture.database.port());
    fixture
        .site
        .create_resource_with("other", target, &["--postgres", login]);
    let both = fixture
        .site
        .run_json(&["callers", "create", "both", "--allow", "site/*"]);
    let token = both["token"].as_str().unwrap();
    let addr = format!("127.0.0.1:{}", fixture.site.listen_addr().port());
    let query = |host: &str, extra: &str| {
        let (address, port) = addr.split_once(':').unwrap();
        let conninfo = format!("host={host} hostaddr={address} port={port} {extra}");
        stdout_or_stderr(
            &fixture
                .psql(token, &conninfo, "SELECT current_database()")
                .output()
                .unwrap(),
        )
    };
    assert_eq!(query(HOST, "").unwrap(), "shop");
    assert_eq!(query("other--site.db.example.com", "").unwrap(), "postgres");
    assert_eq!(
        query("other--site.db.example.com", "dbname=shop").unwrap(),
        "shop"
    );
    let error = query("nobody--site.db.example.com", "").unwrap_err();
    assert!(
        error.contains("no resource matches the hostname `nobody--site"),
        "{error}"
    );

    // Callers' mistakes must not affect the agents' health.
    fixture
        .site
        .create_resource("plain", format!("127.0.0.1:{}", fixture.database.port()));
    let group = fixture.site.status()["group_id"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap();
    let domain: Domain = "db.example.com".parse().unwrap();
    let plain = domain.resource_host(group, "site", &"plain".parse().unwrap(), ResourceType::Tcp);
    for _ in 0..12 {
        let error = query(&plain, "").unwrap_err();
        assert!(error.contains("use `warren connect site/plain`"), "{error}");
    }
    let error = stdout_or_stderr(
        &fixture
            .psql_at(
                fixture.site.listen_addr(),
                token,
                "dbname=site.plain",
                "SELECT 1",
            )
            .output()
            .unwrap(),
    );
    assert!(
        error
            .unwrap_err()
            .contains("`site/plain` does not accept database logins")
    );
    let failed = fixture.site.run_list(&["sessions", "list", "--failed"]);
    let is_rejection = |record: &serde_json::Value| record["agent_id"] == "";
    assert!(
        failed.as_array().unwrap().iter().all(is_rejection),
        "no session reached an agent: {failed}"
    );
    assert_eq!(
        (&failed[0]["resource"], &failed[0]["outcome"]),
        (&"plain".into(), &"not_a_database".into())
    );
}

/// Searches the gateway's memory, data directory and log while the password is in use.
#[test]
#[ignore = "needs PostgreSQL and root"]
fn password_never_reaches_gateway_memory_or_disk() {
    let fixture = PostgresFixture::new(&[PASSWORD]);
    let mut session = fixture
        .psql(&fixture.token, "", "SELECT pg_sleep(30)")
        .spawn()
        .unwrap();
    fixture.wait_for_sleep_query();
    let memory = fixture.site.gateway.dump_writable_memory();
    assert!(
        contains_text(&memory, "SELECT pg_sleep"),
        "the search finds the query"
    );
    assert!(!contains_text(&memory, PASSWORD));
    let agent = fixture.site.agents[0].process.dump_writable_memory();
    assert!(
        contains_text(&agent, PASSWORD),
        "the search finds a password where there is one"
    );
    let mut folders = vec![fixture.site.path("gateway")];
    while let Some(folder) = folders.pop() {
        for file in fs::read_dir(folder).unwrap() {
            let path = file.unwrap().path();
            if path.is_dir() {
                folders.push(path);
            } else {
                // The running gateway creates and removes temporary files.
                let contents = match fs::read(&path) {
                    Err(error) if error.kind() == ErrorKind::NotFound => continue,
                    result => result.unwrap(),
                };
                assert!(!contains_text(&contents, PASSWORD), "{}", path.display());
            }
        }
    }
    session.kill().unwrap();
    session.wait().unwrap();
}

#[test]
#[ignore = "needs PostgreSQL and root"]
fn sealed_secret_is_usable_only_by_agents_with_site_key() {
    let mut fixture = PostgresFixture::new(&[PASSWORD]);
    let key = fixture.site.path("site.key");
    let created = fixture.site.run_json(&["site-key", "new"]);
    fs::write(&key, created["key"].as_str().unwrap()).unwrap();
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
    // The first agent has no site key, like one that was enrolled with a stolen token.
    let file = fixture.site.path("agent-0.yaml");
    let agent_args = [
        "--config",
        file.to_str().unwrap(),
        "--site-key",
        key.to_str().unwrap(),
    ];
    fixture.site.add_agent("keyed", &agent_args);
    fixture.site.wait_for_members(2);
    let plain = fixture.site.path("plain");
    fs::write(&plain, format!("{PASSWORD}\n")).unwrap();
    let file = plain.to_str().unwrap();
    let server = fixture.site.resource("shop")["target"]
        .as_str()
        .unwrap()
        .to_owned();
    let set = [
        "secrets",
        "set",
        "vaulted",
        "--group",
        "site",
        "--from-file",
        file,
        "--for",
        &server,
    ];
    let fingerprint = created["fingerprint"].as_str().unwrap();
    let set = fixture.site.run_json(
        &[
            &set[..],
            &["--site-key", created["public_key"].as_str().unwrap()],
        ]
        .concat(),
    );
    assert_eq!(set["site_key_fingerprint"], fingerprint);
    let login = "user=app,password=secret:vaulted,database=shop";
    fixture
        .site
        .run(&["resources", "update", "shop", "--postgres", login])
        .assert_success();
    // Only the agent with the key can serve, and it may apply the update after the other one.
    eventually("both members have the config", TIMEOUT, || {
        let status = fixture.site.status();
        let members = status["members"].as_array()?;
        members
            .iter()
            .all(|member| member["revision"] == status["revision"])
            .then_some(())
    });
    (0..4).for_each(|_| assert_eq!(fixture.query("SELECT 1"), "1"));
    let (message, _) = eventually("the agent without a key becomes unhealthy", TIMEOUT, || {
        let problems = fixture.site.resource("shop")["problems"].to_string();
        (problems != "[]").then_some(problems)
    });
    assert!(message.contains("this agent has no site key"), "{message}");

    // A new value applies immediately.
    fixture
        .database
        .sql("ALTER ROLE app PASSWORD 'the-next-one'");
    fs::write(&plain, "the-next-one").unwrap();
    let public = ["--site-key", created["public_key"].as_str().unwrap()];
    let set = [
        "secrets",
        "set",
        "vaulted",
        "--group",
        "site",
        "--from-file",
        file,
        "--for",
        &server,
    ];
    fixture
        .site
        .run(&[&set[..], &public].concat())
        .assert_success();
    assert_eq!(fixture.query("SELECT 1"), "1");

    let listed = fixture
        .site
        .run_list(&["secrets", "list", "--group", "site"]);
    assert_eq!(
        (&listed[0]["name"], &listed[0]["site_key_fingerprint"]),
        (&"vaulted".into(), &fingerprint.into())
    );
    let message = fixture
        .site
        .run(&["config", "get", "--group", "site"])
        .stdout
        + &fixture
            .site
            .run(&["config", "history", "--group", "site"])
            .stdout
        + &fixture.site.run(&["audit", "list"]).stdout;
    assert!(
        !message.contains("the-next-one") && !message.contains("warren-secret-1"),
        "{message}"
    );
    assert!(!contains_text(
        &fixture.site.gateway.dump_writable_memory(),
        "the-next-one"
    ));
    fixture
        .site
        .run(&["secrets", "delete", "vaulted", "--group", "site"])
        .assert_success();
}

/// Each query opens a new connection, like a client without a connection pool.
#[test]
#[ignore = "needs PostgreSQL"]
fn agent_crashes_fail_only_logins_in_flight() {
    const CALLERS: usize = 4;
    let mut fixture = PostgresFixture::new(&[PASSWORD; 3]);
    let until = Instant::now() + Duration::from_secs(8);
    let logins: Vec<_> = (0..CALLERS)
        .map(|_| fixture.psql(&fixture.token, "", "SELECT 1"))
        .collect();
    let callers: Vec<_> = logins
        .into_iter()
        .map(|mut psql| {
            std::thread::spawn(move || {
                let mut succeeded = 0;
                let mut failed = Vec::new();
                while Instant::now() < until || succeeded + failed.len() < 15 {
                    match stdout_or_stderr(&psql.output().unwrap()) {
                        Ok(_) => succeeded += 1,
                        Err(error) => failed.push(error),
                    }
                }
                (succeeded, failed)
            })
        })
        .collect();
    for agent in &mut fixture.site.agents[..2] {
        assert_holds("the load runs", Duration::from_secs(2), || true);
        agent.process.kill();
    }
    let mut succeeded = 0;
    let mut failed = Vec::new();
    for caller in callers {
        let (extra, errors) = caller.join().unwrap();
        succeeded += extra;
        failed.extend(errors);
    }
    println!("{succeeded} queries, {} failed", failed.len());
    assert!(
        succeeded > 50 && failed.len() <= 2 * CALLERS,
        "{succeeded} good, failed: {failed:#?}"
    );
}

#[test]
#[ignore = "needs PostgreSQL"]
fn failed_optional_tls_handshake_names_the_setting() {
    let fixture = PostgresFixture::new(&[PASSWORD]);
    fixture
        .database
        .sql("ALTER SYSTEM SET ssl_max_protocol_version = 'TLSv1.2'");
    fixture
        .database
        .sql("ALTER SYSTEM SET ssl_ciphers = 'ECDHE-ECDSA-AES256-SHA384'");
    fixture.database.sql("SELECT pg_reload_conf()");
    let (error, _) = eventually("the server offers only a CBC cipher", TIMEOUT, || {
        stdout_or_stderr(
            &fixture
                .psql(&fixture.token, "", "SELECT 1")
                .output()
                .unwrap(),
        )
        .err()
    });
    assert!(
        error.contains("TLS handshake with the target failed") && error.contains("`tls=off`"),
        "{error}"
    );
}

#[test]
#[ignore = "needs PostgreSQL"]
fn database_named_like_the_user_is_used_if_it_exists() {
    let fixture = PostgresFixture::new(&[PASSWORD]);
    fixture.database.sql("CREATE DATABASE billing OWNER app");
    let connect = |options| {
        let mut psql = fixture.psql(&fixture.token, options, "SELECT current_database()");
        CliOutput::from(psql.output().unwrap()).assert_success()
    };

    assert_eq!(connect("user=billing dbname=billing").stdout, "billing\n");

    // A client that is given no database sends the same as one that names its user.
    let unnamed = connect("user=etl");
    assert_eq!(unnamed.stdout, "shop\n");
    assert!(
        unnamed.stderr.contains(r#"there is no database "etl""#),
        "{unnamed:?}"
    );

    // It then gets the errors of the default database too.
    fixture
        .database
        .sql("ALTER DATABASE shop CONNECTION LIMIT 0");
    let refused = fixture
        .psql(&fixture.token, "", "SELECT 1")
        .output()
        .unwrap();
    let error = stdout_or_stderr(&refused).unwrap_err();
    assert!(error.contains("too many connections"), "{error}");
}

#[test]
#[ignore = "needs PostgreSQL and PgBouncer"]
fn pooler_decides_whether_a_database_named_like_the_user_exists() {
    let database = Postgres::start(&["listen_addresses=127.0.0.1"]);
    database.sql("CREATE ROLE app LOGIN");
    database.sql("CREATE DATABASE billing_prod");
    let alias = format!(
        "[databases]\nbilling = host=127.0.0.1 port={} dbname=billing_prod",
        database.port()
    );
    let pooler = PgBouncer::start_with(&database, "app", PASSWORD, &alias);
    let (_site, query) = super::keepalives::site_with_pooler(&database, &pooler);

    for (options, expected) in [
        ("user=billing dbname=billing", "billing_prod"),
        ("user=etl", "postgres"),
        // The server has this one, but the pooler does not.
        ("user=billing_prod", "postgres"),
    ] {
        assert_eq!(
            query(options, "SELECT current_database()").unwrap(),
            expected
        );
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn resource_test_fails_where_a_session_would() {
    let fixture = PostgresFixture::new(&[PASSWORD]);
    let test = || fixture.site.run(&["resources", "test", "shop"]);
    test().assert_success();

    fixture
        .database
        .sql("ALTER DATABASE shop CONNECTION LIMIT 0");
    let full = test();
    assert!(
        full.code != 0 && full.stdout.contains("too many connections"),
        "{full:?}"
    );

    fixture.database.sql("DROP DATABASE shop WITH (FORCE)");
    let missing = test();
    assert!(
        missing.code != 0 && missing.stdout.contains("does not exist"),
        "{missing:?}"
    );
}
