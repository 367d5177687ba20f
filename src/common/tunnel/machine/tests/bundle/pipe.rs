//! One direction of a simulated TCP connection. Bytes arrive in order until the pipe stalls or
//! breaks.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use bytes::Bytes;

#[derive(Debug)]
pub(super) struct Pipe {
    latency: Duration,
    /// The delay between the reader receiving the hello and joining its bundle.
    joins_after: Duration,
    in_flight: VecDeque<(Instant, Bytes)>,
    bytes: usize,
    arrived: u64,
    /// Delivery is paused.
    stalled: bool,
    /// The pipe stalls once this many bytes have arrived.
    stalls_at: u64,
    flows_since: Option<Instant>,
    /// Bytes beyond this count never arrive.
    delivery_limit: u64,
    /// When the writer's close reaches the reader.
    closed_at: Option<Instant>,
    eof_delivered: bool,
}

impl Pipe {
    pub(super) fn new(latency: Duration, joins_after: Duration) -> Self {
        Self {
            latency,
            joins_after,
            in_flight: VecDeque::new(),
            bytes: 0,
            arrived: 0,
            stalled: false,
            stalls_at: u64::MAX,
            flows_since: None,
            delivery_limit: u64::MAX,
            closed_at: None,
            eof_delivered: false,
        }
    }

    pub(super) fn joins_after(&self) -> Duration {
        self.joins_after
    }

    pub(super) fn push(&mut self, chunk: Bytes, now: Instant) {
        let earliest = self.in_flight.back().map_or(now, |(at, _)| *at);
        self.bytes += chunk.len();
        self.in_flight
            .push_back((earliest.max(now + self.latency), chunk));
    }

    /// Lets only the first `count` bytes of the connection through.
    pub(super) fn limit_delivery(&mut self, count: u64) {
        self.delivery_limit = self.delivery_limit.min(count);
    }

    /// Discards all bytes that have not arrived, now and in the future.
    pub(super) fn drop_in_flight(&mut self) {
        self.delivery_limit = self.arrived;
    }

    pub(super) fn stall(&mut self) {
        self.stalled = true;
    }

    /// Lets `count` more bytes through and then stalls.
    pub(super) fn stall_after(&mut self, count: u64) {
        self.stalls_at = self.arrived + count;
        self.stalled = count == 0;
    }

    pub(super) fn unstall(&mut self, now: Instant) {
        self.stalls_at = u64::MAX;
        if std::mem::take(&mut self.stalled) {
            self.flows_since = Some(now);
        }
    }

    pub(super) fn is_impaired(&self) -> bool {
        self.stalled || self.delivery_limit < u64::MAX
    }

    pub(super) fn flows_since(&self) -> Option<Instant> {
        self.flows_since
    }

    /// Closes the writing end.
    pub(super) fn close(&mut self, now: Instant) {
        self.closed_at.get_or_insert(now + self.latency);
    }

    pub(super) fn bytes_in_flight(&self) -> usize {
        self.bytes
    }

    pub(super) fn arrived(&self) -> u64 {
        self.arrived
    }

    pub(super) fn next_arrival(&self) -> Option<Instant> {
        if self.stalled || self.arrived >= self.delivery_limit || self.eof_delivered {
            return None;
        }
        self.in_flight.front().map(|(at, _)| *at).or(self.closed_at)
    }

    /// Returns the chunk that arrives now, `Some(None)` at EOF, or `None` if nothing is due.
    pub(super) fn poll_delivery(&mut self, now: Instant) -> Option<Option<Bytes>> {
        self.next_arrival().filter(|at| *at <= now)?;
        let Some((_, mut chunk)) = self.in_flight.pop_front() else {
            self.eof_delivered = true;
            return Some(None);
        };
        self.bytes -= chunk.len();
        let allowed = usize::try_from(self.stalls_at - self.arrived).unwrap_or(usize::MAX);
        if chunk.len() > allowed {
            let rest = chunk.split_off(allowed);
            self.bytes += rest.len();
            self.in_flight.push_front((now, rest));
        }
        chunk.truncate(usize::try_from(self.delivery_limit - self.arrived).unwrap_or(usize::MAX));
        self.arrived += chunk.len() as u64;
        self.stalled |= self.arrived == self.stalls_at;
        Some(Some(chunk))
    }
}
