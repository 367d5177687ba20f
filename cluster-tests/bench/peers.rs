//! The tunnels under test, called peers. Each submodule finds, configures and starts one of them.

use std::{
    cell::RefCell,
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use rustix::process::geteuid;
use tempfile::TempDir;
use warren_testkit::{
    Site,
    faults::netns::{LinkProfile, LoopbackLink},
    wait::sleep,
};

use crate::{
    child::{ChildProcess, HelperProcess},
    servers::{PASSWORD, TargetServer},
    tools::{self, ToolFinder},
    wire::SessionRequest,
};

mod chisel;
mod direct;
mod frp;
mod rathole;
mod ssh;
mod stunnel;
mod warren;
mod wstunnel;

/// The peer that is compared with all others.
pub(crate) const WARREN: &str = "warren";

/// The peers, in the order of the table's columns.
pub(crate) const PEERS: [Peer; 10] = [
    warren::PEER,
    warren::BASELINE,
    rathole::PEER,
    chisel::PEER,
    ssh::PEER,
    stunnel::PEER,
    wstunnel::PEER,
    frp::MUX,
    frp::NO_MUX,
    direct::PEER,
];

/// Time allowed for a peer to start and complete its first round trip.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A tunnel implementation that forwards TCP from a listen address to a target.
pub(crate) struct Peer {
    pub(crate) name: &'static str,
    /// How the peer is configured, for readers of the results.
    pub(crate) description: &'static str,
    /// Unencrypted peers are excluded when choosing the best result for a metric.
    pub(crate) encrypted: bool,
    pub(crate) find: fn(&ToolFinder) -> Result<PeerBinaries>,
    pub(crate) start: fn(&PeerBinaries, &BenchEnv) -> Result<RunningPeer>,
}

/// The paths and version of a peer's installed binaries.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerBinaries {
    pub(crate) programs: Vec<PathBuf>,
    pub(crate) version: String,
}

/// The environment that a peer runs in: a target, optional latency between the tunnel's ends, and a
/// temporary directory.
pub(crate) struct BenchEnv {
    pub(crate) dir: TempDir,
    pub(crate) openssl: Option<PathBuf>,
    target: HelperProcess,
    /// A real server to use instead of `target`.
    pub(crate) server: Option<TargetServer>,
    profile: Option<LinkProfile>,
    link: RefCell<Option<LoopbackLink>>,
}

/// A running peer. Dropping it stops its processes.
pub(crate) struct RunningPeer {
    /// Where callers connect.
    pub(crate) listen_addr: SocketAddr,
    /// The password or token that callers present.
    pub(crate) password: String,
    /// PIDs on the caller's side of the tunnel.
    pub(crate) server: Vec<u32>,
    /// PIDs on the target's side of the tunnel.
    pub(crate) client: Vec<u32>,
    /// Ordered so that the client is killed before the server and does not try to reconnect.
    children: Vec<ChildProcess>,
    /// Warren's processes.
    _site: Option<Site>,
}

/// A key with a self-signed certificate for localhost.
pub(crate) struct Certificate {
    pub(crate) key: String,
    pub(crate) certificate: String,
}

impl BenchEnv {
    /// `profile` describes the link between the two sides of the tunnel.
    pub(crate) fn new(tools: &ToolFinder, profile: Option<LinkProfile>) -> Result<Self> {
        Ok(Self {
            dir: tempfile::Builder::new().prefix("warren-bench-").tempdir()?,
            openssl: tools.find("openssl").ok(),
            target: HelperProcess::start(&["target".to_owned()])?,
            server: None,
            profile,
            link: RefCell::default(),
        })
    }

    pub(crate) fn target(&self) -> SocketAddr {
        self.server
            .as_ref()
            .map_or(self.target.address, |server| server.address)
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Puts `server` behind the emulated link, if there is one, and returns the address to dial.
    pub(crate) fn route_to(&self, server: SocketAddr) -> Result<SocketAddr> {
        if let Some(profile) = self.profile {
            ensure!(geteuid().is_root(), "the emulated link needs root");
            *self.link.borrow_mut() = Some(LoopbackLink::new(server.port(), profile));
        }
        Ok(server)
    }

    /// Writes a file for the peer and returns its path.
    pub(crate) fn write_file(&self, name: &str, text: &str) -> Result<String> {
        let path = self.path().join(name);
        std::fs::write(&path, text)?;
        Ok(path.display().to_string())
    }

    pub(crate) fn create_certificate(&self) -> Result<Certificate> {
        let openssl = self
            .openssl
            .as_deref()
            .context("no openssl on the PATH to make a certificate with")?;
        let args = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=localhost \
                    -addext subjectAltName=DNS:localhost,IP:127.0.0.1 -keyout key.pem -out certificate.pem";
        tools::run(
            openssl,
            &args.split_whitespace().collect::<Vec<_>>(),
            self.path(),
        )?;
        let file = |name| self.path().join(name).display().to_string();
        Ok(Certificate {
            key: file("key.pem"),
            certificate: file("certificate.pem"),
        })
    }
}

impl RunningPeer {
    /// Wraps a server process and a client process, and waits until a session through them
    /// succeeds. For a real server, adds the proxy that makes their work equal to Warren's.
    fn from_processes(
        env: &BenchEnv,
        listen_addr: SocketAddr,
        server: ChildProcess,
        client: ChildProcess,
    ) -> Result<Self> {
        let mut running = Self {
            listen_addr,
            password: PASSWORD.into(),
            server: vec![server.id()],
            client: vec![client.id()],
            children: vec![client, server],
            _site: None,
        };
        running.wait_until_ready(env)?;
        if let Some(server) = &env.server {
            let (address, proxy) = server.start_proxy(env, listen_addr)?;
            running.listen_addr = address;
            running.server.push(proxy.id());
            running.children.push(proxy);
            running.wait_until_ready(env)?;
        }
        Ok(running)
    }

    /// Waits until a round trip through the tunnel succeeds.
    fn wait_until_ready(&mut self, env: &BenchEnv) -> Result<()> {
        let start = Instant::now();
        let probe = || match &env.server {
            Some(server) => server.fetch(self.listen_addr, &self.password, 1, 1),
            None => Ok(probe_echo(self.listen_addr)?),
        };
        while let Err(error) = probe() {
            self.children
                .iter_mut()
                .try_for_each(ChildProcess::ensure_running)?;
            let timed_out = start.elapsed() > STARTUP_TIMEOUT;
            ensure!(
                !timed_out,
                "no session works after {STARTUP_TIMEOUT:?}: {error}"
            );
            sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}

fn probe_echo(listen_addr: SocketAddr) -> std::io::Result<()> {
    let mut socket = TcpStream::connect(listen_addr)?;
    socket.set_read_timeout(Some(Duration::from_secs(5)))?;
    socket.write_all(&SessionRequest::Echo.encode())?;
    socket.write_all(b"up?")?;
    socket.read_exact(&mut [0; 3])
}

/// Waits until the server listens, because its client may try only once.
pub(crate) fn wait_for_listener(server: &mut ChildProcess, address: SocketAddr) -> Result<()> {
    let start = Instant::now();
    while let Err(error) = TcpStream::connect(address) {
        server.ensure_running()?;
        ensure!(
            start.elapsed() < STARTUP_TIMEOUT,
            "nothing listens at {address}: {error}"
        );
        sleep(POLL_INTERVAL);
    }
    Ok(())
}
