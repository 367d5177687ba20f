//! The stream below a tunnel: WebSocket frames in and out, with little queued on either side.

use std::{
    future::Future,
    io::{self, IoSlice},
    pin::{Pin, pin},
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use warren_net::tls::TlsStream;

use crate::{
    frame::{Decoder, Frame},
    machine::ProtocolError,
    websocket::{self, Item, Opcode, Side},
};

/// Room for one read from a stream that lends no pieces.
const READ: usize = 16 * 1024;
/// Pieces in one vectored write.
const SLICES: usize = 64;
/// Close code 1000, a normal end.
const CLOSE_NORMAL: [u8; 2] = 1000u16.to_be_bytes();

/// Reads, and appends pieces of the stream's own buffer; none at the end.
type Lend<S> = fn(&mut S, &mut Context<'_>, &mut Vec<BytesMut>) -> Poll<io::Result<()>>;

#[derive(Debug)]
pub(super) struct Wire<S> {
    stream: S,
    side: Side,
    read_buffer: BytesMut,
    /// Used instead of `read_buffer`, where the stream can.
    lend: Option<Lend<S>>,
    /// What the last read brought.
    pieces: Vec<BytesMut>,
    websocket: websocket::Decoder,
    frames: Decoder,
    /// The pieces of the current batch. Those before `left` are written.
    batch: Vec<Bytes>,
    left: usize,
    /// The answer to the last ping, to go between two batches.
    pong: Option<Bytes>,
    /// Checks whether the peer has ended the stream, even when the runtime does not know it yet.
    has_ended: Option<fn(&S) -> bool>,
    unflushed: bool,
    said_close: bool,
}

/// What one read brought.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Arrival {
    /// This many bytes; their frames are in the list.
    Bytes(usize),
    /// The peer sends nothing more.
    End,
}

impl Wire<TlsStream> {
    pub(super) fn use_tls(&mut self, rustls_only: bool) {
        if !rustls_only {
            self.stream.use_own_record_layer();
        }
        let record_layer = if self.stream.has_own_record_layer() { "warren" } else { "rustls" };
        tracing::debug!(record_layer, "selected TLS record layer");
        self.lend = Some(TlsStream::poll_pieces);
        self.look_for_end_by(TlsStream::has_ended);
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Wire<S> {
    pub(super) fn new(stream: S, read_buf: Bytes, side: Side) -> Self {
        Self {
            stream,
            side,
            read_buffer: BytesMut::from(read_buf),
            lend: None,
            pieces: Vec::new(),
            websocket: websocket::Decoder::new(side),
            frames: Decoder::new(),
            batch: Vec::new(),
            left: 0,
            pong: None,
            has_ended: None,
            unflushed: false,
            said_close: false,
        }
    }

    pub(super) fn look_for_end_by(&mut self, has_ended: fn(&S) -> bool) {
        self.has_ended = Some(has_ended);
    }

    /// Asks the socket itself, not the runtime.
    pub(super) fn has_ended(&self) -> bool {
        self.has_ended.is_some_and(|has_ended| has_ended(&self.stream))
    }

    /// Decodes bytes that were read before the tunnel began.
    pub(super) fn take_early(&mut self, frames: &mut Vec<Frame>) -> Result<Arrival, ProtocolError> {
        self.pieces.push(std::mem::take(&mut self.read_buffer));
        self.decode(frames)
    }

    /// Reads once and appends the frames that are whole, or parts of data frames.
    pub(super) fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        frames: &mut Vec<Frame>,
    ) -> Poll<io::Result<Result<Arrival, ProtocolError>>> {
        let read = match self.lend {
            Some(lend) => lend(&mut self.stream, cx, &mut self.pieces),
            None => self.poll_copy(cx),
        };
        match ready!(read) {
            Ok(()) if self.pieces.is_empty() => Poll::Ready(Ok(Ok(Arrival::End))),
            Ok(()) => Poll::Ready(Ok(self.decode(frames))),
            // A peer that closes without a TLS close_notify has ended the stream, too.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(Ok(Arrival::End))),
            Err(error) => Poll::Ready(Err(error)),
        }
    }

    /// Reads and drops all bytes; resolves at the end of the stream, or when it breaks.
    pub(super) fn poll_discard(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            self.read_buffer.clear();
            self.read_buffer.reserve(READ);
            if let Ok(0) | Err(_) = ready!(pin!(self.stream.read_buf(&mut self.read_buffer)).poll(cx)) {
                return Poll::Ready(());
            }
        }
    }

    /// Makes a new batch with `fill`, after the last one was written. True when there is something to write
    /// now.
    pub(super) fn fill(&mut self, fill: impl FnOnce(&mut Vec<Bytes>) -> usize) -> bool {
        debug_assert!(!self.has_batch());
        self.batch.clear();
        self.left = 0;
        let mut header = BytesMut::new();
        if let Some(pong) = self.pong.take() {
            self.control(Opcode::Pong, &pong, &mut header);
        }
        // Place of the header, which needs the length of the rest.
        self.batch.push(Bytes::new());
        let len = fill(&mut self.batch);
        if len > 0 {
            websocket::encode_header(self.side, Opcode::Binary, len, &mut header);
        }
        self.batch[0] = header.freeze();
        if self.batch[0].is_empty() {
            self.batch.clear();
        }
        self.has_batch()
    }

    pub(super) fn has_batch(&self) -> bool {
        self.left < self.batch.len()
    }

    /// Writes some of the batch; returns the count.
    pub(super) fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut slices = [IoSlice::new(&[]); SLICES];
        let mut used = 0;
        for (slice, piece) in slices.iter_mut().zip(&self.batch[self.left..]) {
            *slice = IoSlice::new(piece);
            used += 1;
        }
        let count = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, &slices[..used]))?;
        if count == 0 {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }
        self.unflushed = true;
        let mut rest = count;
        while let Some(piece) = self.batch.get_mut(self.left) {
            if piece.len() > rest {
                piece.advance(rest);
                break;
            }
            rest -= piece.len();
            // Dropped at once: only the session may still need it, until it is acknowledged.
            *piece = Bytes::new();
            self.left += 1;
        }
        Poll::Ready(Ok(count))
    }

    pub(super) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.unflushed {
            ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
            self.unflushed = false;
        }
        Poll::Ready(Ok(()))
    }

    /// Sends the WebSocket close frame and ends the stream.
    pub(super) fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !std::mem::replace(&mut self.said_close, true) {
            let mut header = BytesMut::new();
            self.control(Opcode::Close, &CLOSE_NORMAL, &mut header);
            self.batch.push(header.freeze());
        }
        while self.has_batch() {
            ready!(self.poll_write(cx))?;
        }
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    /// Reads one piece from a stream that lends none.
    fn poll_copy(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The read before may have filled half of the room. Less than half is too little.
        if self.read_buffer.capacity() < READ / 2 {
            self.read_buffer.reserve(READ);
        }
        if ready!(pin!(self.stream.read_buf(&mut self.read_buffer)).poll(cx))? > 0 {
            self.pieces.push(self.read_buffer.split());
        }
        Poll::Ready(Ok(()))
    }

    fn decode(&mut self, frames: &mut Vec<Frame>) -> Result<Arrival, ProtocolError> {
        let count = self.pieces.iter().map(BytesMut::len).sum();
        for piece in self.pieces.drain(..) {
            self.websocket.push(piece);
            while let Some(item) = self.websocket.next_item()? {
                match item {
                    Item::Payload(bytes) => {
                        self.frames.push(bytes);
                        while let Some(frame) = self.frames.next_frame()? {
                            frames.push(frame);
                        }
                    }
                    // Only the last one is answered, so that pings cannot pile up answers.
                    Item::Ping(bytes) => self.pong = Some(bytes),
                    Item::Pong => {}
                    Item::Close(_) => return Ok(Arrival::End),
                }
            }
        }
        // The decoders' empty pieces would keep the stream from using its buffer again.
        self.websocket.push(BytesMut::new());
        self.frames.push(Bytes::new());
        Ok(Arrival::Bytes(count))
    }

    fn control(&self, opcode: Opcode, payload: &[u8], out: &mut BytesMut) {
        websocket::encode_header(self.side, opcode, payload.len(), out);
        // The mask is zero, so the payload stays unchanged.
        out.extend_from_slice(payload);
    }
}
