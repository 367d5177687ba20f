//! Failures that no health check notices, as two gateways report them.

use std::{
    io::{self, Read, Write},
    net::{Shutdown, SocketAddr, TcpStream},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use serde_json::Value;
use socket2::SockRef;
use warren_testkit::{
    GROUP, LaunchEnv, Postgres, eventually,
    load::{CallerProfile, SessionLoad},
    status_oracle::{CallResult, StatusOracle, Witness},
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
        Some(b"/close") => return Ok(()),
        Some(b"/unavailable") => 503,
        Some(b"/fault") => 500,
        _ => 200,
    };
    let response = format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
    socket.write_all(response.as_bytes())
}

fn call(address: SocketAddr, path: &str) -> CallResult {
    let request = || {
        let mut socket = TcpStream::connect(address)?;
        socket.set_read_timeout(Some(CALL_TIMEOUT))?;
        socket.write_all(format!("GET /{path} HTTP/1.1\r\nhost: localhost\r\n\r\n").as_bytes())?;
        if path == "half-close" {
            socket.shutdown(Shutdown::Write)?;
            socket.set_read_timeout(Some(TIMEOUT))?;
        }
        let mut line = [0; 12];
        socket.read_exact(&mut line).map(|()| line)
    };
    match request() {
        Ok(line) => {
            CallResult::from_http_status(String::from_utf8_lossy(&line[9..]).parse().unwrap())
        }
        Err(error) => CallResult::from_error(&error),
    }
}

fn start_caller(address: SocketAddr, path: &'static str) -> SessionLoad {
    let profile = CallerProfile {
        callers: 2,
        open_interval: Duration::from_secs(1),
        ..CallerProfile::default()
    };
    let witness = Witness::current();
    SessionLoad::start_with(profile, move |session, _, _| {
        witness.record_call(address, session.started, call(address, path));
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
    let outages = [
        ("tcp-reset", "reset", &[][..]),
        ("tcp-close", "close", &[]),
        ("http-unavailable", "unavailable", http),
    ];
    let innocent = [
        ("tcp-hang", "hang", &[][..]),
        ("tcp-slow", "slow", &[]),
        ("tcp-patient", "half-close", &[]),
        ("http-fault", "fault", http),
        ("http-hang", "hang", http),
    ];
    let mut callers = Vec::new();
    for (name, path, flags) in outages.into_iter().chain(innocent) {
        // Only the second gateway sees these callers.
        let address = address_at_gateway(2, site.create_resource_with(name, server, flags));
        eventually("the resource serves", TIMEOUT, || {
            (call(address, path) == CallResult::Served).then_some(())
        });
        callers.push(start_caller(address, path));
    }

    IS_BROKEN.store(true, Relaxed);
    eventually("the outage has lasted", TIMEOUT, || {
        (oracle.check().during_outage >= 30).then_some(())
    });
    oracle.assert_holds();
    for (name, ..) in outages {
        let resource = site.resource(name);
        assert_eq!(resource["reason"], "sessions_failing", "{resource}");
    }
    for (name, ..) in innocent {
        assert_eq!(site.resource(name)["state"], "healthy", "{name}");
    }
    let failed = site.run_text(&["sessions", "list", "--failed", "--resource", "http-fault"]);
    assert!(failed.stdout.contains("(HTTP 500)"), "{}", failed.stdout);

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

#[test]
#[ignore = "needs PostgreSQL"]
fn outage_outlasts_its_callers_and_a_restart_and_is_listed_by_every_gateway() {
    let mut cluster = GatewayCluster::without_agents(Postgres::start(&[]), 2);
    cluster.site.add_agent("a", &[]);
    let resetting = target::serve(|mut socket| {
        socket.read_exact(&mut [0])?;
        SockRef::from(&socket).set_linger(Some(Duration::ZERO))
    });
    let address = cluster.site.create_resource("app", resetting);
    cluster
        .site
        .create_resource("unfinished", target::refusing());
    let wait_for_reasons = |cluster: &GatewayCluster, expected: [&str; 2]| {
        for api in [&cluster.site.api, &cluster.others[0].api] {
            eventually(&format!("the reasons are {expected:?}"), TIMEOUT, || {
                let list = api.try_get("resources")?;
                let reasons = [0, 1].map(|index| &list["resources"][index]["reason"]);
                (reasons == expected.map(Value::from).each_ref()).then_some(())
            });
        }
    };
    wait_for_reasons(&cluster, ["ok", "never_worked"]);
    assert_eq!(cluster.site.status()["severity"], "warning");

    // So few failures are an outage only once they have lasted.
    eventually("the resource is down", TIMEOUT, || {
        assert_eq!(call(address, ""), CallResult::Failed);
        sleep(Duration::from_secs(5));
        (cluster.site.resource("app")["state"] == "down").then_some(())
    });
    cluster.site.upgrade_gateway(LaunchEnv::default());
    cluster.site.wait_for_members(1);
    wait_for_reasons(&cluster, ["sessions_failing", "never_worked"]);
    let conditions = cluster.site.resource("app")["conditions"].to_string();
    assert!(conditions.contains("reset the connection"), "{conditions}");

    cluster.site.run_json(&["resources", "test", "app"]);
    wait_for_reasons(&cluster, ["ok", "never_worked"]);
}
