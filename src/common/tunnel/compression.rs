//! Compression of one session's data, as specified under "Compression" in this crate's `README.md`.
//!
//! The data becomes a sequence of blocks, each of which is either stored as it is or an independent
//! Zstandard frame (RFC 8878). The blocks are the session's byte stream, so flow control, resumption
//! and bandwidth limits apply to compressed bytes and need not know about them.

use std::cell::RefCell;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use zstd::{
    bulk::{Compressor, Decompressor},
    zstd_safe::get_frame_content_size,
};

use crate::machine::TunnelRole;

mod content;
mod expansion_limit;
mod fast_link;
#[cfg(test)]
pub(crate) mod tests;

use content::ContentScanner;
pub use expansion_limit::ExpansionLimit;
pub(crate) use fast_link::FastLinkDetector;

/// Maximum size of a block's payload, and of its content after decompression, in bytes.
pub const MAX_BLOCK_LEN: usize = 64 * 1024;
/// Length of a block's type and size, in bytes.
const HEADER_LEN: usize = 3;
const STORED: u8 = 0;
const ZSTD: u8 = 1;
const START: u8 = 2;

/// Shorter data fits in one packet anyway, and is more likely to be a command with a secret.
const MIN_COMPRESSED_LEN: usize = 1024;
/// A block is stored unless compression saves at least this fraction of it.
const MIN_SAVING_FRACTION: usize = 16;
/// Maximum number of bytes that are stored without an attempt after incompressible ones.
const MAX_BACKOFF_LEN: usize = 1 << 20;
const LEVEL: i32 = 1;

thread_local! {
    // These are scratch memory of several hundred kilobytes, which idle sessions should not hold.
    // A frame never refers to an earlier one.
    static COMPRESSOR: RefCell<Compressor<'static>> = RefCell::new(new_compressor());
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// Why the peer's blocks cannot be decoded. The session cannot continue.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BlockError {
    #[error("unexpected block type {0}")]
    Type(u8),
    #[error("a block expands to {0} bytes, but must have 1 to {MAX_BLOCK_LEN}")]
    Size(u64),
    #[error("a block is not a Zstandard frame with a content size")]
    FrameHeader,
    #[error("a block is corrupt: {0}")]
    Corrupt(String),
    #[error("the stream ends inside a block")]
    Truncated,
}

/// Encodes and decodes the blocks of one session. Between blocks, it holds no buffer.
#[derive(Debug)]
pub struct BlockCodec {
    role: TunnelRole,
    /// Whether the agent has allowed compressed blocks.
    is_started: bool,
    scanner: ContentScanner,
    skip_schedule: SkipSchedule,
    expected: Expected,
    /// The received part of a header or of a compressed payload.
    partial: BytesMut,
}

/// What the peer sends next, with its length in bytes.
#[derive(Debug)]
enum Expected {
    Header,
    Stored(usize),
    Zstd(usize),
}

/// Skips ever more data while it is incompressible.
#[derive(Debug, Default)]
struct SkipSchedule {
    /// The bytes that were skipped after the last failed attempt.
    period: usize,
    remaining: usize,
}

impl BlockCodec {
    /// Creates the codec of one side. It uses only stored blocks until the agent calls
    /// [`Self::start`].
    pub fn new(role: TunnelRole) -> Self {
        Self {
            role,
            is_started: false,
            scanner: ContentScanner::default(),
            skip_schedule: SkipSchedule::default(),
            expected: Expected::Header,
            partial: BytesMut::new(),
        }
    }

    /// Agent: allows compressed blocks in both directions, and returns the block that tells the
    /// gateway. Call it at most once.
    pub fn start(&mut self) -> Bytes {
        self.is_started = true;
        Bytes::from_static(&[START, 0, 0])
    }

    /// Returns the blocks for `data`, which has at most [`MAX_BLOCK_LEN`] bytes. Without
    /// `may_compress`, they are all stored.
    pub fn encode(&mut self, mut data: &[u8], may_compress: bool) -> Bytes {
        let mut out = Vec::with_capacity(data.len() + 2 * HEADER_LEN);
        while !data.is_empty() {
            let run = self.scanner.scan_outgoing(data);
            let (block, rest) = data.split_at(run.len);
            let is_eligible = run.is_compressible && may_compress && self.is_started;
            let is_compressed = is_eligible && self.try_compress(block, &mut out);
            if !is_compressed {
                out.put_slice(&encode_header(STORED, block.len()));
                out.put_slice(block);
            }
            data = rest;
        }

        // The memory budget counts only the length, so spare capacity must not be retained.
        if out.len() < out.capacity() / 8 * 7 {
            return Bytes::copy_from_slice(&out);
        }
        out.into()
    }

    /// The number of bytes that the next [`Self::decode`] can use. It is never 0.
    pub fn wanted_len(&self) -> usize {
        match self.expected {
            Expected::Header => HEADER_LEN - self.partial.len(),
            Expected::Stored(len) => len,
            Expected::Zstd(len) => len - self.partial.len(),
        }
    }

    /// Takes up to [`Self::wanted_len`] bytes from `input`, and returns the data that they complete:
    /// at most [`MAX_BLOCK_LEN`] bytes, and possibly none.
    ///
    /// # Errors
    ///
    /// Fails on a malformed block. Do not call it again afterward.
    pub fn decode(&mut self, input: &mut Bytes) -> Result<Bytes, BlockError> {
        let wanted = self.wanted_len();
        let taken = input.split_to(wanted.min(input.len()));
        let missing = wanted - taken.len();

        let data = match self.expected {
            Expected::Stored(_) if missing > 0 => {
                self.expected = Expected::Stored(missing);
                taken
            }
            Expected::Stored(_) => {
                self.expected = Expected::Header;
                taken
            }
            Expected::Header | Expected::Zstd(_) if missing > 0 => {
                self.partial.reserve(wanted);
                self.partial.extend_from_slice(&taken);
                Bytes::new()
            }
            Expected::Header => {
                let header = self.complete_partial(taken);
                self.expected = self.decode_header(header)?;
                Bytes::new()
            }
            Expected::Zstd(_) => {
                self.expected = Expected::Header;
                decompress(&self.complete_partial(taken))?
            }
        };

        if self.role == TunnelRole::Agent {
            self.scanner.scan_requests(&data);
        }
        Ok(data)
    }

    /// Checks that the peer's stream may end here.
    ///
    /// # Errors
    ///
    /// Fails inside a block.
    pub fn check_end(&self) -> Result<(), BlockError> {
        match self.expected {
            Expected::Header if self.partial.is_empty() => Ok(()),
            _ => Err(BlockError::Truncated),
        }
    }

    /// Appends a compressed block and returns `true`, unless that is not worthwhile.
    fn try_compress(&mut self, data: &[u8], out: &mut Vec<u8>) -> bool {
        if data.len() < MIN_COMPRESSED_LEN || self.skip_schedule.skips(data.len()) {
            return false;
        }

        let start = out.len();
        let max_len = data.len() - data.len() / MIN_SAVING_FRACTION;
        out.resize(start + HEADER_LEN + max_len, 0);
        let (header, payload) = out[start..].split_at_mut(HEADER_LEN);
        // This fails if the frame does not fit.
        let compressed = COMPRESSOR.with_borrow_mut(|zstd| zstd.compress_to_buffer(data, payload));
        let Ok(len) = compressed else {
            out.truncate(start);
            self.skip_schedule.record_failure(data.len());
            return false;
        };

        header.copy_from_slice(&encode_header(ZSTD, len));
        out.truncate(start + HEADER_LEN + len);
        self.skip_schedule = SkipSchedule::default();
        true
    }

    fn complete_partial(&mut self, last: Bytes) -> Bytes {
        if self.partial.is_empty() {
            return last;
        }
        self.partial.extend_from_slice(&last);
        std::mem::take(&mut self.partial).freeze()
    }

    fn decode_header(&mut self, mut header: Bytes) -> Result<Expected, BlockError> {
        let kind = header.get_u8();
        let len = usize::from(header.get_u16()) + 1;
        match kind {
            STORED => Ok(Expected::Stored(len)),
            ZSTD if self.is_started => Ok(Expected::Zstd(len)),
            START if !self.is_started && self.role == TunnelRole::Gateway => {
                self.is_started = true;
                Ok(Expected::Header)
            }
            _ => Err(BlockError::Type(kind)),
        }
    }
}

impl SkipSchedule {
    fn skips(&mut self, len: usize) -> bool {
        let skips = self.remaining > 0;
        self.remaining = self.remaining.saturating_sub(len);
        skips
    }

    fn record_failure(&mut self, len: usize) {
        self.period = (self.period * 2).max(len).min(MAX_BACKOFF_LEN);
        self.remaining = self.period;
    }
}

fn encode_header(kind: u8, len: usize) -> [u8; HEADER_LEN] {
    let [high, low] = ((len - 1) as u16).to_be_bytes();
    [kind, high, low]
}

fn new_compressor() -> Compressor<'static> {
    let mut compressor = Compressor::new(LEVEL).expect("the level is valid");
    compressor
        .include_checksum(true)
        .expect("a new compressor accepts parameters");
    compressor
}

/// Decompresses into a buffer of the declared size, so that the frame's window size has no effect
/// on memory.
fn decompress(frame: &[u8]) -> Result<Bytes, BlockError> {
    let Ok(Some(size)) = get_frame_content_size(frame) else {
        return Err(BlockError::FrameHeader);
    };
    if !(1..=MAX_BLOCK_LEN as u64).contains(&size) {
        return Err(BlockError::Size(size));
    }
    let mut data = Vec::with_capacity(size as usize);
    DECOMPRESSOR
        .with_borrow_mut(|zstd| zstd.decompress_to_buffer(frame, &mut data))
        .map_err(|error| BlockError::Corrupt(error.to_string()))?;
    Ok(data.into())
}
