//! One relayed connection and the faults that apply to it.

use std::{
    io,
    net::TcpStream,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

use super::{lock, pump};

/// A direction of traffic through the relay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Way {
    ToGateway,
    ToAgent,
}

impl Way {
    pub const BOTH: [Self; 2] = [Self::ToGateway, Self::ToAgent];
}

/// How the relay closes a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// TCP RST to both sides: they lose what they have not read.
    Reset,
    /// TCP FIN to both sides.
    Fin,
}

/// A handle to a relayed connection. It is cheap to clone and does not keep the connection open.
#[derive(Debug, Clone)]
pub struct Connection(Arc<State>);

#[derive(Debug)]
struct State {
    number: usize,
    ways: [Mutex<Passage>; 2],
    end: Mutex<Option<End>>,
    /// Directions that have not ended.
    flowing: AtomicUsize,
}

/// The state of one direction. It stays locked during each write, so that the byte count never lags behind
/// what the receiver has seen.
#[derive(Debug)]
struct Passage {
    orders: Orders,
    bytes: u64,
}

/// The faults that apply to one direction.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Orders {
    pub(super) holed: bool,
    pub(super) delay: Duration,
    /// The connection ends after this many more bytes in this direction.
    pub(super) cut: Option<(u64, End)>,
}

impl Connection {
    pub(super) fn carry(number: usize, agent: TcpStream, gateway: TcpStream, orders: [Orders; 2]) -> Self {
        let connection = Self(Arc::new(State {
            number,
            ways: orders.map(|orders| Mutex::new(Passage { orders, bytes: 0 })),
            end: Mutex::new(None),
            flowing: AtomicUsize::new(Way::BOTH.len()),
        }));
        let sockets = Arc::new([agent, gateway]);
        for way in Way::BOTH {
            let (sockets, connection) = (sockets.clone(), connection.clone());
            thread::spawn(move || {
                pump::carry(&sockets, &connection, way);
                // Close the sockets before the connection counts as closed. With a zero linger time, the
                // reset is sent when the second direction drops them.
                drop(sockets);
                connection.0.flowing.fetch_sub(1, SeqCst);
            });
        }
        connection
    }

    /// The connection's number. The relay counts from 1.
    pub fn number(&self) -> usize {
        self.0.number
    }

    pub fn is_up(&self) -> bool {
        self.0.flowing.load(SeqCst) > 0 && self.ended().is_none()
    }

    /// Bytes forwarded so far.
    pub fn bytes(&self, way: Way) -> u64 {
        self.way(way).bytes
    }

    /// Closes the connection immediately.
    pub fn cut(&self, end: End) {
        lock(&self.0.end).get_or_insert(end);
    }

    /// Closes the connection after exactly `bytes` more bytes in this direction, even within a TLS record.
    pub fn cut_after(&self, way: Way, bytes: u64, end: End) {
        self.order(way, |orders| orders.cut = Some((bytes, end)));
    }

    /// Stops forwarding in these directions. Both sides stay connected.
    pub fn black_hole(&self, ways: &[Way]) {
        ways.iter().for_each(|way| self.order(*way, |orders| orders.holed = true));
    }

    /// Resumes forwarding, starting with the bytes that were held back.
    pub fn heal(&self) {
        Way::BOTH.iter().for_each(|way| self.order(*way, |orders| orders.holed = false));
    }

    pub(super) fn order(&self, way: Way, order: impl FnOnce(&mut Orders)) {
        order(&mut self.way(way).orders);
    }

    pub(super) fn orders(&self, way: Way) -> Orders {
        self.way(way).orders
    }

    pub(super) fn ended(&self) -> Option<End> {
        *lock(&self.0.end)
    }

    /// Forwards up to `len` bytes by calling `write` with the number allowed. Counts the bytes written and
    /// applies a pending cut. Returns `None` while the direction is black-holed.
    pub(super) fn pass(
        &self,
        way: Way,
        len: usize,
        write: impl FnOnce(usize) -> io::Result<usize>,
    ) -> Option<io::Result<usize>> {
        let mut passage = self.way(way);
        if passage.orders.holed {
            return None;
        }
        let allowed = passage.orders.cut.map_or(u64::MAX, |(left, _)| left);
        let piece = len.min(usize::try_from(allowed).unwrap_or(usize::MAX));
        let written = if piece == 0 { Ok(0) } else { write(piece) };
        let count = written.as_ref().map_or(0, |count| *count as u64);
        passage.bytes += count;
        if let Some((left, end)) = &mut passage.orders.cut {
            *left = left.saturating_sub(count);
            if *left == 0 {
                self.cut(*end);
            }
        }
        Some(written)
    }

    fn way(&self, way: Way) -> MutexGuard<'_, Passage> {
        lock(&self.0.ways[way as usize])
    }
}
