//! One relayed connection and the faults that apply to it.

use std::{
    io,
    net::TcpStream,
    os::fd::OwnedFd,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

use rustix::{
    event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll},
    io::retry_on_intr,
};

use super::{lock, pump};

/// A direction of traffic through the relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    ToGateway,
    ToAgent,
}

impl Direction {
    pub const BOTH: [Self; 2] = [Self::ToGateway, Self::ToAgent];
}

/// How the relay closes a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CloseMode {
    /// TCP RST to both sides: they lose what they have not read.
    Reset,
    /// TCP FIN to both sides.
    Fin,
}

/// A handle to a relayed connection. It is cheap to clone and does not keep the connection open.
#[derive(Debug, Clone)]
pub struct RelayConnection(Arc<ConnectionInner>);

#[derive(Debug)]
struct ConnectionInner {
    number: usize,
    directions: [Mutex<DirectionState>; 2],
    close_mode: Mutex<Option<CloseMode>>,
    /// Becomes readable when the connection is cut, which wakes both directions.
    cut_event: OwnedFd,
    /// Directions that have not ended.
    open_directions: AtomicUsize,
}

/// The state of one direction. It stays locked during each write, so that the byte count never lags
/// behind what the receiver has seen.
#[derive(Debug)]
struct DirectionState {
    faults: LinkFaults,
    bytes: u64,
}

/// The faults that apply to one direction.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LinkFaults {
    pub(super) black_holed: bool,
    pub(super) delay: Duration,
    /// The connection ends after this many more bytes in this direction.
    pub(super) cut_after: Option<(u64, CloseMode)>,
}

impl RelayConnection {
    pub(super) fn spawn(
        number: usize,
        agent: TcpStream,
        gateway: TcpStream,
        faults: [LinkFaults; 2],
    ) -> Self {
        let connection = Self(Arc::new(ConnectionInner {
            number,
            directions: faults.map(|faults| Mutex::new(DirectionState { faults, bytes: 0 })),
            close_mode: Mutex::new(None),
            cut_event: eventfd(0, EventfdFlags::CLOEXEC).expect("an eventfd"),
            open_directions: AtomicUsize::new(Direction::BOTH.len()),
        }));
        let sockets = Arc::new([agent, gateway]);
        for direction in Direction::BOTH {
            let sockets = sockets.clone();
            let connection = connection.clone();
            thread::spawn(move || {
                pump::run(&sockets, &connection, direction);
                // Close the sockets before the connection counts as closed. With a zero linger
                // time, the reset is sent when the second direction drops them.
                drop(sockets);
                connection.0.open_directions.fetch_sub(1, SeqCst);
            });
        }
        connection
    }

    /// The connection's number. The relay counts from 1.
    pub fn number(&self) -> usize {
        self.0.number
    }

    pub fn is_open(&self) -> bool {
        self.0.open_directions.load(SeqCst) > 0 && self.close_mode().is_none()
    }

    /// Bytes forwarded so far.
    pub fn bytes_forwarded(&self, direction: Direction) -> u64 {
        self.lock_direction(direction).bytes
    }

    /// Closes the connection immediately.
    pub fn cut(&self, close_mode: CloseMode) {
        lock(&self.0.close_mode).get_or_insert(close_mode);
        rustix::io::write(&self.0.cut_event, &1_u64.to_ne_bytes()).expect("an eventfd counts");
    }

    /// Waits until `socket` is readable, the connection is cut, or `timeout` has passed. Returns
    /// whether `socket` is readable.
    pub(super) fn wait_readable(
        &self,
        socket: &TcpStream,
        timeout: Option<Duration>,
    ) -> io::Result<bool> {
        let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
        let mut sources = [
            PollFd::new(socket, PollFlags::IN),
            PollFd::new(&self.0.cut_event, PollFlags::IN),
        ];
        retry_on_intr(|| poll(&mut sources, timeout.as_ref()))?;
        Ok(!sources[0].revents().is_empty())
    }

    /// Closes the connection after exactly `bytes` more bytes in this direction, even within a TLS
    /// record.
    pub fn cut_after(&self, direction: Direction, bytes: u64, close_mode: CloseMode) {
        self.update_faults(direction, |faults| {
            faults.cut_after = Some((bytes, close_mode))
        });
    }

    /// Stops forwarding in these directions. Both sides stay connected.
    pub fn black_hole(&self, directions: &[Direction]) {
        directions.iter().for_each(|direction| {
            self.update_faults(*direction, |faults| faults.black_holed = true)
        });
    }

    /// Resumes forwarding, starting with the bytes that were held back.
    pub fn heal(&self) {
        Direction::BOTH.iter().for_each(|direction| {
            self.update_faults(*direction, |faults| faults.black_holed = false)
        });
    }

    pub(super) fn update_faults(&self, direction: Direction, update: impl FnOnce(&mut LinkFaults)) {
        update(&mut self.lock_direction(direction).faults);
    }

    pub(super) fn faults(&self, direction: Direction) -> LinkFaults {
        self.lock_direction(direction).faults
    }

    pub(super) fn close_mode(&self) -> Option<CloseMode> {
        *lock(&self.0.close_mode)
    }

    /// Forwards up to `len` bytes by calling `write` with the number allowed. Counts the bytes
    /// written and applies a pending cut. Returns `None` while the direction is black-holed.
    pub(super) fn forward(
        &self,
        direction: Direction,
        len: usize,
        write: impl FnOnce(usize) -> io::Result<usize>,
    ) -> Option<io::Result<usize>> {
        let mut state = self.lock_direction(direction);
        if state.faults.black_holed {
            return None;
        }
        let allowed = state
            .faults
            .cut_after
            .map_or(u64::MAX, |(remaining, _)| remaining);
        let chunk_len = len.min(usize::try_from(allowed).unwrap_or(usize::MAX));
        let written = if chunk_len == 0 {
            Ok(0)
        } else {
            write(chunk_len)
        };
        let count = written.as_ref().map_or(0, |count| *count as u64);
        state.bytes += count;
        if let Some((remaining, close_mode)) = &mut state.faults.cut_after {
            *remaining = remaining.saturating_sub(count);
            if *remaining == 0 {
                self.cut(*close_mode);
            }
        }
        Some(written)
    }

    fn lock_direction(&self, direction: Direction) -> MutexGuard<'_, DirectionState> {
        lock(&self.0.directions[direction as usize])
    }
}
