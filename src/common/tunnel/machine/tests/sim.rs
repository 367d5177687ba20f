//! Random traffic over a single tunnel. Each seed is deterministic.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::pair::{MachinePair, PairEndpoint};
use crate::{
    frame::{OpenRequest, OpenResult, ResetReason},
    machine::{Config, RecvOutcome, TunnelEvent},
};

const SEEDS: u64 = 400;
const STEPS: usize = 300;
const SIDES: [Side; 2] = [Side::Gateway, Side::Agent];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Side {
    Gateway,
    Agent,
}

/// The expected state of one direction of a session.
#[derive(Debug, Default)]
struct StreamModel {
    written: u64,
    read: u64,
    finished: bool,
    saw_eof: bool,
}

struct TunnelSimulation {
    seed: u64,
    rng: StdRng,
    pair: MachinePair,
    next_id: u64,
    /// Keyed by session and writing side.
    streams: BTreeMap<(u64, Side), StreamModel>,
    /// Sessions that a side may use.
    live: BTreeMap<Side, BTreeSet<u64>>,
    aborted: BTreeSet<u64>,
}

#[test]
fn random_traffic_arrives_in_order_without_leaks() {
    for seed in 0..SEEDS {
        let mut world = TunnelSimulation::new(seed);
        for _ in 0..STEPS {
            world.step();
        }
        world.finish_and_verify();
    }
}

impl TunnelSimulation {
    fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut config = || Config {
            initial_window: rng.random_range(4096..40_000),
            max_window: 100_000,
            max_frame: rng.random_range(1024..20_000),
            max_send_queue: rng.random_range(2000..50_000),
            budget: rng.random_range(100_000..4_000_000),
            max_sessions: 12,
            ..Config::default()
        };
        let mut pair = MachinePair::with_configs(config(), config());
        pair.latency = Duration::from_millis(rng.random_range(0..30));
        let streams = BTreeMap::new();
        let live = BTreeMap::new();
        let aborted = BTreeSet::new();
        Self {
            seed,
            rng,
            pair,
            next_id: 1,
            streams,
            live,
            aborted,
        }
    }

    fn step(&mut self) {
        match self.rng.random_range(0..100) {
            0..10 => self.open(),
            10..45 => self.write(),
            45..75 => self.read_random(),
            75..79 => self.finish(),
            79..81 => self.reset(),
            81..90 => {
                self.pair.exchange();
            }
            _ => self
                .pair
                .advance_time(Duration::from_millis(self.rng.random_range(0..80))),
        }
        self.process_events();
    }

    fn open(&mut self) {
        let id = self.next_id;
        self.next_id += self.rng.random_range(1..3);
        if self
            .pair
            .gateway
            .tunnel
            .open(id, OpenRequest::resource("r"), self.pair.now)
            .is_ok()
        {
            self.live.entry(Side::Gateway).or_default().insert(id);
            for side in SIDES {
                self.streams.insert((id, side), StreamModel::default());
            }
        }
    }

    fn write(&mut self) {
        let Some((side, id)) = self.pick_session() else {
            return;
        };
        let stream = self.streams.get_mut(&(id, side)).unwrap();
        if stream.finished {
            return;
        }
        let len = if self.rng.random_bool(0.3) {
            30
        } else {
            self.rng.random_range(1..30_000)
        };
        let mut bytes = pattern(id, side, stream.written, len);
        stream.written += end(&mut self.pair, side)
            .tunnel
            .send(id, &mut bytes)
            .unwrap() as u64;
    }

    fn read_random(&mut self) {
        let Some((side, id)) = self.pick_session() else {
            return;
        };
        let max = self.rng.random_range(1..30_000);
        self.read(side, id, max);
    }

    fn read(&mut self, side: Side, id: u64, max: usize) -> bool {
        let now = self.pair.now;
        let writer = if side == Side::Gateway {
            Side::Agent
        } else {
            Side::Gateway
        };
        let stream = self.streams.get_mut(&(id, writer)).unwrap();
        match end(&mut self.pair, side).tunnel.recv(id, max, now) {
            RecvOutcome::Bytes(bytes) => {
                assert!(bytes.len() <= max);
                assert_eq!(
                    bytes,
                    pattern(id, writer, stream.read, bytes.len()),
                    "seed {} session {id}",
                    self.seed
                );
                stream.read += bytes.len() as u64;
                true
            }
            RecvOutcome::Finished => {
                assert!(
                    stream.finished && stream.read == stream.written,
                    "seed {} session {id}",
                    self.seed
                );
                stream.saw_eof = true;
                false
            }
            RecvOutcome::WouldBlock | RecvOutcome::Gone => false,
        }
    }

    fn finish(&mut self) {
        let Some((side, id)) = self.pick_session() else {
            return;
        };
        self.streams.get_mut(&(id, side)).unwrap().finished = true;
        end(&mut self.pair, side).tunnel.finish(id);
    }

    fn reset(&mut self) {
        let Some((side, id)) = self.pick_session() else {
            return;
        };
        self.aborted.insert(id);
        end(&mut self.pair, side)
            .tunnel
            .reset(id, ResetReason::CallerDisconnected, "");
    }

    /// Reacts to the events, and releases sessions that have ended.
    fn process_events(&mut self) {
        for side in SIDES {
            for event in end(&mut self.pair, side).take_events() {
                match event {
                    TunnelEvent::Incoming { session, .. } if self.rng.random_bool(0.9) => {
                        self.pair.agent.tunnel.accept(session);
                        self.live.entry(Side::Agent).or_default().insert(session);
                    }
                    TunnelEvent::Incoming { session, .. } => {
                        self.pair
                            .agent
                            .tunnel
                            .reject(session, OpenResult::Refused, "");
                    }
                    TunnelEvent::Opened {
                        session, result, ..
                    } if result != OpenResult::Ok => self.record_loss(side, session),
                    TunnelEvent::Reset { session, .. } => self.record_loss(side, session),
                    TunnelEvent::Closed { detail, .. } => {
                        panic!("seed {}: closed: {detail}", self.seed)
                    }
                    _ => {}
                }
            }
            let now = self.pair.now;
            let ended = |id: &u64| {
                let (ours, theirs) = match side {
                    Side::Gateway => (
                        &self.streams[&(*id, side)],
                        &self.streams[&(*id, Side::Agent)],
                    ),
                    Side::Agent => (
                        &self.streams[&(*id, side)],
                        &self.streams[&(*id, Side::Gateway)],
                    ),
                };
                ours.finished && theirs.saw_eof
            };
            let done: Vec<u64> = self
                .live
                .get(&side)
                .into_iter()
                .flatten()
                .copied()
                .filter(|id| ended(id))
                .collect();
            for id in done {
                end(&mut self.pair, side).tunnel.release(id, now);
                self.live.entry(side).or_default().remove(&id);
            }
        }
    }

    fn record_loss(&mut self, side: Side, id: u64) {
        self.aborted.insert(id);
        self.live.entry(side).or_default().remove(&id);
    }

    /// Finishes and drains all sessions, then asserts that every byte arrived and no memory is
    /// held.
    fn finish_and_verify(&mut self) {
        for round in 0..20_000 {
            let mut busy = false;
            for side in SIDES {
                for id in self.live.get(&side).cloned().unwrap_or_default() {
                    self.streams.get_mut(&(id, side)).unwrap().finished = true;
                    end(&mut self.pair, side).tunnel.finish(id);
                    while self.read(side, id, usize::MAX) {}
                    busy = true;
                }
            }
            self.pair.advance_time(Duration::from_millis(20));
            self.process_events();
            if !busy && round > 2 {
                break;
            }
        }
        self.pair.advance_time(Duration::from_millis(300));
        for ((id, side), stream) in &self.streams {
            if !self.aborted.contains(id) {
                assert_eq!(
                    stream.read, stream.written,
                    "seed {} session {id} {side:?}",
                    self.seed
                );
                assert!(stream.saw_eof, "seed {} session {id} {side:?}", self.seed);
            }
        }
        for side in SIDES {
            let end = end(&mut self.pair, side);
            let left = (
                end.tunnel.session_count(),
                end.tunnel.pending_opens(),
                end.budget.held_bytes(),
                end.budget.window_growth(),
            );
            assert_eq!(left, (0, 0, 0, 0), "seed {} {side:?}", self.seed);
        }
    }

    fn pick_session(&mut self) -> Option<(Side, u64)> {
        let side = SIDES[self.rng.random_range(0..2)];
        let ids = self.live.get(&side).filter(|ids| !ids.is_empty())?;
        let index = self.rng.random_range(0..ids.len());
        ids.iter().nth(index).map(|id| (side, *id))
    }
}

fn end(pair: &mut MachinePair, side: Side) -> &mut PairEndpoint {
    match side {
        Side::Gateway => &mut pair.gateway,
        Side::Agent => &mut pair.agent,
    }
}

/// Test data that depends on the session, direction and offset, so that any gap, duplicate or
/// mix-up is detected.
fn pattern(id: u64, side: Side, offset: u64, len: usize) -> Bytes {
    let start = id.wrapping_mul(7919) + u64::from(side == Side::Agent) * 13;
    (offset..offset + len as u64)
        .map(|at| ((at.wrapping_mul(31) >> 3) ^ at ^ start) as u8)
        .collect()
}
