//! Token-authenticated callers, which reach resources with `warren connect` through the gateway's main port.

use std::{
    fs,
    io::{Read, Write},
    net::{Ipv6Addr, SocketAddr, TcpListener, TcpStream},
    time::Duration,
};

use serde_json::Value;
use warren_testkit::{Place, Process, Site, caller, eventually, hold, target};

const SOON: Duration = Duration::from_secs(15);

/// Runs `warren connect` as a separate process.
fn connect(site: &Site, token: &str, more: &[&str]) -> Process {
    let (url, ca) = (site.url(), site.ca());
    let own = ["connect", "--api", &url, "--ca", &ca, "--token", token];
    let args: Vec<_> = own.iter().chain(more).map(ToString::to_string).collect();
    let dir = site.path(&format!("connect-{}", &token[token.len() - 8..]));
    Process::start("connect", &dir, &args, &Place::default())
}

fn listen(ready: &Value, number: usize) -> SocketAddr {
    ready["endpoints"][number]["listen"].as_str().unwrap().parse().unwrap()
}

#[test]
fn a_caller_uses_what_it_may_by_name_and_nothing_else() {
    let mut site = Site::with_agents(2);
    let (echo, other) = (target::echo(), target::echo());
    site.resource("echo", echo);
    site.resource("other", other);
    let made = site.json(&["callers", "create", "etl", "--allow", "site/echo", "--expires", "1h"]);
    let token = made["token"].as_str().unwrap();
    assert_eq!((token.len() <= 79, made["endpoints"][0]["resource"].as_str()), (true, Some("site/echo")));
    let mut connected = connect(&site, token, &["--proxy", "127.0.0.1:0", "site/echo"]);
    let ready = connected.ready();
    let at = listen(&ready, 0);
    caller::echo_whole(at, 3_000_000).unwrap();
    // The data and the half-close may both arrive before the target is connected.
    (0..50).for_each(|length| caller::echo_whole(at, length).unwrap());
    let (mut session, _) = caller::open_echo(at).unwrap();
    let shown = site.json(&["sessions", "list", "--caller", "etl"]);
    assert_eq!((shown[0]["caller_name"].as_str(), shown[0]["outcome"].as_str()), (Some("etl"), Some("open")));

    let (mut unwanted, _) = caller::open_echo(at).unwrap();
    let newest = || site.json(&["sessions", "list", "--all", "--since", "1m"])[0].clone();
    let id = newest()["id"].as_str().unwrap().to_owned();
    site.run(&["sessions", "terminate", &id]).ok();
    caller::wait_for_end(&mut unwanted, SOON).unwrap();
    assert_eq!(site.json(&["sessions", "show", &id])["outcome"], "terminated");
    assert_eq!(site.run(&["sessions", "terminate", &id]).code, 3, "it has ended already");

    // Connect through the local proxy by the target's private address, then try a forbidden target.
    let proxy: SocketAddr = ready["proxy"].as_str().unwrap().parse().unwrap();
    let ask = |place: SocketAddr| {
        let mut socket = caller::connect(proxy).unwrap();
        write!(socket, "CONNECT {place} HTTP/1.1\r\nhost: {place}\r\n\r\n").unwrap();
        let mut answer = [0; 12];
        socket.read_exact(&mut answer).unwrap();
        (String::from_utf8_lossy(&answer).into_owned(), socket)
    };
    let (answer, mut socket) = ask(echo);
    assert_eq!(answer, "HTTP/1.1 200");
    socket.read_exact(&mut [0; 7]).unwrap();
    caller::round_trip(&mut socket, b"by its own address").unwrap();
    assert_eq!(ask(other).0, "HTTP/1.1 502");
    let refused = site.run_as(&["connect", "site/other"], &[("WARREN_TOKEN", token)]);
    assert!(
        refused.code == 1
            && refused
                .stderr
                .contains("resource `site/other` does not exist or `etl` is not allowed to use it"),
        "{refused:?}"
    );
    let stranger = site.run_as(&["connect", "site/echo"], &[("WARREN_TOKEN", "wrn_unknown")]);
    assert!(stranger.code == 3 && stranger.stderr.contains("invalid token"), "{stranger:?}");

    // After one agent is killed, the other serves the next session.
    site.agents[0].process.kill();
    eventually("the other agent serves", SOON, || caller::open_echo(at).ok());
    // The caller reconnects automatically after a gateway restart.
    site.restart_gateway();
    assert!(caller::wait_for_end(&mut session, SOON).is_ok());
    eventually("it is connected again", SOON, || caller::open_echo(at).ok());
}

#[test]
fn a_caller_that_has_ended_loses_its_sessions_and_comes_no_more() {
    let site = Site::with_agents(1);
    site.resource("echo", target::echo());
    let made = |name: &str, more: &[&str]| {
        let create = ["callers", "create", name, "--allow", "site/*"];
        site.json(&create.iter().chain(more).copied().collect::<Vec<_>>())["token"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    for (name, more, end) in [
        ("one", &[][..], Some("delete")),
        ("two", &[], Some("rotate")),
        ("lease", &["--expires", "4s"], None),
    ] {
        let token = made(name, more);
        let mut connected = connect(&site, &token, &["--listen", "127.0.0.1:0"]);
        let at = listen(&connected.ready(), 0);
        let (mut session, _): (TcpStream, _) = caller::open_echo(at).unwrap();
        if let Some(end) = end {
            site.run(&["callers", end, name]).ok();
        }
        caller::wait_for_end(&mut session, Duration::from_secs(6)).unwrap();
        assert_eq!(connected.wait(SOON).code(), Some(3), "{name}: {}", connected.log());
        assert!(caller::connect(at).is_err());
    }
    let book = site.json(&["audit", "list"]).to_string();
    assert!(
        ["callers.create", "callers.rotate", "callers.delete"].iter().all(|act| book.contains(act)),
        "{book}"
    );
}

#[test]
fn a_port_lets_in_whom_its_resource_names() {
    let site = Site::with_agents(1);
    let at = site.resource_with("echo", target::echo(), &["--callers", "token"]);
    let update = |who: &str| site.run(&["resources", "update", "echo", "--callers", who]).code == 0;
    eventually("the port refuses", SOON, || caller::connect(at).err());
    let made = site.json(&["callers", "create", "etl", "--allow", "site/echo"]);
    let mut connected = connect(&site, made["token"].as_str().unwrap(), &["--listen", "127.0.0.1:0"]);
    caller::echo_whole(listen(&connected.ready(), 0), 1_000).unwrap();

    assert!(update("10.9.0.0/16,192.0.2.7"));
    eventually("a caller from another network is denied", SOON, || {
        let socket = caller::connect(at).ok()?;
        caller::expect_reset(socket, SOON);
        Some(site.json(&["sessions", "list", "--failed"])[0]["outcome"] == "caller_denied")
            .filter(|denied| *denied)
    });
    assert!(update("127.0.0.0/8"));
    eventually("a caller from the allowed network is served", SOON, || caller::open_echo(at).ok());
}

#[test]
fn a_token_that_is_rotated_in_its_file_is_taken_up() {
    let site = Site::with_agents(1);
    site.resource("echo", target::echo());
    let file = site.path("etl.token");
    let make = |verb: &[&str]| {
        let made = site.json(&[&["callers"], verb].concat());
        made["token"].as_str().unwrap().to_owned()
    };
    fs::write(&file, make(&["create", "etl", "--allow", "site/echo"])).unwrap();
    let source = format!("@{}", file.display());
    let mut connected = connect(&site, &source, &["--listen", "127.0.0.1:0"]);
    let at = listen(&connected.ready(), 0);
    let (mut session, _) = caller::open_echo(at).unwrap();
    // With `rotate etl > etl.token`, the shell truncates the file before the new token is written.
    fs::write(&file, "").unwrap();
    let next = make(&["rotate", "etl"]);
    caller::wait_for_end(&mut session, SOON).unwrap();
    fs::write(&file, next).unwrap();
    eventually("the caller reconnects", SOON, || caller::open_echo(at).ok());
}

#[test]
#[ignore = "needs IPv6 loopback"]
fn a_local_port_outlives_rude_callers_and_shares_its_number_with_nobody() {
    let site = Site::with_agents(1);
    site.resource("echo", target::echo());
    let made = site.json(&["callers", "create", "etl", "--allow", "site/echo"]);
    let token = made["token"].as_str().unwrap();
    let mut connected = connect(&site, token, &["--listen", "127.0.0.1:0", "--linger", "60s"]);
    let at = listen(&connected.ready(), 0);
    let (mut session, _) = caller::open_echo(at).unwrap();
    for _ in 0..20 {
        let (rude, _) = caller::open_echo(at).unwrap();
        // Close with a TCP reset, as database clients often do when they use TLS.
        rustix::net::sockopt::set_socket_linger(&rude, Some(Duration::ZERO)).unwrap();
    }
    caller::round_trip(&mut session, b"still here").unwrap();
    assert!(connected.exited().is_none());

    let (url, ca) = (site.url(), site.ca());
    for taken in [at, SocketAddr::new(Ipv6Addr::LOCALHOST.into(), at.port())] {
        let listen = taken.to_string();
        let args = ["connect", "--api", &url, "--ca", &ca, "--token", token, "--listen", &listen];
        let refused = site.run_as(&args, &[]);
        assert!(refused.code != 0 && refused.stderr.contains(&at.port().to_string()), "{refused:?}");
    }
    let other = TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).unwrap();
    let port = other.local_addr().unwrap().port();
    let listen = format!("127.0.0.1:{port}");
    let args = ["connect", "--api", &url, "--ca", &ca, "--token", token, "--listen", &listen];
    let refused = site.run_as(&args, &[]);
    assert!(
        refused.code != 0 && refused.stderr.contains(&format!("[::1]:{port} is already in use")),
        "{refused:?}"
    );
    TcpStream::connect(listen).unwrap_err();

    // The port stays open after SIGTERM for clients that are also shutting down. A second signal exits.
    connected.terminate();
    hold("the port accepts connections", Duration::from_secs(2), || caller::open_echo(at).is_ok());
    connected.terminate();
    assert!(connected.wait(SOON).success());
}
