//! Client addresses from the PROXY protocol and `X-Forwarded-For`.

use std::{
    io::{self, Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    thread,
    time::{Duration, Instant},
};

use socket2::{Domain, Socket, Type};
use warren_testkit::{
    Site, caller, eventually, http, servers::http_app, target, wait::sleep_until,
};

const TIMEOUT: Duration = Duration::from_secs(20);
const BALANCER: &str = "127.0.0.10";
const OTHER: &str = "127.0.0.77";
const V1: &[u8] = b"PROXY TCP4 192.0.2.1 192.0.2.200 1111 443\r\n";
/// From 192.0.2.2:2222, with an empty extension.
const V2: &[u8] =
    b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0f\xc0\0\x02\x02\xc0\0\x02\xc8\x08\xae\x01\xbb\x04\0\0";
const LOCAL: &[u8] = b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0";

/// Connects from the loopback address `source`.
pub(crate) fn connect_from(source: &str, to: SocketAddr) -> TcpStream {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket
        .bind(&SocketAddr::new(source.parse().unwrap(), 0).into())
        .unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.set_tcp_nodelay(true).unwrap();
    socket.connect(&to.into()).unwrap();
    socket.into()
}

fn send(source: &str, to: SocketAddr, bytes: &[u8]) -> TcpStream {
    let mut socket = connect_from(source, to);
    socket.write_all(bytes).unwrap();
    socket
}

/// Runs `connect` while the gateway is stopped, so that it finds the first bytes as soon as it
/// accepts. A resource port waits only briefly for a header.
fn before_accept(site: &Site, connect: impl FnOnce() -> TcpStream) -> TcpStream {
    site.gateway.freeze();
    let socket = connect();
    site.gateway.thaw();
    socket
}

fn read_all(mut socket: TcpStream) -> String {
    let mut bytes = Vec::new();
    let _ = socket.read_to_end(&mut bytes);
    String::from_utf8_lossy(&bytes).to_lowercase()
}

/// Relays connections to `to` as the trusted balancer, with the header [`V1`].
fn start_balancer(to: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let server = send(BALANCER, to, V1);
            for (mut from, mut to) in [
                (client.try_clone().unwrap(), server.try_clone().unwrap()),
                (server, client),
            ] {
                thread::spawn(move || {
                    let _ = io::copy(&mut from, &mut to);
                    let _ = to.shutdown(Shutdown::Write);
                });
            }
        }
    });
    address
}

#[test]
fn only_trusted_proxies_name_the_client() {
    let mut site = Site::builder()
        .gateway_args(&["--trusted-proxy", BALANCER])
        .start();
    site.add_agent("agent", &[]);
    site.wait_for_members(1);
    let main = site.listen_addr();
    let metrics = site.gateway.address("metrics");
    let echo = site.create_resource_with("echo", target::echo(), &["--callers", "192.0.2.0/24"]);
    let banner = site.create_resource("banner", target::greeter("hello"));
    let web = site.create_resource_with(
        "web",
        http_app::mirror(),
        &["--http", "on", "--callers", "192.0.2.0/24"],
    );
    let rejected = |reason: &str| {
        http::sum_samples(
            &http::metrics(metrics),
            "warren_gateway_rejected_total",
            reason,
        )
    };
    let send_at_once = |source: &str, to: SocketAddr, bytes: &[u8]| {
        before_accept(&site, || send(source, to, bytes))
    };

    // Health checks.
    for port in [main, echo, banner, web] {
        for bytes in [&b""[..], LOCAL, b"PROXY UNKNOWN\r\n"] {
            let socket = before_accept(&site, || {
                let socket = send(BALANCER, port, bytes);
                socket.shutdown(Shutdown::Write).unwrap();
                socket
            });
            assert_eq!(read_all(socket), "", "{port} {bytes:?}");
        }
    }
    for (source, header, is_served) in [
        (BALANCER, LOCAL, true),
        (BALANCER, V1, true),
        (BALANCER, &b""[..], true),
        (OTHER, V1, false),
    ] {
        let check = [header, b"GET /readyz HTTP/1.0\r\n\r\n"].concat();
        let response = read_all(send(source, metrics, &check));
        assert_eq!(
            response.contains("200 ok"),
            is_served,
            "{source} {header:?}: {response}"
        );
    }
    assert_eq!(
        (rejected(""), rejected("proxy_header_untrusted")),
        (1.0, 1.0)
    );
    assert_eq!(
        (site.sessions("banner"), site.sessions("echo")),
        (vec![], vec![])
    );

    // Allow lists and session records, with headers that arrive in two parts.
    for (header, client) in [(V1, "192.0.2.1:1111"), (V2, "192.0.2.2:2222")] {
        let mut socket = send_at_once(BALANCER, echo, &header[..5]);
        sleep_until(Instant::now() + Duration::from_millis(30));
        socket.write_all(&header[5..]).unwrap();
        caller::round_trip(&mut socket, b"ping").unwrap();
        let sessions = serde_json::to_string(&site.sessions("echo")).unwrap();
        assert!(sessions.contains(client), "{sessions}");
    }
    assert_eq!(
        read_all(send_at_once(
            BALANCER,
            echo,
            b"PROXY TCP4 198.51.100.1 192.0.2.200 1 2\r\nping"
        )),
        ""
    );

    // The server speaks first.
    for (source, header) in [(BALANCER, V2), (BALANCER, &b""[..]), (OTHER, &b""[..])] {
        assert!(
            read_all(send_at_once(source, banner, header)).starts_with("hello"),
            "{source} {header:?}"
        );
    }

    // Each request on a connection has its own client, and a client cannot prepend another.
    let request = |forwarded_for: &str, connection: &str| {
        format!(
            "GET / HTTP/1.1\r\nhost: 127.0.0.1\r\nx-forwarded-for: {forwarded_for}\r\nconnection: {connection}\r\n\r\n"
        )
    };
    let requests =
        request("192.0.2.3", "keep-alive") + &request("192.0.2.3, 198.51.100.1", "close");
    let responses = read_all(send(BALANCER, web, requests.as_bytes()));
    assert!(
        responses.contains("x-forwarded-for: 192.0.2.3") && responses.contains("http/1.1 403"),
        "{responses}"
    );
    let spoofed = request("192.0.2.3", "close");
    assert!(!read_all(send(OTHER, web, spoofed.as_bytes())).contains("200 ok"));
    let response = read_all(send_at_once(
        BALANCER,
        web,
        &[V1, spoofed.as_bytes()].concat(),
    ));
    assert!(
        response.contains("x-forwarded-for: 192.0.2.1"),
        "{response}"
    );

    // The audit log.
    let url = format!("https://{}", start_balancer(main));
    site.run_with_env(&["groups", "create", "behind"], &[("WARREN_API", &url)])
        .assert_success();
    eventually("the audit log names the client", TIMEOUT, || {
        site.api
            .list("audit")
            .to_string()
            .contains("192.0.2.1")
            .then_some(())
    });

    // Refusals.
    assert_eq!(
        read_all(send_at_once(BALANCER, banner, b"PROXY TCP4 nonsense\r\n")),
        ""
    );
    assert_eq!(rejected("proxy_header_invalid"), 1.0);
    for _ in 1..50 {
        assert_eq!(read_all(send(OTHER, main, V2)), "");
    }
    assert_eq!(rejected("proxy_header_untrusted"), 50.0);
    eventually("a resource port refuses the header", TIMEOUT, || {
        (read_all(send(OTHER, banner, V1)).is_empty() && rejected("proxy_header_untrusted") > 50.0)
            .then_some(())
    });
    let logged = site
        .gateway
        .log()
        .matches("PROXY protocol header refused")
        .count();
    assert!((1..50).contains(&logged), "{logged} lines");
}

#[test]
fn loopback_caller_does_not_look_local_to_a_target() {
    let site = Site::with_agents(1);
    let mail = site.create_resource_with("mail", target::echo(), &["--proxy-protocol"]);
    let mut header = [0; 20];
    let mut session = caller::connect(mail).unwrap();
    session.read_exact(&mut header).unwrap();
    assert_eq!(header[16..], [247, 0, 0, 1]);
}
