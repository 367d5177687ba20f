//! Tests of the block codec.

use proptest::prelude::*;
use rand::{Rng, SeedableRng, rngs::StdRng};

use super::*;

/// Header fields that would compress well.
const SECRET: &str = "cookie: id=5f0c9e1d5f0c9e1d5f0c9e1d5f0c9e1d\r\n";
const ROW: &str = "2013,1,1,517,515,2,830,819,11,UA,1545,N14228\n";

/// Returns `len` bytes of CSV.
pub(crate) fn rows(len: usize) -> Vec<u8> {
    let row = |number: u64| format!("{number},{},{ROW}", number.wrapping_mul(number) % 9973);
    let rows = (0..).flat_map(|number| row(number).into_bytes());
    rows.take(len).collect()
}

fn noise(len: usize) -> Vec<u8> {
    let mut random = StdRng::seed_from_u64(1);
    std::iter::repeat_with(|| random.next_u32() as u8)
        .take(len)
        .collect()
}

/// Returns the codecs of a gateway and of an agent that has allowed compression.
fn started_pair() -> (BlockCodec, BlockCodec) {
    let mut gateway = BlockCodec::new(TunnelRole::Gateway);
    let mut agent = BlockCodec::new(TunnelRole::Agent);
    decode_all(&mut gateway, &agent.start()).unwrap();
    (gateway, agent)
}

fn decode_all(codec: &mut BlockCodec, wire: &[u8]) -> Result<Vec<u8>, BlockError> {
    let mut input = Bytes::copy_from_slice(wire);
    let mut data = Vec::new();
    while !input.is_empty() {
        data.extend(codec.decode(&mut input)?);
    }
    Ok(data)
}

/// Sends `data` in writes of `step` bytes. Returns the size on the wire, and the data that was
/// compressed.
fn transfer(
    from: &mut BlockCodec,
    to: &mut BlockCodec,
    data: &[u8],
    step: usize,
) -> (usize, Vec<u8>) {
    let mut wire_len = 0;
    let mut received = Vec::new();
    let mut compressed = Vec::new();
    for write in data.chunks(step) {
        let mut wire = from.encode(write, true);
        wire_len += wire.len();
        while !wire.is_empty() {
            let is_compressed = matches!(to.expected, Expected::Zstd(_));
            let part = to.decode(&mut wire).unwrap();
            if is_compressed {
                compressed.extend(part.iter());
            }
            received.extend(part);
        }
    }
    assert!(received == data);
    (wire_len, compressed)
}

fn count(data: &[u8], text: &str) -> usize {
    let is_match = |window: &&[u8]| *window == text.as_bytes();
    data.windows(text.len()).filter(is_match).count()
}

/// Asserts that most rows of `data` are compressed, and no secret, wherever the writes end.
fn assert_only_rows_are_compressed(requests: &[u8], responses: &[u8]) {
    for step in [2_500, 3_001, 8_191, MAX_BLOCK_LEN] {
        let (mut gateway, mut agent) = started_pair();
        let up = transfer(&mut gateway, &mut agent, requests, step).1;
        let down = transfer(&mut agent, &mut gateway, responses, step).1;
        for (data, compressed) in [(requests, up), (responses, down)] {
            assert_eq!(count(&compressed, "5f0c"), 0, "writes of {step} bytes");
            assert!(count(&compressed, ROW) * 4 >= count(data, ROW) * 3);
        }
    }
}

fn block(kind: u8, payload: &[u8]) -> Vec<u8> {
    [&encode_header(kind, payload.len()), payload].concat()
}

#[test]
fn http1_heads_and_trailers_are_never_compressed() {
    let fields = SECRET.repeat(100);
    let body = ROW.repeat(400);
    let len = body.len();
    let sized = format!("{fields}Content-Length: {len}\r\n\r\n");
    let chunked = format!(
        "{fields}transfer-encoding: chunked\r\n\r\n{}0\r\n{fields}\r\n",
        format!("{:x}\r\n{ROW}\r\n", ROW.len()).repeat(400)
    );
    let requests = [
        "CONNECT app:80 HTTP/1.1\r\n\r\n".to_owned(),
        format!("odd-method /?5f0c HTTP/1.1\r\n{sized}{body}"),
        format!("HEAD / HTTP/1.1\r\n{fields}\r\n"),
        format!("POST / HTTP/1.1\r\n{chunked}"),
        format!("GET / HTTP/1.1\r\n{fields}\r\n"),
        format!("GET / HTTP/1.1\r\n{fields}\r\n"),
    ];
    let responses = [
        "HTTP/1.1 200 Connected\r\n\r\n".to_owned(),
        format!("HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\n{sized}{body}"),
        format!("HTTP/1.1 200 OK\r\n{sized}"),
        format!("HTTP/1.1 200 OK\r\n{chunked}"),
        format!("HTTP/1.1 304 Not Modified\r\n{sized}"),
        format!("HTTP/1.0 200 OK\r\n{fields}\r\n{body}"),
    ];
    assert_only_rows_are_compressed(requests.concat().as_bytes(), responses.concat().as_bytes());
}

#[test]
fn only_data_frames_of_http2_are_compressed() {
    let frame = |kind: u8, stream: u8, payload: &str| {
        let [_, length @ ..] = (payload.len() as u32).to_be_bytes();
        [&length[..], &[kind, 0, 0, 0, 0, stream], payload.as_bytes()].concat()
    };
    let message = [
        frame(1, 1, &SECRET.repeat(100)),
        frame(9, 1, &SECRET.repeat(100)),
        frame(0, 1, &ROW.repeat(300)),
    ];
    let responses = [frame(4, 0, ""), message.concat().repeat(3)].concat();
    let requests = [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &responses].concat();
    assert_only_rows_are_compressed(&requests, &responses);
}

#[test]
fn login_at_the_start_of_another_protocol_is_not_compressed() {
    let stream = format!("*2\r\n{}{}", SECRET.repeat(80), ROW.repeat(400));
    assert_only_rows_are_compressed(stream.as_bytes(), stream.as_bytes());
}

#[test]
fn nothing_is_compressed_after_malformed_http() {
    for head in [
        "GET / HTTP/1.1\r\nno colon\r\n\r\n".to_owned(),
        format!("GET /a b{} HTTP/1.1\r\n\r\n", "c".repeat(2_000)),
        "POST / HTTP/1.1\r\ncontent-length: x\r\n\r\n".to_owned(),
        "POST / HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\nx\r\n".to_owned(),
        format!("GET / HTTP/1.1\r\n{}\r\n", SECRET.repeat(300)),
        format!("GET /{} HTTP/1.1\r\n\r\n", "a".repeat(200_000)),
    ] {
        let (mut gateway, mut agent) = started_pair();
        let stream = head + &SECRET.repeat(400);
        let (_, compressed) = transfer(&mut gateway, &mut agent, stream.as_bytes(), 8_192);
        assert_eq!(compressed, b"");
    }
}

#[test]
fn limit_on_a_head_does_not_depend_on_where_writes_end() {
    for (head_len, is_compressed) in [(16 * 1024, true), (16 * 1024 + 1, false)] {
        let mut request = b"POST / HTTP/1.1\r\ncontent-length: 20000\r\nx: ".to_vec();
        request.resize(head_len - 4, b'a');
        request.extend(b"\r\n\r\n");
        request.extend(rows(20_000));
        for step in [2_500, 8_191, 16_000, MAX_BLOCK_LEN] {
            let (mut gateway, mut agent) = started_pair();
            let (_, compressed) = transfer(&mut gateway, &mut agent, &request, step);
            assert_eq!(!compressed.is_empty(), is_compressed, "{head_len}, {step}");
        }
    }
}

#[test]
fn nothing_is_compressed_or_decompressed_until_the_agent_starts() {
    let mut gateway = BlockCodec::new(TunnelRole::Gateway);
    let mut agent = BlockCodec::new(TunnelRole::Agent);
    let data = rows(100_000);
    assert_eq!(transfer(&mut gateway, &mut agent, &data, 30_000).1, b"");
    assert_eq!(transfer(&mut agent, &mut gateway, &data, 30_000).1, b"");
    for kind in [ZSTD, START] {
        let mut agent = BlockCodec::new(TunnelRole::Agent);
        let result = decode_all(&mut agent, &[kind, 0, 0]);
        assert_eq!(result, Err(BlockError::Type(kind)));
    }
}

#[test]
fn blocks_do_not_depend_on_earlier_data() {
    let encode_last = |earlier: &[u8]| {
        let (_, mut agent) = started_pair();
        agent.encode(&[b'#'; 8_192], true);
        agent.encode(earlier, true);
        agent.encode(&rows(20_000), true)
    };
    assert_eq!(encode_last(&rows(20_000)), encode_last(&[0; 20_000]));
}

#[test]
fn incompressible_data_is_skipped_for_a_while() {
    let (mut gateway, mut agent) = started_pair();
    let data = noise(3 << 20);
    let (wire_len, _) = transfer(&mut agent, &mut gateway, &data, MAX_BLOCK_LEN);
    assert!(wire_len < data.len() + 200);
    assert_eq!(agent.skip_schedule.period, MAX_BACKOFF_LEN);
    let (_, compressed) = transfer(&mut agent, &mut gateway, &rows(2 << 20), MAX_BLOCK_LEN);
    assert!(compressed.len() >= 1 << 20);
}

#[test]
fn malformed_blocks_are_errors() {
    let compress = |data: &[u8]| new_compressor().compress(data).unwrap();
    let decode = |wire: &[u8]| {
        let (mut gateway, _) = started_pair();
        decode_all(&mut gateway, wire).and_then(|_| gateway.check_end())
    };
    let valid = compress(&rows(MAX_BLOCK_LEN));
    assert_eq!(decode(&block(ZSTD, &valid)), Ok(()));
    let oversized = block(ZSTD, &compress(&vec![0; 50 << 20]));
    assert_eq!(decode(&oversized), Err(BlockError::Size(50 << 20)));
    let mut compressor = new_compressor();
    compressor.include_contentsize(false).unwrap();
    let without_size = block(ZSTD, &compressor.compress(&[0; 100_000]).unwrap());
    assert_eq!(decode(&without_size), Err(BlockError::FrameHeader));
    assert_eq!(decode(&[START, 0, 0]), Err(BlockError::Type(START)));
    assert_eq!(decode(&[STORED, 0, 1, 7]), Err(BlockError::Truncated));
    assert_eq!(decode(&[STORED]), Err(BlockError::Truncated));
    let mut flipped = valid.clone();
    flipped[valid.len() / 2] ^= 1;
    for payload in [flipped, valid.repeat(2), valid[..valid.len() - 1].to_vec()] {
        let result = decode(&block(ZSTD, &payload));
        assert!(matches!(result, Err(BlockError::Corrupt(_))), "{result:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn data_survives_any_split(len in 1..200_000_usize, write in 1..=MAX_BLOCK_LEN, read in 1..5_000_usize) {
        let (mut gateway, mut agent) = started_pair();
        let data = [rows(len), noise(len / 4)].concat();
        let wire: Vec<u8> = data.chunks(write).flat_map(|part| agent.encode(part, true)).collect();
        let received: Vec<u8> = wire.chunks(read).flat_map(|part| decode_all(&mut gateway, part).unwrap()).collect();
        prop_assert!(received == data);
        prop_assert_eq!(gateway.check_end(), Ok(()));
    }
}
