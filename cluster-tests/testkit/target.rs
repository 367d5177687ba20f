//! In-process TCP targets, each on its own loopback port.

use std::{
    io::{self, Read, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    os::fd::OwnedFd,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

use rustix::net::{self, AddressFamily, SocketFlags, SocketType};

use crate::{faults::netns, uninterrupted};

/// A connection attempt that takes longer than this means that the accept queue is full.
const BACKLOG_FULL_TIMEOUT: Duration = Duration::from_millis(100);
/// Connections that can wait to be accepted.
const BACKLOG: i32 = 128;

/// Accepts connections until one sends data, and returns it with one byte consumed. This skips
/// health checks, which send nothing.
///
/// # Errors
///
/// Fails if accepting or reading fails.
pub fn accept_first_with_data(target: &TcpListener) -> io::Result<TcpStream> {
    loop {
        let (mut socket, _) = target.accept()?;
        if uninterrupted(|| socket.read(&mut [0]))? == 1 {
            return Ok(socket);
        }
    }
}

/// Starts an echo server that half-closes when the caller does.
pub fn echo() -> SocketAddr {
    serve(echo_connection)
}

/// Like [`echo`], at a given free address.
pub fn echo_at(address: SocketAddr) -> SocketAddr {
    serve_at(
        TcpListener::bind(address).expect("the address is free"),
        echo_connection,
    );
    address
}

fn echo_connection(mut socket: TcpStream) -> io::Result<()> {
    let mut reader = socket.try_clone()?;
    io::copy(&mut reader, &mut socket)?;
    socket.shutdown(std::net::Shutdown::Write)
}

/// An echo target that counts its open connections, to detect leaked sessions.
#[derive(Debug)]
pub struct CountingEcho {
    pub address: SocketAddr,
    open: Arc<AtomicUsize>,
}

impl CountingEcho {
    #[expect(
        clippy::new_without_default,
        reason = "it binds a port and starts a thread"
    )]
    pub fn new() -> Self {
        let open = Arc::new(AtomicUsize::new(0));
        let count = open.clone();
        let address = serve(move |mut socket| {
            count.fetch_add(1, SeqCst);
            let copied = socket
                .try_clone()
                .and_then(|mut reader| io::copy(&mut reader, &mut socket));
            count.fetch_sub(1, SeqCst);
            copied.map(drop)
        });
        Self { address, open }
    }

    pub fn open_connections(&self) -> usize {
        self.open.load(SeqCst)
    }
}

/// Starts a server that sends `greeting` and closes, so that a test can tell which target it
/// reached.
pub fn greeter(greeting: &'static str) -> SocketAddr {
    serve(move |mut socket| socket.write_all(greeting.as_bytes()))
}

/// Starts a server that sends the client's IP address and closes.
pub fn source_reporter() -> SocketAddr {
    serve(|mut socket| {
        let source = socket.peer_addr()?.ip().to_string();
        socket.write_all(source.as_bytes())
    })
}

/// Starts a server that appends everything that it receives to `received`, and echoes it.
pub fn recorder(received: Arc<Mutex<Vec<u8>>>) -> SocketAddr {
    serve(move |mut socket| {
        let mut buffer = [0; 1024];
        while let length @ 1.. = uninterrupted(|| socket.read(&mut buffer))? {
            received
                .lock()
                .expect("no thread has panicked")
                .extend_from_slice(&buffer[..length]);
            socket.write_all(&buffer[..length])?;
        }
        Ok(())
    })
}

/// Starts a server that reads to EOF and responds with the byte count as a big-endian `u64`.
pub fn byte_counter() -> SocketAddr {
    serve(|mut socket| {
        let mut buffer = vec![0; 64 << 10];
        let mut total = 0_u64;
        loop {
            match uninterrupted(|| socket.read(&mut buffer))? {
                0 => return socket.write_all(&total.to_be_bytes()),
                read => total += read as u64,
            }
        }
    })
}

/// An address without a listener. It stays reserved until the test process ends.
pub fn refusing() -> SocketAddr {
    let socket = socket().expect("a socket");
    let address = bind(&socket);
    std::mem::forget(socket);
    address
}

/// Returns an address at which connection attempts time out, as behind a firewall that drops
/// packets. It stays reserved until the test process exits.
pub fn black_hole() -> SocketAddr {
    let socket = socket().expect("a socket");
    let address = bind(&socket);
    net::listen(&socket, 0).expect("a bound socket listens");
    let fill = || TcpStream::connect_timeout(&address, BACKLOG_FULL_TIMEOUT).ok();
    std::mem::forget((socket, std::iter::from_fn(fill).collect::<Vec<_>>()));
    address
}

/// An echo target whose address refuses connections until it is [started](Self::start).
#[derive(Debug)]
pub struct DeferredEcho {
    pub address: SocketAddr,
    socket: OwnedFd,
}

impl DeferredEcho {
    #[expect(clippy::new_without_default, reason = "it binds a port")]
    pub fn new() -> Self {
        let socket = socket().expect("a socket");
        Self {
            address: bind(&socket),
            socket,
        }
    }

    pub fn start(self) {
        net::listen(&self.socket, BACKLOG).expect("a bound socket listens");
        serve_at(TcpListener::from(self.socket), echo_connection);
    }
}

/// A TCP socket that later child processes do not inherit, because they would keep it open.
pub(crate) fn socket() -> rustix::io::Result<OwnedFd> {
    net::socket_with(
        AddressFamily::INET,
        SocketType::STREAM,
        SocketFlags::CLOEXEC,
        None,
    )
}

/// Serves every connection on a new thread until the process ends.
pub fn serve(handle: impl Fn(TcpStream) -> io::Result<()> + Clone + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind((netns::local_ip(), 0)).expect("a free port");
    let address = listener
        .local_addr()
        .expect("a bound listener has an address");
    serve_at(listener, handle);
    address
}

/// Serves every connection to `listener` on a new thread until the process ends.
pub fn serve_at(
    listener: TcpListener,
    handle: impl Fn(TcpStream) -> io::Result<()> + Clone + Send + 'static,
) {
    thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let handle = handle.clone();
            // The caller itself notices when its connection breaks.
            thread::spawn(move || _ = handle(socket));
        }
    });
}

fn bind(socket: &OwnedFd) -> SocketAddr {
    net::bind(socket, &SocketAddr::from((netns::local_ip(), 0))).expect("a free port");
    let address = net::getsockname(socket).expect("a bound socket has an address");
    address.try_into().expect("an IPv4 address")
}
