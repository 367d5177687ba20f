//! Bidirectional bulk transfers. Each direction ends with a half-close.

use std::{
    collections::BTreeMap,
    fmt::Display,
    io::{self, ErrorKind, Read, Write},
    net::{Shutdown, SocketAddr, TcpStream},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use super::{BytePattern, IO_TIMEOUT, SeededRng, pattern::splitmix64};
use crate::{
    caller, eventually, poll_until, target,
    thread_group::{StopFlag, ThreadGroup, lock},
    uninterrupted, wait,
};

/// Length of a session's header: the seed, the upload size and the download size.
const HEADER_LEN: usize = 24;
const MAX_CHUNK_LEN: u64 = 64 << 10;
/// The caller's EOF may reach the target late, because a session waits up to 30 s to resume after
/// its tunnel is lost.
const TARGET_RESULT_TIMEOUT: Duration = Duration::from_secs(45);

/// Parameters of one bulk session.
#[derive(Debug, Clone, Copy)]
pub struct BulkSession {
    pub seed: u64,
    pub sizes: TransferSizes,
    /// Bytes per second in each direction; `u64::MAX` for no limit.
    pub rate: u64,
}

/// Bytes to send from the caller to the target (`up`) and back (`down`).
#[derive(Debug, Clone, Copy)]
pub struct TransferSizes {
    pub up: u64,
    pub down: u64,
}

/// The target of bulk sessions. It verifies the upload and sends the download.
#[derive(Debug)]
pub struct BulkTarget {
    pub address: SocketAddr,
    results: Arc<Mutex<BTreeMap<u64, Result<(), String>>>>,
}

/// Bulk sessions that run in the background.
#[derive(Debug)]
pub struct BulkLoad {
    sessions: Vec<BulkSession>,
    callers: ThreadGroup<Result<(), String>>,
    received: Arc<AtomicU64>,
}

impl BulkTarget {
    /// Starts a target that sends at most `rate` bytes per second on each session.
    pub fn start(rate: u64) -> Self {
        let results = Arc::new(Mutex::new(BTreeMap::new()));
        let shared_results = results.clone();
        let address = target::serve(move |mut socket| {
            let mut header = [0; HEADER_LEN];
            socket.set_read_timeout(Some(IO_TIMEOUT))?;
            socket.set_write_timeout(Some(IO_TIMEOUT))?;
            socket.read_exact(&mut header)?;
            let mut words = header
                .chunks_exact(8)
                .map(|word| u64::from_be_bytes(word.try_into().unwrap_or_default()));
            let mut next = || words.next().unwrap_or_default();
            let seed = next();
            let sizes = TransferSizes {
                up: next(),
                down: next(),
            };
            let stop = StopFlag::default();
            let total_received = AtomicU64::new(0);
            let result = transfer(
                &socket,
                down(seed, sizes),
                up(seed, sizes),
                rate,
                &stop,
                &total_received,
            );
            lock(&shared_results).insert(seed, result);
            Ok(())
        });
        Self { address, results }
    }

    /// Waits for the session to end at the target, and returns the target's result.
    fn wait_for_result(&self, seed: u64) -> Result<(), String> {
        let take_result = || lock(&self.results).remove(&seed);
        poll_until(TARGET_RESULT_TIMEOUT, take_result).map_or_else(
            || Err("session did not finish".into()),
            |(result, _)| result,
        )
    }
}

impl BulkLoad {
    /// Opens the sessions at `address`, and waits until all of them have started or failed.
    pub fn start(address: SocketAddr, sessions: impl IntoIterator<Item = BulkSession>) -> Self {
        let total_received = Arc::new(AtomicU64::new(0));
        let total_started = Arc::new(AtomicU64::new(0));
        let sessions: Vec<_> = sessions.into_iter().collect();
        let mut callers = ThreadGroup::default();
        for &bulk in &sessions {
            let received = total_received.clone();
            let started = total_started.clone();
            callers.spawn(move |stop| bulk.run(address, stop, &started, &received));
        }
        let count = sessions.len() as u64;
        eventually("every session is open", IO_TIMEOUT, || {
            (total_started.load(SeqCst) == count).then_some(())
        });
        Self {
            sessions,
            callers,
            received: total_received,
        }
    }

    /// Bytes that the callers have received.
    pub fn bytes_received(&self) -> u64 {
        self.received.load(SeqCst)
    }

    pub fn is_finished(&self) -> bool {
        self.callers.running_count() == 0
    }

    /// Waits for all sessions and returns the errors of both sides.
    pub fn finish(self, target: &BulkTarget) -> Vec<String> {
        self.finish_timed(target).1
    }

    /// Like [`Self::finish`], but also returns the uptime when the wait for the callers ended.
    pub fn finish_timed(self, target: &BulkTarget) -> (Duration, Vec<String>) {
        let callers = self.callers.join();
        let callers_ended = wait::uptime();
        let errors = self
            .sessions
            .into_iter()
            .zip(callers)
            .flat_map(|(bulk, caller)| {
                let at_caller = caller.unwrap_or_else(|_| Err("the caller panicked".into()));
                let describe = move |side: &str, result: Result<(), String>| {
                    result
                        .err()
                        .map(|reason| format!("{bulk:?}, at the {side}: {reason}"))
                };
                [
                    describe("caller", at_caller),
                    describe("target", target.wait_for_result(bulk.seed)),
                ]
            });
        (callers_ended, errors.flatten().collect())
    }
}

impl BulkSession {
    fn run(
        self,
        address: SocketAddr,
        stop: &StopFlag,
        started: &AtomicU64,
        received: &AtomicU64,
    ) -> Result<(), String> {
        let Self { seed, sizes, rate } = self;
        let opened = caller::connect(address).and_then(|mut socket| {
            socket.set_read_timeout(Some(IO_TIMEOUT))?;
            socket.set_write_timeout(Some(IO_TIMEOUT))?;
            let header = [seed, sizes.up, sizes.down].map(u64::to_be_bytes).concat();
            socket.write_all(&header)?;
            // The target's first byte proves that the session is open.
            uninterrupted(|| socket.peek(&mut [0]))?;
            Ok(socket)
        });
        started.fetch_add(1, SeqCst);
        let socket = opened.map_err(|error| format!("not opened: {error}"))?;
        transfer(
            &socket,
            up(seed, sizes),
            down(seed, sizes),
            rate,
            stop,
            received,
        )
    }
}

fn up(seed: u64, sizes: TransferSizes) -> (BytePattern, u64) {
    (BytePattern::new(splitmix64(seed)), sizes.up)
}

fn down(seed: u64, sizes: TransferSizes) -> (BytePattern, u64) {
    (BytePattern::new(splitmix64(!seed)), sizes.down)
}

/// Sends and receives at the same time.
fn transfer(
    socket: &TcpStream,
    outgoing: (BytePattern, u64),
    incoming: (BytePattern, u64),
    rate: u64,
    stop: &StopFlag,
    total_received: &AtomicU64,
) -> Result<(), String> {
    // A failure in one direction must not leave the other one waiting.
    let shut_down_on_error = |result: Result<(), TransferError>| {
        if result.is_err() {
            let _ = socket.shutdown(Shutdown::Both);
        }
        result
    };
    thread::scope(|scope| {
        let sender = scope.spawn(|| shut_down_on_error(send(socket, outgoing, rate, stop)));
        let receive_result = shut_down_on_error(receive(socket, incoming, total_received));
        let send_result = sender
            .join()
            .unwrap_or_else(|_| Err(TransferError::new("the sender panicked")));
        match (receive_result, send_result) {
            // A socket reports its reset only once, to the first reader or writer. The other one
            // sees a normal end.
            (Err(_), Err(send_result)) if send_result.is_reset => Err(send_result.reason),
            (receive_result, send_result) => receive_result
                .and(send_result)
                .map_err(|error| error.reason),
        }
    })
}

/// Why one direction of a transfer failed.
struct TransferError {
    reason: String,
    /// The other side has reset the connection.
    is_reset: bool,
}

impl TransferError {
    fn new(reason: impl Into<String>) -> Self {
        Self {
            reason: reason.into(),
            is_reset: false,
        }
    }

    fn from_io(error: &io::Error, context: impl Display) -> Self {
        Self {
            reason: format!("{context}: {error}"),
            is_reset: error.kind() == ErrorKind::ConnectionReset,
        }
    }
}

fn send(
    mut socket: &TcpStream,
    (bytes, length): (BytePattern, u64),
    rate: u64,
    stop: &StopFlag,
) -> Result<(), TransferError> {
    let mut random = SeededRng::new(length);
    let mut buffer = vec![0; MAX_CHUNK_LEN as usize];
    let start = Instant::now();
    let mut sent = 0;
    while sent < length {
        if stop.is_set() {
            return Err(TransferError::new(format!(
                "stopped after {sent} of {length} bytes sent"
            )));
        }
        // Random chunk sizes exercise every frame boundary.
        let chunk = (1 + random.below(MAX_CHUNK_LEN)).min(length - sent);
        let chunk = &mut buffer[..chunk as usize];
        bytes.fill(sent, chunk);
        socket.write_all(chunk).map_err(|error| {
            TransferError::from_io(&error, format_args!("after {sent} of {length} bytes sent"))
        })?;
        sent += chunk.len() as u64;
        wait::sleep_until(start + Duration::from_secs_f64(sent as f64 / rate as f64));
    }
    socket.shutdown(Shutdown::Write).map_err(|error| {
        TransferError::from_io(&error, format_args!("after all {length} bytes sent"))
    })
}

fn receive(
    mut socket: &TcpStream,
    (bytes, length): (BytePattern, u64),
    total_received: &AtomicU64,
) -> Result<(), TransferError> {
    let mut buffer = vec![0; MAX_CHUNK_LEN as usize];
    let mut received = 0;
    loop {
        let count = uninterrupted(|| socket.read(&mut buffer)).map_err(|error| {
            TransferError::from_io(
                &error,
                format_args!("after {received} of {length} bytes received"),
            )
        })?;
        if count == 0 {
            let early =
                || TransferError::new(format!("ended after {received} of {length} bytes received"));
            return if received == length {
                Ok(())
            } else {
                Err(early())
            };
        }
        bytes
            .check(received, &buffer[..count])
            .map_err(TransferError::new)?;
        received += count as u64;
        total_received.fetch_add(count as u64, SeqCst);
        if received > length {
            return Err(TransferError::new(format!(
                "excess data: {received} bytes received, expected {length}"
            )));
        }
    }
}
