//! The `tunnel_frames` target: feeds arbitrary bytes to the frame decoder.

use bytes::{Bytes, BytesMut};
use warren_tunnel::frame::{DecodeError, Frame, FrameDecoder, encode};

use super::chunks::split_into_chunks;

/// Checks that decoding does not depend on how the stream is split, that errors are permanent, and
/// that decoded frames survive a round trip. The bytes may differ, because unknown extensions are
/// dropped.
pub(crate) fn check(input: &[u8]) {
    let (stream, chunks) = split_into_chunks(input);
    let (whole, error) = decode([stream]);
    let (parts, chunked_error) = decode(chunks);
    assert_eq!(error, chunked_error);
    assert_eq!(
        merge_data_frames(whole.clone()),
        merge_data_frames(parts.clone())
    );

    for frames in [whole, parts] {
        let (decoded, error) = decode([&encode_all(&frames)[..]]);
        assert_eq!((decoded, error), (frames, None));
    }
}

fn decode<'a>(chunks: impl IntoIterator<Item = &'a [u8]>) -> (Vec<Frame>, Option<DecodeError>) {
    let mut decoder = FrameDecoder::new();
    let mut frames = Vec::new();
    for chunk in chunks {
        decoder.push(Bytes::copy_from_slice(chunk));
        loop {
            match decoder.next_frame() {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(error) => {
                    assert_eq!(
                        decoder.next_frame().as_ref(),
                        Err(&error),
                        "errors are permanent"
                    );
                    return (frames, Some(error));
                }
            }
        }
    }
    (frames, None)
}

fn encode_all(frames: &[Frame]) -> BytesMut {
    let mut out = BytesMut::new();
    for frame in frames {
        encode(frame, &mut out);
    }
    out
}

/// Merges consecutive data frames, because the decoder yields a payload in the chunks in which it
/// arrived.
fn merge_data_frames(frames: Vec<Frame>) -> Vec<Frame> {
    let mut out: Vec<Frame> = Vec::new();
    for frame in frames {
        if let (
            Some(Frame::Data {
                session,
                offset,
                bytes,
            }),
            Frame::Data {
                session: next,
                offset: at,
                bytes: more,
            },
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
