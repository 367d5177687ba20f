//! One side of the tunnel protocol: the state machines of a gateway or an agent, without sockets.

use std::{collections::BTreeSet, time::Instant};

use warren_tunnel::{
    Budget,
    frame::{Frame, FrameDecoder, Hello},
    machine::{Bundle, Config, Tunnel, TunnelEvent, TunnelKey, TunnelRole},
};

/// Maximum number of bytes that one `poll_transmit` call returns.
pub(crate) const MAX_BATCH_BYTES: usize = 128 * 1024;

/// A simulated gateway or agent: its tunnels, and the sessions that its application uses.
pub(crate) struct Endpoint {
    config: Config,
    role: TunnelRole,
    pub(crate) bundle: Bundle,
    pub(crate) process_budget: Budget,
    /// Keys of the tunnels that may still be in the bundle.
    pub(crate) tunnel_keys: Vec<TunnelKey>,
    /// Incoming sessions that the application has not accepted or refused yet.
    pub(crate) incoming_sessions: BTreeSet<u64>,
    /// Sessions that the application has not released yet.
    pub(crate) open_sessions: BTreeSet<u64>,
}

impl Endpoint {
    pub(crate) fn new(config: Config, role: TunnelRole) -> Self {
        Self {
            bundle: Bundle::new(config.clone(), role),
            config,
            role,
            process_budget: Budget::new(8 << 20),
            tunnel_keys: Vec::new(),
            incoming_sessions: BTreeSet::new(),
            open_sessions: BTreeSet::new(),
        }
    }

    /// Creates a tunnel that has not received the peer's hello yet, and returns it with its own
    /// hello frame.
    pub(crate) fn new_tunnel(&self, epoch: u64, now: Instant) -> (Tunnel, Frame) {
        let budget = self.process_budget.child(self.config.budget);
        let mut tunnel = Tunnel::new(
            self.config.clone(),
            self.role,
            Hello::new(1, epoch, 0),
            budget,
            now,
        );
        let mut batch = Vec::new();
        tunnel.poll_transmit(now, MAX_BATCH_BYTES, &mut batch);
        let mut decoder = FrameDecoder::new();
        decoder.push(batch.concat().into());
        let hello = decoder.next_frame().expect("a frame").expect("a hello");
        (tunnel, hello)
    }

    pub(crate) fn add_tunnel(&mut self, tunnel: Tunnel, now: Instant) -> TunnelKey {
        let key = self.bundle.join(tunnel, now);
        self.tunnel_keys.push(key);
        key
    }

    pub(crate) fn with_tunnel(
        &mut self,
        key: TunnelKey,
        now: Instant,
        operation: impl FnOnce(&mut Tunnel),
    ) {
        self.bundle.with_tunnel(key, now, operation);
    }

    pub(crate) fn handle_timeouts(&mut self, now: Instant) {
        for key in self.tunnel_keys.clone() {
            let due = self.bundle.tunnel(key).and_then(Tunnel::poll_timeout);
            if due.is_some_and(|at| at <= now) {
                self.bundle.handle_timeout(key, now);
            }
        }
        self.bundle.expire_parked(now);
        let next = self.bundle.next_parked_deadline();
        assert!(
            next.is_none_or(|at| at > now),
            "an overdue timer remains after expiry"
        );
    }

    /// Returns all pending events, and removes closed tunnels.
    pub(crate) fn drain_events(&mut self) -> Vec<TunnelEvent> {
        let mut events = Vec::new();
        for key in self.tunnel_keys.clone() {
            events.extend(std::iter::from_fn(|| self.bundle.poll_tunnel_event(key)));
            if self.bundle.tunnel(key).is_some_and(Tunnel::is_closed) {
                self.bundle.handle_driver_stopped(key);
            }
        }
        events.extend(std::iter::from_fn(|| self.bundle.poll_event()));
        self.bundle.take_modified_tunnels();
        self.tunnel_keys
            .retain(|key| self.bundle.tunnel(*key).is_some());
        events
    }

    /// Returns the counters that must reach zero: active, unanswered and parked sessions, buffered
    /// bytes, and bytes of window growth.
    pub(crate) fn leak_counters(&self) -> [usize; 5] {
        let tunnels = || self.bundle.tunnels().map(|(_, tunnel)| tunnel);
        [
            tunnels().map(Tunnel::session_count).sum(),
            tunnels().map(Tunnel::pending_opens).sum(),
            self.bundle.parked_count(),
            self.process_budget.held_bytes(),
            self.process_budget.window_growth(),
        ]
    }
}
