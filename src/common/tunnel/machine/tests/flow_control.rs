//! Tests of flow control, scheduling fairness and memory limits.

use std::time::Duration;

use super::pair::{MachinePair, bytes_by_session};
use crate::{
    frame::{Frame, OpenRequest, OpenResult},
    machine::{Config, InFlightLimit, TunnelEvent},
};

const MS: Duration = Duration::from_millis(1);

fn pair_on_fast_path() -> MachinePair {
    let mut pair = MachinePair::new();
    pair.gateway.tunnel.in_flight = InFlightLimit::for_fast_path();
    pair
}

#[test]
fn sender_never_exceeds_window() {
    let config = Config {
        initial_window: 10_000,
        max_send_queue: 50_000,
        ..Config::default()
    };
    let mut pair = MachinePair::with_configs(Config::default(), config);
    pair.open(1);
    let mut sent = pair.gateway.send(1, vec![1; 50_000]);
    pair.run_until_idle();
    assert_eq!(
        pair.agent.budget.held_bytes(),
        10_000,
        "the window and not a byte more"
    );
    let mut read = pair.agent.read(1, pair.now).len();
    while read < 200_000 {
        sent += pair.gateway.send(1, vec![1; 200_000 - sent]);
        pair.run_until_idle();
        assert!(pair.agent.budget.held_bytes() <= 10_000);
        read += pair.agent.read(1, pair.now).len();
        pair.run_until_idle();
    }
    assert!(pair.agent.violation.is_none());
}

#[test]
fn slow_reader_does_not_block_other_sessions() {
    let mut pair = MachinePair::new();
    pair.open(1);
    pair.open(2);
    let mut moved = 0;
    for _ in 0..200 {
        pair.agent.send(1, vec![1; 128 << 10]);
        pair.agent.send(2, vec![2; 128 << 10]);
        pair.run_until_idle();
        moved += pair.gateway.read(2, pair.now).len();
    }
    assert!(moved > 20 << 20, "{moved}");
    assert!(
        pair.gateway.budget.held_bytes() <= 252 << 10,
        "the stalled session holds its window at most"
    );
}

#[test]
fn blocked_writer_is_woken_when_queue_drains() {
    let mut pair = MachinePair::new();
    pair.open(1);
    let mut total = 0;
    loop {
        let count = pair.gateway.send(1, vec![0; 100_000]);
        total += count;
        if count == 0 {
            break;
        }
        pair.run_until_idle();
    }
    assert_eq!(total, (252 << 10) + (252 << 10), "window and queue");
    assert_eq!(pair.gateway.take_events(), []);
    pair.agent.read(1, pair.now);
    pair.run_until_idle();
    assert_eq!(
        pair.gateway.take_events(),
        [TunnelEvent::Writable { session: 1 }]
    );
    assert!(pair.gateway.send(1, vec![0; 100_000]) > 0);
}

#[test]
fn writer_is_woken_when_backlog_is_sent() {
    let watch_backlog =
        |pair: &mut MachinePair| pair.gateway.tunnel.session_mut(1).unwrap().watch_backlog();
    let mut pair = MachinePair::new();
    pair.open(1);
    assert!(!watch_backlog(&mut pair));
    pair.gateway.send(1, vec![0; 252 << 10]);
    pair.run_until_idle();
    pair.gateway.send(1, vec![0; 1000]);
    assert!(watch_backlog(&mut pair), "the window is used up");
    pair.run_until_idle();
    assert_eq!(pair.gateway.take_events(), []);
    pair.agent.read(1, pair.now);
    pair.run_until_idle();
    assert_eq!(
        pair.gateway.take_events(),
        [TunnelEvent::Writable { session: 1 }]
    );
    assert!(!watch_backlog(&mut pair));
}

#[test]
fn small_write_is_sent_before_bulk_data() {
    let mut pair = pair_on_fast_path();
    (1..=5).for_each(|id| pair.open(id));
    (1..=4).for_each(|id| assert!(pair.gateway.send(id, vec![0; 128 << 10]) > 0));
    pair.gateway.next_batch(pair.now);
    pair.gateway.send(5, &b"k"[..]);
    let frames = pair.gateway.next_batch(pair.now);
    assert!(
        matches!(&frames[0], Frame::Data { session: 5, .. }),
        "{:?}",
        bytes_by_session(&frames)
    );
}

#[test]
fn control_frames_are_sent_before_data() {
    let mut pair = MachinePair::new();
    pair.open(1);
    pair.gateway.send(1, vec![0; 128 << 10]);
    pair.gateway
        .tunnel
        .open(2, OpenRequest::resource("db"), pair.now)
        .unwrap();
    pair.inject_to_gateway(&Frame::Ping { nonce: 9 });
    let frames = pair.gateway.next_batch(pair.now);
    assert!(
        matches!(
            &frames[..3],
            [
                Frame::Pong { nonce: 9, .. },
                Frame::Open { session: 2, .. },
                Frame::Data { .. }
            ]
        ),
        "{frames:?}"
    );
}

#[test]
fn bulk_sessions_share_each_batch_evenly() {
    let mut pair = pair_on_fast_path();
    (1..=4).for_each(|id| pair.open(id));
    (1..=4).for_each(|id| assert_eq!(pair.gateway.send(id, vec![0; 128 << 10]), 128 << 10));
    let frames = pair.gateway.next_batch(pair.now);
    let shares = bytes_by_session(&frames);
    assert_eq!(shares.into_values().collect::<Vec<_>>(), [32 << 10; 4]);
    assert_eq!(frames.len(), 4, "each share is one frame");
}

#[test]
fn batch_payload_respects_size_limit() {
    let mut pair = pair_on_fast_path();
    pair.open(1);
    pair.gateway.send(1, vec![0; 200_000]);
    let length = pair
        .gateway
        .tunnel
        .poll_transmit(pair.now, 100_000, &mut Vec::new());
    assert!(
        (100_000..100_100).contains(&length),
        "{length} bytes with the headers"
    );
}

#[test]
fn lone_session_sends_at_most_two_frames_per_batch() {
    let mut pair = pair_on_fast_path();
    pair.open(1);
    pair.gateway.send(1, vec![0; 128 << 10]);
    let frames = pair.gateway.next_batch(pair.now);
    assert_eq!(frames.len(), 2);
    assert_eq!(bytes_by_session(&frames)[&1], 128 << 10);
}

#[test]
fn many_sparse_sessions_do_not_starve_the_bulk() {
    let mut pair = pair_on_fast_path();
    (1..=201).for_each(|id| pair.open(id));
    pair.gateway.send(201, vec![0; 128 << 10]);
    (1..=200).for_each(|id| assert_eq!(pair.gateway.send(id, vec![0; 2000]), 2000));
    let shares = bytes_by_session(&pair.gateway.next_batch(pair.now));
    assert!(shares[&201] >= 32 << 10, "{shares:?}");
}

#[test]
fn data_frames_respect_peer_max_frame() {
    let config = Config {
        max_frame: 4096,
        ..Config::default()
    };
    let mut pair = MachinePair::with_configs(Config::default(), config);
    pair.open(1);
    pair.gateway.send(1, vec![0; 20_000]);
    for frame in pair.gateway.next_batch(pair.now) {
        assert!(matches!(frame, Frame::Data { bytes, .. } if bytes.len() <= 4096));
    }
}

#[test]
fn delayed_credit_frees_retained_bytes() {
    let mut pair = MachinePair::new();
    pair.open(1);
    pair.gateway.send(1, vec![0; 1000]);
    pair.run_until_idle();
    pair.agent.read(1, pair.now);
    pair.run_until_idle();
    assert_eq!(
        pair.gateway.budget.held_bytes(),
        1000,
        "a quarter of the window was not read"
    );
    pair.advance_time(110 * MS);
    assert_eq!(
        (
            pair.gateway.budget.held_bytes(),
            pair.agent.budget.held_bytes()
        ),
        (0, 0)
    );
}

#[test]
fn window_grows_to_cap_at_high_rtt() {
    let config = || Config {
        max_window: 4 << 20,
        ..Config::default()
    };
    let mut pair = MachinePair::with_configs(config(), config());
    pair.latency = 25 * MS;
    // The first ping had no latency. Wait until that RTT sample has expired.
    pair.advance_time(70_000 * MS);
    assert!(pair.gateway.tunnel.rtt().unwrap() > 45 * MS);
    pair.gateway
        .tunnel
        .open(1, OpenRequest::resource("db"), pair.now)
        .unwrap();
    pair.advance_time(30 * MS);
    pair.agent.tunnel.accept(1);
    let mut largest = 0;
    for _ in 0..400 {
        while pair.agent.send(1, vec![0; 128 << 10]) > 0 {
            pair.run_until_idle();
        }
        pair.advance_time(5 * MS);
        largest = largest.max(pair.gateway.read(1, pair.now).len());
    }
    let grown = pair.gateway.budget.window_growth();
    assert_eq!(grown, (4 << 20) - (252 << 10), "up to the cap");
}

#[test]
fn budget_bounds_memory_when_peer_offers_huge_window() {
    let greedy = Config {
        initial_window: u32::MAX,
        budget: 1 << 40,
        ..Config::default()
    };
    let mut pair = MachinePair::with_configs(
        Config {
            budget: 300_000,
            ..Config::default()
        },
        greedy,
    );
    pair.open(1);
    let mut sent = 0;
    for _ in 0..200 {
        sent += pair.gateway.send(1, vec![0; 64 << 10]);
        pair.run_until_idle();
    }
    assert!((300_000..600_000).contains(&sent), "{sent}");
    // Once the agent reads the data, the sender can continue.
    pair.agent.read(1, pair.now);
    pair.advance_time(1_000 * MS);
    assert!(pair.gateway.send(1, vec![0; 64 << 10]) > 0);
}

#[test]
fn exhausted_budget_rejects_opens_until_freed() {
    let config = Config {
        budget: 300_000,
        ..Config::default()
    };
    let mut pair = MachinePair::with_configs(Config::default(), config);
    pair.open(1);
    pair.open(2);
    for id in [1, 2] {
        pair.gateway.send(id, vec![0; 126 << 10]);
        pair.run_until_idle();
        pair.gateway.send(id, vec![0; 126 << 10]);
        pair.run_until_idle();
    }
    pair.gateway
        .tunnel
        .open(3, OpenRequest::resource("db"), pair.now)
        .unwrap();
    pair.run_until_idle();
    let events = pair.gateway.take_events();
    assert!(
        matches!(
            events.last(),
            Some(TunnelEvent::Opened {
                result: OpenResult::Busy,
                ..
            })
        ),
        "{events:?}"
    );
    pair.agent.read(1, pair.now);
    pair.gateway
        .tunnel
        .open(4, OpenRequest::resource("db"), pair.now)
        .unwrap();
    pair.run_until_idle();
    assert!(matches!(
        pair.agent.take_events().last(),
        Some(TunnelEvent::Incoming { session: 4, .. })
    ));
}
