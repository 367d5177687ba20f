//! Routine events are not failures: they leave no log line, failed session, rejection or audit
//! entry.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use rustix::net::sockopt::set_socket_linger;
use serde_json::{Value, json};
use warren_testkit::{
    GROUP, LaunchEnv, Process, Site, caller, eventually, http, servers::http_app, target,
    tls::AgentCredentials,
};

const TIMEOUT: Duration = Duration::from_secs(30);
const PROXY_V1: &[u8] = b"PROXY TCP4 192.0.2.1 192.0.2.2 1 2\r\n";
/// A PROXY protocol v2 header with the `LOCAL` command, which load balancers use for their own
/// checks.
const PROXY_V2: &[u8] = b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0";
const SSL_REQUEST: &[u8] = &[0, 0, 0, 8, 4, 210, 22, 47];

/// Sends `bytes` on two connections, closes one and resets the other.
fn check(address: SocketAddr, bytes: &[u8]) {
    for linger in [None, Some(Duration::ZERO)] {
        let mut socket = TcpStream::connect(address).unwrap();
        socket.write_all(bytes).unwrap();
        let _ = set_socket_linger(&socket, linger);
    }
}

fn rejections(gateway: SocketAddr, agent: SocketAddr) -> Vec<String> {
    let text = http::metrics(gateway) + &http::metrics(agent);
    let counted = text
        .lines()
        .filter(|line| line.contains("_rejected_total{") && !line.ends_with(" 0"));
    counted.map(str::to_owned).collect()
}

#[test]
fn load_balancer_checks_leave_no_trace_on_any_listener() {
    let mut site = Site::with_agents(1);
    let echo = target::echo();
    let login = "user=app,password=secret:unused";
    let create = |name: &str, target: SocketAddr, flags: &[&str]| {
        site.create_resource_with(name, target, &[flags, &["--health-check", "off"]].concat())
    };
    let [postgres, mysql, sqlserver, ldap] = ["postgres", "mysql", "sqlserver", "ldap"]
        .map(|name| create(name, echo, &[&format!("--{name}"), login]));
    let tcp = create("echo", echo, &[]);
    let web = create("web", http_app::mirror(), &["--http", "on"]);
    let banner = create("banner", target::greeter("hello"), &[]);
    let private = create("private", echo, &["--callers", "192.0.2.0/24"]);
    let unserved = create(
        "unserved",
        echo,
        &["--agents", "nobody", "--when-down", "accept"],
    );

    let created = site.run_json(&["callers", "create", "lb", "--allow", "site/*"]);
    let url = site.url();
    let ca = site.ca_path();
    let token = created["token"].as_str().unwrap();
    let args = [
        "connect",
        "--api",
        &url,
        "--ca",
        &ca,
        "--token",
        token,
        "site/echo",
        "site/web",
        "site/postgres",
        "site/sqlserver",
        "site/ldap",
    ];
    let mut connect = Process::start(
        "connect",
        &site.path("connect"),
        &args.map(String::from),
        &LaunchEnv::default(),
    );
    let ready = connect.wait_ready();
    // It prints its endpoints after it has written the ready file.
    eventually("the endpoints are printed", TIMEOUT, || {
        let log = connect.log();
        args[7..]
            .iter()
            .all(|resource| log.contains(*resource))
            .then_some(())
    });
    let local = ready["endpoints"].as_array().unwrap().iter();
    let local = local.map(|endpoint| {
        endpoint["listen"]
            .as_str()
            .unwrap()
            .parse::<SocketAddr>()
            .unwrap()
    });

    let main = site.listen_addr();
    let peer = site.agents[0].process.address("peer");
    let metrics = [
        site.gateway.address("metrics"),
        site.agents[0].process.address("metrics"),
    ];
    let mut ports = vec![
        main, peer, metrics[0], metrics[1], tcp, web, postgres, mysql, sqlserver, ldap,
    ];
    ports.extend(local);
    let logs = || [&site.gateway, &site.agents[0].process, &connect].map(Process::log);
    let audit = site.api.list("audit");
    let before = logs();
    let settle = || {
        caller::open_echo(tcp).unwrap();
        eventually("every check has ended", TIMEOUT, || {
            (site.api.list(&format!("sessions?group={GROUP}")) == json!([])).then_some(())
        });
    };

    let credentials = AgentCredentials::load(&site.agents[0].data_dir());
    for _ in 0..5 {
        ports
            .iter()
            .chain(&[banner, private, unserved])
            .for_each(|port| check(*port, b""));
        for port in [main, postgres] {
            let mut socket = caller::connect(port).unwrap();
            socket.write_all(SSL_REQUEST).unwrap();
            socket.read_exact(&mut [0]).unwrap();
        }
        // Completes the TLS handshake, and closes without `close_notify`.
        for (port, alpn) in [
            (main, "h2"),
            (web, "http/1.1"),
            (postgres, "postgresql"),
            (sqlserver, "tds/8.0"),
            (ldap, "ldap"),
        ] {
            credentials
                .connect(port, "127.0.0.1", alpn)
                .unwrap_or_else(|error| panic!("{alpn}: {error}"));
        }
    }
    settle();
    let mut traces = rejections(metrics[0], metrics[1]);
    // The gateway does not accept these headers, so they do count as rejections.
    for port in ports {
        check(port, PROXY_V1);
        check(port, PROXY_V2);
    }
    settle();

    for (before, after) in before.iter().zip(logs()) {
        let is_about_a_client = |line: &&str| {
            ["session", "caller", "reject", "site/"]
                .iter()
                .any(|word| line.contains(word))
        };
        traces.extend(
            after[before.len()..]
                .lines()
                .filter(is_about_a_client)
                .map(str::to_owned),
        );
    }
    traces.extend(
        site.run_list(&["sessions", "list", "--failed"])
            .as_array()
            .unwrap()
            .iter()
            .map(Value::to_string),
    );
    assert!(traces.is_empty(), "{}", traces.join("\n"));
    assert_eq!(site.api.list("audit"), audit);
}
