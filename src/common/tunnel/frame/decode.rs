//! Decodes frames, as specified in this crate's `README.md`.
//!
//! Known frames are validated strictly, and each error names the frame and the field. Additions from later
//! versions are skipped.

use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};

use super::{
    CALLER_MAX, CloseReason, DATA_MAX, Frame, HEADER_LEN, NAME_MAX, OpenRequest, OpenResult, ResetReason,
    ResumeResult, SessionKind,
    codes::{FrameType, SKIPPABLE},
    fields::{Extras, Fields},
};

/// Maximum payload of a non-data frame, in bytes. This release needs about 500, and the rest is for later
/// versions.
const SMALL_MAX: usize = 4096;
/// A data frame's header and offset. The decoder needs both before it can return any of the data.
const DATA_HEAD: usize = HEADER_LEN + 8;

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
    Oversize { frame: &'static str, length: u32, max: u32 },
    #[error("{frame} frame: session ID must not be 0")]
    SessionMissing { frame: &'static str },
    #[error("{frame} frame: session ID must be 0, got {session}")]
    SessionUnexpected { frame: &'static str, session: u64 },
    #[error("{frame} frame: field {field} is truncated")]
    Short { frame: &'static str, field: &'static str },
    #[error("{frame} frame: field {field} has unknown code {code}")]
    UnknownCode { frame: &'static str, field: &'static str, code: u8 },
    #[error("{frame} frame: field {field} is not valid UTF-8")]
    Utf8 { frame: &'static str, field: &'static str },
    #[error("{frame} frame: field {field} is {length} bytes long, but the limit is {max}")]
    TooLong { frame: &'static str, field: &'static str, length: usize, max: usize },
}

/// An incremental frame decoder that accepts input in chunks of any size.
///
/// [`push`](Self::push) a chunk, then call [`next_frame`](Self::next_frame) until it returns `None`. Data
/// frames are zero-copy slices of the chunk. A partially received data frame is returned immediately as a
/// shorter frame with its own offset, so the decoder never waits for data or concatenates chunks.
#[derive(Debug, Default)]
pub struct Decoder {
    piece: Bytes,
    /// The start of an incomplete frame. Never longer than a control frame.
    carry: BytesMut,
    data: Option<DataRest>,
    /// Bytes left to discard from a skippable frame.
    skip: usize,
    failed: Option<DecodeError>,
}

#[derive(Debug)]
struct DataRest {
    session: u64,
    offset: u64,
    remaining: usize,
}

impl Decoder {
    /// Creates a decoder at the start of a stream.
    pub fn new() -> Self {
        Self::default()
    }

    /// Supplies the next chunk. [`next_frame`](Self::next_frame) must have consumed the previous one.
    pub fn push(&mut self, piece: Bytes) {
        debug_assert!(self.piece.is_empty(), "next_frame must return None before the next push");
        self.piece = piece;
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
        self.advance().inspect_err(|error| self.failed = Some(error.clone()))
    }

    fn advance(&mut self) -> Result<Option<Frame>, DecodeError> {
        loop {
            if self.skip > 0 {
                let len = self.piece.len().min(self.skip);
                self.piece.advance(len);
                self.skip -= len;
                if self.skip > 0 {
                    return Ok(None);
                }
            }
            if let Some(rest) = &mut self.data {
                let len = self.piece.len().min(rest.remaining);
                if len == 0 && rest.remaining > 0 {
                    return Ok(None);
                }
                let frame = Frame::Data {
                    session: rest.session,
                    offset: rest.offset,
                    bytes: self.piece.split_to(len),
                };
                rest.offset = rest.offset.wrapping_add(len as u64);
                rest.remaining -= len;
                if rest.remaining == 0 {
                    self.data = None;
                }
                return Ok(Some(frame));
            }
            if !self.gather(HEADER_LEN) {
                return Ok(None);
            }
            if let Some(length) = skippable(&self.carry)? {
                self.skip = length;
                self.carry.clear();
                continue;
            }
            let head = Head::parse(&self.carry)?;
            let whole = if head.kind == FrameType::Data { DATA_HEAD } else { HEADER_LEN + head.length };
            if !self.gather(whole) {
                return Ok(None);
            }
            let mut payload = &self.carry[HEADER_LEN..];
            if head.kind == FrameType::Data {
                let offset = payload.get_u64();
                self.data = Some(DataRest { session: head.session, offset, remaining: head.length - 8 });
                self.carry.clear();
                continue;
            }
            let frame = parse(&head, payload)?;
            self.carry.clear();
            return Ok(Some(frame));
        }
    }

    /// Moves input into `partial` until it holds `len` bytes. Returns `false` if the chunk runs out first.
    fn gather(&mut self, want: usize) -> bool {
        let missing = want.saturating_sub(self.carry.len()).min(self.piece.len());
        self.carry.extend_from_slice(&self.piece.split_to(missing));
        self.carry.len() >= want
    }
}

/// Returns the payload length if the frame has an unknown, skippable type. The rest of its header is not
/// checked.
fn skippable(head: &[u8]) -> Result<Option<usize>, DecodeError> {
    let code = head[0];
    if code & SKIPPABLE == 0 || FrameType::from_code(code).is_some() {
        return Ok(None);
    }
    let (length, max) = ((&head[4..]).get_u32(), DATA_MAX as u32);
    if length > max {
        return Err(DecodeError::Oversize { frame: "unknown", length, max });
    }
    Ok(Some(length as usize))
}

struct Head {
    kind: FrameType,
    length: usize,
    session: u64,
}

impl Head {
    fn parse(mut bytes: &[u8]) -> Result<Self, DecodeError> {
        let code = bytes.get_u8();
        let kind = FrameType::from_code(code).ok_or(DecodeError::UnknownType(code))?;
        let frame = kind.as_str();
        let (flags, reserved, length, session) =
            (bytes.get_u8(), bytes.get_u16(), bytes.get_u32(), bytes.get_u64());
        if flags != 0 {
            return Err(DecodeError::Flags { frame, flags });
        }
        if reserved != 0 {
            return Err(DecodeError::Reserved { frame, reserved });
        }
        let max = if kind == FrameType::Data { DATA_MAX + 8 } else { SMALL_MAX } as u32;
        if length > max {
            return Err(DecodeError::Oversize { frame, length, max });
        }
        match (of_tunnel(kind), session) {
            (true, 1..) => return Err(DecodeError::SessionUnexpected { frame, session }),
            (false, 0) => return Err(DecodeError::SessionMissing { frame }),
            _ => {}
        }
        if kind == FrameType::Data && length <= 8 {
            // Empty data frames would let a peer cause work without making progress.
            return Err(DecodeError::Short { frame, field: "bytes" });
        }
        Ok(Self { kind, length: length as usize, session })
    }
}

fn of_tunnel(kind: FrameType) -> bool {
    use FrameType as T;
    matches!(kind, T::Hello | T::Ping | T::Pong | T::Drain | T::Close | T::Abandon | T::ResumeDone)
}

fn parse(head: &Head, payload: &[u8]) -> Result<Frame, DecodeError> {
    let session = head.session;
    let f = &mut Fields::new(head.kind.as_str(), payload);
    Ok(match head.kind {
        FrameType::Hello => Frame::Hello(f.hello()?),
        FrameType::Open => {
            let kind = f.code("kind", SessionKind::from_code)?;
            let deadline = Duration::from_millis(f.u32("deadline")?.into());
            let min_revision = f.u64("min_revision")?;
            let trace = f.array("trace")?;
            let span = f.array("span")?;
            let name = f.short_text("name", NAME_MAX)?;
            let caller = f.short_text("caller", CALLER_MAX)?;
            let Extras { caller_name, preface } = f.extras()?;
            Frame::Open {
                session,
                request: OpenRequest {
                    kind,
                    name,
                    deadline,
                    min_revision,
                    trace,
                    span,
                    caller,
                    caller_name,
                    preface,
                },
            }
        }
        FrameType::OpenAck => Frame::OpenAck {
            session,
            result: f.code("result", OpenResult::from_code)?,
            window: f.u32("window")?,
            detail: f.detail()?,
            preface: f.extras()?.preface,
        },
        // The decoder never gets here, because it returns data frames as slices of the input.
        FrameType::Data => {
            Frame::Data { session, offset: f.u64("offset")?, bytes: Bytes::copy_from_slice(f.rest()) }
        }
        FrameType::Credit => {
            Frame::Credit { session, consumed: f.u64("consumed")?, window: f.u32("window")? }
        }
        FrameType::Fin => Frame::Fin { session, offset: f.u64("offset")? },
        FrameType::Reset => {
            Frame::Reset { session, reason: f.code("reason", ResetReason::from_code)?, detail: f.detail()? }
        }
        FrameType::Ping => Frame::Ping { nonce: f.u64("nonce")? },
        FrameType::Pong => Frame::Pong { nonce: f.u64("nonce")? },
        FrameType::Drain => Frame::Drain { deadline_ms: f.u32("deadline")?, detail: f.detail()? },
        FrameType::Close => {
            Frame::Close { reason: f.code("reason", CloseReason::from_code)?, detail: f.detail()? }
        }
        FrameType::Resume => Frame::Resume { session, point: f.point()? },
        FrameType::ResumeAck => Frame::ResumeAck {
            session,
            result: f.code("result", ResumeResult::from_code)?,
            point: f.point()?,
            preface: f.extras()?.preface,
        },
        FrameType::Abandon => Frame::Abandon { epoch: f.u64("connection_seq")? },
        FrameType::ResumeDone => Frame::ResumeDone { epoch: f.u64("connection_seq")? },
    })
}
