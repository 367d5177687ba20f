//! Failures that no health check notices, as two gateways report them.

use std::{
    io::{self, Read, Write},
    net::{Shutdown, SocketAddr, TcpStream},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use socket2::{Domain, SockRef, Socket, Type};
use warren_testkit::{
    GROUP, Postgres, eventually,
    load::{CallerProfile, SessionLoad},
    status_oracle::{StatusOracle, Witness},
    target,
    wait::sleep,
};

use crate::availability::multi_gateway::{GatewayCluster, address_at_gateway};

const TIMEOUT: Duration = Duration::from_secs(60);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

static IS_BROKEN: AtomicBool = AtomicBool::new(false);

/// Answers one request. While the server is broken, the path says how to fail.
fn serve(mut socket: TcpStream) -> io::Result<()> {
    let mut request = [0; 1_024];
    let length = socket.read(&mut request)?;
    let path = request[..length].split(|byte| *byte == b' ').nth(1);
    let status = match path.filter(|_| IS_BROKEN.load(Relaxed)) {
        Some(b"/reset") => return SockRef::from(&socket).set_linger(Some(Duration::ZERO)),
        Some(b"/hang") => {
            sleep(TIMEOUT);
            return Ok(());
        }
        Some(b"/slow" | b"/half-close") => {
            sleep(CALL_TIMEOUT * 3);
            200
        }
        Some(b"/error") => 503,
        _ => 200,
    };
    let response = format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
    socket.write_all(response.as_bytes())
}

/// Sends a request from 127.0.0.`caller`, and returns whether it succeeded.
fn call(caller: u8, address: SocketAddr, path: &str) -> bool {
    let request = || {
        let mut socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.bind(&SocketAddr::from(([127, 0, 0, caller], 0)).into())?;
        socket.connect(&address.into())?;
        socket.set_read_timeout(Some(CALL_TIMEOUT))?;
        socket.write_all(format!("GET /{path} HTTP/1.1\r\nhost: localhost\r\n\r\n").as_bytes())?;
        if path == "half-close" {
            socket.shutdown(Shutdown::Write)?;
            socket.set_read_timeout(Some(TIMEOUT))?;
        }
        let mut status = [0; 12];
        socket.read_exact(&mut status).map(|()| status)
    };
    request().is_ok_and(|status| status.ends_with(b"200"))
}

fn start_caller(
    caller: u8,
    address: SocketAddr,
    path: &'static str,
    witness: Witness,
) -> SessionLoad {
    let profile = CallerProfile {
        callers: 2,
        open_interval: Duration::from_secs(1),
        ..CallerProfile::default()
    };
    SessionLoad::start_with(profile, move |session, _, _| {
        witness.record_call(address, session.started, call(caller, address, path));
        Ok(())
    })
}

#[test]
#[ignore = "needs PostgreSQL"]
fn every_gateway_reports_failing_sessions_and_a_dead_peer() {
    let oracle = StatusOracle::start();
    let mut cluster = GatewayCluster::without_agents(Postgres::start(&[]), 2);
    cluster.site.add_agent("a", &[]);
    let _remote = cluster.add_agent_at_second_gateway("b", "127.0.0.1:0");
    let site = &cluster.site;
    let server = target::serve(serve);
    let http = &["--http", "on"][..];
    let cases = [
        ("tcp-reset", "reset", &[][..]),
        ("tcp-hang", "hang", &[]),
        ("tcp-slow", "slow", &[]),
        ("http-error", "error", http),
        ("http-hang", "hang", http),
    ];
    let mut callers = Vec::new();
    for (name, path, flags) in cases {
        // Only the second gateway sees these callers.
        let address = address_at_gateway(2, site.create_resource_with(name, server, flags));
        eventually("the resource serves", TIMEOUT, || {
            call(1, address, path).then_some(())
        });
        callers.push(start_caller(1, address, path, Witness::current()));
    }
    let patient = site.create_resource("patient", server);
    assert!(call(1, patient, "half-close"));
    callers.push(start_caller(1, patient, "half-close", Witness::default()));
    let abused = site.create_resource_with("abused", server, http);
    callers.push(start_caller(8, abused, "error", Witness::default()));
    callers.push(start_caller(
        9,
        address_at_gateway(2, abused),
        "",
        Witness::default(),
    ));

    IS_BROKEN.store(true, Relaxed);
    eventually("the outage has lasted", TIMEOUT, || {
        (oracle.check().during_outage >= 50).then_some(())
    });
    oracle.assert_holds();
    for (name, ..) in cases {
        let resource = site.resource(name);
        assert_eq!(resource["severity"], "critical", "{resource}");
        assert!(
            resource["conditions"]
                .to_string()
                .contains("recent sessions failed")
        );
    }
    eventually("bad requests are excused", TIMEOUT, || {
        (site.resource("abused")["state"] == "healthy").then_some(())
    });
    assert_ne!(site.resource("patient")["severity"], "critical");

    IS_BROKEN.store(false, Relaxed);
    eventually("both gateways report the recovery", TIMEOUT, || {
        let second = cluster.others[0].api.get(&format!("groups/{GROUP}/status"));
        (site.status()["severity"] != "critical" && second["severity"] != "critical").then_some(())
    });
    drop(callers);

    cluster.others[0].process.kill();
    let (gateways, _) = eventually("the dead gateway is reported", TIMEOUT, || {
        site.api
            .try_get("gateways")
            .filter(|all| all.to_string().contains("peer_gateway_offline"))
    });
    assert_eq!(gateways["severity"], "warning");
    for command in [&["status"][..], &["gateways", "list"]] {
        let output = site.run_text(command).stdout;
        assert!(output.contains("Offline"), "{output}");
    }
    let offline = site.run_json(&["agents", "show", "b"]);
    assert_eq!(offline["gateway_urls"][0], cluster.others[0].url);
    assert_ne!(offline["version"], "");
}
