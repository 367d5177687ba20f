//! The agents, and the event loop.

use std::time::{Duration, Instant};

use warren_agent_reconnect::{DisconnectReason, Uplink, UplinkCommand, timeouts::UplinkTimeouts};

use super::{
    Outage, SECOND, Us,
    listener::{AcceptOutcome, Dial, SimListener},
};
use crate::{queue::EventQueue, rng::SimRng};

const SLOTS: usize = 2;
/// A round trip between agent and gateway.
const ROUND_TRIP_TIME: Us = 20_000;
/// An agent gives up a dial after this time.
const DIAL_TIMEOUT: Us = 5 * SECOND;
/// How long tunnels had been up when the gateway fails.
const INITIAL_UPTIME: Duration = Duration::from_secs(600);
const MAX_SIMULATED_TIME: Us = 3_600 * SECOND;

pub(super) struct Fleet {
    outage: Outage,
    agents: Vec<FleetAgent>,
    port: SimListener,
    queue: EventQueue<FleetEvent>,
    rng: SimRng,
    start: Instant,
    dials: Vec<u64>,
    /// When each agent had a tunnel again.
    reconnect_times: Vec<Us>,
}

struct FleetAgent {
    uplink: Uplink,
    /// When the agent wakes next. Wake events for other times are outdated.
    wake_at: Option<Us>,
    /// The epoch of each slot's established connection.
    up: [u64; SLOTS],
    has_reconnected: bool,
}

#[derive(Debug)]
enum FleetEvent {
    Wake(usize),
    DialResult(Dial, bool),
    /// The gateway has finished this handshake.
    HandshakeDone(Dial),
    DialTimeout(Dial),
}

/// The results. Times count from the moment at which the gateway listens again.
#[derive(Debug)]
pub(super) struct ReconnectStats {
    pub(super) first: Us,
    pub(super) p50: Us,
    pub(super) p99: Us,
    pub(super) all: Us,
    /// The most dials within one second while the gateway listened.
    pub(super) peak_dials_per_second: u64,
    /// Handshakes that were completed too late.
    pub(super) wasted: u64,
    pub(super) evicted: u64,
}

impl Fleet {
    /// All tunnels are up, and break at time 0.
    pub(super) fn new(outage: Outage, seed: u64) -> Self {
        let start = Instant::now() + INITIAL_UPTIME;
        let mut fleet = Self {
            outage,
            agents: Vec::new(),
            port: SimListener::new(outage.cores, outage.duration),
            queue: EventQueue::default(),
            rng: SimRng::new(seed),
            start,
            dials: Vec::new(),
            reconnect_times: Vec::new(),
        };
        for number in 0..outage.agents {
            let uplink = disconnected_uplink(start - INITIAL_UPTIME, &mut fleet.rng, start);
            fleet.agents.push(FleetAgent {
                uplink,
                wake_at: None,
                up: [0; SLOTS],
                has_reconnected: false,
            });
            fleet.run_uplink_commands(number, 0);
        }
        fleet
    }

    pub(super) fn run_until_reconnected(mut self) -> ReconnectStats {
        while self.reconnect_times.len() < self.agents.len() {
            let (now, event) = self
                .queue
                .pop_before(MAX_SIMULATED_TIME)
                .expect("agents never stop to dial");
            self.handle_event(now, event);
        }
        let at = |share: usize| {
            self.reconnect_times[(self.agents.len() * share).div_ceil(100).max(1) - 1]
                - self.outage.duration
        };
        ReconnectStats {
            first: at(0),
            p50: at(50),
            p99: at(99),
            all: at(100),
            peak_dials_per_second: self.dials.iter().copied().max().unwrap_or(0),
            wasted: self.port.wasted,
            evicted: self.port.evicted,
        }
    }

    fn handle_event(&mut self, now: Us, event: FleetEvent) {
        match event {
            FleetEvent::Wake(number) if self.agents[number].wake_at != Some(now) => {}
            FleetEvent::Wake(number) => {
                let at = self.instant_at(now);
                self.agents[number].wake_at = None;
                self.agents[number].uplink.handle_timeout(at);
                self.run_uplink_commands(number, now);
            }
            FleetEvent::DialResult(dial, true) => {
                let at = self.instant_at(now);
                let agent = &mut self.agents[dial.agent];
                agent.uplink.on_connected(dial.slot, dial.epoch, at);
                agent.uplink.on_verified(dial.slot, dial.epoch, at);
                agent.up[dial.slot] = dial.epoch;
                if agent.uplink.verified_tunnel_count() > 0 && !agent.has_reconnected {
                    agent.has_reconnected = true;
                    self.reconnect_times.push(now);
                }
                self.run_uplink_commands(dial.agent, now);
            }
            FleetEvent::DialTimeout(dial)
                if self.agents[dial.agent].up[dial.slot] == dial.epoch => {}
            FleetEvent::DialResult(dial, false) | FleetEvent::DialTimeout(dial) => {
                let at = self.instant_at(now);
                let random = self.rng.next_u64();
                self.agents[dial.agent].uplink.on_disconnected(
                    dial.slot,
                    dial.epoch,
                    DisconnectReason::Unreachable,
                    at,
                    random,
                );
                self.run_uplink_commands(dial.agent, now);
            }
            FleetEvent::HandshakeDone(dial) => {
                if now < dial.at + DIAL_TIMEOUT {
                    self.queue.schedule(
                        now + ROUND_TRIP_TIME / 2,
                        FleetEvent::DialResult(dial, true),
                    );
                }
                let next = self.port.finish_handshake(now, dial.at + DIAL_TIMEOUT);
                self.schedule_handshake(next);
            }
        }
    }

    /// Carries out the commands of the agent's uplink, and plans its next timeout.
    fn run_uplink_commands(&mut self, number: usize, now: Us) {
        while let Some(command) = self.agents[number].uplink.poll_command() {
            let UplinkCommand::Dial { slot, epoch, .. } = command else {
                continue;
            };
            self.dial(Dial {
                agent: number,
                slot,
                epoch,
                at: now,
            });
        }
        let due = self.agents[number].uplink.poll_timeout();
        let due = due.map(|due| due.saturating_duration_since(self.start).as_micros() as Us);
        if let Some(due) = due
            .map(|due| due.max(now + 1))
            .filter(|due| self.agents[number].wake_at != Some(*due))
        {
            self.agents[number].wake_at = Some(due);
            self.queue.schedule(due, FleetEvent::Wake(number));
        }
    }

    fn dial(&mut self, dial: Dial) {
        match self.port.accept(dial) {
            AcceptOutcome::Refused => self.queue.schedule(
                dial.at + ROUND_TRIP_TIME,
                FleetEvent::DialResult(dial, false),
            ),
            AcceptOutcome::Started { done } => self.schedule_handshake(Some((done, dial))),
            AcceptOutcome::Queued { evicted_dial } => {
                if let Some(oldest) = evicted_dial {
                    self.queue.schedule(
                        dial.at + ROUND_TRIP_TIME,
                        FleetEvent::DialResult(oldest, false),
                    );
                }
            }
        }
        if dial.at >= self.outage.duration {
            let second = ((dial.at - self.outage.duration) / SECOND) as usize;
            self.dials.resize(self.dials.len().max(second + 1), 0);
            self.dials[second] += 1;
            self.queue
                .schedule(dial.at + DIAL_TIMEOUT, FleetEvent::DialTimeout(dial));
        }
    }

    fn schedule_handshake(&mut self, begun: Option<(Us, Dial)>) {
        if let Some((done, dial)) = begun {
            self.queue.schedule(done, FleetEvent::HandshakeDone(dial));
        }
    }

    fn instant_at(&self, now: Us) -> Instant {
        self.start + Duration::from_micros(now)
    }
}

/// Returns an uplink whose long-lived tunnels have all just closed.
fn disconnected_uplink(since: Instant, rng: &mut SimRng, now: Instant) -> Uplink {
    let mut uplink = Uplink::new(SLOTS, 1, since);
    for slot in 0..SLOTS {
        let at = since + UplinkTimeouts::DEFAULT.dial_stagger * slot as u32;
        uplink.handle_timeout(at);
        while let Some(command) = uplink.poll_command() {
            let UplinkCommand::Dial { slot, epoch, .. } = command else {
                continue;
            };
            uplink.on_connected(slot, epoch, at);
            uplink.on_verified(slot, epoch, at);
        }
    }
    assert_eq!(uplink.verified_tunnel_count(), SLOTS);
    for slot in 0..SLOTS {
        uplink.on_disconnected(
            slot,
            slot as u64 + 1,
            DisconnectReason::Lost,
            now,
            rng.next_u64(),
        );
    }
    assert_eq!(uplink.verified_tunnel_count(), 0);
    uplink
}
