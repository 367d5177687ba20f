//! A gateway bundle and an agent bundle, connected by function calls.

use std::time::Instant;

use bytes::Bytes;
use warren_tunnel::{
    Budget,
    frame::{FrameDecoder, Hello, OpenRequest},
    machine::{Bundle, Config, RecvOutcome, Tunnel, TunnelEvent, TunnelKey, TunnelRole},
};

/// Approximately the driver's batch size, in bytes.
const MAX_BATCH_SIZE: usize = 128 * 1024;

pub(crate) struct BundlePair {
    pub(crate) now: Instant,
    pub(crate) gateway: BenchEndpoint,
    pub(crate) agent: BenchEndpoint,
    connection_seq: u64,
    next_id: u64,
}

pub(crate) struct BenchEndpoint {
    pub(crate) bundle: Bundle,
    pub(crate) key: TunnelKey,
    role: TunnelRole,
    decoder: FrameDecoder,
    batch: Vec<Bytes>,
}

impl BundlePair {
    /// Creates two bundles with one tunnel between them.
    pub(crate) fn new() -> Self {
        let now = Instant::now();
        let (gateway, agent) = ready_tunnels(1, now);
        let gateway = BenchEndpoint::new(gateway, TunnelRole::Gateway, now);
        let agent = BenchEndpoint::new(agent, TunnelRole::Agent, now);
        let mut pair = Self {
            now,
            gateway,
            agent,
            connection_seq: 1,
            next_id: 1,
        };
        pair.run_until_idle();
        pair
    }

    /// Opens a session, which the agent accepts.
    pub(crate) fn open(&mut self) -> u64 {
        let id = self.next_id;
        self.next_id += 1;
        let key = self.gateway.key;
        self.gateway
            .bundle
            .open(key, id, OpenRequest::resource("r"), self.now)
            .expect("capacity for a session");
        self.run_until_idle();
        self.agent.bundle.accept(id);
        self.run_until_idle();
        id
    }

    /// Closes a session from both sides.
    pub(crate) fn close_session(&mut self, id: u64) {
        for end in [&mut self.gateway, &mut self.agent] {
            end.bundle.finish(id);
        }
        self.run_until_idle();
        for end in [&mut self.gateway, &mut self.agent] {
            assert_eq!(
                end.bundle.recv(id, usize::MAX, self.now),
                RecvOutcome::Finished
            );
            end.bundle.release(id, self.now);
        }
        self.run_until_idle();
    }

    /// Breaks the tunnel and connects a new one.
    pub(crate) fn replace_tunnel(&mut self) {
        self.connection_seq += 1;
        let (gateway, agent) = ready_tunnels(self.connection_seq, self.now);
        self.gateway.replace(gateway, self.now);
        self.agent.replace(agent, self.now);
    }

    /// Transfers one batch in each direction. Returns whether anything was sent.
    pub(crate) fn exchange(&mut self) -> bool {
        let there = self.gateway.transmit_to(&mut self.agent, self.now);
        let back = self.agent.transmit_to(&mut self.gateway, self.now);
        there || back
    }

    pub(crate) fn run_until_idle(&mut self) {
        while self.exchange() {}
    }
}

impl BenchEndpoint {
    fn new(tunnel: Tunnel, role: TunnelRole, now: Instant) -> Self {
        let mut bundle = Bundle::new(Config::default(), role);
        let key = bundle.join(tunnel, now);
        Self {
            bundle,
            key,
            role,
            decoder: FrameDecoder::new(),
            batch: Vec::new(),
        }
    }

    fn replace(&mut self, tunnel: Tunnel, now: Instant) {
        self.bundle
            .with_tunnel(self.key, now, |tunnel| tunnel.handle_connection_lost("cut"));
        self.drain_events();
        self.bundle.handle_driver_stopped(self.key);
        self.key = self.bundle.join(tunnel, now);
        self.decoder = FrameDecoder::new();
    }

    /// Passes one batch to the other side, without a copy.
    fn transmit_to(&mut self, to: &mut Self, now: Instant) -> bool {
        let count = self
            .bundle
            .poll_transmit(self.key, now, MAX_BATCH_SIZE, &mut self.batch);
        for chunk in self.batch.drain(..) {
            to.decoder.push(chunk);
            while let Some(frame) = to.decoder.next_frame().expect("frames") {
                to.bundle
                    .handle_frame(to.key, frame, now)
                    .expect("a valid frame");
            }
        }
        self.drain_events();
        to.drain_events();
        count > 0
    }

    fn drain_events(&mut self) {
        self.bundle.take_modified_tunnels();
        while let Some(event) = self.bundle.poll_tunnel_event(self.key) {
            assert!(
                !matches!(event, TunnelEvent::Reset { .. }),
                "{:?}: {event:?}",
                self.role
            );
        }
    }
}

fn ready_tunnels(connection_seq: u64, now: Instant) -> (Tunnel, Tunnel) {
    let budget = Budget::default();
    let new = |role| {
        Tunnel::new(
            Config::default(),
            role,
            Hello::new(1, connection_seq, 0),
            budget.clone(),
            now,
        )
    };
    let mut gateway = new(TunnelRole::Gateway);
    let mut agent = new(TunnelRole::Agent);
    deliver_hello(&mut gateway, &mut agent, now);
    deliver_hello(&mut agent, &mut gateway, now);
    (gateway, agent)
}

fn deliver_hello(from: &mut Tunnel, to: &mut Tunnel, now: Instant) {
    let mut batch = Vec::new();
    let mut decoder = FrameDecoder::new();
    from.poll_transmit(now, MAX_BATCH_SIZE, &mut batch);
    decoder.push(batch.concat().into());
    while let Some(frame) = decoder.next_frame().expect("frames") {
        to.handle_frame(frame, now).expect("a valid hello");
    }
}
