//! The callers and the target of the WAN benchmark.
//!
//! A slow link needs many seconds to drain the buffers along a path. The loopback loads wait for
//! that. These count bytes at the receiver while the transfer runs, and then abort it. Errors
//! panic, as in the harness.

use std::{
    io::{self, Read, Write},
    net::{Shutdown, SocketAddr, TcpStream},
    sync::{
        Arc, LazyLock, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use socket2::SockRef;
use warren_testkit::{target, thread_group::lock, wait::sleep_until};

use crate::{load::Direction, wire::invalid_data};

/// The first byte of a session. A transfer's ID follows [`UPLOAD`] and [`DOWNLOAD`].
const ECHO: u8 = b'e';
const UPLOAD: u8 = b'u';
const DOWNLOAD: u8 = b'd';
/// The target sends one answer, or receives one and confirms it with a byte.
const SEND_ANSWER: u8 = b's';
const RECEIVE_ANSWER: u8 = b'r';
const ANSWER_LEN: usize = 1_000_000;
/// A prime, so that a lost or repeated buffer shifts the pattern.
const PATTERN_PERIOD: usize = 65_521;
const MESSAGE_SIZE: usize = 64;
const REQUEST_INTERVAL: Duration = Duration::from_millis(100);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Two periods of the data that every transfer repeats.
static PATTERN: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let byte = |index: usize| (index.wrapping_mul(2_654_435_761) >> 16) as u8;
    (0..PATTERN_PERIOD).map(byte).collect::<Vec<_>>().repeat(2)
});

static ANSWER: LazyLock<Vec<u8>> =
    LazyLock::new(|| PATTERN.iter().copied().cycle().take(ANSWER_LEN).collect());

/// A server in this process, which shares the state of each transfer with its caller.
#[derive(Debug)]
pub(super) struct CountingTarget {
    pub(super) address: SocketAddr,
    transfers: Arc<Mutex<Vec<Arc<TransferState>>>>,
}

#[derive(Debug, Default)]
struct TransferState {
    received: AtomicU64,
    /// Both ends of every stream.
    sockets: Mutex<Vec<TcpStream>>,
    /// The first error at either end.
    error: Mutex<Option<io::Error>>,
}

/// Bulk streams that run until dropped.
#[derive(Debug)]
pub(super) struct Transfer(Arc<TransferState>);

impl CountingTarget {
    pub(super) fn start() -> Self {
        let transfers = Arc::new(Mutex::default());
        let shared = transfers.clone();
        let address = target::serve(move |socket| serve(socket, &shared));
        Self { address, transfers }
    }

    /// Starts `streams` streams to `address`, which must lead to this target.
    pub(super) fn start_transfer(
        &self,
        address: SocketAddr,
        streams: usize,
        direction: Direction,
    ) -> Transfer {
        let state = Arc::<TransferState>::default();
        let id = {
            let mut transfers = lock(&self.transfers);
            transfers.push(state.clone());
            (transfers.len() - 1) as u64
        };
        let is_upload = direction == Direction::Up;
        let request = [
            &[if is_upload { UPLOAD } else { DOWNLOAD }][..],
            &id.to_be_bytes(),
        ]
        .concat();
        for _ in 0..streams {
            let state = state.clone();
            let request = request.clone();
            thread::spawn(move || state.run_stream(open_session(address, &request), is_upload));
        }
        Transfer(state)
    }
}

fn serve(mut socket: TcpStream, transfers: &Mutex<Vec<Arc<TransferState>>>) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let mut kind = [0];
    let mut id = [0; 8];
    socket.read_exact(&mut kind)?;
    match kind {
        [ECHO] => return io::copy(&mut &socket, &mut &socket).map(drop),
        [SEND_ANSWER] => return socket.write_all(&ANSWER),
        [RECEIVE_ANSWER] => return read_answer(&mut socket).and_then(|()| socket.write_all(&[0])),
        _ => {}
    }

    socket.read_exact(&mut id)?;
    let state = lock(transfers)[u64::from_be_bytes(id) as usize].clone();
    state.run_stream(Ok(socket), kind == [DOWNLOAD]);
    Ok(())
}

fn open_session(address: SocketAddr, request: &[u8]) -> io::Result<TcpStream> {
    let mut socket = TcpStream::connect(address)?;
    socket.set_nodelay(true)?;
    socket.write_all(request)?;
    Ok(socket)
}

impl TransferState {
    fn run_stream(&self, socket: io::Result<TcpStream>, is_sender: bool) {
        if let Err(error) = socket.and_then(|socket| self.move_data(socket, is_sender)) {
            lock(&self.error).get_or_insert(error);
        }
    }

    /// Runs until the stream fails or is aborted.
    fn move_data(&self, mut socket: TcpStream, is_sender: bool) -> io::Result<()> {
        SockRef::from(&socket).set_linger(Some(Duration::ZERO))?;
        lock(&self.sockets).push(socket.try_clone()?);
        let mut buffer = vec![0; PATTERN_PERIOD];
        let mut offset = 0;
        loop {
            if is_sender {
                socket.write_all(&PATTERN[..PATTERN_PERIOD])?;
                continue;
            }
            let length = socket.read(&mut buffer)?;
            if length == 0 || buffer[..length] != PATTERN[offset..offset + length] {
                return Err(invalid_data("the stream ended or is corrupt".into()));
            }
            offset = (offset + length) % PATTERN_PERIOD;
            self.received.fetch_add(length as u64, Relaxed);
        }
    }
}

impl Transfer {
    /// The verified bytes that all streams have delivered. Panics if a stream has failed.
    pub(super) fn received_bytes(&self) -> u64 {
        if let Some(error) = &*lock(&self.0.error) {
            panic!("a bulk stream failed: {error}");
        }
        self.0.received.load(Relaxed)
    }
}

impl Drop for Transfer {
    /// Wakes the streams' threads, whose sockets are then reset.
    fn drop(&mut self) {
        for socket in lock(&self.0.sockets).drain(..) {
            let _ = socket.shutdown(Shutdown::Both);
        }
    }
}

/// Returns the time from connecting until the caller has an answer, or the target's confirmation of
/// one.
pub(super) fn time_answer(address: SocketAddr, direction: Direction) -> Duration {
    let upload = [&[RECEIVE_ANSWER][..], &ANSWER].concat();
    let start = Instant::now();
    let result = match direction {
        Direction::Up => open_session(address, &upload).and_then(|mut it| it.read_exact(&mut [0])),
        Direction::Down => {
            open_session(address, &[SEND_ANSWER]).and_then(|mut it| read_answer(&mut it))
        }
    };

    result.expect("the answer arrives");
    start.elapsed()
}

fn read_answer(socket: &mut TcpStream) -> io::Result<()> {
    let mut answer = vec![0; ANSWER_LEN];
    socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    socket.read_exact(&mut answer)?;

    if answer != *ANSWER {
        return Err(invalid_data("the answer is corrupt".into()));
    }
    Ok(())
}

/// Opens an echo session and waits for its first response.
pub(super) fn open_echo(address: SocketAddr) -> TcpStream {
    let mut socket = open_session(address, &[ECHO, 0]).expect("open an echo session");
    socket
        .set_read_timeout(Some(RESPONSE_TIMEOUT))
        .expect("set a timeout");
    socket
        .read_exact(&mut [0])
        .expect("an echo session responds");
    socket
}

/// Sends ten requests per second between `start` and `end`, without waiting for responses. Each
/// latency counts from the time when its request was due, which avoids coordinated omission.
pub(super) fn time_requests(
    socket: TcpStream,
    start: Instant,
    end: Instant,
) -> JoinHandle<Vec<Duration>> {
    let schedule = (0..)
        .map(move |number| start + REQUEST_INTERVAL * number)
        .take_while(move |due| *due < end);
    thread::spawn(move || {
        thread::scope(|scope| {
            let mut writer = &socket;
            let mut reader = &socket;
            let sends = schedule.clone();
            scope.spawn(move || {
                for due in sends {
                    sleep_until(due);
                    writer
                        .write_all(&[ECHO; MESSAGE_SIZE])
                        .expect("send a request");
                }
            });
            let time_response = |due: Instant| {
                reader
                    .read_exact(&mut [0; MESSAGE_SIZE])
                    .expect("every request gets a response");
                due.elapsed()
            };
            schedule.map(time_response).collect()
        })
    })
}
