//! HTTP resources: header rewriting, credential injection, session reuse and failover.

use std::{
    fs,
    io::{Read, Write},
    net::SocketAddr,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use warren_testkit::{
    Place, Process, Site, application, caller, eventually, hold, http,
    tools::{Need, require},
};

const SOON: Duration = Duration::from_secs(20);
const NEEDS: [Need; 1] = [Need::Program("curl")];

/// Runs curl and returns the response, including its headers, followed by curl's error output.
pub(super) fn curl(site: &Site, args: &[&str]) -> String {
    let mut curl = Command::new("curl");
    curl.args(["-sS", "-i", "--max-time", "20", "--noproxy", "*", "--cacert", &site.ca()]).args(args);
    let done = curl.output().unwrap();
    String::from_utf8_lossy(&done.stdout).into_owned() + &String::from_utf8_lossy(&done.stderr)
}

pub(super) fn new_token(site: &Site, name: &str, resource: &str) -> String {
    let made = site.json(&["callers", "create", name, "--allow", resource]);
    made["token"].as_str().unwrap().to_owned()
}

#[test]
#[ignore = "needs curl"]
fn an_application_sees_its_own_name_whatever_http_its_caller_speaks() {
    require(&NEEDS);
    let site = Site::with_agents(1);
    let target = application::mirror();
    let at = site.resource_with("shop", target, &["--http", "on"]);
    let (plain, tls) = (format!("http://{at}/a?b"), format!("https://{at}/a?b"));
    for url in [["--http1.1", &*plain], ["--http1.1", &*tls], ["--http2", &*tls]] {
        let got = curl(&site, &[&["-d", "hello"], &url[..]].concat());
        // Some embedded devices match header names case-sensitively.
        assert!(got.contains("\r\nContent-Type: application/x-www"), "{got}");
        for part in ["POST /a?b HTTP/1.1\r\n", &format!("Host: {target}\r\n"), "Content-Length: 5\r\n"] {
            assert!(got.contains(part), "{url:?}: {part} in {got}");
        }
    }
    let cookies =
        curl(&site, &["--http2", "-H", "cookie: a=1", "-H", "cookie: b=2", "-H", "cookie: c=3", &tls]);
    assert!(cookies.contains("\r\nCookie: a=1; b=2; c=3\r\n"), "{cookies}");
    // The application needs `Authorization` for itself, so the token goes in another header.
    let (token, own) = (new_token(&site, "etl", "site/shop"), "Authorization: Key  a=\"B\"");
    for shown in [format!("Warren-Token: {token}"), format!("Proxy-Authorization: Bearer {token}")] {
        let got = curl(&site, &["-H", &shown, "-H", own, &tls]);
        assert!(got.contains(own) && got.contains("Warren-Caller: etl") && !got.contains(&token), "{got}");
    }
    let away = curl(&site, &[&format!("https://{at}/away")]).to_lowercase();
    assert!(away.contains("\r\nlocation: /there\r\n"), "{away}");
    let record = &site.sessions("shop")[0];
    assert_eq!((&record["outcome"], &record["message"]), (&"closed".into(), &"GET /away 302".into()));

    let foreign = curl(&site, &["-d", "x", "-H", "Origin: https://evil.example", &tls]);
    assert!(foreign.contains("403") && foreign.contains("cross-origin request rejected"), "{foreign}");
    assert_eq!(site.sessions("shop")[0]["outcome"], "origin_not_allowed");

    let mut socket = caller::connect(at).unwrap();
    socket
        .write_all(b"GET /socket HTTP/1.1\r\nhost: x\r\nconnection: upgrade\r\nupgrade: echo\r\n\r\n")
        .unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        socket.read_exact(&mut byte).unwrap();
        head.push(byte[0]);
    }
    assert!(head.starts_with(b"HTTP/1.1 101"), "{}", String::from_utf8_lossy(&head));
    caller::round_trip(&mut socket, b"another protocol").unwrap();
}

#[test]
#[ignore = "needs curl"]
fn an_application_gets_the_sites_secret_and_no_token() {
    require(&NEEDS);
    let mut site = Site::builder().start();
    let (key, secret) = (site.path("site.key"), site.path("secret"));
    fs::write(&key, site.json(&["site-key", "new"])["key"].as_str().unwrap()).unwrap();
    fs::set_permissions(&key, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    fs::write(&secret, "hunter2\n").unwrap();
    site.add_agent("agent-1", &["--site-key", key.to_str().unwrap()]);
    site.wait_for_members(1);
    let target = application::mirror();
    let (file, key) = (secret.to_str().unwrap(), key.to_str().unwrap());
    let set = ["secrets", "set", "shop", "--group", "site", "--from-file", file, "--site-key", key];
    site.run(&[&set[..], &["--for", "other.corp:443"]].concat()).ok();
    let at = site.resource_with("shop", target, &["--http", "user=app,password=secret:shop"]);
    let url = format!("https://{at}/");
    let (token, other) = (new_token(&site, "etl", "site/shop"), new_token(&site, "other", "site/*"));
    let bearer = |token: &str| format!("Authorization: Bearer {token}");

    let unknown = curl(&site, &[&url]);
    assert!(unknown.contains("401") && unknown.contains("token required"), "{unknown}");
    let clear = curl(&site, &["-H", &bearer(&token), "-d", "x", &format!("http://{at}/")]);
    assert!(clear.contains("403") && clear.contains("requires TLS"), "{clear}");
    // The secret's policy must list the target, or an operator could direct the secret to any server.
    let withheld = curl(&site, &["-H", &bearer(&token), &url]);
    assert!(withheld.contains("502") && withheld.contains("is not allowed to be sent to"), "{withheld}");

    site.run(&[&set[..], &["--for", &target.to_string(), "--min-tls", "none"]].concat()).ok();
    let (got, _) = eventually("the agent has the new secret", SOON, || {
        Some(curl(&site, &["-H", &bearer(&token), &url])).filter(|got| got.contains("200"))
    });
    assert!(
        got.contains("Authorization: Basic YXBwOmh1bnRlcjI=") && got.contains("Warren-Caller: etl"),
        "{got}"
    );

    // Browsers send cookies to every port of a host, so a port never sets a session cookie.
    let login = format!("etl:{other}");
    let got = curl(&site, &["-u", &login, "-b", "a=1", &url]);
    assert!(got.contains("Warren-Caller: other"), "{got}");
    assert!(!got.contains("wrn_") && !got.to_lowercase().contains("set-cookie"), "{got}");
    site.run(&["callers", "delete", "other"]).ok();
    let ((), took) = eventually("the deleted token is rejected", SOON, || {
        curl(&site, &["-u", &login, &url]).contains("401").then_some(())
    });
    println!("rejected {took:?} after deletion");
}

#[test]
#[ignore = "needs curl"]
fn an_application_gets_tokens_of_the_sites_login_server() {
    require(&[Need::Program("curl")]);
    let mut site = Site::builder().start();
    let (secret, file) = (site.path("secret"), site.path("agent.yaml"));
    fs::write(&secret, "hun ter2\n").unwrap();
    // base64 of `warren:hun%20ter2`
    let login = application::login_server("Basic d2FycmVuOmh1biUyMHRlcjI=");
    let policy = format!("for: '127.0.0.1:1024-65535', token_url: 'http://{login}/token', min_tls: none");
    let settings = format!("secrets: {{erp: {{source: 'file:{}', {policy}}}}}\n", secret.display());
    fs::write(&file, settings).unwrap();
    site.add_agent("agent-1", &["--config", file.to_str().unwrap()]);
    site.wait_for_members(1);
    let oauth =
        format!("token_url=http://{login}/token,client_id=warren,client_secret=secret:erp,scope=orders");
    let at = site.resource_with("erp", application::mirror(), &["--http", &oauth]);
    let token = new_token(&site, "etl", "site/erp");
    let get = |path: &str| {
        let bearer = format!("Authorization: Bearer {token}");
        curl(&site, &["-H", &bearer, &format!("https://{at}{path}")])
    };
    let given = |path: &str| {
        let got = get(path);
        let (_, rest) = got.split_once("Authorization: Bearer granted-").unwrap_or_else(|| panic!("{got}"));
        rest.split_whitespace().next().unwrap().parse::<u32>().unwrap()
    };
    let first = given("/");
    assert_eq!((given("/"), given("/locked")), (first, first), "a valid token is reused");
    eventually("a rejected token is replaced", SOON, || {
        given("/locked");
        (given("/") > first).then_some(())
    });

    fs::write(&secret, "wrong").unwrap();
    let (refused, _) = eventually("the token endpoint rejects the secret", SOON, || {
        get("/locked");
        Some(get("/")).filter(|got| got.contains("invalid_client"))
    });
    assert!(refused.contains("502") && !refused.contains("wrong"), "{refused}");
}

/// An agent serves many requests on one session. A changed secret or target applies to the next request.
#[test]
#[ignore = "needs curl"]
fn requests_share_sessions_and_follow_what_changes() {
    require(&[Need::Program("curl")]);
    let mut site = Site::builder().start();
    let (secret, file) = (site.path("secret"), site.path("agent.yaml"));
    fs::write(&secret, "first").unwrap();
    let policy = "for: '127.0.0.1:1024-65535', min_tls: none";
    let settings = format!("secrets: {{erp: {{source: 'file:{}', {policy}}}}}\n", secret.display());
    fs::write(&file, settings).unwrap();
    site.add_agent("agent-1", &["--config", file.to_str().unwrap()]);
    site.wait_for_members(1);
    let metrics = site.agents[0].process.address("metrics");
    let at = site.resource_with("erp", application::mirror(), &["--http", "bearer=secret:erp"]);
    let bearer = format!("Authorization: Bearer {}", new_token(&site, "etl", "site/erp"));
    let url = format!("https://{at}/");
    let get = |times: usize| curl(&site, &[&["-H", &bearer][..], &vec![&*url; times]].concat());
    let opened = || http::sum(&http::metrics(metrics), "warren_agent_sessions_total", "result=\"ok\"");

    let before = opened();
    let got = get(50);
    assert_eq!(got.matches("Authorization: Bearer first").count(), 50, "{got}");
    assert!(opened() - before < 25.0, "{} sessions for 50 requests", opened() - before);
    assert_eq!(site.sessions("erp").len(), 50, "each request has its record");
    let good = "resource=\"erp\",status=\"2xx\"";
    assert_eq!(http::sum(&http::metrics(metrics), "warren_agent_requests_total", good), 50.0);
    for round in 0..5 {
        let value = format!("value-{round}");
        fs::write(&secret, &value).unwrap();
        let got = get(1);
        assert!(got.contains(&format!("Authorization: Bearer {value}")), "{got}");
        let target = application::mirror().to_string();
        site.run(&["resources", "update", "erp", "--target", &target]).ok();
        let got = get(2);
        assert_eq!(got.matches(&format!("Host: {target}")).count(), 2, "{got}");
    }
}

/// Deleting a token also aborts requests that are still waiting for a response.
#[test]
#[ignore = "needs curl"]
fn a_known_caller_reads_whole_answers_and_leaves_with_its_token() {
    require(&NEEDS);
    let site = Site::with_agents(1);
    let at = site.resource_with("shop", application::mirror(), &["--http", "on", "--callers", "token"]);
    let token = new_token(&site, "etl", "site/shop");
    let args = [
        "connect",
        "site/shop",
        "--api",
        &site.url(),
        "--ca",
        &site.ca(),
        "--token",
        &token,
        "--listen",
        "127.0.0.1:0",
    ];
    let mut connect =
        Process::start("connect", &site.path("connect"), &args.map(str::to_owned), &Place::default());
    let local = connect.ready()["endpoints"][0]["listen"].as_str().unwrap().to_owned();
    let slowly = [
        "--http1.0",
        "--limit-rate",
        "2M",
        "-o",
        "/dev/null",
        "-w",
        "%{size_download}",
        &format!("http://{local}/large"),
    ];
    assert_eq!(curl(&site, &slowly), application::LARGE.to_string());
    let rebound = curl(&site, &["-H", "Host: evil.example", &format!("http://{local}/")]);
    assert!(rebound.contains("421") && rebound.contains("DNS rebinding"), "{rebound}");

    let begun = Instant::now();
    let (never, bearer) = (format!("https://{at}/never"), format!("Authorization: Bearer {token}"));
    thread::scope(|scope| {
        let waits = scope.spawn(|| curl(&site, &["-H", &bearer, &never]));
        hold("the load runs", Duration::from_secs(1), || true);
        site.run(&["callers", "delete", "etl"]).ok();
        let told = waits.join().unwrap();
        assert!(
            told.contains("401") && begun.elapsed() < Duration::from_secs(10),
            "{told} after {:?}",
            begun.elapsed()
        );
    });
}

#[test]
fn members_die_and_no_request_fails() {
    let mut site = Site::with_agents(3);
    let at = site.resource_with("shop", application::mirror(), &["--http", "on"]);
    let until = Instant::now() + Duration::from_secs(8);
    let callers: Vec<_> = (0..8).map(|_| thread::spawn(move || ask_until(at, until))).collect();
    for number in 0..2 {
        hold("the load runs", Duration::from_secs(2), || true);
        site.agents[number].process.kill();
    }
    let answers: usize = callers.into_iter().map(|caller| caller.join().unwrap()).sum();
    assert!(answers > 100, "{answers} answers");
}

/// Sends sequential requests on one connection and returns their count. Panics if one fails.
fn ask_until(at: SocketAddr, until: Instant) -> usize {
    let mut socket = caller::connect(at).unwrap();
    socket.set_read_timeout(Some(SOON)).unwrap();
    let mut answers = 0;
    while Instant::now() < until {
        socket.write_all(b"GET /x HTTP/1.1\r\nhost: shop\r\n\r\n").unwrap();
        let mut answer = Vec::new();
        let mut piece = [0; 4_096];
        // The target echoes the request's headers as the response body.
        while !(answer.ends_with(b"\r\n\r\n") && answer.windows(6).any(|part| part == b"GET /x")) {
            let count = socket.read(&mut piece).unwrap();
            assert!(count > 0, "cut: {}", String::from_utf8_lossy(&answer));
            answer.extend_from_slice(&piece[..count]);
        }
        assert!(answer.starts_with(b"HTTP/1.1 200"), "{}", String::from_utf8_lossy(&answer));
        answers += 1;
    }
    answers
}
