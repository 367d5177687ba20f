//! One side of the tunnel protocol: the state machines of a gateway or an agent, without sockets.

use std::{collections::BTreeSet, time::Instant};

use warren_tunnel::{
    Budget,
    frame::{Decoder, Frame, Hello},
    machine::{Bundle, Config, Event, Role, Tunnel, TunnelKey},
};

/// Maximum number of bytes that one `poll_transmit` call returns.
pub(crate) const BATCH: usize = 128 * 1024;

/// A simulated gateway or agent: its tunnels, and the sessions that its application uses.
pub(crate) struct End {
    config: Config,
    role: Role,
    pub(crate) bundle: Bundle,
    pub(crate) process: Budget,
    /// Keys of the tunnels that may still be in the bundle.
    pub(crate) keys: Vec<TunnelKey>,
    /// Incoming sessions that the application has not accepted or refused yet.
    pub(crate) offered: BTreeSet<u64>,
    /// Sessions that the application has not released yet.
    pub(crate) held: BTreeSet<u64>,
}

impl End {
    pub(crate) fn new(config: Config, role: Role) -> Self {
        Self {
            bundle: Bundle::new(config.clone(), role),
            config,
            role,
            process: Budget::new(8 << 20),
            keys: Vec::new(),
            offered: BTreeSet::new(),
            held: BTreeSet::new(),
        }
    }

    /// Creates a tunnel that has not received the peer's hello yet, and returns it with its own hello frame.
    pub(crate) fn tunnel(&self, epoch: u64, now: Instant) -> (Tunnel, Frame) {
        let budget = self.process.child(self.config.budget);
        let mut tunnel = Tunnel::new(self.config.clone(), self.role, Hello::new(1, epoch, 0), budget, now);
        let mut batch = Vec::new();
        tunnel.poll_transmit(now, BATCH, &mut batch);
        let mut decoder = Decoder::new();
        decoder.push(batch.concat().into());
        let hello = decoder.next_frame().expect("a frame").expect("a hello");
        (tunnel, hello)
    }

    pub(crate) fn join(&mut self, tunnel: Tunnel, now: Instant) -> TunnelKey {
        let key = self.bundle.join(tunnel, now);
        self.keys.push(key);
        key
    }

    pub(crate) fn act(&mut self, key: TunnelKey, now: Instant, act: impl FnOnce(&mut Tunnel)) {
        self.bundle.act(key, now, act);
    }

    pub(crate) fn handle_timeouts(&mut self, now: Instant) {
        for key in self.keys.clone() {
            let due = self.bundle.tunnel(key).and_then(Tunnel::poll_timeout);
            if due.is_some_and(|at| at <= now) {
                self.bundle.handle_timeout(key, now);
            }
        }
        self.bundle.expire(now);
        let next = self.bundle.poll_expiry();
        assert!(next.is_none_or(|at| at > now), "an overdue timer remains after expiry");
    }

    /// Returns all pending events, and removes closed tunnels.
    pub(crate) fn events(&mut self) -> Vec<Event> {
        let mut events = Vec::new();
        for key in self.keys.clone() {
            events.extend(std::iter::from_fn(|| self.bundle.poll_tunnel_event(key)));
            if self.bundle.tunnel(key).is_some_and(Tunnel::is_closed) {
                self.bundle.leave(key);
            }
        }
        events.extend(std::iter::from_fn(|| self.bundle.poll_event()));
        self.bundle.take_touched();
        self.keys.retain(|key| self.bundle.tunnel(*key).is_some());
        events
    }

    /// Returns the counters that must reach zero: active, unanswered and parked sessions, buffered bytes, and
    /// bytes of window growth.
    pub(crate) fn left(&self) -> [usize; 5] {
        let tunnels = || self.bundle.tunnels().map(|(_, tunnel)| tunnel);
        [
            tunnels().map(Tunnel::sessions).sum(),
            tunnels().map(Tunnel::unanswered).sum(),
            self.bundle.parked(),
            self.process.held(),
            self.process.grown(),
        ]
    }
}
