//! Tests on a link with a limited rate and an unlimited queue, as behind a proxy with large
//! buffers.

use std::time::Duration;

use bytes::Bytes;

use super::pair::MachinePair;
use crate::{
    dial::congestion_control::SenderPath,
    frame::{Frame, OpenRequest, OpenResult},
    machine::{Config, TunnelEvent},
};

const STEP: Duration = Duration::from_millis(20);
static DATA: [u8; 1 << 20] = [0; 1 << 20];

/// A pair with a 200 ms RTT and sessions `1..=sessions`.
fn connect(bytes_per_second: u32, sessions: u64) -> MachinePair {
    let mut pair = MachinePair::before_handshake(Config::default(), Config::default());
    pair.latency = Duration::from_millis(100);
    pair.bytes_per_second = Some(bytes_per_second);
    pair.advance_time(Duration::from_secs(1));
    for id in 1..=sessions {
        pair.gateway
            .tunnel
            .open(id, OpenRequest::resource("db"), pair.now)
            .unwrap();
    }
    pair.advance_time(Duration::from_secs(1));
    (1..=sessions).for_each(|id| pair.agent.tunnel.accept(id));
    pair.advance_time(Duration::from_secs(1));
    pair.gateway.events.clear();
    pair
}

/// Keeps both directions of the sessions busy for one step. Returns the bytes that reached the
/// agent.
fn transfer(pair: &mut MachinePair, sessions: u64) -> usize {
    let mut received = 0;
    for id in 1..=sessions {
        pair.gateway.send(id, Bytes::from_static(&DATA));
        pair.agent.send(id, Bytes::from_static(&DATA));
        pair.gateway.read(id, pair.now);
        received += pair.agent.read(id, pair.now).len();
    }
    pair.advance_time(STEP);
    received
}

#[test]
fn session_opens_while_transfers_fill_the_link() {
    for bytes_per_second in [4_000, 20_000, 100_000, 1_000_000] {
        let mut pair = connect(bytes_per_second, 16);
        for id in 17..20 {
            for _ in 0..10 {
                transfer(&mut pair, 16);
            }
            pair.gateway
                .tunnel
                .open(id, OpenRequest::resource("db"), pair.now)
                .unwrap();
            let result = loop {
                transfer(&mut pair, 16);
                pair.agent.tunnel.accept(id);
                let opened = pair
                    .gateway
                    .take_events()
                    .into_iter()
                    .find_map(|event| match event {
                        TunnelEvent::Opened { result, .. } => Some(result),
                        _ => None,
                    });
                if let Some(result) = opened {
                    break result;
                }
            };
            assert_eq!(
                result,
                OpenResult::Ok,
                "{bytes_per_second} bytes per second"
            );
        }
    }
}

#[test]
fn limit_leaves_the_link_busy() {
    // With its short queue, a thin link idles while pongs wait behind the other direction's data.
    for (bytes_per_second, share) in [(100_000, 0.8), (5_000_000, 0.9)] {
        let mut pair = connect(bytes_per_second, 16);
        let mut transfer_for = |steps| (0..steps).map(|_| transfer(&mut pair, 16)).sum::<usize>();
        transfer_for(150);
        let rate = transfer_for(500) as f64 / (STEP * 500).as_secs_f64();
        assert!(
            rate > share * f64::from(bytes_per_second),
            "{rate} of {bytes_per_second} bytes per second"
        );
    }
}

#[test]
fn stream_of_small_writes_builds_no_long_queue() {
    let mut pair = connect(16_000, 1);
    for _ in 0..1_500 {
        pair.gateway.send(1, &DATA[..1_000]);
        pair.agent.read(1, pair.now);
        pair.advance_time(STEP);
        let rtt = pair.gateway.tunnel.rtt().unwrap();
        assert!(rtt < Duration::from_secs(2), "{rtt:?}");
    }
}

#[test]
fn silence_is_judged_by_the_delay_of_the_path() {
    for (latency_ms, is_alive) in [(20, false), (500, true)] {
        let mut pair = MachinePair::new();
        pair.latency = Duration::from_millis(latency_ms);
        pair.advance_time(Duration::from_secs(60));
        pair.agent.muted = true;
        pair.advance_time(Duration::from_secs(11));
        assert_eq!(pair.gateway.tunnel.is_ready(), is_alive);
        pair.advance_time(Duration::from_secs(15));
        assert!(pair.gateway.tunnel.is_ended());
    }
}

#[test]
fn many_small_messages_do_not_starve_a_transfer() {
    let mut pair = connect(50_000_000, 401);
    pair.gateway.send(401, &DATA[..200_000]);
    for id in (1..=400).cycle().take(4_000) {
        pair.agent.read(id, pair.now);
        pair.gateway.send(id, &DATA[..2_000]);
        pair.advance_time(Duration::from_millis(1));
    }
    assert_eq!(pair.agent.read(401, pair.now).len(), 200_000);
}

#[test]
fn only_a_callers_first_bytes_with_bbr_are_padded_and_not_on_a_slow_link() {
    for (bytes_per_second, uses_bbr, is_padded) in [
        (10_000_000, true, true),
        (10_000_000, false, false),
        (4_000, true, false),
    ] {
        let mut pair = connect(bytes_per_second, 1);
        let path = SenderPath {
            uses_bbr,
            tcp_rtt: None,
        };
        pair.agent.tunnel.set_sender_path(path);
        if bytes_per_second < 100_000 {
            pair.agent.send(1, Bytes::from_static(&DATA[..100_000]));
        }
        pair.advance_time(Duration::from_secs(60));

        let batch_len = |pair: &mut MachinePair| {
            pair.agent
                .tunnel
                .poll_transmit(pair.now, 1 << 16, &mut Vec::new())
        };
        pair.inject_to_agent(&Frame::Ping { nonce: 99 });
        assert!(batch_len(&mut pair) < 100, "a pong");

        pair.agent.send(1, Bytes::from_static(b"first"));
        assert_eq!(
            batch_len(&mut pair) >= 1_500,
            is_padded,
            "{bytes_per_second} B/s, BBR {uses_bbr}"
        );

        pair.agent.send(1, Bytes::from_static(b"second"));
        assert!(batch_len(&mut pair) < 100);
    }
}

#[test]
fn peer_skips_padding() {
    let mut pair = connect(10_000_000, 1);
    let path = SenderPath {
        uses_bbr: true,
        tcp_rtt: None,
    };
    pair.agent.tunnel.set_sender_path(path);
    pair.advance_time(Duration::from_secs(60));

    for message in ["first", "second"] {
        pair.agent.send(1, message);
        pair.advance_time(Duration::from_secs(1));
        assert_eq!(pair.gateway.read(1, pair.now), message.as_bytes());
    }
}
