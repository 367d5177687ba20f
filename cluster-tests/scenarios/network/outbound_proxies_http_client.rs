//! Requests to Vault, an identity provider and a webhook go through an outbound proxy.
//!
//! Only the proxy can resolve the server's name, so a request that succeeds went through it.

use std::{
    fs,
    io::{self, BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    path::PathBuf,
    sync::Arc,
    thread,
    time::Duration,
};

use rustls::{
    ServerConfig, ServerConnection, StreamOwned, crypto::aws_lc_rs, pki_types::PrivatePkcs8KeyDer,
};
use serde_json::json;
use tempfile::TempDir;
use warren_testkit::{
    CliOutput, LaunchEnv, Site, eventually,
    requirements::{Requirement, require},
    servers::proxy::{HOST_BEHIND_SQUID, PASSWORD, Proxy, ProxyKind, USER},
    warren,
};

/// An HTTPS server that only Squid can reach by name. Its one response suits all three clients.
struct ProxiedServer {
    proxy: Proxy,
    url: String,
    dir: TempDir,
}

impl ProxiedServer {
    fn start() -> Self {
        let identity = rcgen::generate_simple_self_signed([HOST_BEHIND_SQUID.to_owned()]).unwrap();
        let key = PrivatePkcs8KeyDer::from(identity.signing_key.serialize_der());
        let config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![identity.cert.der().clone()], key.into())
            .unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!(
            "https://{HOST_BEHIND_SQUID}:{}",
            listener.local_addr().unwrap().port()
        );
        let body = json!({
            "issuer": url,
            "authorization_endpoint": format!("{url}/authorize"),
            "token_endpoint": format!("{url}/token"),
            "jwks_uri": format!("{url}/keys"),
            "keys": [],
            "data": { "type": "kv", "password": "from-vault", "ttl": 0 },
        });
        let config = Arc::new(config);
        let body = body.to_string();
        thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                drop(respond(socket, config.clone(), &body));
            }
        });
        let server = Self {
            proxy: Proxy::start(ProxyKind::Squid),
            url,
            dir: tempfile::tempdir().unwrap(),
        };
        server.write_file("ca.pem", &identity.cert.pem());
        server
    }

    fn write_file(&self, name: &str, text: &str) -> String {
        let path = self.dir.path().join(name);
        fs::write(&path, text).unwrap();
        path.display().to_string()
    }

    fn ca(&self) -> PathBuf {
        self.dir.path().join("ca.pem")
    }

    fn start_gateway(&self, config: &str, no_proxy: &str) -> Site {
        let place = LaunchEnv::default()
            .with_env("HTTPS_PROXY", self.proxy.authenticated_url())
            .with_env("NO_PROXY", no_proxy);
        Site::builder()
            .gateway_in(place)
            .gateway_config(config)
            .start()
    }
}

fn respond(socket: TcpStream, config: Arc<ServerConfig>, body: &str) -> io::Result<()> {
    let connection = ServerConnection::new(config).map_err(io::Error::other)?;
    let mut stream = BufReader::new(StreamOwned::new(connection, socket));
    let mut length = 0;
    for line in stream
        .by_ref()
        .lines()
        .map_while(Result::ok)
        .take_while(|line| !line.is_empty())
    {
        if let Some(value) = line.strip_prefix("content-length: ") {
            length = value.parse().map_err(io::Error::other)?;
        }
    }
    stream.read_exact(&mut vec![0; length])?;
    write!(
        stream.get_mut(),
        "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )?;
    stream.get_mut().flush()
}

#[test]
#[ignore = "needs Squid"]
fn oidc_discovery_uses_https_proxy() {
    let server = ProxiedServer::start();
    let config = format!(
        "oidc: {{issuer: '{}', client_id: warren, ca: '{}', roles: [{{claim: groups, value: ops, role: viewer}}]}}\n",
        server.url,
        server.ca().display()
    );
    let site = server.start_gateway(&config, "");
    let (log, _) = eventually(
        "the gateway has contacted the provider",
        Duration::from_secs(30),
        || Some(site.gateway.log()).filter(|log| log.contains("SSO ")),
    );
    assert!(log.contains("SSO enabled"), "{log}");
}

#[test]
#[ignore = "needs Squid and root"]
fn lifecycle_webhook_uses_tls_and_a_proxy_only_as_configured() {
    require(&[Requirement::Root]);
    let server = ProxiedServer::start();
    // The gateway checks the host's address itself. Only 127.0.0.1, which Squid uses, leads to the
    // server.
    let start_gateway = |address: &str, settings: &str| {
        let hosts = server.write_file(
            address,
            &format!("{address} {HOST_BEHIND_SQUID} other.warren.test\n"),
        );
        let place = LaunchEnv::with_hosts_file(hosts.as_ref())
            .with_env("HTTPS_PROXY", server.proxy.authenticated_url());
        let config = format!(
            "webhooks: {{ca: '{}', {settings}}}\n",
            server.ca().display()
        );
        Site::builder()
            .gateway_in(place)
            .gateway_config(&config)
            .start()
    };
    let send_test = |site: &Site, url: &str| {
        let created = site.run_json(&["webhooks", "create", url]);
        site.run(&[
            "webhooks",
            "test",
            created["webhook"]["id"].as_str().unwrap(),
        ])
    };
    let assert_fails =
        |output: CliOutput, text: &str| assert!(output.stderr.contains(text), "{output:?}");
    let url = &server.url;
    let other_name = server.url.replace(HOST_BEHIND_SQUID, "other.warren.test");

    let direct = start_gateway("127.0.0.1", "allowed_networks: [127.0.0.0/8]");
    send_test(&direct, url).assert_success();
    assert_fails(send_test(&direct, &other_name), "certificate");
    let unproxied = start_gateway("127.0.0.9", "allowed_networks: [127.0.0.0/8]");
    assert_fails(send_test(&unproxied, url), "failed to connect");
    let proxied = start_gateway(
        "127.0.0.9",
        "use_proxy: true, allowed_networks: [127.0.0.0/8]",
    );
    send_test(&proxied, url).assert_success();
    let forbidden = start_gateway("127.0.0.9", "use_proxy: true");
    assert_fails(
        send_test(&forbidden, url),
        "does not resolve to an address that webhooks may use",
    );
}

#[test]
#[ignore = "needs Squid"]
fn webhook_uses_https_proxy_unless_listed_in_no_proxy() {
    let server = ProxiedServer::start();
    let notify = |url: &str| {
        format!(
            "notify: [{{name: ops, ca: '{}', webhook: {{url: '{url}/hook'}}}}]\n",
            server.ca().display()
        )
    };
    server
        .start_gateway(&notify(&server.url), "")
        .run(&["notifications", "test", "ops"])
        .assert_success();

    // Unlike loopback, the unspecified address is proxied by default. Connecting to it stays on
    // this host.
    let config = notify("https://0.0.0.0:1");
    for (no_proxy, is_proxied) in [("", true), ("0.0.0.0", false)] {
        let error = server
            .start_gateway(&config, no_proxy)
            .run(&["notifications", "test", "ops"])
            .stderr;
        assert!(error.contains("failed to connect to 0.0.0.0:1"), "{error}");
        assert_eq!(error.contains("through proxy"), is_proxied, "{error}");
    }
}

#[test]
#[ignore = "needs Squid"]
fn vault_uses_the_agents_proxy_and_password_file() {
    let server = ProxiedServer::start();
    let check_secret = |password: &str| {
        let config = format!(
            "proxy: {{url: '{}', password_file: '{}', no_proxy: [127.0.0.1]}}\n\
             vault: {{address: '{}', ca: '{}', credential: 'file:{}'}}\n\
             secrets: {{db: {{source: 'vault:kv/db#password', for: 'db:1'}}}}\n",
            server.proxy.url_with_login(USER),
            server.write_file("password", password),
            server.url,
            server.ca().display(),
            server.write_file("token", "vault-token"),
        );
        let mut doctor = warren();
        doctor.args([
            "doctor",
            "--output",
            "json",
            "--gateway",
            "https://127.0.0.1:1",
            "--config",
        ]);
        doctor
            .arg(server.write_file("agent.yaml", &config))
            .arg("--data-dir")
            .arg(server.dir.path().join("data"));
        let report = CliOutput::from(doctor.output().unwrap())
            .try_json()
            .unwrap();
        report["checks"]
            .as_array()
            .unwrap()
            .iter()
            .find(|check| check["subject"] == "db")
            .unwrap()
            .clone()
    };
    let check = check_secret(PASSWORD);
    assert_eq!(check["status"], "ok", "{check}");
    let check = check_secret("wrong-password").to_string();
    assert!(
        check.contains("authentication with proxy") && !check.contains("wrong-password"),
        "{check}"
    );
}
