//! The `tunnel_websocket` target: feeds arbitrary bytes to the WebSocket decoder (RFC 6455, section
//! 5).

use bytes::{BufMut, BytesMut};
use warren_tunnel::websocket::{
    Opcode, WebSocketDecoder, WebSocketError, WebSocketItem, WebSocketSide, encode_header,
};

use super::chunks::split_into_chunks;

/// Maximum message size when re-encoding, in bytes.
const MAX_MESSAGE_BYTES: usize = 1000;

/// Checks that decoding does not depend on how the stream is split, that errors are permanent, and
/// that decoded items survive a round trip with any masking key.
///
/// ```text
/// [1: decode as the client] [chunk lengths, then the stream]
/// ```
pub(crate) fn check(input: &[u8]) {
    let Some((side, rest)) = input.split_first() else {
        return;
    };
    let side = if side & 1 == 1 {
        WebSocketSide::Client
    } else {
        WebSocketSide::Server
    };
    let (stream, chunks) = split_into_chunks(rest);
    let (items, error) = decode(side, [stream]);
    assert_eq!((items.clone(), error), decode(side, chunks));

    for (from, to) in [
        (WebSocketSide::Client, WebSocketSide::Server),
        (WebSocketSide::Server, WebSocketSide::Client),
    ] {
        let keys: &[u32] = if from == WebSocketSide::Client {
            &[0, 0x8001_ff07]
        } else {
            &[0]
        };
        for key in keys {
            let wire = encode_all(from, *key, &items);
            assert_eq!(
                decode(to, wire.chunks(7)),
                (items.clone(), None),
                "{from:?}, key {key:#x}"
            );
        }
    }
}

/// Decodes the chunks, and merges consecutive payloads.
fn decode<'a>(
    side: WebSocketSide,
    chunks: impl IntoIterator<Item = &'a [u8]>,
) -> (Vec<WebSocketItem>, Option<WebSocketError>) {
    let mut decoder = WebSocketDecoder::new(side);
    let mut items: Vec<WebSocketItem> = Vec::new();
    for chunk in chunks {
        decoder.push(BytesMut::from(chunk));
        loop {
            match (decoder.next_item(), items.last_mut()) {
                (Ok(Some(WebSocketItem::Payload(more))), Some(WebSocketItem::Payload(bytes))) => {
                    *bytes = [&bytes[..], &more].concat().into();
                }
                (Ok(Some(item)), _) => items.push(item),
                (Ok(None), _) => break,
                (Err(error), _) => {
                    assert_eq!(decoder.next_item(), Err(error), "errors are permanent");
                    return (items, Some(error));
                }
            }
        }
    }
    (items, None)
}

fn encode_all(side: WebSocketSide, key: u32, items: &[WebSocketItem]) -> BytesMut {
    let mut out = BytesMut::new();
    for item in items {
        match item {
            WebSocketItem::Payload(bytes) => {
                for message in bytes.chunks(MAX_MESSAGE_BYTES) {
                    write_frame(side, key, Opcode::Binary, message, &mut out);
                }
            }
            WebSocketItem::Ping(bytes) => write_frame(side, key, Opcode::Ping, bytes, &mut out),
            WebSocketItem::Pong => write_frame(side, key, Opcode::Pong, &[], &mut out),
            WebSocketItem::Close(code) => {
                let code = code.map_or(vec![], |code| code.to_be_bytes().to_vec());
                write_frame(side, key, Opcode::Close, &code, &mut out);
            }
        }
    }
    out
}

fn write_frame(side: WebSocketSide, key: u32, opcode: Opcode, payload: &[u8], out: &mut BytesMut) {
    encode_header(side, opcode, payload.len(), out);
    if side == WebSocketSide::Client {
        let header = out.len() - 4;
        out.truncate(header);
        out.put_u32(key);
    }
    out.extend(
        payload
            .iter()
            .zip(key.to_be_bytes().iter().cycle())
            .map(|(byte, key)| byte ^ key),
    );
}
