//! The `tunnel_compression` target: feeds arbitrary bytes to the block decoder and to the encoder.

use bytes::Bytes;
use warren_tunnel::{
    TunnelRole,
    compression::{BlockCodec, BlockError, MAX_BLOCK_LEN},
};

use super::chunks::split_into_chunks;

/// Checks that decoding does not depend on how the stream is split, that no block expands beyond
/// its limit, and that the same bytes survive a round trip as a session's data.
pub(super) fn check(input: &[u8]) {
    let (stream, chunks) = split_into_chunks(input);
    let decode_anew = |chunks: &[&[u8]]| {
        let mut gateway = BlockCodec::new(TunnelRole::Gateway);
        let mut data = Vec::new();
        let result = chunks
            .iter()
            .try_for_each(|chunk| decode(&mut gateway, chunk, &mut data));
        (data, result.and_then(|()| gateway.check_end()))
    };
    assert!(decode_anew(&[stream]) == decode_anew(&chunks));

    let mut gateway = BlockCodec::new(TunnelRole::Gateway);
    let mut data = Vec::new();
    decode(&mut gateway, &encode(&chunks), &mut data).expect("the blocks are valid");
    assert!(data == stream);
}

/// Returns streams of several protocols, both as they are and as blocks.
pub(super) fn seeds() -> Vec<Vec<u8>> {
    let rows = "1,two,3.0\n".repeat(150);
    let streams = [
        format!("HTTP/1.1 200 OK\r\ncontent-length: 1500\r\n\r\n{rows}HTTP/1.1 204 \r\n\r\n"),
        format!(
            "PUT / HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\n5dc\r\n{rows}\r\n0\r\na: b\r\n\r\n"
        ),
        format!("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\x05\x7f\0\0\0\0\0\x01{rows}"),
        rows.repeat(5),
    ];
    let mut seeds = Vec::new();
    for stream in &streams {
        seeds.push([&[0], stream.as_bytes()].concat());
        seeds.push([&[1, 7][..], &encode(&[stream.as_bytes()])].concat());
    }
    seeds
}

fn encode(chunks: &[&[u8]]) -> Vec<u8> {
    let mut agent = BlockCodec::new(TunnelRole::Agent);
    let mut wire = agent.start().to_vec();
    for write in chunks.iter().flat_map(|chunk| chunk.chunks(MAX_BLOCK_LEN)) {
        wire.extend_from_slice(&agent.encode(write, true));
    }
    wire
}

fn decode(codec: &mut BlockCodec, wire: &[u8], out: &mut Vec<u8>) -> Result<(), BlockError> {
    let mut input = Bytes::copy_from_slice(wire);
    while !input.is_empty() {
        let data = codec.decode(&mut input)?;
        assert!(data.len() <= MAX_BLOCK_LEN);
        out.extend_from_slice(&data);
    }
    Ok(())
}
