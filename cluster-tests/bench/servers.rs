//! Real servers (nginx, PostgreSQL) as targets, and their clients. Every hop uses TLS: other
//! tunnels pass it through, while Warren terminates and re-originates it.

use std::{
    net::SocketAddr,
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
        match protocol {
            ServerProtocol::Http => Self::start_nginx(tools, env),
            ServerProtocol::Postgres => Self::start_postgres(),
        }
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
        let config = format!(
            "daemon off; master_process off; pid {dir}/nginx.pid; error_log stderr; events {{}}
             http {{ access_log off; ssl_protocols TLSv1.3; ssl_conf_command Ciphersuites TLS_AES_128_GCM_SHA256;
             server {{ listen {address} ssl; root {dir}; ssl_certificate {certificate}; ssl_certificate_key {key}; }} }}"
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
        })
    }

    fn start_postgres() -> Result<Self> {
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
        })
    }
}
