//! A token bucket that serves its flows by fair queuing.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use super::{CHUNK_OVERHEAD, PACKET_OVERHEAD, SEGMENT_PAYLOAD, wire_len};

/// A flow sends this much of the rate in one turn. It is the delay that a turn adds to the link's
/// queue.
const QUANTUM_TIME: Duration = Duration::from_millis(2);
/// Maximum number of packets in one turn, which fill one tunnel frame.
const MAX_QUANTUM_PACKETS: u64 = 44;
/// The bucket holds this much of the rate, so that late timers cost no throughput.
const BURST_TIME: Duration = Duration::from_millis(10);
const NANOS_PER_SECOND: u128 = 1_000_000_000;

/// Limits the total rate of many flows, and shares it equally among those that have data.
///
/// Each flow requests one chunk at a time. Requests are served in the order of their virtual finish
/// times, and a flow that has been idle starts one quantum in the past, so that small requests
/// overtake bulk transfers. This is the promptness rule in section 2.2 of Demers, Keshav and
/// Shenker, "Analysis and simulation of a fair queueing algorithm" (SIGCOMM 1989). `T` is the value
/// that a waiting request holds.
#[derive(Debug)]
pub struct FairQueue<T> {
    /// Wire bytes per second. `None` serves every request at once.
    rate: Option<u64>,
    /// In billionths of a wire byte.
    tokens: u128,
    updated_at: Instant,
    /// The wire bytes that a flow would have sent so far if it always had data.
    virtual_time: u64,
    waiting: BTreeMap<Ticket, WaitingRequest<T>>,
    next_sequence: u64,
    usage: QueueUsage,
}

/// The virtual finish time of a flow's last request. A new flow uses the default.
#[derive(Debug, Default)]
pub struct FlowTag(u64);

/// Identifies a request in a [`FairQueue`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket {
    finish: u64,
    sequence: u64,
}

/// What a [`FairQueue`] did during a period.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QueueUsage {
    pub wire_bytes: u64,
    /// The time that requests spent waiting, summed over all flows.
    pub waited: Duration,
}

#[derive(Debug)]
struct WaitingRequest<T> {
    /// In wire bytes.
    cost: u64,
    value: T,
}

impl<T> FairQueue<T> {
    /// Creates a queue without a limit.
    pub fn new(now: Instant) -> Self {
        Self {
            rate: None,
            tokens: 0,
            updated_at: now,
            virtual_time: 0,
            waiting: BTreeMap::new(),
            next_sequence: 0,
            usage: QueueUsage::default(),
        }
    }

    /// Sets the rate in wire bytes per second, or removes the limit. It applies to waiting requests
    /// too.
    pub fn set_rate(&mut self, rate: Option<u64>, now: Instant) {
        self.advance(now);
        self.rate = rate.map(|rate| rate.max(1));
        self.tokens = self.tokens.min(u128::from(self.burst()) * NANOS_PER_SECOND);
    }

    /// The most payload that one request is granted, in bytes. It fills whole packets.
    pub fn quantum(&self) -> u64 {
        let packets = self.bytes_in(QUANTUM_TIME) / (SEGMENT_PAYLOAD + PACKET_OVERHEAD);
        packets.clamp(1, MAX_QUANTUM_PACKETS) * SEGMENT_PAYLOAD - CHUNK_OVERHEAD
    }

    /// The most that is ever granted ahead of the rate, in wire bytes.
    pub fn burst(&self) -> u64 {
        self.bytes_in(BURST_TIME).max(2 * self.quantum_cost())
    }

    /// Queues a flow's request to send `payload` bytes, of which at most [`Self::quantum`] are
    /// granted. The flow must have no other request in the queue.
    pub fn enqueue(&mut self, flow: &mut FlowTag, payload: u64, value: T, now: Instant) -> Ticket {
        self.advance(now);
        let cost = wire_len(payload.min(self.quantum()));
        flow.0 = flow
            .0
            .max(self.virtual_time.saturating_sub(self.quantum_cost()))
            + cost;
        let ticket = Ticket {
            finish: flow.0,
            sequence: self.next_sequence,
        };
        self.next_sequence += 1;
        self.waiting.insert(ticket, WaitingRequest { cost, value });
        ticket
    }

    /// Grants the next request if the rate allows it, and returns its value.
    pub fn dequeue(&mut self, now: Instant) -> Option<T> {
        self.advance(now);
        let cost = self.next_cost()?;
        if self.rate.is_some() {
            self.tokens = self
                .tokens
                .checked_sub(u128::from(cost) * NANOS_PER_SECOND)?;
        }
        // The flow that was served last may not have returned yet.
        let flows = self.waiting.len() as u64 + 1;
        let (ticket, request) = self.waiting.pop_first()?;
        // Every grant advances the clock, so that a stream of new flows cannot starve the old ones.
        self.virtual_time =
            (self.virtual_time + cost.div_ceil(flows)).max(ticket.finish - request.cost);
        self.usage.wire_bytes += cost;
        Some(request.value)
    }

    /// When [`Self::dequeue`] can grant the next request, or `None` if there is none.
    pub fn next_deadline(&self) -> Option<Instant> {
        let missing =
            (u128::from(self.next_cost()?) * NANOS_PER_SECOND).saturating_sub(self.tokens);
        let nanos = self.rate.map_or(0, |rate| missing.div_ceil(rate.into()));
        Some(self.updated_at + Duration::from_nanos(nanos as u64))
    }

    /// Returns the value of a request that is still waiting.
    pub fn waiting_mut(&mut self, ticket: Ticket) -> Option<&mut T> {
        self.waiting
            .get_mut(&ticket)
            .map(|request| &mut request.value)
    }

    /// Withdraws a request, unless it has been granted.
    pub fn cancel(&mut self, ticket: Ticket) {
        self.waiting.remove(&ticket);
    }

    /// Returns the usage since the last call.
    pub fn take_usage(&mut self, now: Instant) -> QueueUsage {
        self.advance(now);
        std::mem::take(&mut self.usage)
    }

    fn advance(&mut self, now: Instant) {
        let elapsed = now.saturating_duration_since(self.updated_at);
        self.updated_at += elapsed;
        let earned = elapsed.as_nanos() * u128::from(self.rate.unwrap_or(0));
        self.tokens = (self.tokens + earned).min(u128::from(self.burst()) * NANOS_PER_SECOND);
        self.usage.waited += elapsed * self.waiting.len() as u32;
    }

    /// The quantum may have shrunk since the request was queued.
    fn next_cost(&self) -> Option<u64> {
        self.waiting
            .first_key_value()
            .map(|(_, request)| request.cost.min(self.quantum_cost()))
    }

    fn quantum_cost(&self) -> u64 {
        wire_len(self.quantum())
    }

    fn bytes_in(&self, period: Duration) -> u64 {
        self.rate.map_or(u64::MAX, |rate| {
            rate.saturating_mul(period.as_millis() as u64) / 1_000
        })
    }
}
