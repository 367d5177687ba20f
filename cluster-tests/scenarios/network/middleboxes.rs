//! Agents, the CLI and `warren connect` behind forward proxies, block pages and TLS termination.

use std::{fs, net::SocketAddr, process::Command, time::Duration};

use warren_testkit::{
    AgentProcess, CliOutput, LaunchEnv, Process, Site, caller, eventually, poll_until, ports,
    servers::{
        load_balancer::{LoadBalancer, Program},
        proxy::{HOST_BEHIND_SQUID, PASSWORD_IN_URL, Proxy, ProxyKind, USER},
    },
    target, warren,
};

use crate::network::load_balancers::documented_config;

const TIMEOUT: Duration = Duration::from_secs(40);
/// The address from which clients reach a load balancer.
pub(crate) const CLIENT_ADDRESS: &str = "127.0.0.77";
/// The flags of a gateway behind one of the documented load balancers.
pub(crate) const GATEWAY_FLAGS: &[&str] = &[
    "--websocket-transport",
    "--trusted-proxy",
    "127.0.0.1",
    "--alias",
    "gateway.example.com",
    "--alias",
    HOST_BEHIND_SQUID,
];

/// Writes `lb.pem` and `ca.pem` for a load balancer. Returns the path of a file that trusts it and
/// the gateway.
pub(crate) fn write_certificates(site: &Site) -> String {
    let issued =
        rcgen::generate_simple_self_signed(["127.0.0.1", HOST_BEHIND_SQUID].map(String::from))
            .unwrap();
    let certificate = issued.cert.pem();
    let gateway_ca = fs::read_to_string(site.ca_path()).unwrap();
    fs::write(
        site.path("lb.pem"),
        format!("{certificate}{}", issued.signing_key.serialize_pem()),
    )
    .unwrap();
    fs::write(site.path("lb.crt"), &certificate).unwrap();
    fs::write(site.path("ca.pem"), &gateway_ca).unwrap();
    fs::write(
        site.path("both.pem"),
        format!("{gateway_ca}\n{certificate}"),
    )
    .unwrap();
    site.path("both.pem").display().to_string()
}

/// Returns the guide's config for the load balancer `name`, with this site's addresses and files.
pub(crate) fn terminating_config(
    site: &Site,
    name: &str,
    front: SocketAddr,
    gateways: &[SocketAddr],
) -> String {
    let caddy_site =
        format!("{{\n admin off\n auto_https off\n}}\nhttps://{front} {{\n bind 127.0.0.1");
    let mut config = documented_config(&format!("{name} with TLS termination"))
        .replace("10.0.2.5:443", &front.to_string())
        .replace("https://gateway.example.com {", &caddy_site)
        .replace("\nhttp {", "\nhttp { access_log off;")
        // The gateways' metrics ports differ.
        .replace("check port 9100", "")
        .replace("/etc/lb/", &site.path("").display().to_string());
    for (number, gateway) in (1..=3).zip(gateways.iter().cycle()) {
        config = config.replace(&format!("10.0.1.1{number}:8443"), &gateway.to_string());
    }
    config
}

/// Makes a change with the CLI in `env`, and looks for [`CLIENT_ADDRESS`] in its audit record and
/// in a session's.
pub(crate) fn assert_client_address_is_recorded(site: &Site, env: &[(&str, &str)]) {
    site.run_with_env(&["groups", "create", "behind"], env)
        .assert_success();
    eventually("the audit log names the client", TIMEOUT, || {
        let records = site.api.list("audit");
        let mut records = records.as_array()?.iter().map(ToString::to_string);
        records
            .any(|record| record.contains("behind") && record.contains(CLIENT_ADDRESS))
            .then_some(())
    });
    eventually("a session record names the client", TIMEOUT, || {
        site.sessions("echo")
            .iter()
            .any(|record| record.to_string().contains(CLIENT_ADDRESS))
            .then_some(())
    });
}

fn launch_agent(site: &Site, name: &str, url: &str, env: &[(&str, &str)]) -> AgentProcess {
    let own = [
        ("WARREN_URL", url.to_owned()),
        ("REGISTRATION_JWT", site.create_token(&[])),
        ("NAME", name.to_owned()),
        (
            "WARREN_DATA_DIR",
            site.path(name).join("data").display().to_string(),
        ),
        ("WARREN_PEER_LISTEN", "127.0.0.1:0".to_owned()),
    ];
    let env: Vec<_> = own
        .into_iter()
        .chain(env.iter().map(|&(key, value)| (key, value.to_owned())))
        .collect();
    site.launch_agent(name, vec!["agent".to_owned()], &env)
}

/// Starts `warren connect` for the resource `echo`, and returns its local address.
fn start_connect(site: &Site, name: &str, env: &[(&str, &str)]) -> (Process, SocketAddr) {
    let created = site.run_json(&["callers", "create", name, "--allow", "site/echo"]);
    let args = [
        "connect",
        "--token",
        created["token"].as_str().unwrap(),
        "site/echo",
        "--listen=0",
    ];
    let env = env.iter().fold(LaunchEnv::default(), |env, &(key, value)| {
        env.with_env(key, value)
    });
    let mut connect = Process::start(name, &site.path(name), &args.map(String::from), &env);
    let address = connect.wait_ready()["endpoints"][0]["listen"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap();
    (connect, address)
}

fn wait_for_log(agent: &AgentProcess, text: &str) {
    let found = poll_until(TIMEOUT, || agent.process.log().contains(text).then_some(()));
    assert!(
        found.is_some(),
        "{} does not log `{text}`:\n{}",
        agent.name,
        agent.process.log()
    );
}

/// The path with the most layers: TLS to the proxy, CONNECT, TLS to the load balancer, WebSocket,
/// and mTLS.
#[test]
#[ignore = "needs HAProxy and Squid"]
fn clients_work_through_proxies_and_a_balancer_that_terminates_tls() {
    let site = Site::builder().gateway_args(GATEWAY_FLAGS).start();
    let ca = write_certificates(&site);
    let squid = Proxy::start(ProxyKind::Squid);
    let front = ports::reserve();
    let nat = ports::reserve();
    let tls_proxy = ports::reserve();
    let config = format!(
        "{}listen nat\n bind {nat}\n server front {front} source {CLIENT_ADDRESS}\n\
         listen proxy\n bind {tls_proxy} ssl crt {}\n server squid {}\n",
        terminating_config(&site, "HAProxy", front, &[site.listen_addr()]),
        site.path("lb.pem").display(),
        squid.address(),
    );
    let mut balancer =
        LoadBalancer::start(Program::Haproxy, &site.path("haproxy"), &config, tls_proxy);
    // Only the proxy can resolve these URLs.
    let websocket_url = format!("wss://{HOST_BEHIND_SQUID}:{}", nat.port());
    let direct_url = format!("https://{HOST_BEHIND_SQUID}:{}", site.listen_addr().port());
    let http_proxy = squid.authenticated_url();
    let https_proxy = format!("https://{USER}:{PASSWORD_IN_URL}@{tls_proxy}");

    // Without a CA file, the agent takes the gateway's CA from the fingerprint in its token.
    let system_roots = site.path("lb.crt").display().to_string();
    let env = [
        ("HTTPS_PROXY", https_proxy.as_str()),
        ("SSL_CERT_FILE", system_roots.as_str()),
    ];
    let mut agent = launch_agent(&site, "agent", &websocket_url, &env);
    agent.process.wait_ready();
    site.wait_for_members(1);
    site.create_resource("echo", target::echo());

    let layered = [
        ("WARREN_API", websocket_url.as_str()),
        ("WARREN_CA", ca.as_str()),
        ("HTTPS_PROXY", https_proxy.as_str()),
    ];
    let plain = [
        ("WARREN_API", direct_url.as_str()),
        ("WARREN_CA", ca.as_str()),
        ("WARREN_PROXY", http_proxy.as_str()),
    ];
    let connects = [
        start_connect(&site, "layered", &layered),
        start_connect(&site, "plain", &plain),
    ];
    let mut sessions = Vec::new();
    for (_, address) in &connects {
        sessions.push(caller::open_echo(*address).unwrap().0);
        caller::verify_echo(*address, 2 << 20).unwrap();
    }
    balancer.restart();
    for session in &mut sessions {
        caller::round_trip(session, &caller::pattern(4_096)).unwrap();
    }
    site.run_with_env(&["groups", "list"], &plain)
        .assert_success();
    assert_client_address_is_recorded(&site, &layered);

    let bypassed = site.run_with_env(
        &["groups", "list"],
        &[&layered[..], &[("NO_PROXY", HOST_BEHIND_SQUID)]].concat(),
    );
    assert!(
        bypassed.code == 4 && bypassed.stderr.contains("failed to resolve"),
        "{bypassed:?}"
    );
    let untrusted = site.run_with_env(&["groups", "list"], &[("HTTPS_PROXY", &https_proxy)]);
    assert!(
        untrusted.code == 4 && untrusted.stderr.contains("failed the TLS handshake"),
        "{untrusted:?}"
    );
    assert!(!untrusted.stderr.contains(PASSWORD_IN_URL), "{untrusted:?}");
}

#[test]
#[ignore = "needs HAProxy"]
fn middlebox_is_never_taken_for_the_gateway() {
    const TERMINATED: &str = "TLS is terminated by a proxy or load balancer";
    const BLOCKED: &str = "responded instead of the gateway: HTTP 403 \"Your access was revoked\"";
    let mut site = Site::builder()
        .gateway_args(&["--alias", "gateway.example.com"])
        .start();
    let ca = write_certificates(&site);
    let front = ports::reserve();
    let url = format!("https://{front}");
    let dir = site.path("haproxy");
    let passthrough = format!(
        "listen warren\n bind {front}\n server gw {}\n",
        site.listen_addr()
    );
    let terminating = terminating_config(&site, "HAProxy", front, &[site.listen_addr()]);
    let page = "<html><title>Your access was revoked</title>";
    let blocking = format!(
        "{terminating} http-request return status 403 content-type text/html string '{page}'\n"
    );
    let start_balancer = |config: &str| LoadBalancer::start(Program::Haproxy, &dir, config, front);
    let env = [("WARREN_API", url.as_str()), ("WARREN_CA", ca.as_str())];

    // Before enrollment.
    let balancer = start_balancer(&terminating);
    let data = site.path("doctor").display().to_string();
    let token = site.create_token(&[]);
    fs::create_dir(&data).unwrap();
    let args = [
        "doctor",
        "--data-dir",
        &data,
        "--gateway",
        &url,
        "--ca",
        &ca,
        "--token",
        &token,
        "--output=json",
    ];
    let report = CliOutput::from(warren().args(args).output().unwrap());
    assert!(
        report.code != 0 && report.stdout.contains(TERMINATED),
        "{report:?}"
    );
    let websocket_url = format!("wss://{front}");
    let disabled = site.run_with_env(
        &["groups", "list"],
        &[("WARREN_API", &websocket_url), env[1]],
    );
    assert!(
        disabled.code == 4 && disabled.stderr.contains("enable `websocket_transport`"),
        "{disabled:?}"
    );
    drop(balancer);

    let balancer = start_balancer(&blocking);
    let mut agent = launch_agent(&site, "agent", &url, &env[1..]);
    for args in [
        &["groups", "list"][..],
        &["connect", "site/echo", "--listen=0"][..],
    ] {
        let blocked = site.run_with_env(args, &env);
        assert!(
            blocked.code == 4 && blocked.stderr.replace('\\', "").contains(BLOCKED),
            "{blocked:?}"
        );
    }
    wait_for_log(&agent, TERMINATED);
    drop(balancer);
    let balancer = start_balancer(&passthrough);
    agent.process.wait_ready();
    site.agents.push(agent);
    drop(balancer);

    // After enrollment.
    let reports = || site.agents[0].process.log().matches(TERMINATED).count();
    let before = reports();
    let _balancer = start_balancer(&blocking);
    eventually("a tunnel reports the termination", TIMEOUT, || {
        (reports() > before).then_some(())
    });
    let log = site.agents[0].process.log();
    assert!(!log.contains("revoked") && !log.contains("<html"), "{log}");
}

#[test]
#[ignore = "needs curl"]
fn web_page_cannot_open_the_websocket_transport() {
    let site = Site::builder()
        .gateway_args(&["--websocket-transport"])
        .start();
    let status = |headers: &[&str]| {
        let mut curl = Command::new("curl");
        curl.args([
            "--silent",
            "--http1.1",
            "--output",
            "/dev/null",
            "--write-out",
            "%{http_code}",
        ]);
        curl.args(["--cacert", &site.ca_path()])
            .args(headers)
            .arg(format!("{}/tunnel/mtls", site.url()));
        String::from_utf8(curl.output().unwrap().stdout).unwrap()
    };
    assert_eq!(status(&[]), "400", "only the upgrade headers are missing");
    assert_eq!(status(&["--header", "Origin: https://page.example"]), "403");
}
