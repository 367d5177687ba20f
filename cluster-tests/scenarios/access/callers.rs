//! Token-authenticated callers, which reach resources with `warren connect` through the gateway's
//! main port.

use std::{
    fs,
    io::{Read, Write},
    net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream},
    time::Duration,
};

use serde_json::Value;
use warren_testkit::{
    LaunchEnv, Process, Site, assert_holds, caller, eventually, http, ports, target,
};

const TIMEOUT: Duration = Duration::from_secs(15);

/// Runs `warren connect` as a separate process.
pub(crate) fn start_connect(site: &Site, token: &str, extra: &[&str]) -> Process {
    let url = site.url();
    let ca = site.ca_path();
    let own = ["connect", "--api", &url, "--ca", &ca, "--token", token];
    let args: Vec<_> = own.iter().chain(extra).map(ToString::to_string).collect();
    let dir = site.path(&format!("connect-{}", &token[token.len() - 8..]));
    Process::start("connect", &dir, &args, &LaunchEnv::default())
}

pub(crate) fn listen_address(ready: &Value, number: usize) -> SocketAddr {
    ready["endpoints"][number]["listen"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap()
}

#[test(quick)]
fn caller_reaches_only_allowed_resources_by_name() {
    let mut site = Site::with_agents(2);
    let echo = target::echo();
    let other = target::echo();
    site.create_resource("echo", echo);
    site.create_resource("other", other);
    let created = site.run_json(&[
        "callers",
        "create",
        "etl",
        "--allow",
        "site/echo",
        "--expires",
        "1h",
    ]);
    let token = created["token"].as_str().unwrap();
    assert_eq!(
        (
            token.len() <= 79,
            created["endpoints"][0]["resource"].as_str()
        ),
        (true, Some("site/echo"))
    );
    let mut connected = start_connect(&site, token, &["--proxy", "127.0.0.1:0", "site/echo"]);
    let ready = connected.wait_ready();
    let address = listen_address(&ready, 0);
    caller::verify_echo(address, 3_000_000).unwrap();
    // The data and the half-close may both arrive before the target is connected.
    (0..50).for_each(|length| caller::verify_echo(address, length).unwrap());
    let (mut session, _) = caller::open_echo(address).unwrap();
    let details = site.run_list(&["sessions", "list", "--caller", "etl"]);
    assert_eq!(
        (
            details[0]["caller_name"].as_str(),
            details[0]["outcome"].as_str()
        ),
        (Some("etl"), Some("open"))
    );

    let (mut to_terminate, _) = caller::open_echo(address).unwrap();
    let newest = || site.run_list(&["sessions", "list", "--all", "--since", "1m"])[0].clone();
    let id = newest()["id"].as_str().unwrap().to_owned();
    site.run(&["sessions", "terminate", &id]).assert_success();
    caller::wait_for_close(&mut to_terminate, TIMEOUT).unwrap();
    let (ended, _) = eventually("the session's end is recorded", TIMEOUT, || {
        Some(site.api.get(&format!("sessions/{id}"))).filter(|record| record["outcome"] != "open")
    });
    assert_eq!(ended["outcome"], "terminated");
    assert_eq!(
        site.run(&["sessions", "terminate", &id]).code,
        3,
        "it has ended already"
    );

    // Connect through the local proxy by the target's private address, then try a forbidden target.
    let proxy: SocketAddr = ready["proxy"].as_str().unwrap().parse().unwrap();
    let http_connect = |authority: SocketAddr| {
        let mut socket = caller::connect(proxy).unwrap();
        write!(
            socket,
            "CONNECT {authority} HTTP/1.1\r\nhost: {authority}\r\n\r\n"
        )
        .unwrap();
        let mut answer = [0; 12];
        socket.read_exact(&mut answer).unwrap();
        (String::from_utf8_lossy(&answer).into_owned(), socket)
    };
    let (answer, mut socket) = http_connect(echo);
    assert_eq!(answer, "HTTP/1.1 200");
    socket.read_exact(&mut [0; 7]).unwrap();
    caller::round_trip(&mut socket, b"by its own address").unwrap();
    assert_eq!(http_connect(other).0, "HTTP/1.1 502");
    let refused = site.run_with_env(&["connect", "site/other"], &[("WARREN_TOKEN", token)]);
    assert!(
        refused.code == 1
            && refused
                .stderr
                .contains("resource `site/other` does not exist or `etl` is not allowed to use it"),
        "{refused:?}"
    );
    let unauthenticated = site.run_with_env(
        &["connect", "site/echo"],
        &[("WARREN_TOKEN", "wrn_unknown")],
    );
    assert!(
        unauthenticated.code == 3 && unauthenticated.stderr.contains("invalid token"),
        "{unauthenticated:?}"
    );

    // After one agent is killed, the other serves the next session.
    site.agents[0].process.kill();
    eventually("the other agent serves", TIMEOUT, || {
        caller::open_echo(address).ok()
    });
    // The caller reconnects automatically after a gateway restart.
    site.restart_gateway();
    assert!(caller::wait_for_close(&mut session, TIMEOUT).is_ok());
    eventually("it is connected again", TIMEOUT, || {
        caller::open_echo(address).ok()
    });
}

#[test(quick)]
fn deleted_rotated_or_expired_token_closes_sessions_and_admits_no_new_ones() {
    let site = Site::with_agents(1);
    site.create_resource("echo", target::echo());
    let created = |name: &str, extra: &[&str]| {
        let create = ["callers", "create", name, "--allow", "site/*"];
        site.run_json(&create.iter().chain(extra).copied().collect::<Vec<_>>())["token"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let open_session = |token: &str| {
        let mut connected = start_connect(&site, token, &["--listen", "127.0.0.1:0"]);
        let (is_ready, _) = eventually("the command is ready or has exited", TIMEOUT, || {
            let is_ready = connected.is_ready();
            (is_ready || connected.exit_status().is_some()).then_some(is_ready)
        });
        let address = is_ready.then(|| listen_address(&connected.wait_ready(), 0))?;
        Some((connected, address, caller::open_echo(address).ok()?.0))
    };
    for (name, end) in [
        ("one", Some("delete")),
        ("two", Some("rotate")),
        ("lease", None),
    ] {
        let opened = match end {
            Some(_) => open_session(&created(name, &[])),
            // On a slow machine, a short lease can expire before its session is open.
            None => ["3s", "6s", "12s"].into_iter().find_map(|lifetime| {
                open_session(&created(
                    &format!("{name}-{lifetime}"),
                    &["--expires", lifetime],
                ))
            }),
        };
        let (mut connected, address, mut session) = opened.expect(name);
        if let Some(end) = end {
            site.run(&["callers", end, name]).assert_success();
        }
        caller::wait_for_close(&mut session, TIMEOUT).unwrap();
        // The session may be reset just before its tunnel closes.
        eventually(
            &format!("{name}: the error says to restart the command"),
            TIMEOUT,
            || {
                let (status, reason) = http::get(address, "/").ok()?;
                (status == 403 && reason.contains("restart the command")).then_some(())
            },
        );
        assert!(
            connected.exit_status().is_none(),
            "{name}: {}",
            connected.log()
        );
    }
    let audit = site.api.list("audit").to_string();
    assert!(
        ["callers.create", "callers.rotate", "callers.delete"]
            .iter()
            .all(|action| audit.contains(action)),
        "{audit}"
    );
}

#[test(quick)]
fn resource_port_enforces_allowed_callers() {
    let site = Site::with_agents(1);
    let address = site.create_resource_with("echo", target::echo(), &[]);
    let update = |callers: &str| {
        site.run(&["resources", "update", "echo", "--callers", callers])
            .code
            == 0
    };
    assert!(update("token"));
    eventually("the port refuses", TIMEOUT, || {
        caller::connect(address).err()
    });
    let created = site.run_json(&["callers", "create", "etl", "--allow", "site/echo"]);
    let mut connected = start_connect(
        &site,
        created["token"].as_str().unwrap(),
        &["--listen", "127.0.0.1:0"],
    );
    caller::verify_echo(listen_address(&connected.wait_ready(), 0), 1_000).unwrap();

    assert!(update("10.9.0.0/16,192.0.2.7"));
    eventually("a caller from another network is denied", TIMEOUT, || {
        let socket = caller::connect(address).ok()?;
        caller::expect_reset(socket, TIMEOUT);
        Some(site.api.list("sessions?failed=true")[0]["outcome"] == "caller_denied")
            .filter(|denied| *denied)
    });
    let is_listed =
        |filter: &[&str]| site.run_list(&[&["sessions", "list"], filter].concat())[0].is_object();
    assert!(is_listed(&[
        "--outcome",
        "caller_denied",
        "--search",
        "127.0.0.1"
    ]));
    assert!(!is_listed(&["--outcome", "token_expired"]));
    assert!(!is_listed(&["--all", "--search", "192.0.2.99"]));
    assert!(!is_listed(&["--all", "--until", "1d"]));
    assert!(update("127.0.0.0/8"));
    eventually(
        "a caller from the allowed network is served",
        TIMEOUT,
        || caller::open_echo(address).ok(),
    );
}

#[test]
fn connect_reloads_rotated_token_from_file() {
    let site = Site::with_agents(1);
    site.create_resource("echo", target::echo());
    let file = site.path("etl.token");
    let issue_token = |verb: &[&str]| {
        let created = site.run_json(&[&["callers"], verb].concat());
        created["token"].as_str().unwrap().to_owned()
    };
    fs::write(
        &file,
        issue_token(&["create", "etl", "--allow", "site/echo"]),
    )
    .unwrap();
    let source = format!("@{}", file.display());
    let mut connected = start_connect(&site, &source, &["--listen", "127.0.0.1:0"]);
    let address = listen_address(&connected.wait_ready(), 0);
    let (mut session, _) = caller::open_echo(address).unwrap();
    // With `rotate etl > etl.token`, the shell truncates the file before the new token is written.
    fs::write(&file, "").unwrap();
    let next = issue_token(&["rotate", "etl"]);
    caller::wait_for_close(&mut session, TIMEOUT).unwrap();
    fs::write(&file, next).unwrap();
    eventually("the caller reconnects", TIMEOUT, || {
        caller::open_echo(address).ok()
    });
}

#[test]
#[ignore = "needs IPv6 loopback"]
fn local_port_survives_client_resets_and_is_bound_exclusively() {
    let site = Site::with_agents(1);
    site.create_resource("echo", target::echo());
    let created = site.run_json(&["callers", "create", "etl", "--allow", "site/echo"]);
    let token = created["token"].as_str().unwrap();
    let mut connected = start_connect(
        &site,
        token,
        &["--listen", "127.0.0.1:0", "--linger", "60s"],
    );
    let address = listen_address(&connected.wait_ready(), 0);
    let (mut session, _) = caller::open_echo(address).unwrap();
    for _ in 0..20 {
        let (resetting, _) = caller::open_echo(address).unwrap();
        // Close with a TCP reset, as database clients often do when they use TLS.
        rustix::net::sockopt::set_socket_linger(&resetting, Some(Duration::ZERO)).unwrap();
    }
    caller::round_trip(&mut session, b"still here").unwrap();
    assert!(connected.exit_status().is_none());

    let url = site.url();
    let ca = site.ca_path();
    for taken in [
        address,
        SocketAddr::new(Ipv6Addr::LOCALHOST.into(), address.port()),
    ] {
        let listen = taken.to_string();
        let args = [
            "connect", "--api", &url, "--ca", &ca, "--token", token, "--listen", &listen,
        ];
        let refused = site.run_with_env(&args, &[]);
        assert!(
            refused.code != 0 && refused.stderr.contains(&address.port().to_string()),
            "{refused:?}"
        );
    }
    // No other test may listen on this port over IPv4.
    let (other, _) = eventually("a port is free in both families", TIMEOUT, || {
        TcpListener::bind((Ipv6Addr::LOCALHOST, ports::reserve().port())).ok()
    });
    let port = other.local_addr().unwrap().port();
    let listen = format!("127.0.0.1:{port}");
    let args = [
        "connect", "--api", &url, "--ca", &ca, "--token", token, "--listen", &listen,
    ];
    let refused = site.run_with_env(&args, &[]);
    assert!(
        refused.code != 0
            && refused
                .stderr
                .contains(&format!("[::1]:{port} is already in use")),
        "{refused:?}"
    );
    TcpStream::connect(listen).unwrap_err();

    // The port stays open after SIGTERM for clients that are also shutting down. A second signal
    // exits.
    connected.terminate();
    assert_holds(
        "the port accepts connections",
        Duration::from_secs(2),
        || caller::open_echo(address).is_ok(),
    );
    connected.terminate();
    assert!(connected.wait(TIMEOUT).success());
}
