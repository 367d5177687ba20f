//! Connection pools and early replies must not change what an HTTP client or an application sees.

use std::{
    fs,
    net::{Shutdown, SocketAddr},
    process::Command,
    sync::{Arc, Barrier, Mutex},
    thread,
    time::{Duration, Instant},
};

use warren_testkit::{
    LaunchEnv, Site, eventually,
    faults::netns::{self, Firewall},
    poll_until,
    requirements::{Requirement, require},
};

use super::http_wire::{WireClient, WireMessage, connect, serve};

const TIMEOUT: Duration = Duration::from_secs(15);
/// How long Warren waits for an application's response before it sends `100 Continue` itself.
const CONTINUE_TIMEOUT: Duration = Duration::from_secs(1);
const POOLED_CONNECTIONS: usize = 4;

fn ok(body: &str) -> WireMessage {
    WireMessage::new("HTTP/1.1 200 OK").with_body(body)
}

fn get(address: SocketAddr, path: &str) -> WireMessage {
    WireClient::new(address).send(&WireMessage::request("GET", path))
}

fn get_concurrently(address: SocketAddr, path: &str, count: usize) -> Vec<String> {
    thread::scope(|scope| {
        let requests: Vec<_> = (0..count)
            .map(|_| scope.spawn(|| get(address, path)))
            .collect();
        let responses = requests.into_iter().map(|request| request.join().unwrap());
        responses
            .map(|response| format!("{} {}", response.line, response.text()))
            .collect()
    })
}

/// Uploads with `Expect: 100-continue`, and summarizes the responses.
fn put_expecting_continue(address: SocketAddr, path: &str) -> String {
    let request = WireMessage::request("PUT", path)
        .with("Expect", "100-continue")
        .with_body("body");
    let mut stream = connect(address).unwrap();
    request.write_head(&mut stream).unwrap();
    let first = WireMessage::read_head(&mut stream).unwrap();
    if first.status() != 100 {
        return format!(
            "{} {}",
            first.status(),
            first.header("connection").unwrap_or_default()
        );
    }
    request.write_body(&mut stream).unwrap();
    let mut response = WireMessage::read_head(&mut stream).unwrap();
    response.read_body(&mut stream).unwrap();
    format!("100 {} {}", response.status(), response.text())
}

#[test]
#[ignore = "needs root and nftables"]
fn pooled_connections_follow_a_dns_failover() {
    require(&[Requirement::Namespaces, Requirement::Program("nft")]);
    netns::run_isolated(|| {
        let _firewall = Firewall::install();
        let together = Arc::new(Barrier::new(POOLED_CONNECTIONS));
        for (name, host) in [("first", 2), ("second", 3), ("third", 4)] {
            let together = together.clone();
            serve(([127, 0, 0, host], 8080), move |request, stream| {
                if request.word(1) == "/together" {
                    together.wait();
                }
                ok(name).write(stream).map(|()| true)
            });
        }
        let mut site = Site::builder().start();
        let hosts = site.path("hosts");
        let config = site.path("agent.yaml");
        let point_at = |host: u8| {
            fs::write(
                &hosts,
                format!("127.0.0.1 localhost\n127.0.0.{host} erp.corp.internal\n"),
            )
            .unwrap();
        };
        point_at(2);
        fs::write(&config, "dial_timeout: 2s").unwrap();
        site.add_agent_in(
            &LaunchEnv::with_hosts_file(&hosts),
            "agent",
            &["--config", config.to_str().unwrap()],
        );
        site.wait_for_members(1);
        let address = site.create_resource_with("erp", "erp.corp.internal:8080", &["--http", "on"]);
        assert_eq!(get(address, "/").text(), "first");

        point_at(3);
        let has_moved = poll_until(TIMEOUT, || {
            (get(address, "/").text() == "second").then_some(())
        })
        .is_some();
        // The agent has declined a pooled session, but no caller has noticed.
        let failed = site.run_list(&["sessions", "list", "--failed"]);
        assert_eq!(failed.to_string(), "[]");

        get_concurrently(address, "/together", POOLED_CONNECTIONS);
        let rule = "add rule inet faults in ip daddr 127.0.0.2-127.0.0.3 drop";
        assert!(
            Command::new("nft")
                .args(rule.split(' '))
                .status()
                .unwrap()
                .success()
        );
        point_at(4);
        let responses = get_concurrently(address, "/", 12);
        assert!(
            has_moved
                && responses
                    .iter()
                    .all(|response| response == "HTTP/1.1 200 OK third"),
            "followed the name while the old host was up: {has_moved}; after it died: {responses:#?}"
        );
    });
}

#[test]
fn post_to_a_frozen_agent_does_not_wait_for_its_session_to_resume() {
    let application = serve(([127, 0, 0, 1], 0), |mut request, stream| {
        request.read_body(stream)?;
        ok("").write(stream).map(|()| true)
    });
    let site = Site::with_real_timers(1);
    let address = site.create_resource_with("app", application, &["--http", "on"]);
    let post = || WireClient::new(address).send(&WireMessage::request("POST", "/").with_body("x"));
    assert_eq!(post().status(), 200);
    site.agents[0].process.freeze();
    let text = post().text();
    // The second error is that of a new session, in case the pooled one has expired.
    let errors = ["did not accept the request in time", "did not respond"];
    assert!(errors.iter().any(|error| text.contains(error)), "{text}");
}

#[test(quick)]
fn posts_share_connections_and_arrive_once() {
    let bodies = Arc::new(Mutex::new(Vec::new()));
    let latest = Arc::new(Mutex::new(None));
    let received = bodies.clone();
    let socket = latest.clone();
    let application = serve(([127, 0, 0, 1], 0), move |mut request, stream| {
        request.read_body(stream)?;
        received.lock().unwrap().push(request.text());
        *socket.lock().unwrap() = Some(stream.get_ref().try_clone()?);
        let reply = match request.word(1) {
            "/crash" => return stream.get_ref().shutdown(Shutdown::Both).map(|()| false),
            "/header" => request.header("connection").unwrap_or_default().to_owned(),
            _ => stream.get_ref().peer_addr()?.to_string(),
        };
        ok(&reply).write(stream).map(|()| true)
    });
    let site = Site::with_agents(1);
    let mut sent = Vec::new();
    let mut post = |address: SocketAddr, path: &str| {
        let body = sent.len().to_string();
        let request = WireMessage::request("POST", path).with_body(&body);
        sent.push(body);
        let response = WireClient::new(address).send(&request);
        let expected = if path == "/crash" { 502 } else { 200 };
        assert_eq!(response.status(), expected, "{path}: {}", response.text());
        response.text()
    };

    for fault in ["close", "crash"] {
        let address = site.create_resource_with(fault, application, &["--http", "on"]);
        eventually("two requests share a connection", TIMEOUT, || {
            (post(address, "/") == post(address, "/")).then_some(())
        });
        if fault == "close" {
            let idle = latest.lock().unwrap().take().unwrap();
            idle.shutdown(Shutdown::Both).unwrap();
        } else {
            // The gateway pools this session, and the agent declines its next request.
            post(address, "/crash");
        }
        post(address, "/");
    }

    let flags = ["--http", "on", "--max-sessions", "10"];
    let unpooled = site.create_resource_with("unpooled", application, &flags);
    assert_eq!(post(unpooled, "/header"), "close");
    assert_eq!(*bodies.lock().unwrap(), sent);
}

#[test]
fn pools_and_early_replies_are_invisible() {
    let received = Arc::new(Mutex::new(Vec::<String>::new()));
    let log = received.clone();
    let application = serve(([127, 0, 0, 1], 0), move |mut request, stream| {
        let path = request.word(1).to_owned();
        let connection = stream.get_ref().peer_addr()?.to_string();
        let has_seen = |entry: &str| log.lock().unwrap().iter().any(|found| found == entry);
        let may_time_out = has_seen(&connection) && !has_seen("408");
        log.lock().unwrap().extend([path.clone(), connection]);
        match path.as_str() {
            "/crash" => return Ok(false),
            "/truncate" => return ok("missing").write_head(stream).map(|()| false),
            "/idle" if may_time_out => {
                log.lock().unwrap().push("408".to_owned());
                let timeout =
                    WireMessage::new("HTTP/1.1 408 Request Timeout").with("Connection", "close");
                return timeout.with_body("").write(stream).map(|()| false);
            }
            "/refuse" => {
                return WireMessage::new("HTTP/1.1 403 Forbidden")
                    .with_body("")
                    .write(stream)
                    .map(|()| false);
            }
            "/gzip" => {
                let response =
                    WireMessage::new("HTTP/1.1 200 OK").with("Transfer-Encoding", "gzip, chunked");
                return response.write(stream).map(|()| false);
            }
            "/accept" => WireMessage::new("HTTP/1.1 100 Continue").write(stream)?,
            "/early" => {
                ok("early").write(stream)?;
                request.read_body(stream)?;
                log.lock().unwrap().push(request.text());
                return Ok(true);
            }
            _ => {}
        }
        request.read_body(stream)?;
        ok(&request.text()).write(stream).map(|()| true)
    });
    let site = Site::with_agents(1);
    let address = site.create_resource_with("erp", application, &["--http", "on"]);
    let count = |entry: &str| {
        received
            .lock()
            .unwrap()
            .iter()
            .filter(|found| *found == entry)
            .count()
    };
    let mut failures = Vec::new();
    let mut check = |case: &str, seen: String, expected: &str| {
        if seen != expected {
            failures.push(format!("{case}: expected {expected}, got {seen}"));
        }
    };

    for path in ["/crash", "/truncate"] {
        get(address, "/");
        let status = WireClient::new(address)
            .send(&WireMessage::request("DELETE", path))
            .status();
        check(
            path,
            format!("{status} after {} attempts", count(path)),
            "502 after 1 attempts",
        );
    }
    // A connection can return to the pool too late for the next request, or expire before it.
    eventually("a pooled connection times out", TIMEOUT, || {
        get(address, "/");
        check(
            "408 for an idle connection",
            get(address, "/idle").line,
            "HTTP/1.1 200 OK",
        );
        (count("408") > 0).then_some(())
    });

    let (refused, _) = eventually("the application refuses in time", TIMEOUT, || {
        let start = Instant::now();
        let seen = put_expecting_continue(address, "/refuse");
        let was_too_slow = seen.starts_with("100") && start.elapsed() >= CONTINUE_TIMEOUT;
        (!was_too_slow).then_some(seen)
    });
    check("/refuse", refused, "403 close");
    // `/ignore` never sends 100 Continue, so Warren must.
    for path in ["/accept", "/ignore"] {
        check(path, put_expecting_continue(address, path), "100 200 body");
    }

    let upload = WireMessage::request("POST", "/early").with_body("late");
    let mut stream = connect(address).unwrap();
    upload.write_head(&mut stream).unwrap();
    WireMessage::read_head(&mut stream)
        .unwrap()
        .read_body(&mut stream)
        .unwrap();
    check(
        "a request beside an unfinished upload",
        get(address, "/").line,
        "HTTP/1.1 200 OK",
    );
    upload.write_body(&mut stream).unwrap();

    let compressed = WireMessage::request("POST", "/").with("Transfer-Encoding", "gzip, chunked");
    check(
        "request coding",
        WireClient::new(address)
            .send(&compressed)
            .status()
            .to_string(),
        "501",
    );
    check(
        "response coding",
        get(address, "/gzip").status().to_string(),
        "502",
    );
    assert!(failures.is_empty(), "{failures:#?}");
    eventually("the upload arrives after its response", TIMEOUT, || {
        (count("late") == 1).then_some(())
    });
}
