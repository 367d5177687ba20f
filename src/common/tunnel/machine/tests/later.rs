//! Forward compatibility with a peer that sends extra fields, new frame types and unknown reason codes.

use bytes::{BufMut, Bytes, BytesMut};

use super::pair::Pair;
use crate::{
    frame::{CloseReason, Frame, FrameType, HEADER_LEN, OpenRequest, OpenResult, PREFACE_MAX, ResetReason},
    machine::{Config, Event, Received},
};

/// An unknown extension field, followed by a stray byte.
const MORE: [u8; 7] = [0, 99, 0, 2, 1, 2, 7];
/// A result or reason code that this release does not know.
const CODE: u8 = 200;
const EXPLAINED: &str = "unknown code 200: ";

/// Rewrites a batch as a later version might send it.
fn say_more(batch: Vec<Bytes>) -> Vec<Bytes> {
    let (batch, mut out) = (batch.concat(), BytesMut::new());
    let mut rest = &batch[..];
    while !rest.is_empty() {
        let length = u32::from_be_bytes(rest[4..8].try_into().unwrap()) as usize;
        let (frame, after) = rest.split_at(HEADER_LEN + length);
        rest = after;
        let start = out.len();
        out.extend_from_slice(frame);
        let body = start + HEADER_LEN;
        match FrameType::from_code(frame[0]).unwrap() {
            FrameType::Data => continue,
            FrameType::OpenAck if out[body] != OpenResult::Ok.code() => out[body] = CODE,
            FrameType::Reset | FrameType::Close => out[body] = CODE,
            _ => {}
        }
        out.extend_from_slice(&MORE);
        out[start + 4..start + 8].copy_from_slice(&((length + MORE.len()) as u32).to_be_bytes());
        // A skippable frame of an unknown type.
        out.put_slice(&[0x80, 1, 2, 3, 0, 0, 0, 5]);
        out.put_slice(&[9; 8 + 5]);
    }
    if out.is_empty() { Vec::new() } else { vec![out.freeze()] }
}

#[test]
fn sessions_work_with_a_peer_of_the_next_version() {
    let mut pair = Pair::strangers(Config::default(), Config::default());
    pair.rewrite = say_more;
    pair.settle();
    assert!(pair.gateway.tunnel.is_ready() && pair.agent.tunnel.is_ready());
    pair.gateway.events();
    pair.agent.events();

    pair.open(1);
    for (id, result) in [(2, OpenResult::Busy), (3, OpenResult::Ok)] {
        pair.gateway.tunnel.open(id, OpenRequest::resource("db"), pair.now).unwrap();
        pair.settle();
        match result {
            OpenResult::Ok => pair.agent.tunnel.accept(id),
            no => pair.agent.tunnel.refuse(id, no, "why"),
        }
        pair.settle();
    }
    pair.agent.tunnel.reset(3, ResetReason::TargetReset, "why");
    pair.settle();
    let detail = format!("{EXPLAINED}why");
    let (result, reason) = (OpenResult::Other(CODE), ResetReason::Other(CODE));
    let events = pair.gateway.events();
    assert_eq!(events[0], Event::Opened { session: 2, result, detail: detail.clone() });
    assert_eq!(events[2], Event::Reset { session: 3, reason, detail, by_peer: true });

    // Meanwhile, session 1 transfers more than its window in each direction and completes.
    let now = pair.now;
    for _ in 0..8 {
        assert_eq!(pair.gateway.send(1, vec![1; 100_000]), 100_000);
        assert_eq!(pair.agent.send(1, vec![2; 100_000]), 100_000);
        pair.settle();
        assert_eq!(pair.agent.read(1, now), vec![1; 100_000]);
        assert_eq!(pair.gateway.read(1, now), vec![2; 100_000]);
        pair.settle();
    }
    for end in [&mut pair.gateway, &mut pair.agent] {
        end.tunnel.finish(1);
    }
    pair.settle();
    for end in [&mut pair.gateway, &mut pair.agent] {
        assert!(end.is_finished(1, now));
        end.tunnel.release(1, now);
    }
    pair.settle();
    for end in [&pair.gateway, &pair.agent] {
        assert_eq!((&end.fault, end.tunnel.sessions(), end.budget.held()), (&None, 0, 0));
    }

    pair.gateway.tunnel.close(CloseReason::Shutdown, "bye");
    pair.settle();
    let (reason, detail) = (CloseReason::Other(CODE), format!("{EXPLAINED}bye"));
    assert_eq!(pair.agent.events().last(), Some(&Event::Closed { reason, detail, by_peer: true }));
}

#[test]
fn a_preface_is_read_before_the_answer_and_counts_as_what_is_not_read() {
    let mut pair = Pair::new();
    let request = OpenRequest { preface: 7, ..OpenRequest::resource("db") };
    pair.gateway.tunnel.open(1, request, pair.now).unwrap();
    pair.gateway.send(1, &b"prefacecaller"[..]);
    pair.settle();
    assert!(matches!(&pair.agent.events()[..], [Event::Incoming { request, .. }] if request.preface == 7));
    assert_eq!((pair.agent.budget.held(), pair.gateway.budget.held()), (13, 13));
    assert_eq!(pair.agent.tunnel.recv(1, 7, pair.now), Received::Bytes("preface".into()));
    pair.settle();
    assert_eq!((pair.agent.budget.held(), pair.gateway.budget.held()), (6, 13));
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
    assert_eq!(pair.gateway.tunnel.preface(1), 9);
    let frames = pair.agent.batch(pair.now);
    assert!(matches!(&frames[..], [Frame::OpenAck { .. }, Frame::Credit { consumed: 7, .. }]), "{frames:?}");
}

#[test]
fn a_preface_that_the_agent_could_not_read_is_not_sent() {
    let small = || Config { window_initial: 5000, ..Config::default() };
    for (agent, preface, fits) in
        [(small(), 5000, true), (small(), 5001, false), (Config::default(), PREFACE_MAX + 1, false)]
    {
        let mut pair = Pair::with(Config::default(), agent);
        let request = OpenRequest { preface, ..OpenRequest::resource("db") };
        assert_eq!(pair.gateway.tunnel.open(1, request, pair.now).is_ok(), fits, "{preface}");
    }
}
