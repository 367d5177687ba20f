//! A running `warren connect` while its token changes, and the destinations that its proxy accepts.

use std::{
    fs,
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    path::PathBuf,
    process::Command,
    time::Duration,
};

use rustix::process::Signal;
use serde_json::Value;
use warren_testkit::{
    GROUP, LaunchEnv, Postgres, Process, Relay, Site, assert_holds, caller, eventually,
    faults::relay::CloseMode,
    http, ports,
    requirements::{Requirement, require},
    servers::{
        http_app,
        load_balancer::{LoadBalancer, Program},
    },
    target,
    tls::AgentCredentials,
};

use crate::{
    databases::postgres::{PASSWORD, PostgresFixture},
    lifecycle::drain::site_with_peer_gateway,
};

const TIMEOUT: Duration = Duration::from_secs(20);

/// `warren connect` as a background job, with a proxy and a token file.
pub(crate) struct ConnectJob {
    process: Process,
    ready: Value,
    token_file: PathBuf,
}

impl ConnectJob {
    /// Forwards `resources`, which are names within the site's group, through the gateway at `url`.
    pub(crate) fn start(site: &Site, url: &str, token: &str, resources: &[&str]) -> Self {
        let name = format!("connect-{}", rand::random::<u32>());
        let token_file = site.path(&format!("{name}.token"));
        fs::write(&token_file, token).unwrap();
        let ca = site.ca_path();
        let source = format!("@{}", token_file.display());
        let args = [
            "connect", "--api", url, "--ca", &ca, "--token", &source, "--proxy", "0",
        ];
        let mut args = args.map(str::to_owned).to_vec();
        for name in resources {
            args.extend([format!("{GROUP}/{name}"), "--listen=0".to_owned()]);
        }
        let mut process = Process::start(
            "connect",
            &site.path(&name),
            &args,
            &LaunchEnv::background_job(),
        );
        let ready = process.wait_ready();
        Self {
            process,
            ready,
            token_file,
        }
    }

    pub(crate) fn port(&self, index: usize) -> SocketAddr {
        self.ready["endpoints"][index]["listen"]
            .as_str()
            .unwrap()
            .parse()
            .unwrap()
    }

    fn proxy(&self) -> SocketAddr {
        self.ready["proxy"].as_str().unwrap().parse().unwrap()
    }

    fn write_token(&self, token: &str) {
        fs::write(&self.token_file, token).unwrap();
    }

    fn wait_for_log(&self, text: &str, count: usize) {
        let is_logged = || (self.process.log().matches(text).count() >= count).then_some(());
        eventually(
            &format!(
                "`{text}` is printed {count} times after:\n{}",
                self.process.log()
            ),
            TIMEOUT,
            is_logged,
        );
    }
}

/// Runs `warren callers ARGS` and returns the new token.
fn issue_token(site: &Site, args: &[&str]) -> String {
    site.run_json(&[&["callers"], args].concat())["token"]
        .as_str()
        .unwrap()
        .to_owned()
}

/// Reads up to and including the next empty line.
fn read_head(socket: &mut TcpStream) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        socket.read_exact(&mut byte).unwrap();
        head.extend(byte);
    }
    String::from_utf8(head).unwrap()
}

/// Sends a request on a kept-alive connection, and returns it in lowercase as the application
/// received it.
fn mirrored_request(socket: &mut TcpStream) -> String {
    socket
        .write_all(b"GET / HTTP/1.1\r\nhost: localhost\r\n\r\n")
        .unwrap();
    let response = read_head(socket);
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    read_head(socket).to_ascii_lowercase()
}

#[test]
fn connect_switches_tokens_without_closing_connections() {
    let site = Site::with_agents(1);
    site.create_resource("echo", target::echo());
    site.create_resource("other", target::echo());
    site.create_resource_with("web", http_app::mirror(), &["--http", "on"]);
    let relay = Relay::start(site.listen_addr());
    let old = issue_token(&site, &["create", "old", "--allow", "site/*"]);
    let job = ConnectJob::start(&site, &relay.url(), &old, &["echo", "other", "web"]);
    let [mut echo, mut other] = [0, 1].map(|index| caller::open_echo(job.port(index)).unwrap().0);
    let mut web = caller::connect(job.port(2)).unwrap();
    assert!(mirrored_request(&mut web).contains("warren-caller: old"));
    // The terminal's signals are meant for the foreground job.
    for signal in [Signal::INT, Signal::QUIT, Signal::HUP] {
        job.process.signal(signal);
    }

    job.write_token("wrn_mistyped");
    job.wait_for_log("keeping the old one", 1);
    job.write_token(&issue_token(
        &site,
        &[
            "create",
            "new",
            "--allow",
            "site/echo",
            "--allow",
            "site/web",
        ],
    ));
    job.wait_for_log("Switched to the new token", 1);
    // The new token does not allow `other`, so that session lasts exactly as long as the old token.
    let (status, denial) = http::get(job.port(1), "/").unwrap();
    assert!(
        status == 403 && denial.contains("`new` is not allowed"),
        "{status} {denial}"
    );
    caller::round_trip(&mut other, b"the old token is valid").unwrap();
    site.run(&["callers", "delete", "old"]).assert_success();
    caller::wait_for_close(&mut other, TIMEOUT).unwrap();
    caller::round_trip(&mut echo, b"the old token is gone").unwrap();
    assert!(mirrored_request(&mut web).contains("warren-caller: new"));

    relay.cut(CloseMode::Reset);
    caller::round_trip(&mut echo, b"resumed with the new token").unwrap();

    // With `rotate new > FILE`, the shell truncates the file first.
    job.write_token("");
    job.write_token(&issue_token(&site, &["rotate", "new"]));
    assert_holds(
        "connections outlive the rotation's grace period",
        Duration::from_millis(3_500),
        || {
            caller::round_trip(&mut echo, b"rotated").is_ok()
                && mirrored_request(&mut web).starts_with("get /")
        },
    );

    site.run(&["callers", "delete", "new"]).assert_success();
    caller::wait_for_close(&mut echo, TIMEOUT).unwrap();
    caller::wait_for_close(&mut web, TIMEOUT).unwrap();
    assert!(!job.process.log().contains(&old) && !site.gateway.log().contains("wrn_mistyped"));
}

#[test]
#[ignore = "needs psql, mariadb, tsql, ldapsearch and curl"]
fn connect_tells_clients_why_and_recovers_with_a_new_token() {
    require(&["psql", "mariadb", "tsql", "ldapsearch", "curl"].map(Requirement::Program));
    let site = Site::with_agents(1);
    site.create_resource("tcp", target::echo());
    site.create_resource_with("http", http_app::mirror(), &["--http", "on"]);
    for protocol in ["postgres", "mysql", "sqlserver", "ldap"] {
        let flag = format!("--{protocol}=user=app,password=secret:unused");
        site.create_resource_with(protocol, target::refusing(), &[&flag]);
    }
    let create = |name: &str, lifetime: &str| {
        issue_token(
            &site,
            &["create", name, "--allow", "site/*", "--expires", lifetime],
        )
    };
    site.create_resource("down", target::refusing());
    let resources = [
        "tcp",
        "http",
        "postgres",
        "mysql",
        "sqlserver",
        "ldap",
        "down",
    ];
    let job = ConnectJob::start(&site, &site.url(), &create("first", "1h"), &resources);
    let (status, error) = http::get(job.port(6), "/").unwrap();
    assert!(
        status == 503 && error.contains("resource site/down,"),
        "{status} {error}"
    );
    job.write_token(&create("brief", "1s"));
    site.run(&["callers", "delete", "first"]).assert_success();
    let expired = "the token for `brief` has expired";
    job.wait_for_log(&format!("rejected the tunnel's token: {expired}"), 1);

    let psql = "psql -X -w -h 127.0.0.1 -p $PORT -U app -c 'SELECT 1'";
    let curl = "curl -q -sSi --noproxy '' http://127.0.0.1:$PORT/ --proxy ''";
    let tsql = "TDSVER=7.4 tsql -H 127.0.0.1 -p $PORT -U app -P any";
    let ldapsearch = "ldapsearch -x -H ldap://127.0.0.1:$PORT -b dc=corp";
    let proxied = "curl -q -sSi --noproxy '' http://site.http/ --proxy";
    let cases: [(SocketAddr, &str, &str); 13] = [
        (job.port(1), curl, expired),
        (job.port(2), psql, expired),
        (
            job.port(3),
            "mariadb --no-defaults --skip-ssl -h 127.0.0.1 -P $PORT -e 'SELECT 1'",
            expired,
        ),
        (job.port(4), tsql, expired),
        (job.port(5), ldapsearch, expired),
        // The protocol of a TCP resource is recognized from the request.
        (job.port(0), curl, expired),
        (job.port(0), psql, expired),
        (job.port(0), &format!("PGSSLMODE=require {psql}"), expired),
        (job.port(0), tsql, expired),
        (job.port(0), ldapsearch, expired),
        (
            job.proxy(),
            &format!("{proxied} http://127.0.0.1:$PORT"),
            expired,
        ),
        (
            job.proxy(),
            &format!("{proxied} http://127.0.0.1:$PORT --proxytunnel"),
            expired,
        ),
        (
            job.proxy(),
            &format!("{proxied} socks5h://127.0.0.1:$PORT"),
            "(2)",
        ),
    ];
    let mut mismatches = Vec::new();
    for (address, client, expected) in cases {
        let mut shell = Command::new("sh");
        shell
            .args(["-c", &format!("{client} 2>&1")])
            .env("PORT", address.port().to_string());
        let output = String::from_utf8_lossy(&shell.output().unwrap().stdout).into_owned();
        if !output.contains(expected) {
            mismatches.push(format!("{client} at {address}: {output}"));
        }
    }
    assert!(mismatches.is_empty(), "{mismatches:#?}\n{}", job.ready);
    caller::expect_reset(caller::connect(job.port(0)).unwrap(), TIMEOUT);

    // A client that starts right after the file is written must not see the old error.
    job.write_token(&create("next", "1h"));
    caller::open_echo(job.port(0)).unwrap();
}

#[test]
fn proxy_matches_resolved_addresses_and_unsupported_targets_are_explained() {
    let site = Site::with_agents(1);
    let [checked, unchecked, forbidden] = [(); 3].map(|()| target::echo().port());
    site.create_resource("forbidden", format!("localhost:{forbidden}"));
    site.create_resource("checked", format!("localhost:{checked}"));
    site.create_resource_with(
        "unchecked",
        format!("localhost:{unchecked}"),
        &["--health-check", "off"],
    );
    let token = issue_token(
        &site,
        &[
            "create",
            "etl",
            "--allow",
            "site/checked",
            "--allow",
            "site/unchecked",
        ],
    );
    let job = ConnectJob::start(&site, &site.url(), &token, &[]);
    let connect = |host: &str, port: u16| {
        let mut socket = caller::connect(job.proxy()).unwrap();
        write!(socket, "CONNECT {host}:{port} HTTP/1.1\r\n\r\n").unwrap();
        match read_head(&mut socket).starts_with("HTTP/1.1 200") {
            true => {
                caller::round_trip(&mut socket, b"by address").map_err(|error| error.to_string())
            }
            false => Err(std::io::read_to_string(socket).unwrap()),
        }
    };
    for port in [checked, unchecked] {
        eventually("the target is reachable by its address", TIMEOUT, || {
            connect("127.0.0.1", port).ok()
        });
    }
    connect("[::ffff:127.0.0.1]", checked).unwrap();
    let denied = connect("127.0.0.1", forbidden).unwrap_err();
    assert!(
        denied.contains("not allowed") && !denied.contains("forbidden"),
        "{denied}"
    );
    let unknown = connect("127.0.0.2", unchecked).unwrap_err();
    assert!(unknown.contains("include site/unchecked"), "{unknown}");

    for (target, code, expected) in [
        ("udp://127.0.0.1:161", 2, "UDP is not supported"),
        ("127.0.0.1:161/udp", 2, "UDP is not supported"),
        (
            r"db.corp\SQLEXPRESS",
            2,
            "clear TCP Dynamic Ports, set TCP Port and restart the instance",
        ),
        ("127.0.0.1:161", 0, "SNMP over UDP"),
    ] {
        let create = [
            "resources",
            "create",
            "new",
            "--group",
            GROUP,
            "--listen",
            "127.0.0.1:0",
            "--target",
        ];
        let output = site.run(&[&create[..], &[target]].concat());
        assert!(
            output.code == code && output.stderr.contains(expected),
            "{target}: {output:?}"
        );
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn main_port_accepts_direct_tls_without_a_host_name() {
    let fixture = PostgresFixture::new(&[PASSWORD]);
    // Older versions of psql cannot use direct TLS. The credentials only supply the gateway's CA.
    let credentials = AgentCredentials::load(&fixture.site.agents[0].data_dir());
    let message = |tag: &str, body: &str| {
        let length = u32::try_from(body.len() + 4).unwrap().to_be_bytes();
        [tag.as_bytes(), &length, body.as_bytes()].concat()
    };
    for (name, expected) in [
        ("127.0.0.1", "shop/app"),
        ("nothing--site.db.example.com", "no resource matches"),
    ] {
        let mut stream = credentials
            .connect(fixture.site.listen_addr(), name, "postgresql")
            .unwrap();
        assert_eq!(stream.conn.alpn_protocol(), Some(&b"postgresql"[..]));
        stream
            .write_all(&message("", "\0\x03\0\0user\0etl\0database\0site.shop\0\0"))
            .unwrap();
        stream.read_exact(&mut [0; 9]).unwrap();
        let password = format!("{}\0", fixture.token);
        let query = "SELECT current_database() || '/' || user\0";
        stream
            .write_all(
                &[
                    message("p", &password),
                    message("Q", query),
                    message("X", ""),
                ]
                .concat(),
            )
            .unwrap();
        let mut response = Vec::new();
        // The connection may end without a TLS `close_notify`.
        let _ = stream.read_to_end(&mut response);
        let response = String::from_utf8_lossy(&response);
        assert!(response.contains(expected), "{name}: {response:?}");
    }
}

#[test]
fn exec_unsets_ambiguous_variables_and_reports_a_signal() {
    let site = Site::with_agents(1);
    for name in ["a-b", "a_b", "c"] {
        site.create_resource_with(name, "127.0.0.1:5432", &["--health-check", "off"]);
    }
    let token = issue_token(&site, &["create", "etl", "--allow", "site/*"]);
    let script =
        "echo ${PGPORT-unset} ${WARREN_ADDR_A_B-unset} ${WARREN_ADDR_SITE_C%:*} >&2; kill -KILL $$";
    let mut connect = site.cli();
    connect.envs([("WARREN_TOKEN", token.as_str()), ("PGPORT", "1")]);
    connect.args([
        "connect",
        "--listen=0",
        "--listen=0",
        "--listen=0",
        "--exec",
        "sh",
        "-c",
        script,
    ]);
    let output = connect.output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.contains("unset unset 127.0.0.1\n"), "{stderr}");
    assert!(
        stderr.contains("WARREN_ADDR_A_B is not set, because it could refer to site/a-b and"),
        "{stderr}"
    );
    assert_eq!(output.status.code(), Some(137));
}

#[test]
#[ignore = "needs PostgreSQL and HAProxy"]
fn connection_that_crosses_the_drain_of_a_gateway_goes_to_another() {
    let postgres = Postgres::start(&[]);
    let (mut site, mut peer) = site_with_peer_gateway(&postgres, "30s");
    site.add_agent("agent-1", &[]);
    site.create_resource("echo", target::echo());
    let token = issue_token(&site, &["create", "app", "--allow", "site/*"]);
    let front = ports::reserve();
    let config =
        |gateway: SocketAddr| format!("listen gateways\n bind {front}\n server one {gateway}\n");
    let relay = Relay::start(peer.process.address("listen"));
    let dir = site.path("haproxy");
    let balancer = LoadBalancer::start(Program::Haproxy, &dir, &config(relay.address()), front);
    let url = format!("https://{front}");
    eventually("the peer knows the resource", TIMEOUT, || {
        let args = ["connect", "site/echo", "--api", &url, "--token", &token];
        let output = site.cli().args(args).args(["--exec", "true"]).output();
        output.unwrap().status.success().then_some(())
    });
    let job = ConnectJob::start(&site, &url, &token, &["echo"]);
    eventually("the peer serves", TIMEOUT, || {
        caller::open_echo(job.port(0)).ok()
    });
    balancer.reload(&config(site.listen_addr()));
    relay.set_delay(Duration::from_millis(300));

    peer.process.terminate();

    let (mut session, _) = caller::open_echo(job.port(0)).unwrap();
    caller::round_trip(&mut session, b"the first message was sent only once").unwrap();
}
