//! Tests of bulk connections, on a network with latency.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use rand::RngExt;

use super::{
    network::{AGENT, GATEWAY, SIDES, SimNetwork},
    session_record::pattern,
};
use crate::{
    dial::congestion_control::SenderPath,
    frame::{CloseReason, Frame, Hello, OpenRequest},
    machine::{BulkCounts, Config, InFlightLimit, ProtocolError, RecvOutcome, TunnelEvent},
    session::SessionViolation,
};

const MS: Duration = Duration::from_millis(1);
const LATENCY: Duration = Duration::from_millis(10);
/// Bytes per session and direction in the random test.
const TRANSFER_LEN: u64 = 700_000;

/// Two processes with one tunnel, link 0, whose RTT is known.
fn network(latency: Duration, seed: u64) -> SimNetwork {
    let config = || Config {
        max_bulk_connections: 6,
        ..Config::default()
    };
    let mut net = SimNetwork::new([config(), config()], seed);
    net.dial(0, [latency; 2], [Duration::ZERO; 2]);
    net.advance_time(100 * MS);
    for side in SIDES {
        net.with_tunnel(side, 0, |tunnel| {
            tunnel.in_flight = InFlightLimit::for_fast_path();
            tunnel.bulk_senders.is_path_wide = true;
        });
    }
    net
}

impl SimNetwork {
    fn dial_bulk(&mut self, latency: Duration) -> usize {
        // The simulated gateway would fence an older connection in the same slot.
        let slot = 100 + self.links.len() as u16;
        self.dial_with_features(
            slot,
            Hello::BULK_CONNECTION,
            [latency; 2],
            [Duration::ZERO, 3 * MS],
        )
    }

    fn establish(&mut self, ids: std::ops::RangeInclusive<u64>) {
        ids.clone().for_each(|id| self.open(0, id));
        self.advance_time(50 * MS);
        ids.for_each(|id| self.hosts[AGENT].bundle.accept(id));
        self.advance_time(50 * MS);
    }

    fn send_all(&mut self, side: usize, id: u64, len: usize) {
        for offset in (0..len).step_by(50_000) {
            let count = (len - offset).min(50_000);
            assert_eq!(self.send(side, id, offset as u64, count), count);
        }
    }

    /// Sends on session `id` until the first bulk connection is warm.
    fn warm_up(&mut self, side: usize, id: u64) {
        const LEN: usize = 40_000;
        for round in 0..10 {
            assert_eq!(self.send(side, id, (round * LEN) as u64, LEN), LEN);
            self.advance_time(200 * MS);
            assert_eq!(self.read(1 - side, id).len(), LEN);
        }
    }

    fn counts(&self, side: usize) -> BulkCounts {
        self.hosts[side].bundle.bulk_counts()
    }
}

#[test]
fn demand_depends_on_path_and_reaches_the_dialing_side() {
    for (latency, uses_bbr, len, wanted) in [
        (LATENCY, false, 200_000, 4),
        (LATENCY, true, 200_000, 1),
        (LATENCY, false, 30_000, 0),
        (MS, false, 200_000, 0),
    ] {
        for sender in SIDES {
            let mut net = network(latency, 0);
            net.with_tunnel(sender, 0, |tunnel| {
                tunnel.set_sender_path(SenderPath {
                    uses_bbr,
                    tcp_rtt: None,
                })
            });
            net.establish(1..=3);
            (1..=3).for_each(|id| net.send_all(sender, id, len));
            net.with_tunnel(sender, 0, |_| ());
            net.advance_time(50 * MS);
            assert_eq!(
                net.counts(AGENT).wanted,
                wanted,
                "{latency:?}, BBR {uses_bbr}, {len} bytes from {sender}"
            );
            // No connection arrives, so the tunnel carries the data after all.
            net.advance_time(1500 * MS);
            (1..=3).for_each(|id| assert_eq!(net.read(1 - sender, id).len(), len, "session {id}"));
        }
    }
}

#[test]
fn small_messages_pass_a_stalled_transfer_and_idle_connections_close() {
    let mut net = network(LATENCY, 0);
    net.establish(1..=3);
    let bulk = net.dial_bulk(LATENCY);
    net.advance_time(100 * MS);
    net.warm_up(AGENT, 3);
    net.links[bulk].pipes[AGENT].stall();
    let before = net.links[0].pipes[AGENT].arrived();
    net.send_all(AGENT, 1, 200_000);
    net.send(AGENT, 2, 0, 100);
    net.advance_time(2 * LATENCY);
    assert_eq!(
        (net.read(GATEWAY, 1).len(), net.read(GATEWAY, 2).len()),
        (0, 100)
    );
    assert!(
        net.links[0].pipes[AGENT].arrived() - before < 1000,
        "bulk data used the tunnel"
    );

    // The silent connection is replaced by the tunnel, and no session notices.
    net.advance_time(6000 * MS);
    assert_eq!(net.read(GATEWAY, 1).len(), 200_000);
    assert_eq!(net.take_resets(GATEWAY), []);

    (0..8).for_each(|_| _ = net.dial_bulk(LATENCY));
    net.advance_time(1000 * MS);
    assert_eq!(SIDES.map(|side| net.counts(side).open), [6; 2], "the limit");
    net.advance_time(20_000 * MS);
    assert_eq!(
        SIDES.map(|side| net.counts(side)),
        [BulkCounts::default(); 2]
    );
}

#[test]
fn cold_connection_gets_only_what_slow_start_can_send() {
    for side in SIDES {
        let mut net = network(LATENCY, 0);
        net.establish(1..=2);
        let bulk = net.dial_bulk(LATENCY);
        net.advance_time(100 * MS);
        let bytes_on_bulk = |net: &mut SimNetwork, offset: u64| {
            let before = net.links[bulk].pipes[side].arrived();
            assert_eq!(net.send(side, 1, offset, 50_000), 50_000);
            net.advance_time(LATENCY * 3 / 2);
            assert_eq!(net.read(1 - side, 1).len(), 50_000);
            net.links[bulk].pipes[side].arrived() - before
        };

        let cold = bytes_on_bulk(&mut net, 0);
        assert!((10_000..14_000).contains(&cold), "{cold}");

        net.advance_time(200 * MS);
        net.warm_up(side, 2);
        assert!(bytes_on_bulk(&mut net, 50_000) >= 50_000);
    }
}

#[test]
fn bulk_connections_close_with_the_last_tunnel() {
    let mut net = network(LATENCY, 0);
    let bulk = net.dial_bulk(LATENCY);
    net.advance_time(100 * MS);
    assert_eq!(net.counts(GATEWAY).open, 1);
    net.close(GATEWAY, 0, CloseReason::Revoked);
    assert_eq!(
        net.with_tunnel(GATEWAY, bulk, |connection| connection.is_ended()),
        Some(true)
    );
}

#[test]
fn violations_end_only_the_bulk_connection() {
    let data = |offset| Frame::Data {
        session: 1,
        offset,
        bytes: Bytes::from_static(b"x"),
    };
    let violation = |source| ProtocolError::Session { session: 1, source };
    let limit = u64::from(Config::default().initial_window);
    for (frames, expected) in [
        (
            vec![Frame::Open {
                session: 9,
                request: OpenRequest::echo(),
            }],
            ProtocolError::ConnectionKind("open"),
        ),
        (
            vec![Frame::Data {
                session: 9,
                offset: 0,
                bytes: Bytes::from_static(b"x"),
            }],
            ProtocolError::NeverOpened {
                frame: "data",
                session: 9,
            },
        ),
        (
            vec![Frame::BulkAck { received: 1 }],
            ProtocolError::BulkAck {
                received: 1,
                sent: 0,
            },
        ),
        (
            vec![data(limit)],
            violation(SessionViolation::OverWindow {
                end: limit + 1,
                limit,
            }),
        ),
        (
            (1..1000).map(|n| data(2 * n)).collect(),
            violation(SessionViolation::Fragments { max: 190 }),
        ),
    ] {
        let mut net = network(LATENCY, 0);
        net.establish(1..=1);
        let bulk = net.dial_bulk(LATENCY);
        net.advance_time(100 * MS);
        let key = net.key(AGENT, bulk).unwrap();
        let now = net.now;
        let result = frames
            .into_iter()
            .try_for_each(|frame| net.hosts[AGENT].bundle.handle_frame(key, frame, now));
        assert_eq!(result, Err(expected));
        net.advance_time(100 * MS);
        assert_eq!(
            (net.counts(AGENT).open, net.take_resets(AGENT)),
            (0, vec![])
        );
    }
}

/// One side's use of a session. It calls the bundle only when an event allows it, so a lost wakeup
/// stalls it.
#[derive(Debug, Default)]
struct Endpoint {
    written: u64,
    read: u64,
    is_usable: bool,
    is_write_blocked: bool,
    is_read_blocked: bool,
    saw_eof: bool,
    is_released: bool,
}

impl Endpoint {
    fn step(&mut self, net: &mut SimNetwork, side: usize, id: u64) {
        if !self.is_usable || self.is_released {
            return;
        }
        if !self.is_write_blocked && self.written < TRANSFER_LEN {
            let max: u64 = [100, 20_000, 60_000][net.rng.random_range(0..3)];
            let len = net
                .rng
                .random_range(1..max)
                .min(TRANSFER_LEN - self.written);
            let count = net.send(side, id, self.written, len as usize);
            self.written += count as u64;
            self.is_write_blocked = count == 0;
            if self.written == TRANSFER_LEN {
                net.finish(side, id);
            }
        }
        while !self.is_read_blocked && !self.saw_eof && net.rng.random_bool(0.9) {
            match net.recv(side, id) {
                RecvOutcome::Bytes(bytes) => {
                    let is_correct = bytes == pattern(id, 1 - side, self.read, bytes.len());
                    assert!(
                        is_correct,
                        "{}: wrong bytes in session {id}: {self:?}",
                        net.label
                    );
                    self.read += bytes.len() as u64;
                }
                RecvOutcome::WouldBlock => self.is_read_blocked = true,
                RecvOutcome::Finished => self.saw_eof = true,
                RecvOutcome::Gone => panic!("{}: session {id} is gone: {self:?}", net.label),
            }
        }
        if self.saw_eof && self.written == TRANSFER_LEN {
            assert_eq!(
                self.read, TRANSFER_LEN,
                "{}: premature EOF in session {id}",
                net.label
            );
            net.release(side, id);
            self.is_released = true;
        }
    }
}

/// Breaks, stalls or closes one connection. A tunnel is replaced first, so that its sessions can
/// resume.
fn inject_fault(net: &mut SimNetwork, tunnel: &mut usize, may_break_tunnel: bool) {
    let mut link = net.rng.random_range(0..net.links.len());
    if may_break_tunnel && net.rng.random_bool(0.3) {
        link = *tunnel;
    }
    if link == *tunnel {
        if !may_break_tunnel {
            return;
        }
        *tunnel = net.dial(
            net.links.len() as u16 + 1000,
            [LATENCY; 2],
            [Duration::ZERO; 2],
        );
        let head_start = net.rng.random_range(0..30u32);
        net.advance_time(MS * head_start);
    }
    let side = net.rng.random_range(0..2);
    match net.rng.random_range(0..4) {
        0 => net.links[link].pipes[side].stall(),
        1 => net.close(side, link, CloseReason::Recycled),
        _ => {
            let detected_after = SIDES.map(|_| Some(MS * net.rng.random_range(0..200u32)));
            net.break_link(link, detected_after);
        }
    }
}

#[test]
fn transfers_survive_reordering_and_random_failures() {
    let mut bulk_bytes = 0;
    let seeds = std::env::var("WARREN_BULK_SEEDS").map_or(24, |count| count.parse().unwrap());
    for seed in 0..seeds {
        let mut net = network(LATENCY, seed);
        net.shape.max_chunk = [3000, 64 << 10][seed as usize % 2];
        net.shape.delay_probability = 0.1;
        let mut tunnel = 0;
        let mut bulk_links = BTreeSet::new();
        // With connections that are already open, data can overtake the response to the open.
        bulk_links.extend((0..seed % 3).map(|_| net.dial_bulk(2 * MS)));
        net.advance_time(100 * MS);
        let mut endpoints: [[Endpoint; 3]; 2] = Default::default();
        for (id, endpoint) in (1..).zip(&mut endpoints[GATEWAY]) {
            net.open(0, id);
            endpoint.is_usable = true;
        }
        let mut opened = 0;
        for step in 0..20_000 {
            net.collect_all_events();
            while let Some(observed) = net.events.pop_front() {
                let own = &mut endpoints[observed.side];
                match observed.event {
                    TunnelEvent::Incoming { session, .. } => {
                        net.hosts[AGENT].bundle.accept(session);
                        own[session as usize - 1].is_usable = true;
                        opened += 1;
                    }
                    TunnelEvent::Readable { session } => {
                        own[session as usize - 1].is_read_blocked = false
                    }
                    TunnelEvent::Writable { session } => {
                        own[session as usize - 1].is_write_blocked = false
                    }
                    TunnelEvent::Reset { .. } => panic!("seed {seed}: {:?}", observed.event),
                    _ => {}
                }
            }
            for side in SIDES {
                (1..)
                    .zip(&mut endpoints[side])
                    .for_each(|(id, endpoint)| endpoint.step(&mut net, side, id));
            }
            if endpoints
                .iter()
                .flatten()
                .all(|endpoint| endpoint.is_released)
            {
                break;
            }
            let counts = net.counts(AGENT);
            if counts.open < counts.wanted && net.rng.random_bool(0.3) {
                let latency = MS * net.rng.random_range(2..40u32);
                bulk_links.insert(net.dial_bulk(latency));
            }
            if step < 300 && net.rng.random_bool(0.06) {
                inject_fault(&mut net, &mut tunnel, opened == 3);
            }
            net.advance_time(if step < 300 { 5 * MS } else { 50 * MS });
        }
        assert!(
            endpoints
                .iter()
                .flatten()
                .all(|endpoint| endpoint.is_released),
            "seed {seed}: {endpoints:#?}"
        );
        net.advance_time(40_000 * MS);
        net.assert_no_leaks();
        assert_eq!(
            SIDES.map(|side| net.counts(side)),
            [BulkCounts::default(); 2],
            "seed {seed}"
        );
        bulk_bytes += bulk_links
            .iter()
            .map(|link| net.links[*link].pipes[AGENT].arrived())
            .sum::<u64>();
    }
    assert!(
        bulk_bytes > seeds * TRANSFER_LEN,
        "bulk connections carried only {bulk_bytes} bytes"
    );
}
