//! Real servers (nginx, PostgreSQL) as targets, and their clients. Every hop uses TLS: other tunnels pass it
//! through, while Warren terminates and re-originates it.

use std::{
    net::SocketAddr,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use warren_testkit::Postgres;

use crate::{
    child::Child,
    peers::{Certificate, Place, free_address, wait_for},
    tools::Tools,
};

/// Downloads are a multiple of this size, in bytes.
pub(crate) const PORTION: usize = 16_000_000;
const ROW: usize = 64_000;
pub(crate) const PASSWORD: &str = "of-the-bench";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Http,
    Postgres,
}

/// A running nginx or PostgreSQL server. Dropping it stops the server.
pub(crate) struct Server {
    pub(crate) address: SocketAddr,
    /// The flag and its value for `warren resources create`.
    pub(crate) resource: [String; 2],
    process: Process,
}

enum Process {
    Nginx { _child: Child },
    Postgres(Postgres),
}

impl Server {
    pub(crate) fn start(protocol: Protocol, tools: &Tools, place: &Place) -> Result<Self> {
        match protocol {
            Protocol::Http => Self::nginx(tools, place),
            Protocol::Postgres => Self::postgres(),
        }
    }

    /// Runs `clients` concurrent clients that each download `chunks` chunks. Both curl and psql fail on a
    /// truncated response.
    pub(crate) fn fetch(
        &self,
        entry: SocketAddr,
        password: &str,
        clients: usize,
        portions: usize,
    ) -> Result<()> {
        let mut client = Command::new("timeout");
        client.arg("60").stdout(Stdio::null()).stderr(Stdio::piped());
        match &self.process {
            Process::Nginx { .. } => {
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
                // curl repeats the request for each value in the range, and does not send the fragment.
                client.arg(format!("https://{entry}/portion#[1-{portions}]"))
            }
            Process::Postgres(postgres) => {
                let rows = format!(
                    "SELECT repeat('x', {ROW})::bytea FROM generate_series(1, {})",
                    portions * PORTION / ROW
                );
                client.arg(postgres.program("psql")).env("PGPASSWORD", password);
                client.args(["-X", "-c", &format!("COPY ({rows}) TO STDOUT (FORMAT binary)")]);
                client.arg(format!("postgresql://bench@{entry}/postgres?sslmode=require"))
            }
        };
        let running: Vec<_> = (0..clients).map(|_| client.spawn()).collect();
        let ended: Vec<_> = running.into_iter().map(|client| client?.wait_with_output()).collect();
        for done in ended {
            let done = done?;
            ensure!(done.status.success(), "{}: {}", done.status, String::from_utf8_lossy(&done.stderr));
        }
        Ok(())
    }

    fn nginx(tools: &Tools, place: &Place) -> Result<Self> {
        let Certificate { key, certificate } = place.certificate()?;
        let (address, dir) = (free_address()?, place.path().display());
        place.write("portion", &"x".repeat(PORTION))?;
        let config = format!(
            "daemon off; master_process off; pid {dir}/nginx.pid; error_log stderr; events {{}}
             http {{ access_log off; ssl_protocols TLSv1.3; ssl_conf_command Ciphersuites TLS_AES_128_GCM_SHA256;
             server {{ listen {address} ssl; root {dir}; ssl_certificate {certificate}; ssl_certificate_key {key}; }} }}"
        );
        let mut nginx = Command::new(tools.find("nginx")?);
        let mut child =
            Child::start("nginx", nginx.args(["-c", &place.write("nginx.conf", &config)?]), place.path())?;
        wait_for(&mut child, address)?;
        let mut openssl = Command::new(tools.find("openssl")?);
        let told =
            openssl.args(["x509", "-noout", "-fingerprint", "-sha256", "-in", &certificate]).output()?;
        let told = String::from_utf8(told.stdout)?.replace(':', "").to_lowercase();
        let (_, pin) = told.trim().split_once('=').context("openssl printed no fingerprint")?;
        Ok(Self {
            address,
            resource: ["--http".into(), format!("tls=pin:{pin}")],
            process: Process::Nginx { _child: child },
        })
    }

    fn postgres() -> Result<Self> {
        let postgres = Postgres::start(&["listen_addresses=127.0.0.1"]);
        postgres.sql(&format!("CREATE ROLE bench LOGIN PASSWORD '{PASSWORD}'"));
        postgres.speak_tls("hostssl all all 127.0.0.1/32 scram-sha-256");
        Ok(Self {
            address: ([127, 0, 0, 1], postgres.port()).into(),
            resource: ["--postgres", "user=bench,password=secret:bench,database=postgres"].map(String::from),
            process: Process::Postgres(postgres),
        })
    }
}
