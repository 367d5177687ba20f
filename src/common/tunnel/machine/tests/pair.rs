//! A gateway and an agent state machine, connected with configurable latency and a simulated clock.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

use bytes::{Bytes, BytesMut};

use crate::{
    frame::{Frame, FrameDecoder, Hello, OpenRequest, OpenResult, encode},
    machine::{Config, ProtocolError, RecvOutcome, Tunnel, TunnelEvent, TunnelRole},
    memory_budget::Budget,
};

pub(super) const BATCH_SIZE: usize = 128 * 1024;

pub(super) struct MachinePair {
    pub(super) now: Instant,
    pub(super) gateway: PairEndpoint,
    pub(super) agent: PairEndpoint,
    pub(super) latency: Duration,
    /// The link's rate in each direction. Its queue has no limit.
    pub(super) bytes_per_second: Option<u32>,
    /// Applied to each batch in transit.
    pub(super) rewrite: fn(Vec<Bytes>) -> Vec<Bytes>,
}

pub(super) struct PairEndpoint {
    pub(super) tunnel: Tunnel,
    pub(super) budget: Budget,
    pub(super) events: VecDeque<TunnelEvent>,
    pub(super) violation: Option<ProtocolError>,
    decoder: FrameDecoder,
    /// Chunks in transit to this side, with their arrival times.
    in_flight: VecDeque<(Instant, Bytes)>,
    /// Everything that this side sends is dropped.
    pub(super) muted: bool,
}

impl MachinePair {
    /// Two sides that have exchanged their hellos.
    pub(super) fn new() -> Self {
        Self::with_configs(Config::default(), Config::default())
    }

    pub(super) fn with_configs(gateway: Config, agent: Config) -> Self {
        let mut pair = Self::before_handshake(gateway, agent);
        pair.run_until_idle();
        assert!(pair.gateway.tunnel.is_ready() && pair.agent.tunnel.is_ready());
        pair.gateway.events.clear();
        pair.agent.events.clear();
        pair
    }

    /// Two sides that have not sent anything yet.
    pub(super) fn before_handshake(gateway: Config, agent: Config) -> Self {
        let now = Instant::now();
        Self {
            now,
            gateway: PairEndpoint::new(gateway, TunnelRole::Gateway, now),
            agent: PairEndpoint::new(agent, TunnelRole::Agent, now),
            latency: Duration::ZERO,
            bytes_per_second: None,
            rewrite: |batch| batch,
        }
    }

    /// Transfers one batch in each direction. Returns whether anything was sent or delivered.
    pub(super) fn exchange(&mut self) -> bool {
        let now = self.now;
        let at = self.now + self.latency;
        let rewrite = self.rewrite;
        let time_per_byte = self
            .bytes_per_second
            .map(|rate| Duration::from_secs(1) / rate);
        let mut moved = false;
        let mut transmit = |from: &mut PairEndpoint, to: &mut PairEndpoint| {
            let mut batch = Vec::new();
            from.tunnel.poll_transmit(now, BATCH_SIZE, &mut batch);
            moved |= !batch.is_empty();
            if from.muted {
                return;
            }
            for chunk in rewrite(batch) {
                let queued_until = to.in_flight.back().map_or(at, |(last, _)| at.max(*last));
                let arrival =
                    time_per_byte.map_or(at, |time| queued_until + time * chunk.len() as u32);
                to.in_flight.push_back((arrival, chunk));
            }
        };
        transmit(&mut self.gateway, &mut self.agent);
        transmit(&mut self.agent, &mut self.gateway);
        for end in [&mut self.gateway, &mut self.agent] {
            while end.in_flight.front().is_some_and(|(at, _)| *at <= now) {
                let (_, chunk) = end.in_flight.pop_front().unwrap();
                moved = true;
                end.deliver(chunk, now);
            }
            end.collect_events();
        }
        moved
    }

    /// Exchanges batches until nothing more happens without advancing the clock.
    pub(super) fn run_until_idle(&mut self) {
        for _ in 0..100_000 {
            if !self.exchange() {
                return;
            }
        }
        panic!("the state machines never become idle");
    }

    /// Advances the clock by `time`, stopping at every timer and delivery.
    pub(super) fn advance_time(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            self.run_until_idle();
            let ends = [&self.gateway, &self.agent];
            let timers = ends.iter().filter_map(|end| end.tunnel.poll_timeout());
            let arrivals = ends
                .iter()
                .filter_map(|end| end.in_flight.front().map(|(at, _)| *at));
            let next = timers.chain(arrivals).min().unwrap_or(end).min(end);
            if self.now >= end && next >= end {
                return;
            }
            self.now = next.max(self.now + Duration::from_nanos(1));
            for end in [&mut self.gateway, &mut self.agent] {
                end.tunnel.handle_timeout(self.now);
                end.collect_events();
            }
        }
    }

    /// Opens session `id`, which the agent accepts.
    pub(super) fn open(&mut self, id: u64) {
        self.gateway
            .tunnel
            .open(id, OpenRequest::resource("db"), self.now)
            .unwrap();
        self.run_until_idle();
        self.agent.tunnel.accept(id);
        self.run_until_idle();
        assert!(
            matches!(self.agent.events.pop_front(), Some(TunnelEvent::Incoming { session, .. }) if session == id)
        );
        let opened = TunnelEvent::Opened {
            session: id,
            result: OpenResult::Ok,
            detail: String::new(),
        };
        assert_eq!(self.gateway.events.pop_front(), Some(opened));
    }

    /// Delivers a frame to the agent as if the gateway had sent it.
    pub(super) fn inject_to_agent(&mut self, frame: &Frame) {
        self.agent.inject(frame, self.now);
    }

    pub(super) fn inject_to_gateway(&mut self, frame: &Frame) {
        self.gateway.inject(frame, self.now);
    }
}

impl PairEndpoint {
    fn new(config: Config, role: TunnelRole, now: Instant) -> Self {
        let budget = Budget::new(config.budget);
        let tunnel = Tunnel::new(config, role, Hello::new(1, 1, 0), budget.clone(), now);
        let decoder = FrameDecoder::new();
        let in_flight = VecDeque::new();
        Self {
            tunnel,
            budget,
            events: VecDeque::new(),
            violation: None,
            decoder,
            in_flight,
            muted: false,
        }
    }

    pub(super) fn inject(&mut self, frame: &Frame, now: Instant) {
        let mut bytes = BytesMut::new();
        encode(frame, &mut bytes);
        self.deliver(bytes.freeze(), now);
        self.collect_events();
    }

    fn deliver(&mut self, chunk: Bytes, now: Instant) {
        self.decoder.push(chunk);
        loop {
            match self.decoder.next_frame() {
                Ok(Some(frame)) => {
                    if let Err(fault) = self.tunnel.handle_frame(frame, now) {
                        self.violation.get_or_insert(fault);
                    }
                }
                Ok(None) => return,
                Err(error) => {
                    self.tunnel.close_with_protocol_error(&error.into());
                    return;
                }
            }
        }
    }

    pub(super) fn collect_events(&mut self) {
        while let Some(event) = self.tunnel.poll_event() {
            if !matches!(event, TunnelEvent::RoundTrip { .. }) {
                self.events.push_back(event);
            }
        }
    }

    /// Queues as much as fits, and returns the number of bytes taken.
    pub(super) fn send(&mut self, id: u64, bytes: impl Into<Bytes>) -> usize {
        self.tunnel.send(id, &mut bytes.into()).unwrap()
    }

    /// Reads all available bytes.
    pub(super) fn read(&mut self, id: u64, now: Instant) -> Vec<u8> {
        let mut out = Vec::new();
        while let RecvOutcome::Bytes(bytes) = self.tunnel.recv(id, usize::MAX, now) {
            out.extend_from_slice(&bytes);
        }
        out
    }

    pub(super) fn is_finished(&mut self, id: u64, now: Instant) -> bool {
        self.tunnel.recv(id, usize::MAX, now) == RecvOutcome::Finished
    }

    pub(super) fn take_events(&mut self) -> Vec<TunnelEvent> {
        self.collect_events();
        self.events.drain(..).collect()
    }

    /// The frames of the next batch.
    pub(super) fn next_batch(&mut self, now: Instant) -> Vec<Frame> {
        let mut out = Vec::new();
        self.tunnel.poll_transmit(now, BATCH_SIZE, &mut out);
        let mut decoder = FrameDecoder::new();
        decoder.push(out.concat().into());
        std::iter::from_fn(|| decoder.next_frame().unwrap()).collect()
    }
}

/// Sums the data bytes of each session.
pub(super) fn bytes_by_session(frames: &[Frame]) -> BTreeMap<u64, usize> {
    let mut sums = BTreeMap::new();
    for frame in frames {
        if let Frame::Data { session, bytes, .. } = frame {
            *sums.entry(*session).or_default() += bytes.len();
        }
    }
    sums
}
