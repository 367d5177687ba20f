//! Site passwords that are wrong, or that change while callers log in.
//!
//! `differential::databases`, `ldap` and `vault` rotate the passwords of the other protocols and
//! sources.

use std::{
    fs,
    io::{self, BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    process::Command,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use warren_protocols::ntlm::{self, NtlmLogin};
use warren_testkit::{PgBouncer, Postgres, Site, SqlClient, SqlServer, eventually, target};

use crate::{
    databases::postgres::stdout_or_stderr,
    resources::http_resources::{create_caller_token, curl},
};

const TIMEOUT: Duration = Duration::from_secs(20);
const SERVERS: &str = "127.0.0.1:1024-65535";
const CONCURRENT_CALLERS: usize = 6;

/// Starts one agent. Each secret is a name, `file:` or `exec:cat `, and more settings. Its value is
/// in the site's file of the same name, and starts as `first`.
fn start_site(secrets: &[(&str, &str, &str)]) -> Site {
    let mut site = Site::builder().start();
    let mut config = "health_check: {interval: 1h}\nsecrets:\n".to_owned();
    for (name, source, settings) in secrets {
        let path = site.path(name);
        fs::write(&path, "first").unwrap();
        config += &format!(
            "  {name}: {{source: '{source}{}', for: '{SERVERS}', min_tls: none{settings}}}\n",
            path.display()
        );
    }
    let file = site.path("agent.yaml");
    let key = site.site_key();
    fs::write(&file, config).unwrap();
    site.add_agent(
        "agent",
        &["--config", file.to_str().unwrap(), "--site-key", &key],
    );
    site.wait_for_members(1);
    site
}

#[test]
#[ignore = "needs PostgreSQL and PgBouncer"]
fn wrong_password_behind_pgbouncer_is_reported_and_not_repeated() {
    let database = Postgres::start(&["listen_addresses=127.0.0.1"]);
    database.sql("CREATE ROLE app LOGIN");
    let pooler = PgBouncer::start(&database, "app", "second");
    let site = start_site(&[("pooled", "file:", "")]);
    let login = "user=app,password=secret:pooled,database=postgres";
    let port = site
        .create_resource_with("shop", pooler.address(), &["--postgres", login])
        .port();
    let token = create_caller_token(&site, "etl", "site/shop");
    let query = |name: &str| {
        let mut psql = Command::new(database.tool_path("psql"));
        psql.env("PGPASSWORD", &token)
            .args(["-X", "-At", "-c", "SELECT 1"]);
        psql.arg(format!(
            "host=127.0.0.1 port={port} user=etl sslmode=require dbname='{name}'"
        ));
        stdout_or_stderr(&psql.output().unwrap())
    };
    let errors: Vec<_> = (0..10).map(|_| query("postgres").unwrap_err()).collect();
    let probe = site.run(&["resources", "test", "shop"]).try_list().unwrap();
    let failed_logins = || {
        pooler
            .log()
            .matches("pooler error: SASL authentication failed")
            .count()
    };
    assert_eq!(
        (probe[0]["result"].as_str(), failed_logins()),
        // A password that has never worked gets two attempts, and the test makes another.
        (Some("login_failed"), 3),
        "{errors:?}"
    );
    assert!(
        errors
            .iter()
            .all(|error| error.contains("rejected the login for user `app`")),
        "{errors:?}"
    );

    fs::write(site.path("pooled"), "second").unwrap();
    assert_eq!(query("postgres").unwrap(), "1");
    // A caller cannot make the agent believe that the password is wrong.
    assert!(
        query("SASL authentication failed")
            .unwrap_err()
            .contains("no such database")
    );
    fs::write(site.path("pooled"), "third").unwrap();
    (0..2).for_each(|_| {
        assert_eq!(
            query("postgres").unwrap(),
            "1",
            "the previous password still works"
        )
    });
    assert_eq!(failed_logins(), 4);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn database_with_its_own_authentication_does_not_lock_out_other_callers() {
    let database = Postgres::start(&["listen_addresses=127.0.0.1"]);
    database.sql("CREATE ROLE app LOGIN PASSWORD 'first'");
    let directory = format!(
        "ldapserver=127.0.0.1 ldapport={} ldapprefix=cn=",
        target::refusing().port()
    );
    database.enable_tls(&format!(
        "host hr all all ldap {directory}\nhost all all all scram-sha-256"
    ));
    let site = start_site(&[("pw", "file:", "")]);
    let login = "user=app,password=secret:pw,database=postgres";
    let target = format!("127.0.0.1:{}", database.port());
    let port = site
        .create_resource_with("shop", target, &["--postgres", login])
        .port();
    let token = create_caller_token(&site, "etl", "site/shop");
    let query = |name: &str| {
        let mut psql = Command::new(database.tool_path("psql"));
        psql.env("PGPASSWORD", &token)
            .args(["-X", "-At", "-c", "SELECT 1"]);
        psql.arg(format!(
            "host=127.0.0.1 port={port} user=etl sslmode=require dbname={name}"
        ));
        stdout_or_stderr(&psql.output().unwrap())
    };
    // The others' successes do not give that database more than its three attempts.
    assert_eq!(query("postgres").unwrap(), "1");
    for _ in 0..4 {
        let error = query("hr").unwrap_err();
        assert!(
            error.contains("rejected the login for user `app`"),
            "{error}"
        );
        assert_eq!(
            [query("postgres").unwrap(), query("template1").unwrap()],
            ["1", "1"]
        );
    }
    assert_eq!(
        database.log().matches("LDAP authentication failed").count(),
        3,
        "{}",
        database.log()
    );
}

#[test]
fn login_health_check_starts_with_a_proxy_header() {
    let site = start_site(&[("pw", "file:", "")]);
    let received = Arc::new(Mutex::new(Vec::new()));
    let options = [
        "--postgres",
        "user=app,password=secret:pw",
        "--proxy-protocol",
    ];
    site.create_resource_with("shop", target::recorder(received.clone()), &options);
    let (header, _) = eventually("the target is checked", TIMEOUT, || {
        received.lock().unwrap().first_chunk::<16>().copied()
    });
    assert_eq!(&header, b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0");
}

#[test]
fn sql_server_password_rotates_in_either_order_from_every_source() {
    let mut site = start_site(&[("file", "file:", ""), ("exec", "exec:cat ", "")]);
    let token = create_caller_token(&site, "etl", "site/*");
    let ca = site.ca_path();
    for source in ["file", "exec", "sealed"] {
        let set_secret = |value: &str| {
            if source != "sealed" {
                return fs::write(site.path(source), value).unwrap();
            }
            let set = || {
                (site
                    .set_secret(source, value, &["--for", SERVERS, "--min-tls", "none"])
                    .code
                    == 0)
                    .then_some(())
            };
            eventually("the secret is stored", TIMEOUT, set);
        };
        set_secret("first");
        let server = SqlServer::start("app", "first");
        let login = format!("user=app,password=secret:{source},database=shop");
        let address = site.create_resource_with(source, server.address(), &["--sqlserver", &login]);
        let client = SqlClient {
            address,
            host: "localhost",
            ca: &ca,
            password: &token,
            database: "",
            integrated_auth: false,
        };
        let all_log_in = |step: &str| {
            thread::scope(|scope| {
                for _ in 0..CONCURRENT_CALLERS {
                    scope.spawn(|| {
                        assert_eq!(
                            client.query("SELECT 'x'"),
                            Ok(vec!["x".to_owned()]),
                            "{source}: {step}"
                        )
                    });
                }
            });
        };
        all_log_in("at first");
        set_secret("second");
        all_log_in("the secret has changed");
        server.set_password("second");
        // The command's cached output is still the accepted password, so nothing tells logins to
        // take turns.
        if source == "exec" {
            client.query("SELECT 'x'").unwrap();
        }
        all_log_in("the server has followed");

        server.set_password("third");
        for _ in 0..3 {
            let error = client.query("SELECT 'x'").unwrap_err();
            assert!(
                error.contains("rejected the login for user `app`"),
                "{source}: {error}"
            );
        }
        set_secret("third");
        eventually("the secret has followed", TIMEOUT, || {
            client.query("SELECT 'x'").ok()
        });
        let results: Vec<_> = server.logins().iter().map(|login| login.accepted).collect();
        assert!(
            !results.windows(4).any(|run| run == [false; 4]),
            "{source}: no lockout: {results:?}"
        );
    }
    let process = &mut site.agents[0].process;
    assert!(
        process
            .log()
            .contains("new secret rejected, using its previous value")
    );
    let metrics = warren_testkit::http::metrics(process.address("metrics"));
    assert!(
        metrics.contains("warren_agent_previous_secret_uses_total{secret=\"file\"}"),
        "{metrics}"
    );
}

/// An application that echoes request bodies, and an OAuth token endpoint at `/token`.
#[derive(Default)]
pub(super) struct GuardedApplication {
    password: Mutex<&'static str>,
    rejections: AtomicUsize,
}

impl GuardedApplication {
    pub(super) fn start() -> (Arc<Self>, SocketAddr) {
        let application = Arc::new(Self::default());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        application.set_password("first");
        let serving = application.clone();
        let address = listener.local_addr().unwrap();
        thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                let serving = serving.clone();
                thread::spawn(move || serving.serve(&socket));
            }
        });
        (application, address)
    }

    pub(super) fn rejections(&self) -> usize {
        self.rejections.load(SeqCst)
    }

    pub(super) fn set_password(&self, password: &'static str) {
        *self.password.lock().unwrap() = password;
    }

    fn serve(&self, mut socket: &TcpStream) -> io::Result<()> {
        let mut reader = BufReader::new(socket);
        loop {
            let head: Vec<_> = reader
                .by_ref()
                .lines()
                .map_while(Result::ok)
                .take_while(|line| !line.is_empty())
                .collect();
            let Some(request_line) = head.first() else {
                return Ok(());
            };
            let header = |wanted: &str| {
                let mut fields = head.iter().filter_map(|line| line.split_once(": "));
                fields
                    .find(|(name, _)| name.eq_ignore_ascii_case(wanted))
                    .map(|(_, value)| value)
            };
            let mut body = String::new();
            let length = header("content-length").map_or(0, |length| length.parse().unwrap());
            reader.by_ref().take(length).read_to_string(&mut body)?;
            let credential = header("authorization").unwrap_or_default();
            let challenge = [&b"NTLMSSP\0\x02\0\0\0"[..], &[0; 44]].concat();
            let (status, body) = if request_line.starts_with("HEAD /soap") {
                ("200 OK".to_owned(), "")
            } else if credential.is_empty() && request_line.contains("/soap") {
                ("401 No\r\nWWW-Authenticate: NTLM".to_owned(), "log in")
            } else if credential.is_empty() {
                ("401 No\r\nWWW-Authenticate: Basic".to_owned(), "")
            } else if credential.starts_with("NTLM TlRMTVNTUAAB") {
                (
                    format!(
                        "401 No\r\nWWW-Authenticate: NTLM {}",
                        BASE64_STANDARD.encode(challenge)
                    ),
                    "",
                )
            } else if !self.accepts(credential, &challenge)
                || request_line.contains("/forbidden")
                || body == "forbidden"
            {
                self.rejections.fetch_add(1, SeqCst);
                (
                    "401 No\r\nWWW-Authenticate: Basic realm=\"erp\"".to_owned(),
                    r#"{"error":"invalid_client"}"#,
                )
            } else if request_line.contains("/token") {
                (
                    "200 OK".to_owned(),
                    r#"{"access_token":"granted","expires_in":0}"#,
                )
            } else {
                ("200 OK".to_owned(), &*body)
            };
            socket.write_all(
                format!(
                    "HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}",
                    body.len()
                )
                .as_bytes(),
            )?;
        }
    }

    fn accepts(&self, credential: &str, challenge: &[u8]) -> bool {
        let password = *self.password.lock().unwrap();
        match credential.split_once(' ') {
            Some(("Bearer", token)) => token == password || token == "granted",
            Some(("Basic", login)) => login == BASE64_STANDARD.encode(format!("app:{password}")),
            Some(("NTLM", message)) => {
                // The time and the client's nonce follow the proof in the NTLMv2 response (MS-NLMP
                // 2.2.2.7).
                let message = BASE64_STANDARD.decode(message).unwrap();
                let response =
                    &message[usize::from(u16::from_le_bytes([message[24], message[25]]))..];
                let time = response[24..32].try_into().unwrap();
                let nonce = response[32..40].try_into().unwrap();
                let login = NtlmLogin {
                    user: "app",
                    password: password.as_bytes(),
                    host: "127.0.0.1",
                    channel_binding: None,
                };
                ntlm::authenticate_message(login, challenge, nonce, u64::from_le_bytes(time))
                    .unwrap()
                    == message
            }
            _ => false,
        }
    }
}

#[test]
#[ignore = "needs curl"]
fn http_credentials_rotate_in_either_order() {
    let (application, target) = GuardedApplication::start();
    let token_url = format!(", token_url: 'http://{target}/token'");
    let site = start_site(&[
        ("basic", "file:", ""),
        ("ntlm", "file:", ""),
        ("bearer", "file:", ""),
        ("typo", "file:", ""),
        ("exec", "exec:cat ", ""),
        ("oauth", "file:", &token_url),
    ]);
    let authorization = format!(
        "Authorization: Bearer {}",
        create_caller_token(&site, "etl", "site/*")
    );
    let mut problems = Vec::new();
    for (name, settings) in [
        ("basic", "user=app,password=secret:basic"),
        ("ntlm", "user=app,password=secret:ntlm,ntlm=on"),
        ("bearer", "bearer=secret:bearer"),
        ("exec", "bearer=secret:exec"),
        (
            "oauth",
            &*format!("token_url=http://{target}/token,client_id=app,client_secret=secret:oauth"),
        ),
    ] {
        application.set_password("first");
        let url = format!(
            "https://{}/orders",
            site.create_resource_with(name, target, &["--http", settings])
        );
        let post = || curl(&site, &["-H", &authorization, "-d", "an order", &url]);
        let mut expect_success = |step: &str| {
            let failures = (0..2)
                .map(|_| post())
                .filter(|response| !response.ends_with("\r\n\r\nan order"));
            problems.extend(failures.map(|response| format!("{name}: {step}: {response}")));
        };
        expect_success("at first");
        // This path needs a login for `POST`, but not for `HEAD`.
        let soap = url.replace("orders", "soap");
        let response = curl(&site, &["-H", &authorization, "-d", "a call", &soap]);
        assert!(response.ends_with("\r\n\r\na call"), "{name}: {response}");
        if name == "basic" {
            // One forbidden URL does not suspend a password that works.
            let forbidden = url.replace("orders", "forbidden");
            let responses = curl(&site, &["-H", &authorization, &forbidden, &forbidden]);
            assert_eq!(
                responses.matches("invalid_client").count(),
                2,
                "{responses}"
            );
            expect_success("after a forbidden URL");
        }
        fs::write(site.path(name), "second").unwrap();
        expect_success("the secret has changed");
        application.set_password("second");
        expect_success("the server has followed");
        if name == "exec" {
            // The command runs at most once a second.
            continue;
        }

        application.set_password("third");
        let before = application.rejections();
        (0..6).for_each(|_| drop(post()));
        let rejections = application.rejections() - before;
        fs::write(site.path(name), "third").unwrap();
        expect_success("the secret has followed");
        if name != "bearer" && rejections > 4 {
            problems.push(format!(
                "{name}: {rejections} failed logins could lock the account"
            ));
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));

    // This password has never worked.
    let address = site.create_resource_with(
        "typo",
        target,
        &["--http", "user=app,password=secret:typo,ntlm=on"],
    );
    let before = application.rejections();
    curl(
        &site,
        &["-H", &authorization, &format!("https://{address}/[1-9]")],
    );
    assert_eq!(application.rejections() - before, 2);

    let address = site.create_resource_with("own", target, &["--http", "on"]);
    let url = format!("http://{address}/");
    let response = curl(&site, &["-H", "Authorization: NTLM TlRMTVNTUAAB", &url]);
    assert!(response.contains("ntlm_not_supported"), "{response}");
}
