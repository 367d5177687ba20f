//! Benchmarks the overhead of WebSocket framing.

use bytes::{BufMut, BytesMut};
use divan::{Bencher, black_box, counter::BytesCount};
use warren_tunnel::websocket::{
    Opcode, WebSocketDecoder, WebSocketItem, WebSocketSide, encode_header,
};

const PAYLOAD_LEN: usize = 64 * 1024;

/// A 64 KiB client message with this masking key.
fn masked_message(key: u32) -> BytesMut {
    let mut wire = BytesMut::new();
    encode_header(
        WebSocketSide::Client,
        Opcode::Binary,
        PAYLOAD_LEN,
        &mut wire,
    );
    wire.truncate(wire.len() - 4);
    wire.put_u32(key);
    wire.put_bytes(7, PAYLOAD_LEN);
    wire
}

#[divan::bench]
fn encode_one_header(bencher: Bencher<'_, '_>) {
    let mut out = BytesMut::with_capacity(64);
    bencher.counter(1usize).bench_local(|| {
        out.clear();
        encode_header(
            WebSocketSide::Client,
            Opcode::Binary,
            black_box(PAYLOAD_LEN),
            &mut out,
        );
    });
}

/// Warren's masking key is zero. Any other key requires unmasking every byte.
#[divan::bench(args = ["zero", "other"])]
fn decode_64_kib(bencher: Bencher<'_, '_>, key: &str) {
    let wire = masked_message(if key == "zero" { 0 } else { 0x8001_ff07 });
    let mut decoder = WebSocketDecoder::new(WebSocketSide::Server);
    bencher
        .counter(BytesCount::new(PAYLOAD_LEN))
        .with_inputs(|| wire.clone())
        .bench_local_values(|wire| {
            decoder.push(wire);
            let mut bytes = 0;
            while let Ok(Some(WebSocketItem::Payload(payload))) = decoder.next_item() {
                bytes += payload.len();
            }
            assert_eq!(bytes, PAYLOAD_LEN);
        });
}
