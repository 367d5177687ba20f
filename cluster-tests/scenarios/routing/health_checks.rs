//! Health checks test the application, do no harm to small devices, and need no quorum.

use std::{
    fs,
    io::{self, BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::mpsc,
    thread,
    time::Duration,
};

use hyper::{Response, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::{Value, json};
use warren_testkit::{
    GROUP, Site, assert_holds, caller, eventually, servers::http_app, target, uninterrupted,
};

use crate::{
    databases::mysql::{self, MysqlFixture},
    resources::http_resources::curl,
};

const TIMEOUT: Duration = Duration::from_secs(40);

/// Starts an echo server that closes its listener while it serves a client. The receiver gets a
/// message each time the server listens again.
fn single_slot_server() -> (SocketAddr, mpsc::Receiver<()>) {
    // No other test uses this address, so the port stays free while the listener is closed.
    let mut listener = TcpListener::bind("127.0.37.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let (freed_tx, freed) = mpsc::channel();
    thread::spawn(move || {
        loop {
            let (mut socket, _) = listener.accept().unwrap();
            // A health check sends nothing.
            if !uninterrupted(|| socket.peek(&mut [0])).is_ok_and(|count| count > 0) {
                continue;
            }
            drop(listener);
            let _ = io::copy(&mut socket.try_clone().unwrap(), &mut socket);
            listener = TcpListener::bind(address).unwrap();
            if freed_tx.send(()).is_err() {
                return;
            }
        }
    });
    (address, freed)
}

fn resource(site: &Site) -> Value {
    site.status()["resources"][0].clone()
}

#[test]
fn single_slot_device_stays_up_while_in_use() {
    let site = Site::with_agents(3);
    let (device, freed) = single_slot_server();
    let port = site.create_resource_with("plc", device, &["--health-check", "1s"]);
    eventually("all agents reach the device", TIMEOUT, || {
        (resource(&site)["healthy_agents"] == 3).then_some(())
    });
    let (mut session, _) = caller::open_echo(port).unwrap();
    // On a slow machine, an agent may fail a check before it hears of the session.
    let is_up = || resource(&site)["healthy_agents"] != 0;
    assert_holds(
        "the device is up while it is in use",
        Duration::from_secs(6),
        || {
            caller::round_trip(&mut session, b"poll").unwrap();
            is_up()
        },
    );
    eventually("the session counts for all agents", TIMEOUT, || {
        (resource(&site)["healthy_agents"] == 3).then_some(())
    });
    let tested = site.run_list(&["resources", "test", "plc"]);
    assert!(
        tested
            .as_array()
            .unwrap()
            .iter()
            .all(|probe| probe["result"] == "ok"),
        "{tested}"
    );
    drop(session);
    freed.recv_timeout(TIMEOUT).unwrap();
    caller::open_echo(port).expect("the port is open when the last session ends");
}

#[test]
fn web_server_that_streams_on_its_only_slot_stays_up() {
    let site = Site::with_agents(1);
    let listener = TcpListener::bind("127.0.37.5:0").unwrap();
    let flags = ["--http", "on", "--health-check", "1s"];
    let port = site.create_resource_with("camera", listener.local_addr().unwrap(), &flags);
    let mut viewer = caller::connect(port).unwrap();
    viewer
        .write_all(b"GET / HTTP/1.1\r\nhost: localhost\r\n\r\n")
        .unwrap();
    let mut stream = target::accept_first_with_data(&listener).unwrap();
    stream
        .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 9999999\r\n\r\nframe")
        .unwrap();
    // A refused check counts as a failure until the agent has seen data on the session.
    viewer.read_exact(&mut [0]).unwrap();
    drop(listener);
    assert_holds(
        "the server is up while it streams",
        Duration::from_secs(3),
        || {
            stream.write_all(b"frame").unwrap();
            resource(&site)["conditions"] == json!([])
        },
    );
    drop(stream);
    eventually("the server is down", TIMEOUT, || {
        (resource(&site)["conditions"][0]["code"] == "target_down").then_some(())
    });
}

#[test]
fn target_health_works_without_quorum() {
    let mut site = Site::with_agents(3);
    let listener = TcpListener::bind("127.0.37.2:0").unwrap();
    let address = listener.local_addr().unwrap();
    let port = site.create_resource_with("db", address, &["--health-check", "1s"]);
    site.agents[1].process.kill();
    site.agents[2].process.kill();
    eventually("quorum is lost", TIMEOUT, || {
        (site.status()["quorum"] == false).then_some(())
    });

    drop(listener);
    eventually("the port refuses", TIMEOUT, || {
        TcpStream::connect(port).is_err().then_some(())
    });
    eventually("status names the cause", TIMEOUT, || {
        (resource(&site)["conditions"][0]["code"] == "target_down").then_some(())
    });
    target::echo_at(address);
    eventually("a caller is served", TIMEOUT, || {
        caller::open_echo(port).ok()
    });
    eventually("status recovers", TIMEOUT, || {
        (resource(&site)["healthy_agents"] == 1).then_some(())
    });
    assert_eq!(site.status()["quorum"], false);
}

#[test]
fn device_port_gets_a_warning_unless_checks_are_off() {
    let site = Site::with_agents(1);
    let warns = |args: &[&str]| {
        let output = site
            .run(&[args, &["--group", GROUP]].concat())
            .assert_success();
        output.stderr.contains("can evict a client")
    };
    assert!(warns(&[
        "resources",
        "create",
        "plc",
        "--target",
        "127.0.37.3:502"
    ]));
    assert!(warns(&[
        "resources",
        "update",
        "plc",
        "--target",
        "127.0.37.3:44818"
    ]));
    let file = site.path("config.json");
    fs::write(
        &file,
        site.run_json(&["config", "get", "--group", GROUP])["config"].to_string(),
    )
    .unwrap();
    assert!(warns(&["config", "set", "--file", file.to_str().unwrap()]));
    assert!(!warns(&[
        "resources",
        "update",
        "plc",
        "--health-check",
        "off"
    ]));
}

/// Returns the result and the message of the first agent's check.
fn test_resource(site: &Site, name: &str) -> String {
    let output = site.run(&["resources", "test", name]);
    let results = output.try_list().unwrap();
    format!(
        "{}: {}",
        results[0]["result"].as_str().unwrap(),
        results[0]["message"].as_str().unwrap()
    )
}

/// Starts an application that lets the user `app` with the password `right` use paths with `prefix`.
fn application_with_login(prefix: &'static str) -> SocketAddr {
    target::serve(move |mut socket| {
        let lines = BufReader::new(&socket).lines().map_while(Result::ok);
        let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
        let has_password = head.iter().any(|line| line.ends_with("YXBwOnJpZ2h0"));
        let status = match has_password && head[0].starts_with(&format!("GET {prefix}")) {
            true => "200 OK",
            false => "401 Unauthorized\r\nWWW-Authenticate: Basic realm=app",
        };
        write!(
            socket,
            "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
        )
    })
}

/// Starts a server that speaks only HTTP/2, as gRPC servers do.
fn http2_server() -> SocketAddr {
    target::serve(|socket| {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let respond = service_fn(async |_| io::Result::Ok(Response::new(String::new())));
        runtime.block_on(async {
            socket.set_nonblocking(true)?;
            let stream = TokioIo::new(tokio::net::TcpStream::from_std(socket)?);
            let connection =
                http2::Builder::new(TokioExecutor::new()).serve_connection(stream, respond);
            connection.await.map_err(io::Error::other)
        })
    })
}

#[test]
fn test_of_an_http_resource_makes_the_request_that_a_caller_would() {
    let mut site = Site::builder().start();
    site.add_agent("agent-1", &["--site-key", &site.site_key()]);
    site.wait_for_members(1);

    for (password, expected) in [("right", "ok: "), ("wrong", "login_failed: ")] {
        let target = application_with_login("/").to_string();
        let policy = ["--for", &target, "--min-tls", "none"];
        site.set_secret(password, password, &policy)
            .assert_success();
        let login = format!("user=app,password=secret:{password}");
        site.create_resource_with(password, target, &["--http", &login]);

        let result = test_resource(&site, password);
        assert!(result.starts_with(expected), "{result}");
    }

    for (name, target, is_ok) in [
        ("grpc", http2_server(), true),
        ("ssh", target::greeter("SSH-2.0-x\r\n"), false),
    ] {
        site.create_resource_with(name, target, &["--http", "on"]);
        let result = test_resource(&site, name);
        assert_eq!(result.starts_with("ok: "), is_ok, "{result}");
    }
}

#[test]
#[ignore = "needs curl"]
fn tests_do_not_suspend_a_password_that_works_for_other_paths() {
    let mut site = Site::builder().start();
    site.add_agent("agent-1", &["--site-key", &site.site_key()]);
    site.wait_for_members(1);
    let target = application_with_login("/api").to_string();
    let policy = ["--for", &target, "--min-tls", "none"];
    site.set_secret("erp", "right", &policy).assert_success();
    let address =
        site.create_resource_with("erp", target, &["--http", "user=app,password=secret:erp"]);

    let token = format!("Warren-Token: {}", site.create_caller("etl", &["site/erp"]));
    let call_api = || {
        let response = curl(&site, &["-H", &token, &format!("https://{address}/api")]);
        assert!(response.contains(" 200"), "{response}");
    };
    call_api();
    for _ in 0..8 {
        let result = test_resource(&site, "erp");
        assert!(result.contains("valid for other paths"), "{result}");
    }
    call_api();
}

#[test]
fn application_checks_judge_the_response_within_the_sites_policies() {
    let mut site = Site::builder().start();
    let web = http_app::mirror();
    let echo = target::echo();
    let private = target::greeter("private");
    let denied = target::echo();
    let token = site.path("token");
    fs::write(&token, "site-token").unwrap();
    let secret = format!(
        "source: 'file:{}', for: '{web}', min_tls: none, paths: [/api]",
        token.display()
    );
    let config = site.path("agent.yaml");
    fs::write(
        &config,
        format!("egress: {{allow: ['*'], deny: ['{denied}']}}\nsecrets: {{api: {{{secret}}}}}\n"),
    )
    .unwrap();
    site.add_agent("agent-1", &["--config", config.to_str().unwrap()]);
    site.wait_for_members(1);

    let http = ["--http", "on"];
    let bearer = ["--http", "bearer=secret:api"];
    let cases: [(_, &[&str], _, _); 10] = [
        (
            web,
            &http,
            "path=/locked",
            "responded with status 401, expected 200-399",
        ),
        (web, &http, "path=/large", "ok: "),
        (web, &[], "path=/locked,status=401", "ok: "),
        (web, &bearer, "path=/api", "ok: "),
        (web, &bearer, "path=/admin", "secret_not_allowed: "),
        (
            private,
            &[],
            "path=/",
            "did not send a valid HTTP/1.1 response",
        ),
        (
            private,
            &[],
            "expect=public",
            "did not send the expected response",
        ),
        (echo, &[], r"send=PING\r\n,expect=G\r", "ok: "),
        (
            denied,
            &[],
            "send=a,expect=a",
            "denied by the agent's egress policy",
        ),
        (
            denied,
            &http,
            "path=/",
            "denied by the agent's egress policy",
        ),
    ];
    for (index, (target, flags, check, expected)) in cases.into_iter().enumerate() {
        let name = format!("r{index}");
        site.create_resource_with(&name, target, &[flags, &["--health-check", check]].concat());
        let result = test_resource(&site, &name);
        assert!(
            result.contains(expected) && !result.contains("private"),
            "{check}: {result}"
        );
    }
    eventually("the failing check is a condition", TIMEOUT, || {
        (resource(&site)["conditions"][0]["code"] == "health_check_failed").then_some(())
    });
}

#[test]
#[ignore = "needs MariaDB"]
fn writable_check_follows_mysql_read_only_mode() {
    let MysqlFixture { site, database, .. } = &MysqlFixture::new(&[mysql::PASSWORD]);
    site.run_json(&[
        "resources",
        "update",
        "shop",
        "--health-check",
        "1s,writable",
    ]);
    assert_eq!(test_resource(site, "shop"), "ok: ");
    database.sql("SET GLOBAL read_only = ON");
    eventually("the server is read-only", TIMEOUT, || {
        (resource(site)["conditions"][0]["code"] == "target_not_writable").then_some(())
    });
    database.sql("SET GLOBAL read_only = OFF");
    eventually("the server is writable", TIMEOUT, || {
        (resource(site)["healthy_agents"] == 1).then_some(())
    });
}
