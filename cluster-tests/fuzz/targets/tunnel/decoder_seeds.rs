//! Seeds for the decoder targets: every frame type, boundary values, and every kind of malformed
//! input.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use strum::VariantArray;
use warren_core::limits::retirement::RetirementStage;
use warren_tunnel::{
    frame::{
        CloseReason, Frame, FrameType, Hello, MAX_CALLER_ADDRESS_LEN, MAX_CALLER_NAME_LEN,
        MAX_DATA_LEN, MAX_DETAIL_LEN, MAX_NAME_LEN, MAX_PREFACE_LEN, OpenRequest, OpenResult,
        ResetReason, ResumePoint, ResumeResult, SessionKind, encode,
    },
    websocket::{MAX_CONTROL_LEN, MAX_MESSAGE_LEN, Opcode, WebSocketSide, encode_header},
};

use super::Seed;

/// Returns the seeds of `tunnel_frames`. Their names and bytes are pinned in the upgrade baseline.
pub(crate) fn frames() -> Vec<Seed> {
    let one_of_each = one_of_each();
    assert_eq!(
        one_of_each
            .iter()
            .map(Frame::frame_type)
            .collect::<Vec<_>>(),
        FrameType::VARIANTS,
        "one of each kind, in order"
    );
    let mut seeds = Vec::new();
    for frame in &one_of_each {
        seeds.push((
            format!("one-{}", frame.name()),
            unsplit_input(&encode_frames([frame])),
        ));
    }
    let all = encode_frames(&one_of_each);
    for (name, lengths) in [
        ("whole", &[][..]),
        ("bytes", &[1]),
        ("sevens", &[7]),
        ("mixed", &[16, 0, 3, 8, 255]),
    ] {
        seeds.push((format!("all-{name}"), chunked_input(lengths, &all)));
    }
    for (name, frame) in boundary_frames() {
        seeds.push((
            format!("limit-{name}"),
            unsplit_input(&encode_frames([&frame])),
        ));
    }
    for (name, bytes) in malformed_frames() {
        seeds.push((format!("bad-{name}"), chunked_input(&[5], &bytes)));
    }
    for (name, bytes) in future_version_frames() {
        seeds.push((format!("later-{name}"), chunked_input(&[5], &bytes)));
    }
    seeds
}

/// Returns the seeds of `tunnel_websocket`. Their names and bytes are pinned in the upgrade
/// baseline.
pub(crate) fn websocket() -> Vec<Seed> {
    let mut seeds = Vec::new();
    for (name, side) in [
        ("client", WebSocketSide::Client),
        ("server", WebSocketSide::Server),
    ] {
        for len in [0, 1, 125, 126, 300] {
            let bytes = encode_message(opposite_side(side), Opcode::Binary, &vec![0xa5; len]);
            seeds.push((
                format!("{name}-binary-{len}"),
                websocket_input(side, &[3, 200], &bytes),
            ));
        }
        for opcode in [Opcode::Ping, Opcode::Pong, Opcode::Close] {
            let bytes = encode_message(opposite_side(side), opcode, &1001u16.to_be_bytes());
            seeds.push((
                format!("{name}-{opcode:?}").to_lowercase(),
                websocket_input(side, &[], &bytes),
            ));
        }
        let longest = encode_message(opposite_side(side), Opcode::Ping, &[b'p'; MAX_CONTROL_LEN]);
        seeds.push((
            format!("{name}-ping-longest"),
            websocket_input(side, &[60], &longest),
        ));
    }
    seeds.push((
        "server-masked".to_owned(),
        websocket_input(
            WebSocketSide::Server,
            &[3, 2],
            b"\x82\x85\x01\x80\xff\x07iaskm",
        ),
    ));
    for lengths in [&[][..], &[1], &[2, 5]] {
        seeds.push((
            format!("client-fragments-{}", lengths.len()),
            websocket_input(WebSocketSide::Client, lengths, &fragmented_message()),
        ));
    }
    for (name, bytes) in malformed_messages() {
        seeds.push((
            format!("bad-{name}"),
            websocket_input(WebSocketSide::Client, &[], &bytes),
        ));
    }
    seeds.push((
        "bad-not-masked".to_owned(),
        websocket_input(WebSocketSide::Server, &[], &[0x82, 0]),
    ));
    seeds
}

fn one_of_each() -> Vec<Frame> {
    let detail = || "wörter".to_owned();
    let request = OpenRequest {
        kind: SessionKind::Resource,
        name: "orders-db".to_owned(),
        deadline: Duration::from_secs(5),
        min_revision: 7,
        trace: *b"sixteen bytes ok",
        span: *b"its span",
        caller: "10.0.0.1:5432".to_owned(),
        caller_name: "ann".to_owned(),
        preface: 200,
        public_id: String::new(),
        offers_compression: false,
    };
    let point = ResumePoint {
        received: 10,
        consumed: 9,
        window: 4096,
        finished: true,
    };
    vec![
        Frame::Hello(Hello::new(0x0102_0304_0506_0708, 2, 1)),
        Frame::Open {
            session: 1,
            request,
        },
        Frame::OpenAck {
            session: 1,
            result: OpenResult::Busy,
            window: 0,
            detail: detail(),
            preface: 0,
        },
        Frame::Data {
            session: 1,
            offset: 0,
            bytes: Bytes::from_static(b"some bytes"),
        },
        Frame::Credit {
            session: 1,
            consumed: 10,
            window: 4096,
        },
        Frame::Fin {
            session: 1,
            offset: 10,
        },
        Frame::Reset {
            session: 1,
            reason: ResetReason::TargetReset,
            detail: detail(),
        },
        Frame::Ping { nonce: 1 },
        Frame::Pong {
            nonce: 1,
            clock_us: None,
        },
        Frame::Drain {
            deadline_ms: 30_000,
            detail: detail(),
        },
        Frame::Close {
            reason: CloseReason::Shutdown,
            detail: detail(),
        },
        Frame::Resume { session: 1, point },
        Frame::ResumeAck {
            session: 1,
            result: ResumeResult::Ok,
            point,
            preface: 100,
        },
        Frame::Abandon { connection_seq: 3 },
        Frame::ResumeDone { connection_seq: 3 },
        Frame::BulkDemand { connections: 3 },
        Frame::BulkAck { received: 10 },
        Frame::Retire {
            session: 1,
            stage: RetirementStage::Quiet,
            detail: detail(),
        },
        Frame::Handover,
    ]
}

fn boundary_frames() -> Vec<(&'static str, Frame)> {
    let request = |name: usize, caller: usize| OpenRequest {
        caller: "c".repeat(caller),
        caller_name: "n".repeat(caller * MAX_CALLER_NAME_LEN / MAX_CALLER_ADDRESS_LEN),
        preface: if caller > 0 { MAX_PREFACE_LEN } else { 0 },
        deadline: Duration::from_millis(u32::MAX.into()),
        ..OpenRequest::resource("n".repeat(name))
    };
    let reset = |detail: String| Frame::Reset {
        session: u64::MAX,
        reason: ResetReason::Unknown,
        detail,
    };
    let data = |offset, len| Frame::Data {
        session: u64::MAX,
        offset,
        bytes: vec![0x5a; len].into(),
    };
    vec![
        (
            "open-longest",
            Frame::Open {
                session: u64::MAX,
                request: request(MAX_NAME_LEN, MAX_CALLER_ADDRESS_LEN),
            },
        ),
        (
            "open-shortest",
            Frame::Open {
                session: 1,
                request: request(0, 0),
            },
        ),
        ("detail-longest", reset("d".repeat(MAX_DETAIL_LEN))),
        (
            "detail-cut-at-a-character",
            reset("ä".repeat(MAX_DETAIL_LEN)),
        ),
        ("detail-empty", reset(String::new())),
        ("data-one-byte", data(0, 1)),
        ("data-past-the-last-offset", data(u64::MAX - 1, 4)),
        (
            "credit-most",
            Frame::Credit {
                session: 1,
                consumed: u64::MAX,
                window: u32::MAX,
            },
        ),
        (
            "fin-last",
            Frame::Fin {
                session: 1,
                offset: u64::MAX,
            },
        ),
    ]
}

fn malformed_frames() -> Vec<(&'static str, Vec<u8>)> {
    let with_byte = |frame: &Frame, index: usize, value: u8| {
        let mut bytes = encode_frames([frame]);
        bytes[index] = value;
        bytes
    };
    let fin = Frame::Fin {
        session: 1,
        offset: 2,
    };
    let reset = Frame::Reset {
        session: 1,
        reason: ResetReason::Internal,
        detail: "abc".to_owned(),
    };
    let open = Frame::Open {
        session: 1,
        request: OpenRequest::resource("r"),
    };
    let data = Frame::Data {
        session: 1,
        offset: 0,
        bytes: Bytes::from_static(b"x"),
    };
    let mut over = encode_frames([&data]);
    over[4..8].copy_from_slice(&(MAX_DATA_LEN as u32 + 9).to_be_bytes());
    let mut half = encode_frames([&data]);
    half[4..8].copy_from_slice(&(MAX_DATA_LEN as u32 + 8).to_be_bytes());
    let mut after = encode_frames([&fin, &data]);
    after.extend([99; 16]);
    vec![
        ("type", with_byte(&fin, 0, 99)),
        ("flags", with_byte(&fin, 1, 1)),
        ("reserved", with_byte(&fin, 3, 1)),
        ("oversize", with_byte(&fin, 5, 1)),
        ("data-oversize", over),
        ("data-unfinished", half),
        ("session-missing", with_byte(&fin, 15, 0)),
        (
            "session-unexpected",
            with_byte(&Frame::Ping { nonce: 1 }, 15, 7),
        ),
        ("short", raw_frame(FrameType::Fin as u8, 1, &[0; 7])),
        ("data-empty", raw_frame(FrameType::Data as u8, 1, &[0; 8])),
        ("code", with_byte(&open, 16, 200)),
        ("utf8", with_byte(&reset, 19, 0xff)),
        ("text-short", with_byte(&reset, 18, 4)),
        ("text-long", with_byte(&reset, 17, 2)),
        (
            "caller-long",
            raw_frame(
                FrameType::Open as u8,
                1,
                &[&[0; 37][..], &[0, 65], &[b'a'; 65]].concat(),
            ),
        ),
        ("cut-in-header", encode_frames([&fin])[..9].to_vec()),
        ("after-good-ones", after),
    ]
}

/// Returns frames with unknown types, codes or extensions, as a future version may send them.
fn future_version_frames() -> Vec<(&'static str, Vec<u8>)> {
    let longer = |frame: &Frame, more: &[u8]| {
        let bytes = encode_frames([frame]);
        raw_frame(
            frame.frame_type() as u8,
            frame.session() as u8,
            &[&bytes[16..], more].concat(),
        )
    };
    let hello = Frame::Hello(Hello::new(1, 2, 3));
    let other = Frame::Reset {
        session: 1,
        reason: ResetReason::Other(200),
        detail: "abc".to_owned(),
    };
    let in_a_row = [
        raw_frame(200, 9, &[1; 50]),
        encode_frames([&hello]),
        raw_frame(255, 0, &[]),
    ]
    .concat();
    vec![
        ("hello-longer", longer(&hello, &[7; 20])),
        (
            "hello-of-other-versions",
            raw_frame(
                FrameType::Hello as u8,
                0,
                &[&[0, 2, 0, 3][..], &[0; 8], &[9; 3]].concat(),
            ),
        ),
        (
            "fin-longer",
            longer(
                &Frame::Fin {
                    session: 1,
                    offset: 2,
                },
                &[7],
            ),
        ),
        ("reset-other", encode_frames([&other])),
        (
            "open-longer",
            longer(&one_of_each()[1], &[0, 77, 0, 2, 1, 2, 0, 78, 0, 9, 1]),
        ),
        ("skipped", in_a_row),
    ]
}

/// Encodes a frame with an arbitrary type code and payload.
fn raw_frame(kind: u8, session: u8, body: &[u8]) -> Vec<u8> {
    let mut bytes = vec![
        kind,
        0,
        0,
        0,
        0,
        0,
        0,
        body.len() as u8,
        0,
        0,
        0,
        0,
        0,
        0,
        0,
        session,
    ];
    bytes.extend_from_slice(body);
    bytes
}

fn malformed_messages() -> Vec<(&'static str, Vec<u8>)> {
    vec![
        ("text", vec![0x81, 0]),
        ("opcode", vec![0x83, 0]),
        ("reserved", vec![0xc2, 0]),
        ("masked", vec![0x82, 0x80]),
        ("length-form-16", vec![0x82, 126, 0, 125]),
        (
            "length-form-64",
            vec![0x82, 127, 0, 0, 0, 0, 0, 0, 0xff, 0xff],
        ),
        ("length-most", [&[0x82, 127][..], &[0xff; 8]].concat()),
        (
            "message-too-long",
            [&[0x82, 127][..], &(MAX_MESSAGE_LEN + 1).to_be_bytes()].concat(),
        ),
        (
            "fragments-too-long",
            [&[0x02, 1, 0, 0x80, 127][..], &MAX_MESSAGE_LEN.to_be_bytes()].concat(),
        ),
        ("control-too-long", vec![0x89, 126, 0, 126]),
        ("control-fragment", vec![0x09, 0]),
        ("nothing-to-continue", vec![0x80, 0]),
        ("message-inside", vec![0x02, 0, 0x82, 0]),
        ("close-of-one-byte", vec![0x88, 1, 3]),
        ("cut-in-header", vec![0x82, 126, 1]),
    ]
}

/// A message in three fragments, with control frames between them.
fn fragmented_message() -> Vec<u8> {
    [
        vec![0x02, 3, 1, 2, 3],
        encode_message(WebSocketSide::Server, Opcode::Ping, b"hi"),
        vec![0x00, 1, 4],
        encode_message(WebSocketSide::Server, Opcode::Pong, b""),
        vec![0x80, 2, 5, 6],
        encode_message(WebSocketSide::Server, Opcode::Close, &1001u16.to_be_bytes()),
    ]
    .concat()
}

fn encode_frames<'a>(frames: impl IntoIterator<Item = &'a Frame>) -> Vec<u8> {
    let mut out = BytesMut::new();
    frames.into_iter().for_each(|frame| encode(frame, &mut out));
    out.to_vec()
}

fn encode_message(from: WebSocketSide, opcode: Opcode, body: &[u8]) -> Vec<u8> {
    let mut out = BytesMut::new();
    encode_header(from, opcode, body.len(), &mut out);
    out.extend_from_slice(body);
    out.to_vec()
}

fn opposite_side(side: WebSocketSide) -> WebSocketSide {
    match side {
        WebSocketSide::Client => WebSocketSide::Server,
        WebSocketSide::Server => WebSocketSide::Client,
    }
}

fn unsplit_input(stream: &[u8]) -> Vec<u8> {
    chunked_input(&[], stream)
}

fn chunked_input(lengths: &[u8], stream: &[u8]) -> Vec<u8> {
    [&[lengths.len() as u8][..], lengths, stream].concat()
}

fn websocket_input(side: WebSocketSide, lengths: &[u8], stream: &[u8]) -> Vec<u8> {
    [
        vec![u8::from(side == WebSocketSide::Client)],
        chunked_input(lengths, stream),
    ]
    .concat()
}
