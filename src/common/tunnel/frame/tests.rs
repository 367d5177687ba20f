//! Round-trip, error and compatibility tests of the frame codec.

use std::time::Duration;

use bytes::BytesMut;
use proptest::{collection::vec, prelude::*, sample::select};
use strum::VariantArray;

use super::*;

/// Decodes `bytes` in chunks of at most `step` bytes.
fn decode(bytes: &[u8], step: usize) -> Result<Vec<Frame>, DecodeError> {
    let mut decoder = FrameDecoder::new();
    let mut frames = Vec::new();
    for chunk in bytes.chunks(step.max(1)) {
        decoder.push(Bytes::copy_from_slice(chunk));
        while let Some(frame) = decoder.next_frame()? {
            frames.push(frame);
        }
    }
    Ok(frames)
}

fn encoded(frame: &Frame) -> BytesMut {
    let mut out = BytesMut::new();
    encode(frame, &mut out);
    out
}

fn session() -> impl Strategy<Value = u64> {
    1..=u64::MAX
}

fn detail() -> impl Strategy<Value = String> {
    "\\PC{0,64}"
}

fn point() -> impl Strategy<Value = ResumePoint> {
    any::<(u64, u64, u32, bool)>().prop_map(|(received, consumed, window, finished)| ResumePoint {
        received,
        consumed,
        window,
        finished,
    })
}

fn frame() -> impl Strategy<Value = Frame> {
    let hello = (any::<[u16; 3]>(), any::<[u64; 4]>(), any::<[u32; 3]>()).prop_map(
        |(shorts, longs, ints)| {
            Frame::Hello(Hello {
                version_min: shorts[0] % (VERSION + 1),
                version_max: shorts[1].max(VERSION),
                features: longs[0],
                boot_id: longs[1],
                generation: ints[2],
                connection_seq: longs[2],
                slot: shorts[2],
                window: ints[0],
                max_frame: ints[1],
                gateway_id: longs[3],
            })
        },
    );
    let open = (
        session(),
        select(SessionKind::VARIANTS),
        "\\PC{0,60}",
        any::<(u32, u64, [u8; 16], [u8; 8])>(),
        ("[a-z0-9:.]{0,64}", "\\PC{0,30}", 0..=MAX_PREFACE_LEN),
    )
        .prop_map(
            |(session, kind, name, (deadline, min_revision, trace, span), caller)| Frame::Open {
                session,
                request: OpenRequest {
                    kind,
                    name,
                    deadline: Duration::from_millis(deadline.into()),
                    min_revision,
                    trace,
                    span,
                    caller: caller.0,
                    caller_name: caller.1,
                    preface: caller.2,
                    public_id: "7".repeat(usize::from(caller.2 % 65)),
                    offers_compression: caller.2 % 2 == 1,
                },
            },
        );
    // Includes codes that this release does not know.
    let result = any::<u8>().prop_map(OpenResult::from_code);
    let reset = any::<u8>().prop_map(ResetReason::from_code);
    let close = any::<u8>().prop_map(CloseReason::from_code);
    prop_oneof![
        hello,
        open,
        (
            session(),
            result,
            any::<u32>(),
            detail(),
            0..=MAX_PREFACE_LEN
        )
            .prop_map(
                |(session, result, window, detail, preface)| Frame::OpenAck {
                    session,
                    result,
                    window,
                    detail,
                    preface
                }
            ),
        (session(), 0..u64::MAX / 2, vec(any::<u8>(), 1..2000)).prop_map(
            |(session, offset, bytes)| Frame::Data {
                session,
                offset,
                bytes: bytes.into()
            }
        ),
        (session(), any::<(u64, u32)>()).prop_map(|(session, (consumed, window))| Frame::Credit {
            session,
            consumed,
            window
        }),
        (session(), any::<u64>()).prop_map(|(session, offset)| Frame::Fin { session, offset }),
        (session(), reset, detail()).prop_map(|(session, reason, detail)| Frame::Reset {
            session,
            reason,
            detail
        }),
        any::<u64>().prop_map(|nonce| Frame::Ping { nonce }),
        any::<(u64, Option<u64>)>().prop_map(|(nonce, clock_us)| Frame::Pong { nonce, clock_us }),
        (any::<u32>(), detail()).prop_map(|(deadline_ms, detail)| Frame::Drain {
            deadline_ms,
            detail
        }),
        (close, detail()).prop_map(|(reason, detail)| Frame::Close { reason, detail }),
        (session(), point()).prop_map(|(session, point)| Frame::Resume { session, point }),
        (
            session(),
            select(ResumeResult::VARIANTS),
            point(),
            0..=MAX_PREFACE_LEN
        )
            .prop_map(|(session, result, point, preface)| Frame::ResumeAck {
                session,
                result,
                point,
                preface
            }),
        any::<u64>().prop_map(|connection_seq| Frame::Abandon { connection_seq }),
        any::<u64>().prop_map(|connection_seq| Frame::ResumeDone { connection_seq }),
        any::<u16>().prop_map(|connections| Frame::BulkDemand { connections }),
        any::<u64>().prop_map(|received| Frame::BulkAck { received }),
        (session(), 0..4_u8, detail()).prop_map(|(session, stage, detail)| Frame::Retire {
            session,
            stage: RetirementStage::from_repr(stage).unwrap(),
            detail
        }),
        Just(Frame::Handover),
    ]
}

/// Merges data frames that the decoder returned in several parts.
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
            && *offset + bytes.len() as u64 == *at
        {
            *bytes = [&bytes[..], more].concat().into();
        } else {
            out.push(frame);
        }
    }
    out
}

proptest! {
    #[test]
    fn frame_round_trips(frame in frame()) {
        let bytes = encoded(&frame);
        prop_assert_eq!(decode(&bytes, bytes.len()).unwrap(), vec![frame]);
    }

    #[test]
    fn frames_round_trip_across_chunk_boundaries(frames in vec(frame(), 1..6), step in 1usize..40) {
        let bytes: Vec<u8> = frames.iter().flat_map(|frame| encoded(frame).to_vec()).collect();
        prop_assert_eq!(merge_data_frames(decode(&bytes, step).unwrap()), merge_data_frames(frames));
    }

    #[test]
    fn random_bytes_never_panic(bytes in vec(any::<u8>(), 0..200), step in 1usize..60) {
        let _ = decode(&bytes, step);
    }

    #[test]
    fn damaged_frames_never_panic(frame in frame(), at in any::<prop::sample::Index>(), with in any::<u8>()) {
        let mut bytes = encoded(&frame);
        let at = at.index(bytes.len());
        bytes[at] = with;
        let _ = decode(&bytes, 7);
    }
}

#[test]
fn data_frame_is_decoded_without_copying() {
    let frame = Frame::Data {
        session: 5,
        offset: 9,
        bytes: Bytes::from(vec![1; 1000]),
    };
    let chunk = encoded(&frame).freeze();
    let range = chunk.as_ptr_range();
    let mut decoder = FrameDecoder::new();
    decoder.push(chunk);
    let Some(Frame::Data { bytes, .. }) = decoder.next_frame().unwrap() else {
        panic!("no data frame")
    };
    assert!(range.contains(&bytes.as_ptr()));
}

#[test]
fn malformed_frames_yield_specific_errors() {
    use DecodeError as E;
    let valid = |frame: Frame| encoded(&frame).to_vec();
    let with = |mut bytes: Vec<u8>, at: usize, value: u8| {
        bytes[at] = value;
        bytes
    };
    let fin = valid(Frame::Fin {
        session: 1,
        offset: 2,
    });
    let ping = valid(Frame::Ping { nonce: 1 });
    let reset = valid(Frame::Reset {
        session: 1,
        reason: ResetReason::Internal,
        detail: "abc".into(),
    });
    let data = valid(Frame::Data {
        session: 1,
        offset: 0,
        bytes: Bytes::from_static(b"x"),
    });
    let short = |kind: u8, payload: &[u8]| {
        let mut bytes = vec![
            kind,
            0,
            0,
            0,
            0,
            0,
            0,
            payload.len() as u8,
            0,
            0,
            0,
            0,
            0,
            0,
            0,
            1,
        ];
        bytes.extend_from_slice(payload);
        bytes
    };
    let open = valid(Frame::Open {
        session: 1,
        request: OpenRequest::resource("db"),
    });
    let mut long_preface = open[16..].to_vec();
    long_preface.extend([0, 2, 0, 2, 0x40, 1]);
    let mut long_caller = vec![0; 37];
    long_caller.extend([0, 65]);
    long_caller.extend([b'a'; 65]);
    let cases = [
        (with(fin.clone(), 0, 99), E::UnknownType(99)),
        (
            with(fin.clone(), 1, 1),
            E::Flags {
                frame: "fin",
                flags: 1,
            },
        ),
        (
            with(fin.clone(), 3, 1),
            E::Reserved {
                frame: "fin",
                reserved: 1,
            },
        ),
        (
            with(fin.clone(), 5, 1),
            E::Oversize {
                frame: "fin",
                length: 0x0001_0008,
                max: 4096,
            },
        ),
        (
            with(data, 4, 1),
            E::Oversize {
                frame: "data",
                length: 0x0100_0009,
                max: MAX_DATA_LEN as u32 + 8,
            },
        ),
        (with(fin, 15, 0), E::SessionMissing { frame: "fin" }),
        (
            with(ping, 15, 7),
            E::SessionUnexpected {
                frame: "ping",
                session: 7,
            },
        ),
        (
            short(6, &[0; 7]),
            E::Truncated {
                frame: "fin",
                field: "offset",
            },
        ),
        (
            short(4, &[0; 8]),
            E::Truncated {
                frame: "data",
                field: "bytes",
            },
        ),
        (
            with(open, 16, 200),
            E::UnknownCode {
                frame: "open",
                field: "kind",
                code: 200,
            },
        ),
        (
            with(reset.clone(), 19, 0xff),
            E::Utf8 {
                frame: "reset",
                field: "detail",
            },
        ),
        (
            with(reset.clone(), 18, 4),
            E::Truncated {
                frame: "reset",
                field: "detail",
            },
        ),
        (
            with(reset, 17, 4),
            E::TooLong {
                frame: "reset",
                field: "detail",
                length: 1027,
                max: 1024,
            },
        ),
        (
            short(2, &long_preface),
            E::TooLong {
                frame: "open",
                field: "preface",
                length: 16_385,
                max: 16_384,
            },
        ),
        (
            short(2, &long_caller),
            E::TooLong {
                frame: "open",
                field: "caller",
                length: 65,
                max: 64,
            },
        ),
    ];
    for (bytes, error) in cases {
        assert_eq!(decode(&bytes, 5), Err(error.clone()), "{error}");
    }
}

#[test]
fn decode_error_is_sticky() {
    let mut decoder = FrameDecoder::new();
    decoder.push(Bytes::from_static(&[99; 20]));
    assert_eq!(decoder.next_frame(), Err(DecodeError::UnknownType(99)));
    assert_eq!(decoder.next_frame(), Err(DecodeError::UnknownType(99)));
}

#[test]
fn long_detail_is_truncated_at_char_boundary() {
    let detail = "ä".repeat(600);
    let bytes = encoded(&Frame::Close {
        reason: CloseReason::Shutdown,
        detail,
    });
    let frames = decode(&bytes, 100).unwrap();
    assert_eq!(
        frames,
        [Frame::Close {
            reason: CloseReason::Shutdown,
            detail: "ä".repeat(512)
        }]
    );
}

#[test]
fn codes_are_stable_and_reversible() {
    for result in OpenResult::ALL {
        assert_eq!(OpenResult::from_code(result.code()), *result);
    }
    assert_eq!(
        (OpenResult::Internal.code(), OpenResult::Internal.as_str()),
        (9, "internal")
    );
    assert_eq!(
        (
            ResetReason::PeerRestarted.code(),
            ResetReason::PeerRestarted.as_str()
        ),
        (9, "peer_restarted")
    );
    assert_eq!(
        (CloseReason::Recycled.code(), CloseReason::Recycled.as_str()),
        (7, "recycled")
    );
    assert_eq!(
        (
            CloseReason::Other(200).code(),
            CloseReason::Other(200).as_str()
        ),
        (200, "other")
    );
    assert_eq!(CloseReason::from_code(200), CloseReason::Other(200));
    assert_eq!(SessionKind::from_repr(200), None);
}

#[test]
fn unknown_fields_and_skippable_frames_are_ignored() {
    let reset = Frame::Reset {
        session: 1,
        reason: ResetReason::Other(200),
        detail: "why".into(),
    };
    let hello = Frame::Hello(Hello {
        generation: 4,
        ..Hello::new(1, 2, 3)
    });
    let mut request = OpenRequest::resource("db");
    request.caller_name = "ann".into();
    request.preface = 5;
    let open = Frame::Open {
        session: 1,
        request,
    };
    for frame in [
        hello.clone(),
        open,
        reset,
        Frame::Fin {
            session: 1,
            offset: 2,
        },
    ] {
        for more in [
            &[7][..],
            &[0, 99, 0, 2, 1, 2],
            &[0, 99, 0xff, 0xff, 1],
            &[0, 99, 0, 0, 7],
        ] {
            let mut bytes = encoded(&frame);
            bytes.extend_from_slice(more);
            let length = (bytes.len() - HEADER_LEN) as u32;
            bytes[4..8].copy_from_slice(&length.to_be_bytes());
            assert_eq!(decode(&bytes, 5), Ok(vec![frame.clone()]), "{more:?}");
        }
    }
    let skipped = |length: u32| {
        let mut bytes = vec![200, 3, 0, 4];
        bytes.extend(length.to_be_bytes());
        bytes.extend(vec![9; 8 + length as usize]);
        bytes.extend_from_slice(&encoded(&hello));
        bytes
    };
    for length in [0, 1, 65_536] {
        for step in [1, 5000, 100_000] {
            assert_eq!(
                decode(&skipped(length), step),
                Ok(vec![hello.clone()]),
                "{length} in steps of {step}"
            );
        }
    }
    let length = 65_537;
    let max = 65_536;
    assert_eq!(
        decode(&skipped(length), 5000),
        Err(DecodeError::Oversize {
            frame: "unknown",
            length,
            max
        })
    );
}

#[test]
fn unsupported_hello_decodes_only_stable_fields() {
    let mut bytes = vec![1, 0, 0, 0, 0, 0, 0, 13, 0, 0, 0, 0, 0, 0, 0, 0];
    bytes.extend([0, 2, 0, 3, 0, 0, 0, 0, 0, 0, 0, 7, 0xff]);
    let frames = decode(&bytes, 5).unwrap();
    let [Frame::Hello(hello)] = &frames[..] else {
        panic!("{frames:?}")
    };
    assert_eq!(
        (hello.version_min, hello.version_max, hello.gateway_id),
        (2, 3, 7)
    );
    assert!(!hello.is_version_supported());
}

/// For each frame, the field sizes in `README.md` add up to its encoded length with empty strings.
#[test]
fn readme_frame_table_matches_encoder() {
    let text = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/README.md")).unwrap();
    let session = 1;
    let detail = String::new();
    let preface = 0;
    let point = ResumePoint::default();
    let frames = [
        Frame::Hello(Hello {
            generation: 1,
            ..Hello::new(1, 1, 1)
        }),
        Frame::Open {
            session,
            request: OpenRequest::echo(),
        },
        Frame::OpenAck {
            session,
            result: OpenResult::Ok,
            window: 0,
            detail: detail.clone(),
            preface,
        },
        Frame::Data {
            session,
            offset: 0,
            bytes: Bytes::new(),
        },
        Frame::Credit {
            session,
            consumed: 0,
            window: 0,
        },
        Frame::Fin { session, offset: 0 },
        Frame::Reset {
            session,
            reason: ResetReason::Internal,
            detail: detail.clone(),
        },
        Frame::Ping { nonce: 0 },
        Frame::Pong {
            nonce: 0,
            clock_us: Some(0),
        },
        Frame::Drain {
            deadline_ms: 0,
            detail: detail.clone(),
        },
        Frame::Close {
            reason: CloseReason::Shutdown,
            detail,
        },
        Frame::Resume { session, point },
        Frame::ResumeAck {
            session,
            result: ResumeResult::Ok,
            point,
            preface,
        },
        Frame::Abandon { connection_seq: 0 },
        Frame::ResumeDone { connection_seq: 0 },
        Frame::BulkDemand { connections: 0 },
        Frame::BulkAck { received: 0 },
        Frame::Retire {
            session,
            stage: RetirementStage::Quiet,
            detail: String::new(),
        },
        Frame::Handover,
    ];
    assert_eq!(
        frames.each_ref().map(Frame::frame_type),
        FrameType::VARIANTS,
        "one of each kind"
    );
    let table = text
        .lines()
        .skip_while(|line| *line != "| Frame | Offset | Size | Field |")
        .skip(2);
    let mut lengths = Vec::new();
    for row in table.take_while(|line| line.starts_with('|')) {
        let cells: Vec<_> = row.split('|').map(str::trim).collect();
        // `2 + n` is a length prefix followed by a string.
        let number = |cell: &str| {
            cell.split(' ')
                .next()
                .and_then(|number| number.parse::<usize>().ok())
        };
        let [offset, size] =
            [cells[2], cells[3]].map(|cell| number(cell).unwrap_or_else(|| panic!("{row}")));
        if !cells[1].is_empty() {
            lengths.push((cells[1].to_owned(), 0));
        }
        let (_, end) = lengths.last_mut().unwrap();
        assert_eq!(offset, *end, "{row}");
        *end += size;
    }
    let of_code = |frame: &Frame| {
        (
            format!("{} `{}`", frame.frame_type() as u8, frame.name()),
            encoded(frame).len() - HEADER_LEN,
        )
    };
    assert_eq!(lengths, frames.each_ref().map(of_code));
}
