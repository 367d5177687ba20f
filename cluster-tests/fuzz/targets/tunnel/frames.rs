//! The `tunnel_frames` target: feeds arbitrary bytes to the frame decoder.

use bytes::{Bytes, BytesMut};
use warren_tunnel::frame::{DecodeError, Decoder, Frame, encode};

use super::pieces::cut;

/// Checks that decoding does not depend on how the stream is split, that errors are permanent, and that
/// decoded frames survive a round trip. The bytes may differ, because unknown extensions are dropped.
pub(crate) fn check(input: &[u8]) {
    let (stream, pieces) = cut(input);
    let (whole, fault) = decode([stream]);
    let (parts, fault_in_parts) = decode(pieces);
    assert_eq!(fault, fault_in_parts);
    assert_eq!(joined(whole.clone()), joined(parts.clone()));

    for frames in [whole, parts] {
        let (again, fault) = decode([&encoded(&frames)[..]]);
        assert_eq!((again, fault), (frames, None));
    }
}

fn decode<'a>(pieces: impl IntoIterator<Item = &'a [u8]>) -> (Vec<Frame>, Option<DecodeError>) {
    let mut decoder = Decoder::new();
    let mut frames = Vec::new();
    for piece in pieces {
        decoder.push(Bytes::copy_from_slice(piece));
        loop {
            match decoder.next_frame() {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(error) => {
                    assert_eq!(decoder.next_frame().as_ref(), Err(&error), "errors are permanent");
                    return (frames, Some(error));
                }
            }
        }
    }
    (frames, None)
}

fn encoded(frames: &[Frame]) -> BytesMut {
    let mut out = BytesMut::new();
    for frame in frames {
        encode(frame, &mut out);
    }
    out
}

/// Merges consecutive data frames, because the decoder yields a payload in the chunks in which it arrived.
fn joined(frames: Vec<Frame>) -> Vec<Frame> {
    let mut out: Vec<Frame> = Vec::new();
    for frame in frames {
        if let (
            Some(Frame::Data { session, offset, bytes }),
            Frame::Data { session: next, offset: at, bytes: more },
        ) = (out.last_mut(), &frame)
            && *session == *next
            && offset.wrapping_add(bytes.len() as u64) == *at
        {
            *bytes = [&bytes[..], more].concat().into();
        } else {
            out.push(frame);
        }
    }
    out
}
