//! Forward compatibility with a peer that sends extra fields, new frame types and unknown reason
//! codes.

use bytes::{BufMut, Bytes, BytesMut};

use super::pair::MachinePair;
use crate::{
    frame::{
        CloseReason, Frame, FrameType, HEADER_LEN, MAX_PREFACE_LEN, OpenRequest, OpenResult,
        ResetReason,
    },
    machine::{Config, RecvOutcome, TunnelEvent},
};

/// An unknown extension field, followed by a stray byte.
const FUTURE_FIELDS: [u8; 7] = [0, 99, 0, 2, 1, 2, 7];
/// A result or reason code that this release does not know.
const FUTURE_CODE: u8 = 200;
const UNKNOWN_CODE_PREFIX: &str = "unknown code 200: ";

/// Rewrites a batch as a later version might send it.
fn rewrite_as_next_version(batch: Vec<Bytes>) -> Vec<Bytes> {
    let batch = batch.concat();
    let mut out = BytesMut::new();
    let mut rest = &batch[..];
    while !rest.is_empty() {
        let length = u32::from_be_bytes(rest[4..8].try_into().unwrap()) as usize;
        let (frame, after) = rest.split_at(HEADER_LEN + length);
        rest = after;
        let start = out.len();
        out.extend_from_slice(frame);
        let body = start + HEADER_LEN;
        match FrameType::from_repr(frame[0]).unwrap() {
            FrameType::Data => continue,
            FrameType::OpenAck if out[body] != OpenResult::Ok.code() => out[body] = FUTURE_CODE,
            FrameType::Reset | FrameType::Close => out[body] = FUTURE_CODE,
            _ => {}
        }
        out.extend_from_slice(&FUTURE_FIELDS);
        out[start + 4..start + 8]
            .copy_from_slice(&((length + FUTURE_FIELDS.len()) as u32).to_be_bytes());
        // A skippable frame of an unknown type.
        out.put_slice(&[0x80, 1, 2, 3, 0, 0, 0, 5]);
        out.put_slice(&[9; 8 + 5]);
    }
    if out.is_empty() {
        Vec::new()
    } else {
        vec![out.freeze()]
    }
}

#[test]
fn sessions_work_with_a_peer_of_the_next_version() {
    let mut pair = MachinePair::before_handshake(Config::default(), Config::default());
    pair.rewrite = rewrite_as_next_version;
    pair.run_until_idle();
    assert!(pair.gateway.tunnel.is_ready() && pair.agent.tunnel.is_ready());
    pair.gateway.take_events();
    pair.agent.take_events();

    pair.open(1);
    for (id, result) in [(2, OpenResult::Busy), (3, OpenResult::Ok)] {
        pair.gateway
            .tunnel
            .open(id, OpenRequest::resource("db"), pair.now)
            .unwrap();
        pair.run_until_idle();
        match result {
            OpenResult::Ok => pair.agent.tunnel.accept(id),
            rejection => pair.agent.tunnel.reject(id, rejection, "why"),
        }
        pair.run_until_idle();
    }
    pair.agent.tunnel.reset(3, ResetReason::TargetReset, "why");
    pair.run_until_idle();
    let detail = format!("{UNKNOWN_CODE_PREFIX}why");
    let result = OpenResult::Other(FUTURE_CODE);
    let reason = ResetReason::Other(FUTURE_CODE);
    let events = pair.gateway.take_events();
    assert_eq!(
        events[0],
        TunnelEvent::Opened {
            session: 2,
            result,
            detail: detail.clone()
        }
    );
    assert_eq!(
        events[2],
        TunnelEvent::Reset {
            session: 3,
            reason,
            detail,
            by_peer: true
        }
    );

    // Meanwhile, session 1 transfers more than its window in each direction and completes.
    let now = pair.now;
    for _ in 0..8 {
        assert_eq!(pair.gateway.send(1, vec![1; 100_000]), 100_000);
        assert_eq!(pair.agent.send(1, vec![2; 100_000]), 100_000);
        pair.run_until_idle();
        assert_eq!(pair.agent.read(1, now), vec![1; 100_000]);
        assert_eq!(pair.gateway.read(1, now), vec![2; 100_000]);
        pair.run_until_idle();
    }
    for end in [&mut pair.gateway, &mut pair.agent] {
        end.tunnel.finish(1);
    }
    pair.run_until_idle();
    for end in [&mut pair.gateway, &mut pair.agent] {
        assert!(end.is_finished(1, now));
        end.tunnel.release(1, now);
    }
    pair.run_until_idle();
    for end in [&pair.gateway, &pair.agent] {
        assert_eq!(
            (
                &end.violation,
                end.tunnel.session_count(),
                end.budget.held_bytes()
            ),
            (&None, 0, 0)
        );
    }

    pair.gateway.tunnel.close(CloseReason::Shutdown, "bye");
    pair.run_until_idle();
    let reason = CloseReason::Other(FUTURE_CODE);
    let detail = format!("{UNKNOWN_CODE_PREFIX}bye");
    assert_eq!(
        pair.agent.take_events().last(),
        Some(&TunnelEvent::Closed {
            reason,
            detail,
            by_peer: true
        })
    );
}

#[test]
fn preface_read_before_accept_is_credited_after_ack() {
    let mut pair = MachinePair::new();
    let request = OpenRequest {
        preface: 7,
        ..OpenRequest::resource("db")
    };
    pair.gateway.tunnel.open(1, request, pair.now).unwrap();
    pair.gateway.send(1, &b"prefacecaller"[..]);
    pair.run_until_idle();
    assert!(
        matches!(&pair.agent.take_events()[..], [TunnelEvent::Incoming { request, .. }] if request.preface == 7)
    );
    assert_eq!(
        (
            pair.agent.budget.held_bytes(),
            pair.gateway.budget.held_bytes()
        ),
        (13, 13)
    );
    assert_eq!(
        pair.agent.tunnel.recv(1, 7, pair.now),
        RecvOutcome::Bytes("preface".into())
    );
    pair.run_until_idle();
    assert_eq!(
        (
            pair.agent.budget.held_bytes(),
            pair.gateway.budget.held_bytes()
        ),
        (6, 13)
    );
    // A later version's agent may send a preface to the gateway too.
    let ack = Frame::OpenAck {
        session: 1,
        result: OpenResult::Ok,
        window: 4096,
        detail: String::new(),
        preface: 9,
    };
    pair.agent.tunnel.accept(1);
    pair.inject_to_gateway(&ack);
    let frames = pair.agent.next_batch(pair.now);
    assert!(
        matches!(
            &frames[..],
            [Frame::OpenAck { .. }, Frame::Credit { consumed: 7, .. }]
        ),
        "{frames:?}"
    );
}

#[test]
fn preface_larger_than_window_is_rejected() {
    let small = || Config {
        initial_window: 5000,
        ..Config::default()
    };
    for (agent, preface, fits) in [
        (small(), 5000, true),
        (small(), 5001, false),
        (Config::default(), MAX_PREFACE_LEN + 1, false),
    ] {
        let mut pair = MachinePair::with_configs(Config::default(), agent);
        let request = OpenRequest {
            preface,
            ..OpenRequest::resource("db")
        };
        assert_eq!(
            pair.gateway.tunnel.open(1, request, pair.now).is_ok(),
            fits,
            "{preface}"
        );
    }
}
