//! Real servers (nginx, PostgreSQL) as targets, and their clients. Every hop uses TLS. Warren
//! terminates and re-originates it, so other tunnels get a proxy in front that does the same.

use std::{
    fs,
    net::SocketAddr,
    path::PathBuf,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use warren_testkit::{Postgres, ports};

use crate::{
    child::ChildProcess,
    peers::{BenchEnv, Certificate, wait_for_listener},
    tools::ToolFinder,
};

/// Downloads are a multiple of this size, in bytes.
pub(crate) const CHUNK_SIZE: usize = 16_000_000;
pub(crate) const SMALL_BODY_SIZE: usize = 1_000;
const ROW_SIZE: usize = 64_000;
pub(crate) const PASSWORD: &str = "of-the-bench";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ServerProtocol {
    Http,
    Postgres,
}

/// A running nginx or PostgreSQL server. Dropping it stops the server.
pub(crate) struct TargetServer {
    pub(crate) address: SocketAddr,
    /// The flag and its value for `warren resources create`.
    pub(crate) resource_args: [String; 2],
    process: ServerProcess,
    /// HAProxy or PgBouncer.
    proxy: PathBuf,
}

enum ServerProcess {
    Nginx { _child: ChildProcess },
    Postgres(Postgres),
}

impl TargetServer {
    pub(crate) fn start(
        protocol: ServerProtocol,
        tools: &ToolFinder,
        env: &BenchEnv,
    ) -> Result<Self> {
        let Certificate { key, certificate } = env.create_certificate()?;
        let pem = [fs::read_to_string(certificate)?, fs::read_to_string(key)?].concat();
        env.write_file("proxy.pem", &pem)?;
        match protocol {
            ServerProtocol::Http => Self::start_nginx(tools, env),
            ServerProtocol::Postgres => Self::start_postgres(tools),
        }
    }

    /// Starts a proxy that terminates the caller's TLS, checks its password, and opens its own TLS
    /// connection through `tunnel`. Returns where it listens.
    pub(crate) fn start_proxy(
        &self,
        env: &BenchEnv,
        tunnel: SocketAddr,
    ) -> Result<(SocketAddr, ChildProcess)> {
        let address = ports::reserve();
        let dir = env.path().display();
        let mut proxy = Command::new(&self.proxy);
        let config = if matches!(self.process, ServerProcess::Nginx { .. }) {
            proxy.args(["-db", "-f"]);
            format!(
                "global\nmaxconn 200\ntune.bufsize 65536\nlisten bench\nmode http\n\
                 option forwardfor\nhttp-reuse always\nbind {address} ssl crt {dir}/proxy.pem\n\
                 http-request deny unless {{ http_auth_bearer -m str {PASSWORD} }}\n\
                 server tunnel {tunnel} ssl verify none\n"
            )
        } else {
            if rustix::process::geteuid().is_root() {
                proxy.args(["-u", "nobody"]);
            }
            env.write_file("users", &format!("\"bench\" \"{PASSWORD}\"\n"))?;
            format!(
                "[databases]\npostgres = host=127.0.0.1 port={}\n[pgbouncer]\n\
                 listen_addr = 127.0.0.1\nlisten_port = {}\nunix_socket_dir =\npkt_buf = 65536\n\
                 auth_type = plain\nauth_file = {dir}/users\n\
                 server_tls_sslmode = require\nclient_tls_sslmode = require\n\
                 client_tls_key_file = {dir}/proxy.pem\nclient_tls_cert_file = {dir}/proxy.pem\n",
                tunnel.port(),
                address.port()
            )
        };
        // OpenSSL would choose the slower AES-256.
        let openssl = "openssl_conf = a\n[a]\nssl_conf = b\n[b]\nsystem_default = c\n[c]\n\
                       Ciphersuites = TLS_AES_128_GCM_SHA256\n";
        proxy.env("OPENSSL_CONF", env.write_file("proxy.cnf", openssl)?);
        proxy.arg(env.write_file("proxy.conf", &config)?);
        let child = ChildProcess::start("proxy", &mut proxy, env.path())?;
        Ok((address, child))
    }

    /// Runs `clients` concurrent clients that each download `chunks` chunks. Both curl and psql
    /// fail on a truncated response.
    pub(crate) fn fetch(
        &self,
        address: SocketAddr,
        password: &str,
        clients: usize,
        chunks: usize,
    ) -> Result<()> {
        let mut client = Command::new("timeout");
        client
            .arg("60")
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        match &self.process {
            ServerProcess::Nginx { .. } => {
                client.args([
                    "curl",
                    "-sSfk",
                    "--fail-early",
                    "--http1.1",
                    "--noproxy",
                    "*",
                    "-o",
                    "/dev/null",
                ]);
                client.args(["-H", &format!("Authorization: Bearer {password}")]);
                // curl repeats the request for each value in the range, and does not send the
                // fragment.
                client.arg(format!("https://{address}/portion#[1-{chunks}]"))
            }
            ServerProcess::Postgres(postgres) => {
                let rows = format!(
                    "SELECT repeat('x', {ROW_SIZE})::bytea FROM generate_series(1, {})",
                    chunks * CHUNK_SIZE / ROW_SIZE
                );
                client
                    .arg(postgres.tool_path("psql"))
                    .env("PGPASSWORD", password);
                client.args([
                    "-X",
                    "-c",
                    &format!("COPY ({rows}) TO STDOUT (FORMAT binary)"),
                ]);
                client.arg(format!(
                    "postgresql://bench@{address}/postgres?sslmode=require"
                ))
            }
        };
        let running: Vec<_> = (0..clients).map(|_| client.spawn()).collect();
        let outputs: Vec<_> = running
            .into_iter()
            .map(|client| client?.wait_with_output())
            .collect();
        for output in outputs {
            let output = output?;
            ensure!(
                output.status.success(),
                "{}: {}",
                output.status,
                String::from_utf8_lossy(&output.stderr)
            );
        }
        Ok(())
    }

    fn start_nginx(tools: &ToolFinder, env: &BenchEnv) -> Result<Self> {
        let Certificate { key, certificate } = env.create_certificate()?;
        let address = ports::reserve();
        let dir = env.path().display();
        env.write_file("portion", &"x".repeat(CHUNK_SIZE))?;
        let body = "x".repeat(SMALL_BODY_SIZE);
        // With `ssi`, nginx does not know the length of a response in advance.
        let config = format!(
            "daemon off; master_process off; pid {dir}/nginx.pid; error_log stderr; events {{}}
             http {{ access_log off; ssl_protocols TLSv1.3; ssl_conf_command Ciphersuites TLS_AES_128_GCM_SHA256;
             server {{ listen {address} ssl; root {dir}; ssl_certificate {certificate}; ssl_certificate_key {key};
             keepalive_requests 10000000; location /small {{ return 200 {body}; }}
             location /chunked {{ ssi on; ssi_types *; return 200 {body}; }} }} }}"
        );
        let mut nginx = Command::new(tools.find("nginx")?);
        let mut child = ChildProcess::start(
            "nginx",
            nginx.args(["-c", &env.write_file("nginx.conf", &config)?]),
            env.path(),
        )?;
        wait_for_listener(&mut child, address)?;
        let mut openssl = Command::new(tools.find("openssl")?);
        let output = openssl
            .args([
                "x509",
                "-noout",
                "-fingerprint",
                "-sha256",
                "-in",
                &certificate,
            ])
            .output()?;
        let output = String::from_utf8(output.stdout)?
            .replace(':', "")
            .to_lowercase();
        let (_, pin) = output
            .trim()
            .split_once('=')
            .context("openssl printed no fingerprint")?;
        Ok(Self {
            address,
            resource_args: ["--http".into(), format!("tls=pin:{pin}")],
            process: ServerProcess::Nginx { _child: child },
            proxy: tools.find("haproxy")?,
        })
    }

    fn start_postgres(tools: &ToolFinder) -> Result<Self> {
        let postgres = Postgres::start(&["listen_addresses=127.0.0.1"]);
        postgres.sql(&format!("CREATE ROLE bench LOGIN PASSWORD '{PASSWORD}'"));
        postgres.enable_tls("hostssl all all 127.0.0.1/32 scram-sha-256");
        Ok(Self {
            address: ([127, 0, 0, 1], postgres.port()).into(),
            resource_args: [
                "--postgres",
                "user=bench,password=secret:bench,database=postgres",
            ]
            .map(String::from),
            process: ServerProcess::Postgres(postgres),
            proxy: tools.find("pgbouncer")?,
        })
    }
}
