//! Two bundles connected by a simulated network that can delay, stall and break links.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, Instant},
};

use rand::{SeedableRng, rngs::StdRng};

use super::pipe::Pipe;
use crate::{
    frame::{CloseReason, Frame, FrameDecoder, Hello},
    machine::{Bundle, Config, Liveness, Tunnel, TunnelEvent, TunnelKey, TunnelRole},
    memory_budget::Budget,
};

pub(super) const GATEWAY: usize = 0;
pub(super) const AGENT: usize = 1;
pub(super) const SIDES: [usize; 2] = [GATEWAY, AGENT];

pub(super) struct SimNetwork {
    pub(super) now: Instant,
    pub(super) hosts: [SimHost; 2],
    pub(super) links: Vec<SimLink>,
    pub(super) events: VecDeque<ObservedEvent>,
    pub(super) rng: StdRng,
    /// How the network splits and buffers written bytes.
    pub(super) shape: LinkShape,
    pub(super) label: String,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct LinkShape {
    pub(super) max_chunk: usize,
    pub(super) max_batch: usize,
    pub(super) max_in_flight: usize,
    /// The probability that a chunk is delayed.
    pub(super) delay_probability: f64,
}

/// An event from one side's state machine.
pub(super) struct ObservedEvent {
    pub(super) side: usize,
    /// The link of the tunnel that emitted the event, or `None` for a parked session.
    pub(super) link: Option<usize>,
    /// No tunnel was alive on that side at that time.
    pub(super) no_live_tunnel: bool,
    pub(super) event: TunnelEvent,
}

/// One process.
pub(super) struct SimHost {
    pub(super) bundle: Bundle,
    pub(super) budget: Budget,
    pub(super) config: Config,
}

/// One connection and its tunnel.
pub(super) struct SimLink {
    pub(super) slot: u16,
    pub(super) ends: [LinkEnd; 2],
    /// Indexed by the writing side.
    pub(super) pipes: [Pipe; 2],
    /// Nothing is delivered anymore.
    pub(super) broken: bool,
    /// When one side closed the tunnel for a reason that also ends its sessions.
    pub(super) closed_permanently_at: Option<Instant>,
    pub(super) joined_at: Option<Instant>,
}

pub(super) struct LinkEnd {
    pub(super) stage: LinkStage,
    pub(super) decoder: FrameDecoder,
    /// When the process learns that the connection broke.
    pub(super) detects_loss_at: Option<Instant>,
    /// When the driver stops waiting for its last frames to be sent.
    pub(super) stop_deadline: Option<Instant>,
}

pub(super) enum LinkStage {
    Handshaking(Box<Tunnel>),
    /// The hello has arrived. Holds the frames received since, and the time at which the tunnel
    /// joins its bundle.
    Negotiated(Box<Tunnel>, Vec<Frame>, Instant),
    Joined(TunnelKey),
    Stopped,
}

impl SimNetwork {
    pub(super) fn new(configs: [Config; 2], seed: u64) -> Self {
        let [gateway, agent] = configs;
        Self {
            now: Instant::now(),
            hosts: [
                SimHost::new(gateway, TunnelRole::Gateway),
                SimHost::new(agent, TunnelRole::Agent),
            ],
            links: Vec::new(),
            events: VecDeque::new(),
            rng: StdRng::seed_from_u64(seed),
            shape: LinkShape {
                max_chunk: usize::MAX,
                max_batch: 128 << 10,
                max_in_flight: 256 << 10,
                delay_probability: 0.0,
            },
            label: format!("seed {seed}"),
        }
    }

    /// A network without latency, fragmentation or randomness.
    pub(super) fn deterministic(gateway: Config, agent: Config) -> Self {
        Self::new([gateway, agent], 0)
    }

    /// Connects the agent and returns the link. Each side joins its bundle `joins_after` receiving
    /// the other's hello.
    pub(super) fn dial(
        &mut self,
        slot: u16,
        latency: [Duration; 2],
        joins_after: [Duration; 2],
    ) -> usize {
        self.dial_with_features(slot, 0, latency, joins_after)
    }

    /// Like [`Self::dial`], with feature bits in the agent's hello.
    pub(super) fn dial_with_features(
        &mut self,
        slot: u16,
        features: u64,
        latency: [Duration; 2],
        joins_after: [Duration; 2],
    ) -> usize {
        let connection_seq = self.links.len() as u64 + 1;
        let ends = SIDES.map(|side| {
            let host = &self.hosts[side];
            let role = if side == GATEWAY {
                TunnelRole::Gateway
            } else {
                TunnelRole::Agent
            };
            let hello = Hello::new(
                side as u64 + 1,
                if side == AGENT { connection_seq } else { 0 },
                slot,
            );
            let hello = Hello {
                features: if side == AGENT { features } else { 0 },
                ..hello
            };
            let budget = host.budget.child(host.config.budget);
            let tunnel = Tunnel::new(host.config.clone(), role, hello, budget, self.now);
            LinkEnd {
                stage: LinkStage::Handshaking(Box::new(tunnel)),
                decoder: FrameDecoder::new(),
                detects_loss_at: None,
                stop_deadline: None,
            }
        });
        let pipes = [
            Pipe::new(latency[0], joins_after[1]),
            Pipe::new(latency[1], joins_after[0]),
        ];
        self.links.push(SimLink {
            slot,
            ends,
            pipes,
            broken: false,
            closed_permanently_at: None,
            joined_at: None,
        });
        self.links.len() - 1
    }

    /// Connects a link without latency, and waits until both sides have joined.
    pub(super) fn connect(&mut self, slot: u16) -> usize {
        let link = self.dial(slot, [Duration::ZERO; 2], [Duration::ZERO; 2]);
        self.run_until_idle();
        assert!(SIDES.iter().all(|side| self.key(*side, link).is_some()));
        link
    }

    /// Connects a link that the gateway has joined, while the agent has only received the hello.
    pub(super) fn connect_gateway_side_only(&mut self, slot: u16) -> usize {
        let link = self.dial(
            slot,
            [Duration::ZERO; 2],
            [Duration::ZERO, Duration::from_secs(1)],
        );
        self.run_until_idle();
        assert!(self.key(GATEWAY, link).is_some() && self.key(AGENT, link).is_none());
        link
    }

    pub(super) fn key(&self, side: usize, link: usize) -> Option<TunnelKey> {
        match self.links[link].ends[side].stage {
            LinkStage::Joined(key) => Some(key),
            _ => None,
        }
    }

    pub(super) fn with_tunnel<T>(
        &mut self,
        side: usize,
        link: usize,
        act: impl FnOnce(&mut Tunnel) -> T,
    ) -> Option<T> {
        let now = self.now;
        let key = self.key(side, link)?;
        let result = self.hosts[side].bundle.with_tunnel(key, now, act);
        self.collect_events(side, link);
        result
    }

    /// Stops all delivery. Each side is notified after its delay, or must detect the failure itself
    /// if that is `None`.
    pub(super) fn break_link(&mut self, link: usize, detected_after: [Option<Duration>; 2]) {
        self.links[link].broken = true;
        for side in SIDES {
            self.links[link].pipes[side].drop_in_flight();
            self.links[link].ends[side].detects_loss_at =
                detected_after[side].map(|after| self.now + after);
        }
    }

    /// Breaks the link and notifies both sides immediately.
    pub(super) fn disconnect(&mut self, link: usize) {
        self.break_link(link, [Some(Duration::ZERO); 2]);
        self.run_until_idle();
    }

    pub(super) fn close(&mut self, side: usize, link: usize, reason: CloseReason) {
        if !reason.allows_resume() {
            self.links[link].closed_permanently_at = Some(self.now);
        }
        self.with_tunnel(side, link, |tunnel| {
            tunnel.close(reason, "closed by the test")
        });
    }

    /// Whether this side's driver for the link is still running.
    pub(super) fn is_attached(&self, side: usize, link: usize) -> bool {
        !matches!(self.links[link].ends[side].stage, LinkStage::Stopped)
    }

    /// Whether the link has worked in both directions, with both sides joined, for at least `time`.
    pub(super) fn is_healthy(&self, link: usize, time: Duration) -> bool {
        let state = &self.links[link];
        let flows = !state.broken && state.pipes.iter().all(|pipe| !pipe.is_impaired());
        let ready = |side| {
            self.key(side, link)
                .and_then(|key| self.hosts[side].bundle.tunnel(key))
                .is_some_and(|tunnel| tunnel.is_ready() && tunnel.liveness() == Liveness::Alive)
        };
        let since = state
            .joined_at
            .max(state.pipes[0].flows_since())
            .max(state.pipes[1].flows_since());
        flows && SIDES.into_iter().all(ready) && since.is_some_and(|since| self.now >= since + time)
    }

    /// Runs until nothing more happens without advancing the clock.
    pub(super) fn run_until_idle(&mut self) {
        for _ in 0..100_000 {
            if !self.run_round() {
                return;
            }
        }
        panic!("{}: the state machines never become idle", self.label);
    }

    /// Advances the clock by `time`, stopping at every timer and delivery.
    pub(super) fn advance_time(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            self.run_until_idle();
            match self.next_due() {
                Some(next) if next < end => self.now = next.max(self.now + Duration::from_nanos(1)),
                _ => break,
            }
        }
        self.now = end;
        self.run_until_idle();
    }

    fn next_due(&self) -> Option<Instant> {
        let mut due: Vec<Instant> = Vec::new();
        for link in &self.links {
            for side in SIDES {
                let end = &link.ends[side];
                if matches!(end.stage, LinkStage::Stopped) {
                    continue;
                }
                if !matches!(end.stage, LinkStage::Negotiated(..)) {
                    due.extend(link.pipes[1 - side].next_arrival());
                }
                due.extend(end.detects_loss_at);
                due.extend(end.stop_deadline);
                match &end.stage {
                    LinkStage::Handshaking(tunnel) => due.extend(tunnel.poll_timeout()),
                    LinkStage::Negotiated(_, _, at) => due.push(*at),
                    LinkStage::Joined(key) => {
                        due.extend(
                            self.hosts[side]
                                .bundle
                                .tunnel(*key)
                                .and_then(Tunnel::poll_timeout),
                        );
                    }
                    LinkStage::Stopped => {}
                }
            }
        }
        due.extend(
            self.hosts
                .iter()
                .filter_map(|host| host.bundle.next_parked_deadline()),
        );
        due.into_iter().min()
    }

    pub(super) fn collect_events(&mut self, side: usize, link: usize) {
        let Some(key) = self.key(side, link) else {
            return;
        };
        while let Some(event) = self.hosts[side].bundle.poll_tunnel_event(key) {
            if !matches!(event, TunnelEvent::RoundTrip { .. }) {
                self.events.push_back(ObservedEvent {
                    side,
                    link: Some(link),
                    no_live_tunnel: false,
                    event,
                });
            }
        }
        self.collect_parked_events(side);
    }

    /// Collects the pending events of all state machines.
    pub(super) fn collect_all_events(&mut self) {
        for link in 0..self.links.len() {
            SIDES
                .into_iter()
                .for_each(|side| self.collect_events(side, link));
        }
    }

    pub(super) fn collect_parked_events(&mut self, side: usize) {
        let bundle = &mut self.hosts[side].bundle;
        let no_live_tunnel = !bundle
            .tunnels()
            .any(|(_, tunnel)| tunnel.liveness() == Liveness::Alive);
        while let Some(event) = bundle.poll_event() {
            self.events.push_back(ObservedEvent {
                side,
                link: None,
                no_live_tunnel,
                event,
            });
        }
    }

    /// The nonzero counts of sessions, bytes and window growth that a process still holds.
    pub(super) fn leaked_resources(&self, side: usize) -> BTreeMap<&'static str, usize> {
        let SimHost { bundle, budget, .. } = &self.hosts[side];
        let sessions = bundle
            .tunnels()
            .map(|(_, tunnel)| tunnel.session_count())
            .sum();
        BTreeMap::from([
            ("sessions", sessions),
            ("parked", bundle.parked_count()),
            ("homes", bundle.attached_sessions()),
            ("held", budget.held_bytes()),
            ("grown", budget.window_growth()),
        ])
        .into_iter()
        .filter(|(_, count)| *count > 0)
        .collect()
    }
}

impl SimHost {
    fn new(config: Config, role: TunnelRole) -> Self {
        let budget = Budget::new(config.budget.saturating_mul(2));
        let bundle = Bundle::new(config.clone(), role);
        Self {
            bundle,
            budget,
            config,
        }
    }
}
