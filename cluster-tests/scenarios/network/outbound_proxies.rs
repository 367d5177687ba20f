//! How an agent connects to its gateway: through authenticating proxies, directly, and when some
//! gateways are unreachable.

use std::{fs, io::Write, net::TcpListener, time::Duration};

use warren_testkit::{
    AgentProcess, Site, caller, eventually, http,
    load::{self, BulkLoad, BulkSession, BulkTarget, SessionLoad, TransferSizes},
    servers::proxy::{PASSWORD, PASSWORD_IN_URL, Proxy, ProxyKind, USER},
    target,
};

const TIMEOUT: Duration = Duration::from_secs(30);
const WRONG_PASSWORD: &str = "close-barley";

/// Starts an agent that gets its gateways and its token only from these arguments and variables.
fn launch_agent(site: &Site, name: &str, args: &[&str], env: &[(&str, String)]) -> AgentProcess {
    let data = site.path(name).join("data");
    let data = data.to_str().unwrap();
    let token = site.create_token(&[]);
    let ca = site.ca_path();
    let own = [
        "agent",
        "--name",
        name,
        "--data-dir",
        data,
        "--token",
        &token,
        "--ca",
        &ca,
    ];
    let listening = ["--peer-listen", "127.0.0.1:0", "--metrics", "127.0.0.1:0"];
    let args = own
        .iter()
        .chain(&listening)
        .chain(args)
        .map(ToString::to_string)
        .collect();
    site.launch_agent(name, args, env)
}

fn wait_for_log(agent: &AgentProcess, text: &str) {
    eventually(&format!("{} says `{text}`", agent.name), TIMEOUT, || {
        agent.process.log().contains(text).then_some(())
    });
}

/// Enrolls an agent through a proxy, transfers data, and restarts the proxy.
///
/// `start_agent` configures the proxy, and the agent must log `config_source` as the origin of that
/// setting.
fn assert_agent_works_through_proxy(
    kind: ProxyKind,
    start_agent: impl FnOnce(&Site, &Proxy) -> AgentProcess,
    config_source: &str,
) {
    let site = Site::builder().start();
    let mut proxy = Proxy::start(kind);
    let mut agent = start_agent(&site, &proxy);
    let metrics = agent.process.address("metrics");
    site.wait_for_members(1);
    wait_for_log(&agent, "agent ready");
    let log = agent.process.log();
    assert!(
        log.contains(&format!("proxy={}", proxy.url())) && log.contains(config_source),
        "{log}"
    );
    assert!(
        !log.contains(PASSWORD) && !log.contains(PASSWORD_IN_URL),
        "no password in a log: {log}"
    );

    let echo_target = target::echo();
    let echo = site.create_resource("echo", echo_target);
    caller::verify_echo(echo, 3 << 20).unwrap();
    if kind != ProxyKind::Squid {
        // These two proxies log connections when they begin.
        let log = proxy.log();
        // Without the IP address, the microseconds of a timestamp could match.
        let port = |address: std::net::SocketAddr| {
            [":", "."].map(|dot| format!("{}{dot}{}", address.ip(), address.port()))
        };
        assert!(
            port(site.listen_addr())
                .iter()
                .any(|port| log.contains(port)),
            "the gateway went through: {log}"
        );
        assert!(
            !port(echo_target).iter().any(|port| log.contains(port)),
            "the target did not: {log}"
        );
    }

    proxy.kill();
    let tunnels = || http::sum_samples(&http::metrics(metrics), "warren_agent_tunnels", "");
    eventually("no tunnel outlives the proxy", TIMEOUT, || {
        (tunnels() == 0.0).then_some(())
    });
    wait_for_log(&agent, &format!("proxy {} is unreachable", proxy.url()));
    proxy.restart();
    eventually("tunnels are back with the proxy", TIMEOUT, || {
        (tunnels() == 2.0).then_some(())
    });
    caller::verify_echo(echo, 1 << 10).unwrap();
}

#[test]
#[ignore = "needs Squid"]
fn agent_enrolls_and_serves_through_squid() {
    assert_agent_works_through_proxy(
        ProxyKind::Squid,
        |site, proxy| {
            launch_agent(
                site,
                "a",
                &[
                    "--gateway",
                    &site.url(),
                    "--proxy",
                    &proxy.authenticated_url(),
                ],
                &[],
            )
        },
        "--proxy",
    );
}

#[test]
#[ignore = "needs Tinyproxy"]
fn agent_enrolls_and_serves_through_tinyproxy() {
    assert_agent_works_through_proxy(
        ProxyKind::Tinyproxy,
        |site, proxy| {
            let env = [
                ("HTTPS_PROXY", proxy.authenticated_url()),
                ("NO_PROXY", "10.0.0.0/8".into()),
            ];
            launch_agent(site, "a", &["--gateway", &site.url()], &env)
        },
        "HTTPS_PROXY",
    );
}

#[test]
#[ignore = "needs Dante and root"]
fn agent_enrolls_and_serves_through_dante() {
    assert_agent_works_through_proxy(
        ProxyKind::Dante,
        |site, proxy| {
            let file = site.path("agent.yaml");
            let password = site.path("password");
            fs::write(&password, format!("{PASSWORD}\n")).unwrap();
            let text = format!(
                "gateways: ['{}']\nproxy: {{url: '{}', password_file: '{}'}}\n",
                site.url(),
                proxy.url_with_login(USER),
                password.display()
            );
            fs::write(&file, text).unwrap();
            launch_agent(site, "a", &["--config", file.to_str().unwrap()], &[])
        },
        "config file",
    );
}

#[test]
#[ignore = "needs Squid, Tinyproxy, Dante and root"]
fn proxy_authentication_error_names_the_proxy() {
    let site = Site::builder().start();
    for (kind, expected_error) in [
        (ProxyKind::Squid, "407"),
        (ProxyKind::Tinyproxy, "401"),
        (ProxyKind::Dante, "SOCKS5"),
    ] {
        let proxy = Proxy::start(kind);
        let wrong = proxy.url_with_login(&format!("{USER}:{WRONG_PASSWORD}"));
        let name = format!("{kind:?}");
        let agent = launch_agent(
            &site,
            &name,
            &["--gateway", &site.url()],
            &[("WARREN_PROXY", wrong)],
        );
        wait_for_log(
            &agent,
            &format!(
                "proxy {} rejected the username or password ({expected_error}",
                proxy.url()
            ),
        );
        let log = agent.process.log();
        assert!(!log.contains(WRONG_PASSWORD), "no password in a log: {log}");
        assert!(!agent.process.is_ready());
    }
    let none = Proxy::start(ProxyKind::Squid);
    let agent = launch_agent(
        &site,
        "nobody",
        &["--gateway", &site.url(), "--proxy", &none.url()],
        &[],
    );
    wait_for_log(
        &agent,
        &format!("proxy {} requires authentication", none.url()),
    );
}

#[test]
#[ignore = "needs Squid"]
fn proxy_password_file_is_reread_without_restart() {
    let site = Site::builder().start();
    let mut proxy = Proxy::start(ProxyKind::Squid);
    let file = site.path("agent.yaml");
    let password = site.path("password");
    fs::write(&password, WRONG_PASSWORD).unwrap();
    let text = format!(
        "proxy: {{url: '{}', password_file: '{}'}}\n",
        proxy.url_with_login(USER),
        password.display()
    );
    fs::write(&file, text).unwrap();
    let args = ["--gateway", &site.url(), "--config", file.to_str().unwrap()];
    let mut agent = launch_agent(&site, "a", &args, &[]);
    wait_for_log(&agent, "logins are suspended until");
    fs::write(&password, PASSWORD).unwrap();
    // The agent removes its ready file while it has no tunnel.
    let metrics = agent.process.address("metrics");

    fs::write(&password, WRONG_PASSWORD).unwrap();
    proxy.restart();
    wait_for_log(&agent, "new secret rejected, using its previous value");

    proxy.restart_squid_rejecting(true);
    // While the proxy restarts, the agent is not ready for another reason.
    eventually("it is not ready, and says why", TIMEOUT, || {
        let (status, body) = http::get(metrics, "/readyz").ok()?;
        (status == 503 && body.contains("proxy rejected the connection to the gateway"))
            .then_some(())
    });
    let counted = http::sum_samples(
        &http::metrics(metrics),
        "warren_agent_reconnects_total",
        "proxy_refused",
    );
    assert!(counted >= 1.0, "refusals are counted");
}

#[test]
fn no_proxy_and_proxy_none_bypass_https_proxy() {
    let site = Site::builder().start();
    let nowhere = format!("http://{}", target::refusing());
    let env = |no_proxy: &str| {
        [
            ("HTTPS_PROXY", nowhere.clone()),
            ("NO_PROXY", no_proxy.to_owned()),
        ]
    };
    let gateway = site.url();
    let stuck = launch_agent(&site, "stuck", &["--gateway", &gateway], &env("10.0.0.0/8"));
    let mut bypassing = launch_agent(
        &site,
        "excepted",
        &["--gateway", &gateway],
        &env("10.0.0.0/8,127.0.0.0/8"),
    );
    let mut off = launch_agent(
        &site,
        "off",
        &["--gateway", &gateway, "--proxy", "none"],
        &env(""),
    );
    bypassing.process.wait_ready();
    off.process.wait_ready();
    wait_for_log(&stuck, &format!("proxy {nowhere} is unreachable"));
    assert!(!stuck.process.is_ready());
    wait_for_log(&bypassing, "bypassing proxy");
    wait_for_log(&off, "using direct connection");
}

#[test]
fn cli_names_a_proxy_that_answers_connect_with_a_block_page() {
    let site = Site::builder().start();
    let proxy = crate::resources::http_wire::serve(([127, 0, 0, 1], 0), |_, stream| {
        stream
            .get_mut()
            .write_all(b"HTTP/1.1 200 OK\r\n\r\n<title>Blocked</title>")
            .map(|()| true)
    });
    let output = site.run_with_env(
        &["groups", "list"],
        &[("HTTPS_PROXY", &format!("http://{proxy}"))],
    );
    assert!(
        output.stderr.contains(&format!(
            "proxy http://{proxy}, which is set by HTTPS_PROXY"
        )),
        "{output:?}"
    );
}

#[test]
fn agent_skips_refusing_and_unresponsive_gateways() {
    let site = Site::builder().start();
    // The kernel accepts connections, but no program answers.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let silent = format!("https://{}", silent.local_addr().unwrap());
    let dead = format!("https://{}", target::refusing());
    let args = [
        "--gateway",
        &dead,
        "--gateway",
        &silent,
        "--gateway",
        &site.url(),
    ];
    let mut agent = launch_agent(&site, "a", &args, &[]);
    agent.process.wait_ready();
    site.wait_for_members(1);
    let echo = site.create_resource("echo", target::echo());
    caller::verify_echo(echo, 1 << 16).unwrap();
}

/// Restarts the proxy twice under bulk and interactive load, and asserts that no session fails.
fn assert_sessions_survive_proxy_restart(kind: ProxyKind) {
    let site = Site::builder().start();
    let mut proxy = Proxy::start(kind);
    let mut agent = launch_agent(
        &site,
        "a",
        &[
            "--gateway",
            &site.url(),
            "--proxy",
            &proxy.authenticated_url(),
        ],
        &[],
    );
    agent.process.wait_ready();
    site.wait_for_members(1);
    let seed = load::seed_from_env(1);
    let rate = 8 << 20;
    let bytes = 16 << 20;
    let exchange = BulkTarget::start(rate);
    let bulk = site.create_resource("bulk", exchange.address);
    let answers = site.create_resource("answers", target::echo());
    let sizes = TransferSizes {
        up: bytes,
        down: bytes,
    };
    let interactive = SessionLoad::interactive(answers, 8, Duration::from_millis(20), seed);
    let metrics = agent.process.address("metrics");
    for round in 0..2 {
        eventually("both tunnels are up", TIMEOUT, || {
            (http::sum_samples(&http::metrics(metrics), "warren_agent_tunnels", "") == 2.0)
                .then_some(())
        });
        // The transfers take only two seconds, so each restart needs its own.
        let bulks = (0..2).map(|number| BulkSession {
            seed: seed + 2 * round + number,
            sizes,
            rate,
        });
        let bulks = BulkLoad::start(bulk, bulks);
        eventually("the transfers have started", TIMEOUT, || {
            (bulks.bytes_received() > bytes / 8).then_some(())
        });
        proxy.restart();
        let answered = interactive.response_count();
        let lost = bulks.finish(&exchange);
        assert!(lost.is_empty(), "SEED={seed}: {lost:?}");
        eventually("the interactive sessions make progress", TIMEOUT, || {
            (interactive.response_count() > answered + 100).then_some(())
        });
    }
    let summary = interactive.finish();
    assert!(summary.failures().is_empty(), "SEED={seed}: {summary:?}");
    let reconnects =
        http::sum_samples(&http::metrics(metrics), "warren_agent_reconnects_total", "");
    assert!(
        reconnects >= 4.0,
        "each restart closed both tunnels: {reconnects}"
    );
}

#[test]
#[ignore = "needs Squid"]
fn sessions_survive_squid_restart() {
    assert_sessions_survive_proxy_restart(ProxyKind::Squid);
}

#[test]
#[ignore = "needs Tinyproxy"]
fn sessions_survive_tinyproxy_restart() {
    assert_sessions_survive_proxy_restart(ProxyKind::Tinyproxy);
}

#[test]
#[ignore = "needs Dante and root"]
fn sessions_survive_dante_restart() {
    assert_sessions_survive_proxy_restart(ProxyKind::Dante);
}
