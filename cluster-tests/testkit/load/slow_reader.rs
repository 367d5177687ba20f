//! A caller that slowly reads an endless stream.

use std::{
    io::{self, ErrorKind, Read, Write},
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use rustix::net::{self, sockopt};

use super::{BytePattern, IO_TIMEOUT};
use crate::{
    target,
    thread_group::{StopFlag, ThreadGroup},
    uninterrupted, wait,
};

const READ_LEN: usize = 1 << 10;
/// A small receive buffer, so that backpressure starts quickly.
const RECV_BUFFER_SIZE: usize = 16 << 10;

/// A target that sends an endless stream as fast as the caller reads it.
#[derive(Debug)]
pub struct FloodTarget {
    pub address: SocketAddr,
    bytes_sent: Arc<AtomicU64>,
    seed: u64,
}

impl FloodTarget {
    pub fn start(seed: u64) -> Self {
        let bytes_sent = Arc::new(AtomicU64::new(0));
        let count = bytes_sent.clone();
        let address = target::serve(move |mut socket| {
            socket.set_write_timeout(Some(IO_TIMEOUT))?;
            let mut offset = 0;
            let mut chunk = vec![0; 64 << 10];
            loop {
                BytePattern::new(seed).fill(offset, &mut chunk);
                socket.write_all(&chunk)?;
                offset += chunk.len() as u64;
                count.fetch_add(chunk.len() as u64, SeqCst);
            }
        });
        Self {
            address,
            bytes_sent,
            seed,
        }
    }

    /// Bytes sent on all of the target's connections.
    pub fn bytes_sent(&self) -> u64 {
        self.bytes_sent.load(SeqCst)
    }

    /// Starts a caller that connects to this target through `address` and reads `rate` bytes per
    /// second.
    pub fn start_slow_reader(&self, address: SocketAddr, rate: u64) -> SlowReader {
        let read = Arc::new(AtomicU64::new(0));
        let mut reader = ThreadGroup::default();
        let progress = read.clone();
        let seed = self.seed;
        reader.spawn(move |stop| read_slowly(address, seed, rate, stop, &progress));
        SlowReader { read, reader }
    }
}

/// Reads until `finish`.
#[derive(Debug)]
pub struct SlowReader {
    read: Arc<AtomicU64>,
    reader: ThreadGroup<Result<(), String>>,
}

impl SlowReader {
    /// Bytes read so far.
    pub fn bytes_read(&self) -> u64 {
        self.read.load(SeqCst)
    }

    /// Stops reading and closes the connection.
    ///
    /// # Errors
    ///
    /// Fails if the connection failed or the data was corrupted.
    pub fn finish(self) -> Result<(), String> {
        let mut results = self.reader.stop_and_join().into_iter();
        results.try_for_each(|result| {
            result.unwrap_or_else(|_| Err("the slow reader panicked".into()))
        })
    }
}

fn read_slowly(
    address: SocketAddr,
    seed: u64,
    rate: u64,
    stop: &StopFlag,
    read: &AtomicU64,
) -> Result<(), String> {
    let mut socket = connect(address).map_err(|error| format!("not opened: {error}"))?;
    let start = Instant::now();
    let mut received = 0;
    let mut chunk = [0; READ_LEN];
    while !stop.is_set() {
        match uninterrupted(|| socket.read(&mut chunk)) {
            Ok(0) => return Err(format!("ended after {received} bytes")),
            Ok(count) => {
                BytePattern::new(seed).check(received, &chunk[..count])?;
                received += count as u64;
                read.store(received, SeqCst);
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(format!("after {received} bytes: {error}")),
        }
        wait::sleep_until(start + Duration::from_secs_f64(received as f64 / rate as f64));
    }
    Ok(())
}

fn connect(address: SocketAddr) -> io::Result<std::net::TcpStream> {
    let socket = target::socket()?;
    // This must be set before connecting, because it determines the window that the kernel
    // announces.
    sockopt::set_socket_recv_buffer_size(&socket, RECV_BUFFER_SIZE)?;
    net::connect(&socket, &address)?;
    let socket = std::net::TcpStream::from(socket);
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    Ok(socket)
}
