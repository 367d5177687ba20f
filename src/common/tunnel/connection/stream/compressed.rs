//! Reads and writes of a session that uses [compression](crate::compression).
//!
//! Blocks are encoded and decoded without the bundle's lock. The session's own lock is taken first.

use std::{
    collections::VecDeque,
    io,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use parking_lot::Mutex;
use warren_net::sampled;

use super::{FirstRead, SessionError, SessionStream, now};
use crate::{
    compression::{BlockCodec, BlockError, ExpansionLimit, MAX_BLOCK_LEN},
    frame::{OpenRequest, ResetReason},
    machine::TunnelRole,
    metrics::{self, Direction},
};

mod throttles;

use throttles::{ExpansionThrottle, WritePacer};

/// A write may take this many bytes if the send queue has any room. Smaller blocks compress poorly.
const MIN_WRITE_LEN: usize = 16 * 1024;
/// Maximum number of chunks that one read returns. A block can be as short as one byte.
const MAX_CHUNKS_PER_READ: usize = 32;

/// The state of a session that uses compression.
#[derive(Debug)]
pub(in crate::connection) struct CompressedSession {
    codec: BlockCodec,
    /// The remaining bytes of the preface, which precedes the first block.
    preface_len: usize,
    /// Decoded data that has not been read.
    unread: Bytes,
    failure: Option<BlockError>,
    pacer: WritePacer,
    expansion: ExpansionThrottle,
}

impl CompressedSession {
    /// Returns one side's state, if `request` offers compression.
    pub(in crate::connection) fn for_request(
        role: TunnelRole,
        request: &OpenRequest,
    ) -> Option<Self> {
        if !request.offers_compression {
            return None;
        }

        Some(Self {
            codec: BlockCodec::new(role),
            preface_len: match role {
                TunnelRole::Gateway => request.preface.into(),
                TunnelRole::Agent => 0,
            },
            unread: Bytes::new(),
            failure: None,
            pacer: WritePacer::new(),
            expansion: ExpansionThrottle::default(),
        })
    }

    fn encode(&mut self, data: Bytes, may_compress: bool) -> Bytes {
        if self.preface_len > 0 {
            self.preface_len -= data.len();
            return data;
        }

        let blocks = self.codec.encode(&data, may_compress);
        self.pacer.record_ratio(data.len(), blocks.len());
        blocks
    }
}

impl SessionStream {
    /// Agent: lets both sides compress their data from now on, if the gateway has
    /// [offered](crate::OpenRequest::offers_compression) that. Call it at most once.
    pub fn start_compression(&self) {
        let Some(compressed) = &self.compressed else {
            return;
        };
        let block = compressed.lock().codec.start();
        // If the session is gone, the next read or write reports that.
        let _ = self.shared.with_session(self.session, |state| {
            state.bundle.send_all(self.session, block)
        });
    }

    /// Charges `limit` for the bytes that received data gains by decompression. They cost the peer
    /// no bandwidth, so no link limits them.
    pub fn limit_expansion(&self, limit: Arc<ExpansionLimit>) {
        if let Some(compressed) = &self.compressed {
            compressed.lock().expansion.limit_to(limit);
        }
    }

    /// Waits for queue space, then queues the blocks for the result of `take`, which returns as many
    /// of the first `len` bytes as it is asked for.
    pub(super) fn poll_send_compressed(
        &self,
        cx: &Context<'_>,
        compressed: &Mutex<CompressedSession>,
        len: usize,
        take: impl FnOnce(usize) -> Bytes,
    ) -> Poll<io::Result<usize>> {
        let compressed = &mut *compressed.lock();
        let flow = self.limited_send_flow();

        // A limited session gains from compression on any link.
        let mut may_compress = flow.is_some();
        let capacity = ready!(self.shared.with_session(self.session, |state| {
            may_compress |= state.fast_link.should_compress();
            let capacity = match flow {
                Some(_) => state.bundle.paced_send_capacity(self.session),
                None => state.bundle.send_capacity(self.session),
            };
            match capacity {
                Ok(capacity @ 1..) => Poll::Ready(Ok(capacity)),
                other => self.handle_send_result(state, cx, other),
            }
        }))?;

        let mut len = len.min(capacity.clamp(MIN_WRITE_LEN, MAX_BLOCK_LEN));
        if compressed.preface_len > 0 {
            len = len.min(compressed.preface_len);
        }
        if let Some(flow) = flow {
            len = ready!(compressed.pacer.poll_len(cx, flow, len));
        }

        let started = now();
        let blocks = compressed.encode(take(len), may_compress);
        let finished = now();
        if flow.is_some() {
            compressed.pacer.spend(blocks.len());
        }
        self.record_blocks(Direction::Out, len, blocks.len());

        self.shared.with_session(self.session, |state| {
            if flow.is_none() {
                state.fast_link.record(len, finished - started, finished);
            }
            let sent = state.bundle.send_all(self.session, blocks);
            self.handle_send_result(state, cx, sent.map(|()| len))
        })
    }

    /// Receives up to `max` bytes of one block. Returns `None` at EOF.
    pub(super) fn poll_recv_compressed(
        &self,
        cx: &Context<'_>,
        compressed: &Mutex<CompressedSession>,
        max: usize,
    ) -> Poll<Result<Option<Bytes>, SessionError>> {
        let compressed = &mut *compressed.lock();
        ready!(self.poll_decode(cx, compressed))?;

        let len = max.min(compressed.unread.len());
        let data = (len > 0).then(|| compressed.unread.split_to(len));
        if compressed.unread.is_empty() {
            // An empty slice would keep the block's buffer alive.
            compressed.unread = Bytes::new();
        }

        self.record_read(&mut self.shared.state.lock(), data.as_ref());
        Poll::Ready(Ok(data))
    }

    /// Appends as many whole blocks as fit in `max` bytes. Returns `false` at EOF.
    pub(super) fn poll_recv_many_compressed(
        &self,
        cx: &Context<'_>,
        compressed: &Mutex<CompressedSession>,
        mut max: usize,
        out: &mut VecDeque<Bytes>,
    ) -> Poll<Result<bool, SessionError>> {
        let Some(first) = ready!(self.poll_recv_compressed(cx, compressed, max))? else {
            return Poll::Ready(Ok(false));
        };
        max -= first.len();
        out.push_back(first);

        // The next read encounters an EOF or error again.
        while max >= MAX_BLOCK_LEN
            && out.len() < MAX_CHUNKS_PER_READ
            && let Poll::Ready(Ok(Some(more))) = self.poll_recv_compressed(cx, compressed, max)
        {
            max -= more.len();
            out.push_back(more);
        }
        Poll::Ready(Ok(true))
    }

    pub(super) fn poll_peek_compressed(
        &self,
        cx: &Context<'_>,
        compressed: &Mutex<CompressedSession>,
    ) -> Poll<Result<FirstRead, SessionError>> {
        let compressed = &mut *compressed.lock();
        ready!(self.poll_decode(cx, compressed))?;

        if compressed.unread.is_empty() {
            return Poll::Ready(Ok(FirstRead::Eof));
        }
        Poll::Ready(Ok(FirstRead::Data(compressed.unread.clone())))
    }

    /// Waits until `unread` has data. It stays empty at EOF.
    fn poll_decode(
        &self,
        cx: &Context<'_>,
        compressed: &mut CompressedSession,
    ) -> Poll<Result<(), SessionError>> {
        while compressed.unread.is_empty() && compressed.failure.is_none() {
            let wanted = compressed.codec.wanted_len();
            let input = ready!(self.shared.with_session(self.session, |state| {
                self.poll_recv_wire(state, cx, wanted)
            }))?;
            let Some(mut input) = input else {
                compressed.failure = compressed.codec.check_end().err();
                break;
            };

            let wire_len = input.len();
            match compressed.codec.decode(&mut input) {
                Ok(data) if data.is_empty() => {}
                Ok(data) => compressed.unread = data,
                Err(error) => compressed.failure = Some(error),
            }
            self.record_blocks(Direction::In, compressed.unread.len(), wire_len);
            compressed
                .expansion
                .charge(compressed.unread.len(), wire_len);
        }

        ready!(compressed.expansion.poll_turn(cx));
        Poll::Ready(match &compressed.failure {
            Some(error) => Err(self.reset_as_corrupt(error)),
            None => Ok(()),
        })
    }

    fn reset_as_corrupt(&self, error: &BlockError) -> SessionError {
        sampled!(warn, session = self.session, %error, "received invalid compressed data");
        let error = SessionError {
            reason: ResetReason::CorruptData,
            detail: format!("invalid compressed data: {error}"),
            by_peer: false,
        };
        self.resetter().reset(error.reason, &error.detail);
        error
    }

    fn record_blocks(&self, direction: Direction, data_len: usize, wire_len: usize) {
        self.meter.compressed.fetch_add(wire_len as u64, Relaxed);
        metrics::record_compression(direction, data_len, wire_len);
    }
}
