//! Decodes frames, as specified in this crate's `README.md`.
//!
//! Known frames are validated strictly, and each error names the frame and the field. Additions
//! from later versions are skipped.

use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use warren_core::limits::retirement::RetirementStage;

use super::{
    CloseReason, Frame, FrameType, HEADER_LEN, MAX_CALLER_ADDRESS_LEN, MAX_DATA_LEN, MAX_NAME_LEN,
    OpenRequest, OpenResult, ResetReason, ResumeResult, SessionKind,
    codes::SKIPPABLE,
    field_reader::{Extensions, FieldReader},
};

/// Maximum payload of a non-data frame, in bytes. This release needs about 500, and the rest is for
/// later versions.
const MAX_CONTROL_PAYLOAD_LEN: usize = 4096;
/// Length of the offset field of a data frame, in bytes.
const OFFSET_LEN: usize = 8;
/// Length of a data frame's header plus its offset field, in bytes. The decoder needs both before
/// it can return any data.
const DATA_HEADER_LEN: usize = HEADER_LEN + OFFSET_LEN;

/// A malformed frame. Every decode error closes the tunnel.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("unknown mandatory frame type {0}")]
    UnknownType(u8),
    #[error("{frame} frame: flags must be 0, got {flags:#04x}")]
    Flags { frame: &'static str, flags: u8 },
    #[error("{frame} frame: reserved bytes must be 0, got {reserved:#06x}")]
    Reserved { frame: &'static str, reserved: u16 },
    #[error("{frame} frame: payload of {length} bytes exceeds the limit of {max}")]
    Oversize {
        frame: &'static str,
        length: u32,
        max: u32,
    },
    #[error("{frame} frame: session ID must not be 0")]
    SessionMissing { frame: &'static str },
    #[error("{frame} frame: session ID must be 0, got {session}")]
    SessionUnexpected { frame: &'static str, session: u64 },
    #[error("{frame} frame: field {field} is truncated")]
    Truncated {
        frame: &'static str,
        field: &'static str,
    },
    #[error("{frame} frame: field {field} has unknown code {code}")]
    UnknownCode {
        frame: &'static str,
        field: &'static str,
        code: u8,
    },
    #[error("{frame} frame: field {field} is not valid UTF-8")]
    Utf8 {
        frame: &'static str,
        field: &'static str,
    },
    #[error("{frame} frame: field {field} is {length} bytes long, but the limit is {max}")]
    TooLong {
        frame: &'static str,
        field: &'static str,
        length: usize,
        max: usize,
    },
}

/// An incremental frame decoder that accepts input in chunks of any size.
///
/// [`push`](Self::push) a chunk, then call [`next_frame`](Self::next_frame) until it returns
/// `None`. Data frames are zero-copy slices of the chunk. A partially received data frame is
/// returned immediately as a shorter frame with its own offset, so the decoder never waits for data
/// or concatenates chunks.
#[derive(Debug, Default)]
pub struct FrameDecoder {
    chunk: Bytes,
    /// The start of an incomplete frame. Never longer than a control frame.
    partial: BytesMut,
    state: DecoderState,
    failed: Option<DecodeError>,
}

/// What the next input belongs to.
#[derive(Debug, Default)]
enum DecoderState {
    /// A frame's header, or the payload of a control frame. Both are collected in `partial`.
    #[default]
    Buffering,
    /// The payload of a skippable frame, of which this many bytes are left to discard.
    Skipping(usize),
    Data(PartialData),
}

/// The rest of a data frame's payload.
#[derive(Debug)]
struct PartialData {
    session: u64,
    offset: u64,
    /// Never 0, because an empty data frame is malformed.
    remaining: usize,
}

impl PartialData {
    /// Splits as much of the payload off `chunk` as it has, and returns that as a frame.
    fn take_from(&mut self, chunk: &mut Bytes) -> Frame {
        let len = chunk.len().min(self.remaining);
        let frame = Frame::Data {
            session: self.session,
            offset: self.offset,
            bytes: chunk.split_to(len),
        };

        self.offset = self.offset.wrapping_add(len as u64);
        self.remaining -= len;
        frame
    }
}

impl FrameDecoder {
    /// Creates a decoder at the start of a stream.
    pub fn new() -> Self {
        Self::default()
    }

    /// Supplies the next chunk. [`next_frame`](Self::next_frame) must have consumed the previous
    /// one.
    pub fn push(&mut self, chunk: Bytes) {
        debug_assert!(
            self.chunk.is_empty(),
            "next_frame must return None before the next push"
        );
        self.chunk = chunk;
    }

    /// Returns the next frame, or `None` if more input is needed.
    ///
    /// # Errors
    ///
    /// Fails on a malformed frame. All later calls return the same error.
    pub fn next_frame(&mut self) -> Result<Option<Frame>, DecodeError> {
        if let Some(error) = &self.failed {
            return Err(error.clone());
        }
        self.decode_next()
            .inspect_err(|error| self.failed = Some(error.clone()))
    }

    fn decode_next(&mut self) -> Result<Option<Frame>, DecodeError> {
        loop {
            match &mut self.state {
                DecoderState::Buffering => {}
                DecoderState::Skipping(remaining) => {
                    let len = self.chunk.len().min(*remaining);
                    self.chunk.advance(len);
                    *remaining -= len;
                    if *remaining > 0 {
                        return Ok(None);
                    }
                    self.state = DecoderState::Buffering;
                }
                DecoderState::Data(_) if self.chunk.is_empty() => return Ok(None),
                DecoderState::Data(rest) => {
                    let frame = rest.take_from(&mut self.chunk);
                    if rest.remaining == 0 {
                        self.state = DecoderState::Buffering;
                    }
                    return Ok(Some(frame));
                }
            }

            if !self.buffer_up_to(HEADER_LEN) {
                return Ok(None);
            }
            if let Some(length) = skippable_len(&self.partial)? {
                self.state = DecoderState::Skipping(length);
                self.partial.clear();
                continue;
            }

            let head = FrameHeader::parse(&self.partial)?;
            let needed = if head.kind == FrameType::Data {
                DATA_HEADER_LEN
            } else {
                HEADER_LEN + head.length
            };
            if !self.buffer_up_to(needed) {
                return Ok(None);
            }

            let mut payload = &self.partial[HEADER_LEN..];
            if head.kind == FrameType::Data {
                let offset = payload.get_u64();
                self.state = DecoderState::Data(PartialData {
                    session: head.session,
                    offset,
                    remaining: head.length - OFFSET_LEN,
                });
                self.partial.clear();
                continue;
            }
            let frame = parse(&head, payload)?;
            self.partial.clear();
            return Ok(Some(frame));
        }
    }

    /// Moves input into `partial` until it holds `len` bytes. Returns `false` if the chunk runs out
    /// first.
    fn buffer_up_to(&mut self, len: usize) -> bool {
        let missing = len.saturating_sub(self.partial.len()).min(self.chunk.len());
        self.partial
            .extend_from_slice(&self.chunk.split_to(missing));
        self.partial.len() >= len
    }
}

/// Returns the payload length if the frame has an unknown, skippable type. The rest of its header
/// is not checked.
fn skippable_len(head: &[u8]) -> Result<Option<usize>, DecodeError> {
    let code = head[0];
    if code & SKIPPABLE == 0 || FrameType::from_repr(code).is_some() {
        return Ok(None);
    }
    let length = (&head[4..]).get_u32();
    let max = MAX_DATA_LEN as u32;
    if length > max {
        return Err(DecodeError::Oversize {
            frame: "unknown",
            length,
            max,
        });
    }
    Ok(Some(length as usize))
}

struct FrameHeader {
    kind: FrameType,
    length: usize,
    session: u64,
}

impl FrameHeader {
    fn parse(mut bytes: &[u8]) -> Result<Self, DecodeError> {
        let code = bytes.get_u8();
        let kind = FrameType::from_repr(code).ok_or(DecodeError::UnknownType(code))?;
        let frame = kind.into_str();
        let flags = bytes.get_u8();
        let reserved = bytes.get_u16();
        let length = bytes.get_u32();
        let session = bytes.get_u64();

        if flags != 0 {
            return Err(DecodeError::Flags { frame, flags });
        }
        if reserved != 0 {
            return Err(DecodeError::Reserved { frame, reserved });
        }

        let max = if kind == FrameType::Data {
            MAX_DATA_LEN + OFFSET_LEN
        } else {
            MAX_CONTROL_PAYLOAD_LEN
        } as u32;
        if length > max {
            return Err(DecodeError::Oversize { frame, length, max });
        }

        if is_tunnel_level(kind) && session != 0 {
            return Err(DecodeError::SessionUnexpected { frame, session });
        }
        if !is_tunnel_level(kind) && session == 0 {
            return Err(DecodeError::SessionMissing { frame });
        }
        if kind == FrameType::Data && length as usize <= OFFSET_LEN {
            // Empty data frames would let a peer cause work without making progress.
            return Err(DecodeError::Truncated {
                frame,
                field: "bytes",
            });
        }

        Ok(Self {
            kind,
            length: length as usize,
            session,
        })
    }
}

fn is_tunnel_level(kind: FrameType) -> bool {
    use FrameType as T;
    matches!(
        kind,
        T::Hello
            | T::Ping
            | T::Pong
            | T::Drain
            | T::Close
            | T::Abandon
            | T::ResumeDone
            | T::BulkDemand
            | T::BulkAck
            | T::Handover
    )
}

fn parse(head: &FrameHeader, payload: &[u8]) -> Result<Frame, DecodeError> {
    let session = head.session;
    let f = &mut FieldReader::new(head.kind.into_str(), payload);
    Ok(match head.kind {
        FrameType::Hello => Frame::Hello(f.read_hello()?),
        FrameType::Open => Frame::Open {
            session,
            request: parse_open(f)?,
        },
        FrameType::OpenAck => Frame::OpenAck {
            session,
            result: OpenResult::from_code(f.u8("result")?),
            window: f.u32("window")?,
            detail: f.read_detail()?,
            preface: f.read_extensions()?.preface,
        },
        // The decoder never gets here, because it returns data frames as slices of the input.
        FrameType::Data => Frame::Data {
            session,
            offset: f.u64("offset")?,
            bytes: Bytes::copy_from_slice(f.take_remaining()),
        },
        FrameType::Credit => Frame::Credit {
            session,
            consumed: f.u64("consumed")?,
            window: f.u32("window")?,
        },
        FrameType::Fin => Frame::Fin {
            session,
            offset: f.u64("offset")?,
        },
        FrameType::Reset => Frame::Reset {
            session,
            reason: ResetReason::from_code(f.u8("reason")?),
            detail: f.read_detail()?,
        },
        FrameType::Ping => Frame::Ping {
            nonce: f.u64("nonce")?,
        },
        FrameType::Pong => Frame::Pong {
            nonce: f.u64("nonce")?,
            clock_us: f.u64("clock").ok(),
        },
        FrameType::Drain => Frame::Drain {
            deadline_ms: f.u32("deadline")?,
            detail: f.read_detail()?,
        },
        FrameType::Close => Frame::Close {
            reason: CloseReason::from_code(f.u8("reason")?),
            detail: f.read_detail()?,
        },
        FrameType::Resume => Frame::Resume {
            session,
            point: f.read_resume_point()?,
        },
        FrameType::ResumeAck => Frame::ResumeAck {
            session,
            result: f.read_code("result", ResumeResult::from_repr)?,
            point: f.read_resume_point()?,
            preface: f.read_extensions()?.preface,
        },
        FrameType::Abandon => Frame::Abandon {
            connection_seq: f.u64("connection_seq")?,
        },
        FrameType::ResumeDone => Frame::ResumeDone {
            connection_seq: f.u64("connection_seq")?,
        },
        FrameType::BulkDemand => Frame::BulkDemand {
            connections: u16::from_be_bytes(f.read_array("connections")?),
        },
        FrameType::BulkAck => Frame::BulkAck {
            received: f.u64("received")?,
        },
        FrameType::Retire => Frame::Retire {
            session,
            // A stage of a later version must not close anything by mistake.
            stage: RetirementStage::from_repr(f.u8("stage")?).unwrap_or_default(),
            detail: f.read_detail()?,
        },
        FrameType::Handover => Frame::Handover,
    })
}

fn parse_open(f: &mut FieldReader<'_>) -> Result<OpenRequest, DecodeError> {
    let kind = f.read_code("kind", SessionKind::from_repr)?;
    let deadline = Duration::from_millis(f.u32("deadline")?.into());
    let min_revision = f.u64("min_revision")?;
    let trace = f.read_array("trace")?;
    let span = f.read_array("span")?;
    let name = f.read_short_string("name", MAX_NAME_LEN)?;
    let caller = f.read_short_string("caller", MAX_CALLER_ADDRESS_LEN)?;
    let Extensions {
        caller_name,
        preface,
        public_id,
        offers_compression,
    } = f.read_extensions()?;

    Ok(OpenRequest {
        kind,
        name,
        deadline,
        min_revision,
        trace,
        span,
        caller,
        caller_name,
        preface,
        public_id,
        offers_compression,
    })
}
