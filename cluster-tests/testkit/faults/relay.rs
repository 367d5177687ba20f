//! A fault-injecting TCP relay between agents and the gateway.
//!
//! The relay forwards bytes without terminating TLS. It can cut a connection in the middle of a
//! record, black-hole one direction, refuse connections, or add latency. Faults apply to
//! [all](Relay) connections, including future ones, or to [one](RelayConnection).

use std::{
    io,
    net::{SocketAddr, TcpListener, TcpStream},
    os::fd::OwnedFd,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use rustix::net::{self, sockopt};

use crate::{faults::netns, target, thread_group::lock, wait};

mod connection;
mod cutter;
mod pump;
#[cfg(test)]
mod tests;

pub use connection::{CloseMode, Direction, RelayConnection};
pub use cutter::Cutter;

/// How long it may take to accept a connection, or to notice that a black hole has healed.
const TICK: Duration = Duration::from_millis(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Connections that may wait to be accepted.
const BACKLOG: i32 = 128;

/// Listens on loopback, or a LAN's bridge, until it is dropped.
/// Dropping resets all of its connections.
#[derive(Debug)]
pub struct Relay {
    inner: Arc<RelayInner>,
    accept_thread: Option<thread::JoinHandle<()>>,
}

#[derive(Debug)]
struct RelayInner {
    address: SocketAddr,
    upstream: SocketAddr,
    /// Bound but never listening: keeps the port while connections are refused.
    _port: OwnedFd,
    /// `None` while connections are refused.
    listener: Mutex<Option<TcpListener>>,
    /// The faults that new connections start with, by direction.
    faults: Mutex<[connection::LinkFaults; 2]>,
    connections: Mutex<Vec<RelayConnection>>,
    accepted: AtomicUsize,
    stopped: AtomicBool,
}

impl Relay {
    /// Starts a relay that forwards each connection to `upstream`.
    pub fn start(upstream: SocketAddr) -> Self {
        let (port, address) = reserve_port();
        let inner = Arc::new(RelayInner {
            address,
            upstream,
            _port: port,
            listener: Mutex::new(Some(listen_nonblocking(address))),
            faults: Mutex::default(),
            connections: Mutex::default(),
            accepted: AtomicUsize::new(0),
            stopped: AtomicBool::new(false),
        });
        let accept_thread = thread::spawn({
            let inner = inner.clone();
            move || RelayInner::accept_loop(&inner)
        });
        Self {
            inner,
            accept_thread: Some(accept_thread),
        }
    }

    pub fn address(&self) -> SocketAddr {
        self.inner.address
    }

    /// The gateway's URL for agents behind the relay.
    pub fn url(&self) -> String {
        format!("https://{}", self.inner.address)
    }

    /// Returns the open connections, oldest first.
    pub fn connections(&self) -> Vec<RelayConnection> {
        let mut connections = lock(&self.inner.connections);
        connections.retain(RelayConnection::is_open);
        connections.clone()
    }

    /// How many connections were accepted so far.
    pub fn accepted(&self) -> usize {
        self.inner.accepted.load(SeqCst)
    }

    /// Closes all current connections immediately.
    pub fn cut(&self, mode: CloseMode) {
        self.connections()
            .iter()
            .for_each(|connection| connection.cut(mode));
    }

    /// Stops forwarding in these directions on all connections. Connections stay open, and new ones
    /// are accepted.
    pub fn black_hole(&self, directions: &[Direction]) {
        self.update_faults(|state, direction| state.black_holed |= directions.contains(&direction));
    }

    /// Ends black holes, forwarding the bytes held back, and accepts new connections again.
    pub fn heal(&self) {
        self.update_faults(|state, _| state.black_holed = false);
        lock(&self.inner.listener).get_or_insert_with(|| listen_nonblocking(self.inner.address));
    }

    /// Closes the listener, so that new connections are refused. Existing connections stay open.
    pub fn refuse_connections(&self) {
        lock(&self.inner.listener).take();
    }

    /// Delays all bytes by `one_way` in each direction, plus a few milliseconds.
    pub fn set_delay(&self, one_way: Duration) {
        self.update_faults(|state, _| state.delay = one_way);
    }

    /// Resets connections periodically. See [`Cutter`].
    pub fn cut_every(&self, interval: Duration, scope: CutScope, seed: u64) -> Cutter {
        Cutter::start(self.inner.clone(), interval, scope, seed)
    }

    fn update_faults(&self, update: impl Fn(&mut connection::LinkFaults, Direction)) {
        // Hold the lock throughout, so that a concurrently accepted connection is not missed.
        let mut faults = lock(&self.inner.faults);
        for direction in Direction::BOTH {
            update(&mut faults[direction as usize], direction);
            self.connections().iter().for_each(|connection| {
                connection.update_faults(direction, |state| update(state, direction))
            });
        }
    }
}

/// Which connections a [`Cutter`] resets in each interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CutScope {
    One,
    All,
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.inner.stopped.store(true, SeqCst);
        if let Some(accept_thread) = self.accept_thread.take() {
            let _ = accept_thread.join();
        }
        self.cut(CloseMode::Reset);
    }
}

impl RelayInner {
    fn accept_loop(inner: &Arc<Self>) {
        while !inner.stopped.load(SeqCst) {
            let accepted = lock(&inner.listener)
                .as_ref()
                .and_then(|listener| listener.accept().ok());
            match accepted {
                Some((socket, _)) => {
                    inner.accepted.fetch_add(1, SeqCst);
                    let inner = inner.clone();
                    thread::spawn(move || inner.connect(socket));
                }
                None => wait::sleep_until(Instant::now() + TICK),
            }
        }
    }

    /// Connects to the gateway. If that fails, the agent's connection is reset.
    fn connect(&self, agent: TcpStream) {
        let upstream = TcpStream::connect_timeout(&self.upstream, CONNECT_TIMEOUT);
        let ready = upstream.and_then(|gateway| {
            configure_socket(&gateway)
                .and(configure_socket(&agent))
                .map(|()| gateway)
        });
        // One that was accepted just before `refuse_connections` must not escape the cut that follows.
        let listener = lock(&self.listener);
        match ready {
            Ok(gateway) if listener.is_some() => {
                let faults = lock(&self.faults);
                let mut connections = lock(&self.connections);
                connections.retain(RelayConnection::is_open);
                connections.push(RelayConnection::spawn(
                    self.accepted.load(SeqCst),
                    agent,
                    gateway,
                    *faults,
                ));
            }
            _ => pump::reset_on_close(&agent),
        }
    }
}

/// Reserves a port for a process that restarts. The kernel does not assign it to anyone else while
/// the socket is open.
pub fn reserve_port() -> (OwnedFd, SocketAddr) {
    let port = bind_reusable(SocketAddr::new(netns::local_ip(), 0));
    let address = net::getsockname(&port).expect("a bound socket has an address");
    (port, address.try_into().expect("an IPv4 address"))
}

fn bind_reusable(address: SocketAddr) -> OwnedFd {
    let socket = target::socket().expect("a socket");
    sockopt::set_socket_reuseaddr(&socket, true).expect("set socket option");
    net::bind(&socket, &address).expect("a port that is free, or kept by its relay");
    socket
}

fn listen_nonblocking(address: SocketAddr) -> TcpListener {
    let socket = bind_reusable(address);
    net::listen(&socket, BACKLOG).expect("a bound socket listens");
    let listener = TcpListener::from(socket);
    listener.set_nonblocking(true).expect("set socket option");
    listener
}

fn configure_socket(socket: &TcpStream) -> io::Result<()> {
    socket.set_nonblocking(false)?;
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(TICK))
}
