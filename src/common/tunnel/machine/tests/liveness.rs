//! Tests of pings and failure detection.

use std::time::Duration;

use super::pair::MachinePair;
use crate::{
    frame::{CloseReason, Frame, ResetReason},
    machine::{Config, Liveness, TunnelEvent},
};

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn pings_keep_an_idle_tunnel_alive() {
    let mut pair = MachinePair::new();
    pair.latency = Duration::from_millis(20);
    pair.advance_time(60 * SECOND);
    assert_eq!(pair.gateway.take_events(), []);
    assert_eq!(pair.agent.tunnel.liveness(), Liveness::Alive);
    let rtt = pair.gateway.tunnel.rtt().unwrap();
    assert!(
        rtt > Duration::from_millis(35) && rtt <= Duration::from_millis(40),
        "{rtt:?}"
    );
}

#[test]
fn agent_pings_rarely_while_the_gateway_pings() {
    let mut pair = MachinePair::new();
    let mut now = pair.now;
    let mut count_pings = |seconds: u64, is_gateway_pinging: bool| {
        let mut frames = Vec::new();
        for nonce in 0..seconds {
            now += SECOND;
            if is_gateway_pinging && nonce % 2 == 0 {
                pair.agent.inject(&Frame::Ping { nonce }, now);
            }
            pair.agent.tunnel.handle_timeout(now);
            frames.extend(pair.agent.next_batch(now));
        }
        frames.retain(|frame| matches!(frame, Frame::Ping { .. }));
        frames.len()
    };
    assert_eq!(count_pings(10, true), 4, "the initial RTT samples");
    assert_eq!(count_pings(50, true), 2);
    assert_eq!(count_pings(2, false), 1);
}

#[test]
fn silent_tunnel_turns_suspect_then_closes() {
    let mut pair = MachinePair::new();
    pair.open(1);
    pair.agent.muted = true;
    pair.gateway.muted = true;
    pair.advance_time(3900 * SECOND / 1000);
    assert_eq!(pair.gateway.tunnel.liveness(), Liveness::Alive);
    pair.advance_time(SECOND / 5);
    assert_eq!(
        (pair.gateway.tunnel.liveness(), pair.gateway.take_events()),
        (Liveness::Suspect, vec![TunnelEvent::Suspect])
    );
    pair.advance_time(4 * SECOND);
    let events = pair.gateway.take_events();
    assert!(
        matches!(
            &events[..],
            [
                TunnelEvent::Reset {
                    reason: ResetReason::TunnelLost,
                    ..
                },
                TunnelEvent::Closed {
                    reason: CloseReason::ConnectionLost,
                    by_peer: false,
                    ..
                }
            ]
        ),
        "{events:?}"
    );
    assert_eq!(pair.gateway.tunnel.liveness(), Liveness::Dead);
    assert_eq!(pair.gateway.tunnel.poll_timeout(), None);
}

#[test]
fn any_frame_recovers_suspect_tunnel() {
    let mut pair = MachinePair::new();
    pair.agent.muted = true;
    pair.advance_time(5 * SECOND);
    assert_eq!(pair.gateway.take_events(), [TunnelEvent::Suspect]);
    pair.inject_to_gateway(&Frame::Ping { nonce: 1 });
    assert_eq!(pair.gateway.take_events(), [TunnelEvent::Recovered]);
    assert_eq!(pair.gateway.tunnel.liveness(), Liveness::Alive);
}

#[test]
fn one_way_loss_sends_close_to_peer() {
    let mut pair = MachinePair::new();
    pair.agent.muted = true;
    pair.advance_time(9 * SECOND);
    let closed = |event: &TunnelEvent| {
        matches!(
            event,
            TunnelEvent::Closed {
                reason: CloseReason::ConnectionLost,
                by_peer: true,
                ..
            }
        )
    };
    assert!(
        pair.agent.take_events().iter().any(closed),
        "the gateway's close frame reached the agent"
    );
}

#[test]
fn tunnel_closes_after_hello_timeout() {
    let mut pair = MachinePair::before_handshake(Config::default(), Config::default());
    pair.agent.muted = true;
    pair.advance_time(4900 * SECOND / 1000);
    assert!(!pair.gateway.tunnel.is_ended());
    pair.advance_time(SECOND / 5);
    let events = pair.gateway.take_events();
    assert!(
        matches!(
            &events[..],
            [TunnelEvent::Closed {
                reason: CloseReason::ConnectionLost,
                ..
            }]
        ),
        "{events:?}"
    );
}

#[test]
fn blocked_connection_queues_only_one_ping() {
    let mut pair = MachinePair::new();
    let mut now = pair.now;
    for _ in 0..20 {
        now += 2 * SECOND;
        pair.gateway
            .tunnel
            .handle_frame(
                Frame::Pong {
                    nonce: 0,
                    clock_us: None,
                },
                now,
            )
            .unwrap();
        pair.gateway.tunnel.handle_timeout(now);
    }
    assert!(matches!(
        &pair.gateway.next_batch(now)[..],
        [Frame::Ping { .. }]
    ));
}
