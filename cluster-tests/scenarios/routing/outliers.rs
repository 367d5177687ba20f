//! A target that accepts one agent's connections and then fails them. No health check notices that.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use warren_testkit::{Site, caller, eventually, http, target};

const TIMEOUT: Duration = Duration::from_secs(60);
/// The source address of the first agent.
const OUTLIER: &str = "127.0.0.11";
const OK: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n";
const UNAVAILABLE: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n";

fn site_with_three_sources() -> Site {
    let mut site = Site::builder().start();
    for (name, source) in [("a", OUTLIER), ("b", "127.0.0.12"), ("c", "127.0.0.13")] {
        site.add_agent(name, &["--source-address", source]);
    }
    site.wait_for_members(3);
    site
}

fn is_from_outlier(socket: &TcpStream) -> io::Result<bool> {
    Ok(socket.peer_addr()?.ip().to_string() == OUTLIER)
}

/// Starts an HTTP server that sends what `respond` returns, given whether the request came through
/// the first agent. It resets the connection for `None`.
fn http_server(
    respond: impl Fn(bool) -> Option<&'static [u8]> + Clone + Send + 'static,
) -> SocketAddr {
    target::serve(move |mut socket| {
        let mut lines = BufReader::new(socket.try_clone()?).lines();
        while let Some(line) = lines.next().transpose()? {
            if !line.is_empty() {
                continue;
            }
            let Some(response) = respond(is_from_outlier(&socket)?) else {
                return socket2::SockRef::from(&socket).set_linger(Some(Duration::ZERO));
            };
            socket.write_all(response)?;
        }
        Ok(())
    })
}

fn is_served(address: SocketAddr) -> bool {
    let request = || {
        let mut socket = caller::connect(address)?;
        socket.write_all(b"GET / HTTP/1.1\r\nhost: localhost\r\n\r\n")?;
        let mut status = [0; 12];
        socket.read_exact(&mut status).map(|()| status)
    };
    request().is_ok_and(|status| status.ends_with(b"200"))
}

fn count_failures(address: SocketAddr, requests: usize) -> usize {
    (0..requests).filter(|_| !is_served(address)).count()
}

fn count_ejections(site: &mut Site, reason: &str) -> f64 {
    let metrics = http::metrics(site.gateway.address("metrics"));
    http::sum_samples(&metrics, "warren_gateway_ejections_total", reason)
}

#[test]
fn agent_whose_sessions_fail_is_ejected_named_and_readmitted() {
    let mut site = site_with_three_sources();
    let is_broken = Arc::new(AtomicBool::new(true));
    let cases = [
        ("tcp-reset", None, &[][..], "were reset before a response"),
        (
            "tcp-503",
            Some(UNAVAILABLE),
            &["--policy", "round_robin"],
            "got an HTTP 5xx response",
        ),
        (
            "http-503",
            Some(UNAVAILABLE),
            &["--http", "on"],
            "got an HTTP 5xx response",
        ),
        (
            "standby",
            None,
            &["--policy", "active_standby"],
            "were reset before a response",
        ),
    ];
    let mut addresses = Vec::new();
    for (name, failure, flags, evidence) in cases {
        let is_broken = is_broken.clone();
        let server = http_server(move |is_outlier| {
            if is_outlier && is_broken.load(Relaxed) {
                failure
            } else {
                Some(OK)
            }
        });
        let address = site.create_resource_with(name, server, flags);
        // The default policy sends few sessions to an agent that happens to be slow.
        let mut failures = 0;
        let (agent, _) = eventually("the agent is ejected", TIMEOUT, || {
            failures += count_failures(address, 150);
            let agent = site.member(&site.agents[0].id);
            let is_ejected = agent["message"]
                .as_str()?
                .contains(&format!("for `{name}`"));
            is_ejected.then_some(agent)
        });
        assert!((1..=30).contains(&failures), "{name}: {failures} failed");
        let message = agent["message"].as_str().unwrap();
        assert_eq!(agent["status"], "degraded", "{agent}");
        let (_, about_resource) = message.split_once(&format!("for `{name}`")).expect(message);
        assert!(
            about_resource.split(';').next().unwrap().contains(evidence),
            "{message}"
        );
        assert_eq!(site.resource(name)["healthy_agents"], 2);
        addresses.push(address);
    }
    assert!(
        count_ejections(&mut site, "reset") >= 2.0
            && count_ejections(&mut site, "server_error") >= 2.0
    );

    is_broken.store(false, Relaxed);
    eventually("the agent is readmitted", TIMEOUT, || {
        assert!(addresses.iter().all(|address| is_served(*address)));
        (site.member_status(&site.agents[0].id) == "active").then_some(())
    });
}

#[test]
fn shared_fault_ejects_nobody_and_repeats_no_request() {
    let mut site = site_with_three_sources();
    let requests = Arc::new(AtomicU32::new(0));
    for (name, flags) in [("tcp", &[][..]), ("http", &["--http", "on"])] {
        let counted = requests.clone();
        // Good, then every third bad, then all bad.
        let server = http_server(move |_| match counted.fetch_add(1, Relaxed) % 150 {
            number if number < 50 || number < 100 && number % 3 > 0 => Some(OK),
            _ => Some(UNAVAILABLE),
        });
        assert_eq!(
            count_failures(site.create_resource_with(name, server, flags), 150),
            67
        );
    }
    assert_eq!(requests.load(Relaxed), 300);
    assert_eq!(count_ejections(&mut site, ""), 0.0);
}

#[test]
fn refusal_in_the_greeting_is_retried_unless_every_agent_gets_it() {
    let mut site = site_with_three_sources();
    let refuses_all = Arc::new(AtomicBool::new(false));
    let cases = [
        (
            "ssh",
            "SSH-2.0-client\r\n",
            "SSH-2.0-server\r\n",
            "Not allowed at this time\r\n",
        ),
        (
            "smtp",
            "",
            "220 mail.corp\r\n",
            "421 too many connections\r\n",
        ),
    ];
    for (name, client_line, greeting, refusal) in cases {
        let has_penalty = Arc::new(AtomicBool::new(false));
        let penalizes = has_penalty.clone();
        let refuses = refuses_all.clone();
        let server = target::serve(move |mut socket| {
            let is_refused =
                refuses.load(Relaxed) || penalizes.load(Relaxed) && is_from_outlier(&socket)?;
            socket.write_all(if is_refused { refusal } else { greeting }.as_bytes())?;
            io::copy(&mut socket, &mut io::sink()).map(drop)
        });
        let address = site.create_resource_with(name, server, &["--policy", "round_robin"]);
        let first_line = || {
            let mut socket = caller::connect(address).unwrap();
            socket.write_all(client_line.as_bytes()).unwrap();
            BufReader::new(socket).lines().next().unwrap().unwrap() + "\r\n"
        };
        (0..10).for_each(|_| assert_eq!(first_line(), greeting));
        let ejections = count_ejections(&mut site, "");
        has_penalty.store(true, Relaxed);
        (0..100).for_each(|_| assert_eq!(first_line(), greeting));
        assert!(count_ejections(&mut site, "refused") > ejections);
        refuses_all.store(true, Relaxed);
        (0..10).for_each(|_| assert_eq!(first_line(), refusal));
        refuses_all.store(false, Relaxed);
    }
    let statuses: Vec<_> = site
        .agents
        .iter()
        .map(|agent| site.member_status(&agent.id))
        .collect();
    assert_eq!(statuses, ["degraded", "active", "active"]);

    // A server that hands out one record per connection has no greeting.
    let records = ["220 call-0", "421 call-1", "100 call-2"];
    let next = Arc::new(AtomicUsize::new(0));
    let server = target::serve(move |mut socket| {
        writeln!(socket, "{}", records[next.fetch_add(1, Relaxed) % 3])
    });
    let address = site.create_resource_with("records", server, &["--health-check", "off"]);
    for record in records {
        let mut lines = BufReader::new(caller::connect(address).unwrap()).lines();
        assert_eq!(lines.next().unwrap().unwrap(), record);
    }
}
