//! Reads and writes a tunnel's frames as WebSocket messages on a byte stream, with minimal buffering.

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

/// Read size for streams that do not expose their own buffers, in bytes.
const READ: usize = 16 * 1024;
/// Maximum number of slices in one vectored write.
const SLICES: usize = 64;
/// The status code for a normal closure (RFC 6455, section 7.4.1).
const CLOSE_NORMAL: [u8; 2] = 1000u16.to_be_bytes();

/// Reads by appending chunks of the stream's own buffer. Appends nothing at EOF.
type Lend<S> = fn(&mut S, &mut Context<'_>, &mut Vec<BytesMut>) -> Poll<io::Result<()>>;

#[derive(Debug)]
pub(super) struct Wire<S> {
    stream: S,
    side: Side,
    read_buffer: BytesMut,
    /// A zero-copy alternative to `read_buffer`, if the stream supports it.
    lend: Option<Lend<S>>,
    /// The chunks from the last read.
    pieces: Vec<BytesMut>,
    websocket: websocket::Decoder,
    frames: Decoder,
    /// The chunks of the current batch. Those before `next_unwritten` have been written.
    batch: Vec<Bytes>,
    left: usize,
    /// The reply to the latest WebSocket ping. It is sent between two batches.
    pong: Option<Bytes>,
    /// Checks whether the peer has closed the stream, even if the runtime has not noticed yet.
    has_ended: Option<fn(&S) -> bool>,
    unflushed: bool,
    said_close: bool,
}

/// The result of one read.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Arrival {
    /// This many bytes were read, and their frames were appended.
    Bytes(usize),
    /// The peer has closed the stream.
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

    /// Checks the socket directly, bypassing the runtime.
    pub(super) fn has_ended(&self) -> bool {
        self.has_ended.is_some_and(|has_ended| has_ended(&self.stream))
    }

    /// Decodes the bytes that were read before the tunnel started.
    pub(super) fn take_early(&mut self, frames: &mut Vec<Frame>) -> Result<Arrival, ProtocolError> {
        self.pieces.push(std::mem::take(&mut self.read_buffer));
        self.decode(frames)
    }

    /// Reads once, and appends the complete frames. Partial data frames are appended as they arrive.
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
            // Treat a close without TLS `close_notify` as EOF.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(Ok(Arrival::End))),
            Err(error) => Poll::Ready(Err(error)),
        }
    }

    /// Discards all input. Resolves at EOF or on an error.
    pub(super) fn poll_discard(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            self.read_buffer.clear();
            self.read_buffer.reserve(READ);
            if let Ok(0) | Err(_) = ready!(pin!(self.stream.read_buf(&mut self.read_buffer)).poll(cx)) {
                return Poll::Ready(());
            }
        }
    }

    /// Builds a new batch with `fill`, and returns whether it is nonempty. The previous batch must be fully
    /// written.
    pub(super) fn fill(&mut self, fill: impl FnOnce(&mut Vec<Bytes>) -> usize) -> bool {
        debug_assert!(!self.has_batch());
        self.batch.clear();
        self.left = 0;
        let mut header = BytesMut::new();
        if let Some(pong) = self.pong.take() {
            self.control(Opcode::Pong, &pong, &mut header);
        }
        // A placeholder for the header, which depends on the length of the rest.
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

    /// Writes part of the batch, and returns the number of bytes written.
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
            // Drop the chunk now. The session keeps its own reference until the data is acknowledged.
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

    /// Sends the WebSocket close frame and shuts the stream down.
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

    /// Reads one chunk through `read_buffer`.
    fn poll_copy(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Reuse what the previous read left of the buffer, unless that is less than half.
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
                    // Reply only to the latest ping, so that pongs cannot accumulate.
                    Item::Ping(bytes) => self.pong = Some(bytes),
                    Item::Pong => {}
                    Item::Close(_) => return Ok(Arrival::End),
                }
            }
        }
        // Release the decoders' empty chunks, which would keep the stream from reusing its buffer.
        self.websocket.push(BytesMut::new());
        self.frames.push(Bytes::new());
        Ok(Arrival::Bytes(count))
    }

    fn control(&self, opcode: Opcode, payload: &[u8], out: &mut BytesMut) {
        websocket::encode_header(self.side, opcode, payload.len(), out);
        // The masking key is zero, so the payload is unchanged.
        out.extend_from_slice(payload);
    }
}
