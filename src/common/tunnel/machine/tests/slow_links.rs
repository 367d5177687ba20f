//! Tests on a link with a limited rate and an unlimited queue, as behind a proxy with large
//! buffers.

use std::time::Duration;

use bytes::Bytes;

use super::pair::MachinePair;
use crate::{
    frame::{OpenRequest, OpenResult},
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
    for bytes_per_second in [20_000, 100_000, 1_000_000] {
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
    for bytes_per_second in [100_000, 5_000_000] {
        let mut pair = connect(bytes_per_second, 16);
        let mut transfer_for = |steps| (0..steps).map(|_| transfer(&mut pair, 16)).sum::<usize>();
        transfer_for(150);
        let rate = transfer_for(500) as f64 / (STEP * 500).as_secs_f64();
        assert!(
            rate > 0.9 * f64::from(bytes_per_second),
            "{rate} of {bytes_per_second} bytes per second"
        );
    }
}
