//! Benchmarks frame encoding and decoding.

use bytes::{Bytes, BytesMut};
use divan::{Bencher, black_box, counter::BytesCount};
use warren_tunnel::frame::{
    Frame, FrameDecoder, Hello, OpenRequest, OpenResult, ResetReason, encode, encode_data_header,
};

/// Frames per decoded chunk, enough to amortize the cost of the chunk itself.
const FRAMES_PER_CHUNK: usize = 100;
const PAYLOAD_LEN: usize = 64 * 1024;
/// The plaintext size of one TLS record.
const CHUNK_LEN: usize = 16 * 1024;
const KINDS: [&str; 7] = [
    "hello", "open", "open_ack", "data_64", "credit", "fin", "reset",
];

fn frame(kind: &str) -> Frame {
    let session = 7;
    match kind {
        "hello" => Frame::Hello(Hello::new(1, 1, 0)),
        "open" => Frame::Open {
            session,
            request: OpenRequest::resource("orders-db"),
        },
        "open_ack" => Frame::OpenAck {
            session,
            result: OpenResult::Ok,
            window: 1 << 18,
            detail: String::new(),
            preface: 0,
        },
        "data_64" => Frame::Data {
            session,
            offset: 0,
            bytes: Bytes::from_static(&[7; 64]),
        },
        "credit" => Frame::Credit {
            session,
            consumed: 1 << 20,
            window: 1 << 18,
        },
        "fin" => Frame::Fin {
            session,
            offset: 1 << 20,
        },
        _ => Frame::Reset {
            session,
            reason: ResetReason::TargetReset,
            detail: "reset by peer".to_owned(),
        },
    }
}

fn encode_many(kind: &str) -> Bytes {
    let mut wire = BytesMut::new();
    (0..FRAMES_PER_CHUNK).for_each(|_| encode(&frame(kind), &mut wire));
    wire.freeze()
}

fn count_decoded(decoder: &mut FrameDecoder, chunk: Bytes) -> usize {
    decoder.push(chunk);
    let mut frames = 0;
    while let Ok(Some(frame)) = decoder.next_frame() {
        black_box(frame);
        frames += 1;
    }
    frames
}

#[divan::bench(args = KINDS)]
fn encode_one(bencher: Bencher<'_, '_>, kind: &str) {
    let frame = frame(kind);
    let mut out = BytesMut::with_capacity(1024);
    bencher.counter(1usize).bench_local(|| {
        out.clear();
        encode(black_box(&frame), &mut out);
    });
}

#[divan::bench(args = KINDS)]
fn decode_100(bencher: Bencher<'_, '_>, kind: &str) {
    let wire = encode_many(kind);
    let mut decoder = FrameDecoder::new();
    bencher
        .counter(FRAMES_PER_CHUNK)
        .bench_local(|| assert_eq!(count_decoded(&mut decoder, wire.clone()), FRAMES_PER_CHUNK));
}

/// Encodes as the state machine does: a header, followed by the payload without a copy.
#[divan::bench]
fn encode_64_kib_of_data(bencher: Bencher<'_, '_>) {
    let payload = Bytes::from(vec![7; PAYLOAD_LEN]);
    let mut out = BytesMut::with_capacity(1024);
    bencher
        .counter(BytesCount::new(PAYLOAD_LEN))
        .bench_local(|| {
            out.clear();
            encode_data_header(7, 1 << 20, payload.len(), &mut out);
            (black_box(out.len()), payload.clone())
        });
}

#[divan::bench]
fn decode_64_kib_of_data(bencher: Bencher<'_, '_>) {
    let mut wire = BytesMut::new();
    encode(
        &Frame::Data {
            session: 7,
            offset: 0,
            bytes: Bytes::from(vec![7; PAYLOAD_LEN]),
        },
        &mut wire,
    );
    let wire = wire.freeze();
    let mut decoder = FrameDecoder::new();
    bencher
        .counter(BytesCount::new(PAYLOAD_LEN))
        .bench_local(|| {
            let mut rest = wire.clone();
            while !rest.is_empty() {
                let chunk = rest.split_to(rest.len().min(CHUNK_LEN));
                count_decoded(&mut decoder, chunk);
            }
        });
}
