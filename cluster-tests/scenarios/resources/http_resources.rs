//! HTTP resources: header rewriting, credential injection, session reuse and failover.

use std::{
    fs,
    io::{BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpStream},
    process::Command,
    thread,
    time::{Duration, Instant},
};

use warren_testkit::{
    LaunchEnv, Process, Site, assert_holds, caller, eventually, http,
    requirements::{Requirement, require},
    servers::http_app,
    uninterrupted,
};

use super::http_wire::{WireClient, WireMessage};

const TIMEOUT: Duration = Duration::from_secs(20);
const REQUIRED_TOOLS: [Requirement; 1] = [Requirement::Program("curl")];

/// Runs curl and returns the response, including its headers, followed by curl's error output.
pub(crate) fn curl(site: &Site, args: &[&str]) -> String {
    let mut curl = Command::new("curl");
    curl.args([
        "-sS",
        "-i",
        "--max-time",
        "20",
        "--noproxy",
        "*",
        "--cacert",
        &site.ca_path(),
    ])
    .args(args);
    let output = curl.output().unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}

fn status_code(response: &str) -> &str {
    response.split_whitespace().nth(1).unwrap_or_default()
}

pub(crate) fn create_caller_token(site: &Site, name: &str, resource: &str) -> String {
    let created = site.run_json(&["callers", "create", name, "--allow", resource]);
    created["token"].as_str().unwrap().to_owned()
}

#[test]
#[ignore = "needs curl"]
fn target_gets_its_own_host_header_over_every_http_version() {
    require(&REQUIRED_TOOLS);
    let site = Site::with_agents(1);
    let target = http_app::mirror();
    let address = site.create_resource_with("shop", target, &["--http", "on"]);
    let plain = format!("http://{address}/a?b");
    let tls = format!("https://{address}/a?b");
    for url in [
        ["--http1.1", &*plain],
        ["--http1.1", &*tls],
        ["--http2", &*tls],
    ] {
        let response = curl(&site, &[&["-d", "hello"], &url[..]].concat());
        // Some embedded devices match header names case-sensitively.
        assert!(
            response.contains("\r\nContent-Type: application/x-www"),
            "{response}"
        );
        for part in [
            "POST /a?b HTTP/1.1\r\n",
            &format!("Host: {target}\r\n"),
            "Content-Length: 5\r\n",
        ] {
            assert!(response.contains(part), "{url:?}: {part} in {response}");
        }
    }
    let cookies = curl(
        &site,
        &[
            "--http2",
            "-H",
            "cookie: a=1",
            "-H",
            "cookie: b=2",
            "-H",
            "cookie: c=3",
            &tls,
        ],
    );
    assert!(
        cookies.contains("\r\nCookie: a=1; b=2; c=3\r\n"),
        "{cookies}"
    );
    // The application needs `Authorization` for itself, so the token goes in another header.
    let token = create_caller_token(&site, "etl", "site/shop");
    let app_header = "Authorization: Key  a=\"B\"";
    for token_header in [
        format!("Warren-Token: {token}"),
        format!("Proxy-Authorization: Bearer {token}"),
    ] {
        let response = curl(&site, &["-H", &token_header, "-H", app_header, &tls]);
        assert!(
            response.contains(app_header)
                && response.contains("Warren-Caller: etl")
                && !response.contains(&token),
            "{response}"
        );
    }
    let redirect = curl(&site, &[&format!("https://{address}/away")]).to_lowercase();
    assert!(redirect.contains("\r\nlocation: /there\r\n"), "{redirect}");
    let record = &site.sessions("shop")[0];
    assert_eq!(
        (&record["outcome"], &record["message"]),
        (&"closed".into(), &"GET /away 302".into())
    );

    let cross_origin = curl(
        &site,
        &["-d", "x", "-H", "Origin: https://evil.example", &tls],
    );
    assert!(
        cross_origin.contains("403") && cross_origin.contains("cross-origin request rejected"),
        "{cross_origin}"
    );
    assert_eq!(site.sessions("shop")[0]["outcome"], "origin_not_allowed");

    let mut socket = caller::connect(address).unwrap();
    socket
        .write_all(
            b"GET /socket HTTP/1.1\r\nhost: x\r\nconnection: upgrade\r\nupgrade: echo\r\n\r\n",
        )
        .unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        socket.read_exact(&mut byte).unwrap();
        head.push(byte[0]);
    }
    assert!(
        head.starts_with(b"HTTP/1.1 101"),
        "{}",
        String::from_utf8_lossy(&head)
    );
    caller::round_trip(&mut socket, b"another protocol").unwrap();
}

#[test]
#[ignore = "needs curl"]
fn agent_injects_site_secret_and_strips_caller_token() {
    require(&REQUIRED_TOOLS);
    let mut site = Site::builder().start();
    let key = site.path("site.key");
    let secret = site.path("secret");
    fs::write(
        &key,
        site.run_json(&["site-key", "new"])["key"].as_str().unwrap(),
    )
    .unwrap();
    fs::set_permissions(&key, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    fs::write(&secret, "hunter2\n").unwrap();
    site.add_agent("agent-1", &["--site-key", key.to_str().unwrap()]);
    site.wait_for_members(1);
    let target = http_app::mirror();
    let file = secret.to_str().unwrap();
    let key = key.to_str().unwrap();
    let set = [
        "secrets",
        "set",
        "shop",
        "--group",
        "site",
        "--from-file",
        file,
        "--site-key",
        key,
    ];
    site.run(&[&set[..], &["--for", "other.corp:443"]].concat())
        .assert_success();
    let address =
        site.create_resource_with("shop", target, &["--http", "user=app,password=secret:shop"]);
    let url = format!("https://{address}/");
    let token = create_caller_token(&site, "etl", "site/shop");
    let other = create_caller_token(&site, "other", "site/*");
    let bearer = |token: &str| format!("Authorization: Bearer {token}");

    let unknown = curl(&site, &[&url]);
    assert!(
        unknown.contains("401") && unknown.contains("token required"),
        "{unknown}"
    );
    let plaintext = curl(
        &site,
        &[
            "-H",
            &bearer(&token),
            "-d",
            "x",
            &format!("http://{address}/"),
        ],
    );
    assert!(
        plaintext.contains("403") && plaintext.contains("requires TLS"),
        "{plaintext}"
    );
    // The secret's policy must list the target, or an operator could direct the secret to any
    // server.
    let withheld = curl(&site, &["-H", &bearer(&token), &url]);
    assert!(
        withheld.contains("502") && withheld.contains("is not allowed to be sent to"),
        "{withheld}"
    );

    site.run(
        &[
            &set[..],
            &["--for", &target.to_string(), "--min-tls", "none"],
        ]
        .concat(),
    )
    .assert_success();
    let (response, _) = eventually("the agent has the new secret", TIMEOUT, || {
        Some(curl(&site, &["-H", &bearer(&token), &url]))
            .filter(|response| status_code(response) == "200")
    });
    assert!(
        response.contains("Authorization: Basic YXBwOmh1bnRlcjI=")
            && response.contains("Warren-Caller: etl"),
        "{response}"
    );

    // Browsers send cookies to every port of a host, so a port never sets a session cookie.
    let login = format!("etl:{other}");
    let response = curl(&site, &["-u", &login, "-b", "a=1", &url]);
    assert!(response.contains("Warren-Caller: other"), "{response}");
    assert!(
        !response.contains("wrn_") && !response.to_lowercase().contains("set-cookie"),
        "{response}"
    );
    site.run(&["callers", "delete", "other"]).assert_success();
    let ((), elapsed) = eventually("the deleted token is rejected", TIMEOUT, || {
        curl(&site, &["-u", &login, &url])
            .contains("401")
            .then_some(())
    });
    println!("rejected {elapsed:?} after deletion");
}

#[test]
#[ignore = "needs curl"]
fn agent_fetches_caches_and_refreshes_oauth_token() {
    require(&[Requirement::Program("curl")]);
    let mut site = Site::builder().start();
    let secret = site.path("secret");
    let file = site.path("agent.yaml");
    fs::write(&secret, "hun ter2\n").unwrap();
    // base64 of `warren:hun%20ter2`
    let login = http_app::oauth_token_server("Basic d2FycmVuOmh1biUyMHRlcjI=");
    let policy =
        format!("for: '127.0.0.1:1024-65535', token_url: 'http://{login}/token', min_tls: none");
    let settings = format!(
        "secrets: {{erp: {{source: 'file:{}', {policy}}}}}\n",
        secret.display()
    );
    fs::write(&file, settings).unwrap();
    site.add_agent("agent-1", &["--config", file.to_str().unwrap()]);
    site.wait_for_members(1);
    let oauth = format!(
        "token_url=http://{login}/token,client_id=warren,client_secret=secret:erp,scope=orders"
    );
    let address = site.create_resource_with("erp", http_app::mirror(), &["--http", &oauth]);
    let token = create_caller_token(&site, "etl", "site/erp");
    let get = |path: &str| {
        let bearer = format!("Authorization: Bearer {token}");
        curl(&site, &["-H", &bearer, &format!("https://{address}{path}")])
    };
    let issued_token = |path: &str| {
        let response = get(path);
        let (_, rest) = response
            .split_once("Authorization: Bearer granted-")
            .unwrap_or_else(|| panic!("{response}"));
        rest.split_whitespace()
            .next()
            .unwrap()
            .parse::<u32>()
            .unwrap()
    };
    let first = issued_token("/");
    assert_eq!(
        (issued_token("/"), issued_token("/locked")),
        (first, first),
        "a valid token is reused"
    );
    eventually("a rejected token is replaced", TIMEOUT, || {
        issued_token("/locked");
        (issued_token("/") > first).then_some(())
    });

    // After a restart, the agent has no previous value to fall back to.
    fs::write(&secret, "wrong").unwrap();
    site.agents[0].process.upgrade().unwrap();
    let (refused, _) = eventually("the token endpoint rejects the secret", TIMEOUT, || {
        get("/locked");
        Some(get("/")).filter(|response| response.contains("invalid_client"))
    });
    assert!(
        refused.contains("502") && !refused.contains("wrong"),
        "{refused}"
    );
}

/// An agent serves many requests on one session. A changed secret or target applies to the next
/// request.
#[test]
#[ignore = "needs curl"]
fn requests_reuse_sessions_and_pick_up_config_changes() {
    require(&[Requirement::Program("curl")]);
    let mut site = Site::builder().start();
    let secret = site.path("secret");
    let file = site.path("agent.yaml");
    fs::write(&secret, "first").unwrap();
    let policy = "for: '127.0.0.1:1024-65535', min_tls: none";
    let settings = format!(
        "secrets: {{erp: {{source: 'file:{}', {policy}}}}}\n",
        secret.display()
    );
    fs::write(&file, settings).unwrap();
    site.add_agent("agent-1", &["--config", file.to_str().unwrap()]);
    site.wait_for_members(1);
    let metrics = site.agents[0].process.address("metrics");
    let address =
        site.create_resource_with("erp", http_app::mirror(), &["--http", "bearer=secret:erp"]);
    let bearer = format!(
        "Authorization: Bearer {}",
        create_caller_token(&site, "etl", "site/erp")
    );
    let url = format!("https://{address}/");
    let get = |times: usize| curl(&site, &[&["-H", &bearer][..], &vec![&*url; times]].concat());
    let opened = || {
        http::sum_samples(
            &http::metrics(metrics),
            "warren_agent_sessions_total",
            "result=\"ok\"",
        )
    };

    let before = opened();
    let response = get(50);
    assert_eq!(
        response.matches("Authorization: Bearer first").count(),
        50,
        "{response}"
    );
    assert!(
        opened() - before < 25.0,
        "{} sessions for 50 requests",
        opened() - before
    );
    assert_eq!(
        site.sessions("erp").len(),
        50,
        "each request has its record"
    );
    let labels = "resource=\"erp\",status=\"2xx\"";
    assert_eq!(
        http::sum_samples(
            &http::metrics(metrics),
            "warren_agent_requests_total",
            labels
        ),
        50.0
    );
    // The first body is buffered, the second is streamed, and the third has only a trailer.
    for chunks in [1, 20, 0] {
        let before = opened();
        let url = format!("{url}chunks/{chunks}");
        let response = curl(
            &site,
            &[
                &["--http1.1", "-H", "TE: trailers", "-H", &bearer][..],
                &[&*url; 20],
            ]
            .concat(),
        );
        assert_eq!(response.matches('#').count(), 20 * chunks, "{response}");
        assert_eq!(response.matches(": chunked").count(), 20, "{response}");
        assert!(opened() - before < 15.0, "{chunks}: {}", opened() - before);
    }
    for round in 0..5 {
        let value = format!("value-{round}");
        fs::write(&secret, &value).unwrap();
        let response = get(1);
        assert!(
            response.contains(&format!("Authorization: Bearer {value}")),
            "{response}"
        );
        let target = http_app::mirror().to_string();
        site.run(&["resources", "update", "erp", "--target", &target])
            .assert_success();
        let response = get(2);
        assert_eq!(
            response.matches(&format!("Host: {target}")).count(),
            2,
            "{response}"
        );
    }

    // A change also applies to a connection that stays open.
    let address = site.create_resource_with("open", http_app::mirror(), &["--http", "on"]);
    let mut connection = TcpStream::connect(address).unwrap();
    connection.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut lines = BufReader::new(connection.try_clone().unwrap())
        .lines()
        .map(Result::unwrap);
    for _ in 0..2 {
        let target = http_app::mirror().to_string();
        site.run_json(&["resources", "update", "open", "--target", &target]);
        write!(connection, "GET / HTTP/1.1\r\nHost: {address}\r\n\r\n").unwrap();
        let host = lines.find(|line| line.starts_with("Host: "));
        assert_eq!(host, Some(format!("Host: {target}")));
    }
}

/// Deleting a token also aborts requests that are still waiting for a response.
#[test]
#[ignore = "needs curl"]
fn slow_caller_gets_full_response_and_token_deletion_aborts_pending_request() {
    require(&REQUIRED_TOOLS);
    let site = Site::with_agents(1);
    let address = site.create_resource_with(
        "shop",
        http_app::mirror(),
        &["--http", "on", "--callers", "token"],
    );
    let token = create_caller_token(&site, "etl", "site/shop");
    let args = [
        "connect",
        "site/shop",
        "--api",
        &site.url(),
        "--ca",
        &site.ca_path(),
        "--token",
        &token,
        "--listen",
        "127.0.0.1:0",
    ];
    let mut connect = Process::start(
        "connect",
        &site.path("connect"),
        &args.map(str::to_owned),
        &LaunchEnv::default(),
    );
    let local = connect.wait_ready()["endpoints"][0]["listen"]
        .as_str()
        .unwrap()
        .to_owned();
    let slow_args = [
        "--http1.0",
        "--limit-rate",
        "2M",
        "-o",
        "/dev/null",
        "-w",
        "%{size_download}",
        &format!("http://{local}/large"),
    ];
    assert_eq!(
        curl(&site, &slow_args),
        http_app::LARGE_BODY_LEN.to_string()
    );
    let rebound = curl(
        &site,
        &["-H", "Host: evil.example", &format!("http://{local}/")],
    );
    assert!(
        rebound.contains("421") && rebound.contains("DNS rebinding"),
        "{rebound}"
    );

    let never = format!("https://{address}/never");
    let bearer = format!("Authorization: Bearer {token}");
    thread::scope(|scope| {
        let pending = scope.spawn(|| curl(&site, &["-H", &bearer, &never]));
        eventually("the request is pending", TIMEOUT, || {
            site.sessions("shop")
                .iter()
                .any(|record| record.to_string().contains("GET /never"))
                .then_some(())
        });
        site.run(&["callers", "delete", "etl"]).assert_success();
        let response = pending.join().unwrap();
        assert_eq!(status_code(&response), "401", "{response}");
    });
}

#[test]
fn no_request_fails_when_agents_are_killed() {
    let mut site = Site::with_agents(3);
    let address = site.create_resource_with("shop", http_app::mirror(), &["--http", "on"]);
    let mut client = WireClient::new(address);
    eventually("a connection stays with its agent", TIMEOUT, || {
        client.send(&WireMessage::request("GET", "/"));
        let id = site.sessions("shop").first()?["id"].as_str()?.to_owned();
        let session = site.run_json(&["sessions", "show", &id]).to_string();
        session.contains("same_connection").then_some(())
    });
    let until = Instant::now() + Duration::from_secs(8);
    let callers: Vec<_> = (0..8)
        .map(|_| thread::spawn(move || send_requests_until(address, until)))
        .collect();
    for agent in &mut site.agents[..2] {
        assert_holds("the load runs", Duration::from_secs(2), || true);
        agent.process.kill();
    }
    let response_count: usize = callers
        .into_iter()
        .map(|caller| caller.join().unwrap())
        .sum();
    assert!(response_count > 100, "{response_count} answers");
}

/// Sends sequential requests on one connection and returns their count. Panics if one fails.
fn send_requests_until(address: SocketAddr, until: Instant) -> usize {
    let mut socket = caller::connect(address).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut response_count = 0;
    while Instant::now() < until {
        socket
            .write_all(b"GET /x HTTP/1.1\r\nhost: shop\r\n\r\n")
            .unwrap();
        let mut response = Vec::new();
        let mut chunk = [0; 4_096];
        // The target echoes the request's headers as the response body.
        while !(response.ends_with(b"\r\n\r\n")
            && response.windows(6).any(|part| part == b"GET /x"))
        {
            let count = uninterrupted(|| socket.read(&mut chunk)).unwrap();
            assert!(count > 0, "cut: {}", String::from_utf8_lossy(&response));
            response.extend_from_slice(&chunk[..count]);
        }
        assert!(
            response.starts_with(b"HTTP/1.1 200"),
            "{}",
            String::from_utf8_lossy(&response)
        );
        response_count += 1;
    }
    response_count
}
