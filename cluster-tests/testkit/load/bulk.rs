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

use super::{BytePattern, CallerSession, IO_TIMEOUT, SeededRng, SessionError, pattern::splitmix64};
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
const NOT_FINISHED: &str = "session did not finish";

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
            let (words, _) = header.as_chunks();
            let mut words = words.iter().copied().map(u64::from_be_bytes);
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
        poll_until(TARGET_RESULT_TIMEOUT, take_result)
            .map_or_else(|| Err(NOT_FINISHED.into()), |(result, _)| result)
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
            callers.spawn(move |stop| {
                let opened = bulk.open(address, &mut None);
                started.fetch_add(1, SeqCst);
                bulk.exchange(&opened?, stop, &received)
            });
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
        let mut errors = Vec::new();
        for (bulk, caller) in self.sessions.into_iter().zip(self.callers.join()) {
            let at_caller = caller.unwrap_or_else(|_| Err("the caller panicked".into()));
            errors.extend(bulk.describe_errors(at_caller, target.wait_for_result(bulk.seed)));
        }
        errors
    }
}

impl BulkSession {
    /// Runs the session to its end on both sides, and records its address and times in `session`.
    pub fn run_recorded(
        self,
        address: SocketAddr,
        target: &BulkTarget,
        session: &mut CallerSession,
    ) -> Result<(), SessionError> {
        let at_caller = self
            .open(address, &mut session.local_addr)
            .and_then(|socket| {
                session.opened = Some(wait::uptime());
                self.exchange(&socket, &StopFlag::default(), &AtomicU64::new(0))
            });
        let caller_ended = wait::uptime();
        let at_target = target.wait_for_result(self.seed);

        // The target of an isolated agent learns of a failure up to 30 s after the caller, which is
        // too late to match it with its fault. A session that the target still holds ends now.
        let is_left_open = session.opened.is_some() && at_target == Err(NOT_FINISHED.into());
        if at_caller.is_err() && !is_left_open {
            session.ended = caller_ended;
        }

        let errors = self.describe_errors(at_caller, at_target).join("; ");
        if errors.is_empty() {
            Ok(())
        } else if errors.contains("data mismatch") || errors.contains("excess data") {
            Err(SessionError::Corrupted(errors))
        } else if errors.contains("ended after") {
            Err(SessionError::Truncated(errors))
        } else {
            Err(SessionError::Lost(errors))
        }
    }

    /// Sets `local_addr` once connected, even if the session then fails to open.
    fn open(
        self,
        address: SocketAddr,
        local_addr: &mut Option<SocketAddr>,
    ) -> Result<TcpStream, String> {
        let Self { seed, sizes, .. } = self;
        let opened = caller::connect(address).and_then(|mut socket| {
            *local_addr = socket.local_addr().ok();
            socket.set_read_timeout(Some(IO_TIMEOUT))?;
            socket.set_write_timeout(Some(IO_TIMEOUT))?;
            let header = [seed, sizes.up, sizes.down].map(u64::to_be_bytes).concat();
            socket.write_all(&header)?;
            // The target's first byte proves that the session is open.
            uninterrupted(|| socket.peek(&mut [0]))?;
            Ok(socket)
        });
        opened.map_err(|error| format!("not opened: {error}"))
    }

    fn exchange(
        self,
        socket: &TcpStream,
        stop: &StopFlag,
        received: &AtomicU64,
    ) -> Result<(), String> {
        let Self { seed, sizes, rate } = self;
        transfer(
            socket,
            up(seed, sizes),
            down(seed, sizes),
            rate,
            stop,
            received,
        )
    }

    fn describe_errors(
        self,
        at_caller: Result<(), String>,
        at_target: Result<(), String>,
    ) -> Vec<String> {
        [("caller", at_caller), ("target", at_target)]
            .into_iter()
            .filter_map(|(side, result)| {
                Some(format!("{self:?}, at the {side}: {}", result.err()?))
            })
            .collect()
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

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn failed_session_has_the_address_and_end_of_its_caller() {
        let target = BulkTarget::start(u64::MAX);
        lock(&target.results).insert(1, Err("reset".into()));
        let (sender, callers) = mpsc::channel();
        let address = target::serve(move |mut socket| {
            sender.send(socket.peer_addr()?).unwrap();
            socket.read_exact(&mut [0; HEADER_LEN])
        });
        let sizes = TransferSizes { up: 0, down: 1 };
        let bulk = BulkSession {
            seed: 1,
            sizes,
            rate: u64::MAX,
        };
        let mut session = CallerSession::starting_at(Duration::MAX);

        let outcome = bulk.run_recorded(address, &target, &mut session);

        assert!(
            matches!(outcome, Err(SessionError::Truncated(_))),
            "{outcome:?}"
        );
        assert_eq!(session.local_addr, callers.recv().ok());
        assert_ne!(session.ended, session.started);
    }
}
