//! What real clients show when a session fails: every protocol with every kind of failure, and
//! certificates.

use std::{
    fs,
    net::{SocketAddr, TcpStream},
    process::{Command, Stdio},
    time::Duration,
};

use warren_testkit::{
    MariaDb, Postgres, Site, SqlClient, SqlServer, caller, eventually, mysql_client, poll_until,
    requirements::{Requirement, require},
    servers::http_app,
    target,
};

use crate::resources::http_resources::{create_caller_token, curl};

const TIMEOUT: Duration = Duration::from_secs(20);
const CLIENTS: [&str; 8] = [
    "postgres",
    "mysql",
    "sqlserver",
    "ldap",
    "http",
    "head",
    "tunnel",
    "connect",
];
const ANY_SERVER: [&str; 4] = ["--for", "127.0.0.1:1024-65535", "--min-tls", "require"];

/// A site with one agent, and the messages that were not as expected.
struct ErrorFixture {
    site: Site,
    token: String,
    mismatches: Vec<String>,
}

impl ErrorFixture {
    fn start() -> Self {
        Self::with_agent_config("egress: {allow: ['*'], deny: ['127.0.0.9:1234']}\n")
    }

    fn with_agent_config(text: &str) -> Self {
        let mut site = Site::builder()
            .gateway_config("agent_wait_timeout: 1s\n")
            .start();
        let key = site.site_key();
        let config = site.path("errors.yaml");
        fs::write(&config, text).unwrap();
        site.add_agent(
            "a1",
            &["--site-key", &key, "--config", config.to_str().unwrap()],
        );
        site.wait_for_members(1);
        let token = create_caller_token(&site, "etl", "site/*");
        Self {
            site,
            token,
            mismatches: Vec::new(),
        }
    }

    /// Returns the main error message of `client`, and nothing from other fields.
    fn message(&self, client: &str, resource: &str, address: SocketAddr, token: &str) -> String {
        let ca = self.site.ca_path();
        let port = address.port();
        let login = format!("etl:{token}");
        let url = format!("https://{address}/");
        match client {
            "postgres" => {
                let conninfo =
                    format!("host=127.0.0.1 port={port} user=etl dbname=postgres sslmode=require");
                let output = run(Command::new("psql")
                    .env("PGPASSWORD", token)
                    .args(["-X", &conninfo]));
                output.lines().next().unwrap_or_default().to_owned()
            }
            "mysql" => {
                run(
                    mysql_client(&["--ssl-verify-server-cert", "--host=127.0.0.1", "-uetl"]).args(
                        [
                            format!("--ssl-ca={ca}"),
                            format!("--port={port}"),
                            format!("--password={token}"),
                        ],
                    ),
                )
            }
            "sqlserver" => {
                let client = SqlClient {
                    address,
                    host: "127.0.0.1",
                    ca: &ca,
                    password: token,
                    database: "",
                    integrated_auth: false,
                };
                client.log_in().err().unwrap_or_default()
            }
            "ldap" => run(Command::new("ldapsearch").env("LDAPTLS_CACERT", &ca).args([
                "-x",
                "-H",
                &format!("ldaps://{address}"),
                "-D",
                "cn=etl",
                "-w",
                token,
            ])),
            "http" => curl(&self.site, &["-u", &login, &url])
                .lines()
                .last()
                .unwrap_or_default()
                .to_owned(),
            "folder" | "commands" => {
                let method = if client == "folder" {
                    "-XPROPFIND"
                } else {
                    "-XPOST"
                };
                curl(&self.site, &[method, "-u", &login, &url])
                    .lines()
                    .last()
                    .unwrap_or_default()
                    .to_owned()
            }
            "s3" => {
                let keys = self.site.run_json(&["s3-keys", "--token", token]);
                let keys = ["AccessKeyId", "SecretAccessKey"]
                    .map(|name| keys[name].as_str().unwrap())
                    .join(":");
                let hash = "x-amz-content-sha256: UNSIGNED-PAYLOAD";
                let url = format!("{url}{resource}/a");
                let response = curl(
                    &self.site,
                    &[
                        "--aws-sigv4",
                        "aws:amz:us-east-1:s3",
                        "-H",
                        hash,
                        "-u",
                        &keys,
                        &url,
                    ],
                );
                response
                    .split("Message>")
                    .nth(1)
                    .unwrap_or(&response)
                    .to_owned()
            }
            // Many libraries show only the status line.
            "head" => curl(&self.site, &["--http1.1", "-I", "-u", &login, &url])
                .lines()
                .next()
                .unwrap_or_default()
                .to_owned(),
            "tunnel" => run(self.site.cli().env("WARREN_TOKEN", token).args([
                "connect",
                &format!("site/{resource}"),
                "--stdio",
            ])),
            _ => {
                let proxy = self.site.url();
                let url = format!("http://site.{resource}/");
                let options = [
                    "-sipx",
                    &proxy,
                    "--noproxy",
                    "",
                    "--proxy-cacert",
                    &ca,
                    "-U",
                    &login,
                    &url,
                ];
                run(Command::new("curl").args(options))
                    .lines()
                    .next()
                    .unwrap_or_default()
                    .to_owned()
            }
        }
    }

    /// Checks that `message` has the `expected` parts and a session ID that the logs have too.
    fn check(&mut self, case: &str, message: &str, expected: &[&str], reached_agent: bool) {
        let missing: Vec<_> = expected
            .iter()
            .filter(|part| !message.contains(**part))
            .collect();
        let id = message
            .rsplit_once(", session ")
            .and_then(|(_, rest)| rest.split_once(')'))
            .map_or("?", |(id, _)| id);
        let is_logged = |log: String| {
            [format!("session={id} "), format!("\"session\":\"{id}\"")]
                .iter()
                .any(|field| log.contains(field))
        };
        let is_in_logs = || {
            is_logged(self.site.gateway.log())
                && (!reached_agent || is_logged(self.site.agents[0].process.log()))
        };
        if !missing.is_empty() {
            self.mismatches
                .push(format!("{case}: {missing:?} not in: {message}"));
        } else if poll_until(TIMEOUT, || is_in_logs().then_some(())).is_none() {
            self.mismatches.push(format!(
                "{case}: the session ID is not in the logs: {message}"
            ));
        }
        eprintln!("{case}: {}", message.trim());
    }

    /// Creates a resource for `client` and checks the error that it gets from the agent.
    fn check_resource(
        &mut self,
        client: &str,
        failure: &str,
        target: &str,
        settings: &str,
        expected: &[&str],
    ) -> SocketAddr {
        let name = format!("{client}-{failure}");
        let flag = format!("--{}", if client == "head" { "http" } else { client });
        let options = if matches!(client, "tunnel" | "connect") {
            vec![]
        } else {
            vec![flag.as_str(), settings]
        };
        let address = self.site.create_resource_with(&name, target, &options);
        let message = self.message(client, &name, address, &self.token);
        let resource = format!("resource site/{name},");
        self.check(
            &name,
            &message,
            &[expected, &["Warren agent: ", resource.as_str()]].concat(),
            true,
        );
        address
    }

    fn finish(self) {
        assert!(self.mismatches.is_empty(), "{}", self.mismatches.join("\n"));
    }
}

fn run(command: &mut Command) -> String {
    let output = command.stdin(Stdio::null()).output().unwrap();
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

#[test]
#[ignore = "needs PostgreSQL, MariaDB, ldapsearch and curl"]
fn main_message_has_the_cause_hop_resource_and_session_id() {
    require(&["psql", "ldapsearch", "curl"].map(Requirement::Program));
    let postgres = Postgres::start(&["listen_addresses=127.0.0.1"]);
    postgres.enable_tls("host all all 0.0.0.0/0 scram-sha-256");
    let mariadb = MariaDb::start();
    let sqlserver = SqlServer::start("app", "right");
    let mut fixture = ErrorFixture::start();
    let expiring = fixture.site.run_json(&[
        "callers",
        "create",
        "old",
        "--allow",
        "site/*",
        "--expires",
        "1s",
    ]);
    let other_ca = rcgen::generate_simple_self_signed(["other".to_owned()])
        .unwrap()
        .cert
        .pem();
    let policy = [&ANY_SERVER[..], &["--for", "127.0.0.9:1234"]].concat();
    fixture
        .site
        .set_secret("pw", "wrong", &policy)
        .assert_success();
    fixture
        .site
        .set_secret("ca", &other_ca, &ANY_SERVER[..2])
        .assert_success();

    let closed = target::refusing().to_string();
    let login = "user=app,password=secret:pw";
    let mut resources = Vec::new();
    for client in CLIENTS {
        let settings = if matches!(client, "http" | "head") {
            "tls=off"
        } else {
            login
        };
        let refused = format!("on agent a1: {closed} refused the connection");
        resources.push((
            client,
            fixture.check_resource(client, "refused", &closed, settings, &[&refused]),
        ));
        fixture.check_resource(
            client,
            "denied",
            "127.0.0.9:1234",
            settings,
            &["127.0.0.9:1234", "egress policy"],
        );
    }
    for (client, port) in [
        ("postgres", postgres.port()),
        ("mysql", mariadb.port()),
        ("sqlserver", sqlserver.address().port()),
    ] {
        let target = format!("127.0.0.1:{port}");
        fixture.check_resource(
            client,
            "secret",
            &target,
            "user=app,password=secret:none",
            &["secret `none` not found"],
        );
        let expected = [
            target.as_str(),
            "TLS handshake with the target failed: the server certificate",
            "`tls=ca:SECRET`",
        ];
        fixture.check_resource(
            client,
            "tls",
            &target,
            "user=app,password=secret:pw,tls=ca:ca",
            &expected,
        );
        // This comes last, because it suspends the account for every resource.
        fixture.check_resource(
            client,
            "password",
            &target,
            login,
            &[&target, "rejected the login for user `app`"],
        );
    }
    let plain = http_app::mirror().to_string();
    let ssh = target::greeter("SSH-2.0-server\r\n").to_string();
    fixture.check_resource(
        "mysql",
        "ssh",
        &ssh,
        login,
        &["check the resource's type and target port"],
    );
    fixture.check_resource(
        "http",
        "secret",
        &plain,
        "bearer=secret:none",
        &["secret `none` not found"],
    );
    fixture.check_resource(
        "http",
        "policy",
        &plain,
        "bearer=secret:pw",
        &["secret `pw` is not allowed"],
    );

    for (client, flag) in [
        ("folder", "--folder"),
        ("s3", "--folder"),
        ("commands", "--commands"),
    ] {
        let name = format!("{client}-missing");
        let create = [
            "resources",
            "create",
            &name,
            "--group",
            "site",
            "--listen",
            "127.0.0.1:0",
            flag,
            "nope",
        ];
        let address = fixture.site.run_json(&create)["listen"]
            .as_str()
            .unwrap()
            .parse()
            .unwrap();
        let message = fixture.message(client, &name, address, &fixture.token);
        fixture.check(
            &name,
            &message,
            &["on agent a1", "`nope`", &format!("resource site/{name},")],
            true,
        );
    }

    fixture.site.agents[0].process.kill();
    eventually("the agent is gone", TIMEOUT, || {
        (fixture.site.member_status(&fixture.site.agents[0].id) == "no_response").then_some(())
    });
    for (client, address) in resources {
        let name = format!("{client}-refused");
        let message = fixture.message(client, &name, address, &fixture.token);
        fixture.check(
            &format!("{client}-no-agent"),
            &message,
            &["Warren gateway: no_agent_available", &name],
            false,
        );
        let message = fixture.message(client, &name, address, expiring["token"].as_str().unwrap());
        fixture.check(
            &format!("{client}-expired"),
            &message,
            &["`old` has expired", "gateway: token_expired"],
            false,
        );
        let message = fixture.message(client, &name, address, "wrn_wrong");
        if !message.contains("invalid token (Warren gateway: invalid_token)") {
            fixture
                .mismatches
                .push(format!("{client}-invalid: {message}"));
        }
    }
    fixture.finish();
}

#[test]
#[ignore = "needs psql, mariadb, ldapsearch and curl"]
fn dns_failures_timeouts_and_limits_are_named() {
    require(&["psql", "mariadb", "ldapsearch", "curl"].map(Requirement::Program));
    let mut fixture =
        ErrorFixture::with_agent_config("dial_timeout: 200ms\nlimits: {sessions: 4}\n");
    let unknown = "db.invalid:1235";
    let silent = target::black_hole().to_string();
    fixture
        .site
        .set_secret(
            "pw",
            "any",
            &[&ANY_SERVER[..], &["--for", unknown]].concat(),
        )
        .assert_success();
    let mut resources = Vec::new();
    for client in CLIENTS {
        let settings = if matches!(client, "http" | "head") {
            "tls=off"
        } else {
            "user=app,password=secret:pw"
        };
        fixture.check_resource(
            client,
            "dns",
            unknown,
            settings,
            &["failed to resolve `db.invalid`", "dns_failed"],
        );
        let status = if matches!(client, "head" | "connect") {
            "504 Gateway Timeout"
        } else {
            ""
        };
        let expected = [silent.as_str(), "timed out after", "agent: timeout", status];
        resources.push((
            client,
            fixture.check_resource(client, "timeout", &silent, settings, &expected),
        ));
    }
    let echo = fixture.site.create_resource("echo", target::echo());
    let _open =
        [(); 4].map(|()| eventually("a session opens", TIMEOUT, || caller::open_echo(echo).ok()));
    for (client, address) in resources {
        let name = format!("{client}-timeout");
        let message = fixture.message(client, &name, address, &fixture.token);
        fixture.check(
            &format!("{client}-limit"),
            &message,
            &["session limit", "agent: busy", &name],
            true,
        );
    }
    fixture.finish();
}

/// An `openssl s_server` process, which is killed on drop.
struct OpensslServer(std::process::Child);

impl Drop for OpensslServer {
    fn drop(&mut self) {
        drop((self.0.kill(), self.0.wait()));
    }
}

#[test]
#[ignore = "needs openssl and curl"]
fn openssl_certificates_work_as_ca_and_faults_are_named() {
    require(&["openssl", "curl"].map(Requirement::Program));
    let mut fixture = ErrorFixture::start();
    let dir = tempfile::tempdir().unwrap();
    let openssl = |args: &str| {
        let mut command = Command::new("openssl");
        command
            .current_dir(dir.path())
            .args(args.split(' '))
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        command
    };
    for args in [
        "genpkey -algorithm RSA -out key",
        "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out ca-key",
        "req -x509 -key key -subj /CN=x -addext subjectAltName=DNS:erp.corp -out ca-true",
        "req -x509 -key key -subj /CN=erp.corp -out no-san",
        "req -x509 -key ca-key -subj /CN=corp-ca -out corp-ca",
        "req -new -key key -subj /CN=erp.corp -out csr",
        // Before version 3.2, OpenSSL creates X.509 v1 certificates this way.
        "x509 -req -in csr -signkey key -out v1",
        "x509 -req -in csr -CA corp-ca -CAkey ca-key -set_serial 1 -out issued-v1",
    ] {
        assert!(openssl(args).status().unwrap().success(), "{args}");
    }
    for name in ["ca-true", "no-san", "v1", "corp-ca"] {
        let policy = [ANY_SERVER[0], ANY_SERVER[1], "--virtual-host", "erp.corp"];
        fixture
            .site
            .set_secret(
                name,
                &fs::read_to_string(dir.path().join(name)).unwrap(),
                &policy,
            )
            .assert_success();
    }
    let serve = |options: &str| {
        let address = warren_testkit::ports::reserve();
        let server = OpensslServer(
            openssl(&format!(
                "s_server -www -accept {address} -key key {options}"
            ))
            .spawn()
            .unwrap(),
        );
        eventually("the server listens", TIMEOUT, || {
            TcpStream::connect(address).ok()
        });
        (server, address.to_string())
    };
    for (certificate, ca) in [
        ("ca-true", "ca-true"),
        ("no-san", "no-san"),
        ("v1", "v1"),
        ("issued-v1", "corp-ca"),
    ] {
        let (_server, target) = serve(&format!("-cert {certificate}"));
        let settings = format!("tls=ca:{ca},host=erp.corp");
        let address =
            fixture
                .site
                .create_resource_with(certificate, &target, &["--http", &settings]);
        let response = curl(&fixture.site, &[&format!("https://{address}/")]);
        if !response.contains("s_server") {
            fixture
                .mismatches
                .push(format!("{certificate} is not accepted: {response}"));
        }
        let expected = ["does not match the hostname `127.0.0.1` (it is valid for erp.corp)"];
        fixture.check_resource(
            "http",
            &format!("{certificate}-name"),
            &target,
            &format!("tls=ca:{ca}"),
            &expected,
        );
    }
    let (_server, target) = serve("-cert no-san");
    fixture.check_resource(
        "http",
        "untrusted",
        &target,
        "tls=ca:corp-ca",
        &["self-signed and not trusted (CN=erp.corp)"],
    );
    let (_server, target) = serve("-cert no-san -tls1_1 -cipher DEFAULT@SECLEVEL=0");
    fixture.check_resource(
        "http",
        "old",
        &target,
        "tls=ca:no-san",
        &["no acceptable TLS protocol version"],
    );
    let plain = target::greeter("HTTP/1.1 400 Bad Request\r\n\r\n").to_string();
    fixture.check_resource(
        "http",
        "plain",
        &plain,
        "tls=ca:no-san",
        &["port", "the resource's `tls` setting"],
    );
    fixture.finish();
}
