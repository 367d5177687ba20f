//! The tunnels under test, called peers. Each submodule finds, configures and starts one of them.

use std::{
    cell::RefCell,
    io::{Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;
use warren_testkit::{Site, hold};

use crate::{
    child::{Child, Part},
    servers::{PASSWORD, Server},
    tools::{self, Tools},
    wire::Request,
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
    warren::BEFORE,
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
const START_MAX: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(50);

/// A tunnel implementation that forwards TCP from a listen address to a target.
pub(crate) struct Peer {
    pub(crate) name: &'static str,
    /// How the peer is configured, for readers of the results.
    pub(crate) how: &'static str,
    /// Unencrypted peers are excluded when choosing the best result for a metric.
    pub(crate) encrypted: bool,
    pub(crate) find: fn(&Tools) -> Result<Tool>,
    pub(crate) start: fn(&Tool, &Place) -> Result<Running>,
}

/// The paths and version of a peer's installed binaries.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tool {
    pub(crate) programs: Vec<PathBuf>,
    pub(crate) version: String,
}

/// The environment that a peer runs in: a target, optional latency between the tunnel's ends, and a temporary
/// directory.
pub(crate) struct Place {
    pub(crate) dir: TempDir,
    pub(crate) openssl: Option<PathBuf>,
    target: Part,
    /// A real server to use instead of `target`.
    pub(crate) server: Option<Server>,
    delay: Option<Duration>,
    relays: RefCell<Vec<Part>>,
}

/// A running peer. Dropping it stops its processes.
pub(crate) struct Running {
    /// Where callers connect.
    pub(crate) entry: SocketAddr,
    /// The password that callers use to log in to the database.
    pub(crate) password: String,
    /// PIDs on the caller's side of the tunnel.
    pub(crate) server: Vec<u32>,
    /// PIDs on the target's side of the tunnel.
    pub(crate) client: Vec<u32>,
    /// Ordered so that the client is killed before the server and does not try to reconnect.
    children: Vec<Child>,
    /// Warren's processes.
    _site: Option<Site>,
}

/// A key with a self-signed certificate for localhost.
pub(crate) struct Certificate {
    pub(crate) key: String,
    pub(crate) certificate: String,
}

impl Place {
    /// `delay` applies to each direction between the two sides of the tunnel.
    pub(crate) fn new(tools: &Tools, delay: Option<Duration>) -> Result<Self> {
        Ok(Self {
            dir: tempfile::Builder::new().prefix("warren-bench-").tempdir()?,
            openssl: tools.find("openssl").ok(),
            target: Part::start(&["target".to_owned()])?,
            server: None,
            delay,
            relays: RefCell::default(),
        })
    }

    pub(crate) fn target(&self) -> SocketAddr {
        self.server.as_ref().map_or(self.target.address, |server| server.address)
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the address to dial to reach `server`. If a delay is configured, starts a relay and returns
    /// its address.
    pub(crate) fn towards(&self, server: SocketAddr) -> Result<SocketAddr> {
        let Some(delay) = self.delay else { return Ok(server) };
        let relay = Part::start(&["relay".to_owned(), server.to_string(), delay.as_millis().to_string()])?;
        let address = relay.address;
        self.relays.borrow_mut().push(relay);
        Ok(address)
    }

    /// Writes a file for the peer and returns its path.
    pub(crate) fn write(&self, name: &str, text: &str) -> Result<String> {
        let path = self.path().join(name);
        std::fs::write(&path, text)?;
        Ok(path.display().to_string())
    }

    pub(crate) fn certificate(&self) -> Result<Certificate> {
        let openssl = self.openssl.as_deref().context("no openssl on the PATH to make a certificate with")?;
        let args = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=localhost \
                    -addext subjectAltName=DNS:localhost,IP:127.0.0.1 -keyout key.pem -out certificate.pem";
        tools::run(openssl, &args.split_whitespace().collect::<Vec<_>>(), self.path())?;
        let file = |name| self.path().join(name).display().to_string();
        Ok(Certificate { key: file("key.pem"), certificate: file("certificate.pem") })
    }
}

impl Running {
    /// Wraps a server process and a client process, and waits until a session through them succeeds.
    fn pair(place: &Place, entry: SocketAddr, server: Child, client: Child) -> Result<Self> {
        let mut running = Self {
            entry,
            password: PASSWORD.into(),
            server: vec![server.id()],
            client: vec![client.id()],
            children: vec![client, server],
            _site: None,
        };
        running.wait(place)?;
        Ok(running)
    }

    /// Waits until a round trip through the tunnel succeeds.
    fn wait(&mut self, place: &Place) -> Result<()> {
        let start = Instant::now();
        let first = || match &place.server {
            Some(server) => server.fetch(self.entry, &self.password, 1, 1),
            None => Ok(first_round_trip(self.entry)?),
        };
        while let Err(error) = first() {
            self.children.iter_mut().try_for_each(Child::check)?;
            let late = start.elapsed() > START_MAX;
            ensure!(!late, "no session works after {START_MAX:?}: {error}");
            hold("waiting for startup", PAUSE, || true);
        }
        Ok(())
    }
}

fn first_round_trip(entry: SocketAddr) -> std::io::Result<()> {
    let mut socket = TcpStream::connect(entry)?;
    socket.set_read_timeout(Some(Duration::from_secs(5)))?;
    socket.write_all(&Request::Echo.encode())?;
    socket.write_all(b"up?")?;
    socket.read_exact(&mut [0; 3])
}

/// An address on loopback that is free now.
pub(crate) fn free_address() -> Result<SocketAddr> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?)
}

/// Waits until the server listens, because its client may try only once.
pub(crate) fn wait_for(server: &mut Child, address: SocketAddr) -> Result<()> {
    let start = Instant::now();
    while let Err(error) = TcpStream::connect(address) {
        server.check()?;
        ensure!(start.elapsed() < START_MAX, "nothing listens at {address}: {error}");
        hold("waiting for startup", PAUSE, || true);
    }
    Ok(())
}
