//! Reads and writes a tunnel's frames as WebSocket messages on a byte stream, with minimal
//! buffering.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite};
use warren_net::{tcp_info::TcpEndpoints, tls::TlsStream};

use super::tcp_stats::TrackedSocket;
use crate::{
    connection::read_chunk::{SCRATCH_SIZE, poll_read_chunk},
    frame::{Frame, FrameDecoder, Hello},
    machine::ProtocolError,
    websocket::{self, Opcode, WebSocketItem, WebSocketSide},
};

/// Size of one read buffer, in bytes. A session that keeps a part of a buffer keeps all of it
/// allocated, so a large read uses several small buffers.
const READ_SIZE: usize = SCRATCH_SIZE;
/// Maximum number of buffers in one read.
const MAX_READ_CHUNKS: usize = 16;
/// Maximum number of slices in one vectored write.
const MAX_WRITE_SLICES: usize = 64;
/// The status code for a normal closure (RFC 6455, section 7.4.1).
const CLOSE_NORMAL: [u8; 2] = 1000u16.to_be_bytes();

#[derive(Debug)]
pub(super) struct Transport<S> {
    stream: S,
    side: WebSocketSide,
    pub(super) tracked_socket: Option<Arc<TrackedSocket>>,
    /// The data that has been read but not decoded.
    chunks: Vec<BytesMut>,
    /// An error that followed the data of the last read. The next read returns it.
    read_error: Option<io::Error>,
    websocket: websocket::WebSocketDecoder,
    frames: FrameDecoder,
    /// The chunks of the current batch. Those before `next_unwritten` have been written.
    batch: Vec<Bytes>,
    next_unwritten: usize,
    /// The reply to the latest WebSocket ping. It is sent between two batches.
    pong: Option<Bytes>,
    /// Checks whether the peer has closed the stream, even if the runtime has not noticed yet.
    is_peer_closed: Option<fn(&S) -> bool>,
    unflushed: bool,
    sent_close: bool,
}

/// The result of one read.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ReadOutcome {
    /// This many bytes were read, and their frames were appended.
    Bytes(usize),
    /// The peer has closed the stream.
    Eof,
}

impl Transport<TlsStream> {
    pub(super) fn socket(&self) -> &tokio::net::TcpStream {
        self.stream.socket()
    }

    pub(super) fn track_socket(&mut self, agent_hello: &Hello) {
        self.tracked_socket = TcpEndpoints::of(self.stream.socket())
            .map(|endpoints| TrackedSocket::new(endpoints, agent_hello));
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Transport<S> {
    pub(super) fn new(stream: S, read_buf: Bytes, side: WebSocketSide) -> Self {
        Self {
            stream,
            side,
            tracked_socket: None,
            chunks: vec![BytesMut::from(read_buf)],
            read_error: None,
            websocket: websocket::WebSocketDecoder::new(side),
            frames: FrameDecoder::new(),
            batch: Vec::new(),
            next_unwritten: 0,
            pong: None,
            is_peer_closed: None,
            unflushed: false,
            sent_close: false,
        }
    }

    pub(super) fn set_close_check(&mut self, is_peer_closed: fn(&S) -> bool) {
        self.is_peer_closed = Some(is_peer_closed);
    }

    /// Returns whether the peer has closed the connection. Queries the socket directly, because the
    /// runtime may not have noticed yet.
    pub(super) fn is_peer_closed(&self) -> bool {
        self.is_peer_closed
            .is_some_and(|is_peer_closed| is_peer_closed(&self.stream))
    }

    /// Reads once, and appends the complete frames. Partial data frames are appended as they
    /// arrive.
    pub(super) fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        frames: &mut Vec<Frame>,
    ) -> Poll<io::Result<Result<ReadOutcome, ProtocolError>>> {
        match ready!(self.poll_read_chunks(cx)) {
            Ok(()) if self.chunks.is_empty() => Poll::Ready(Ok(Ok(ReadOutcome::Eof))),
            Ok(()) => Poll::Ready(Ok(self.decode(frames))),
            // Treat a close without TLS `close_notify` as EOF.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Poll::Ready(Ok(Ok(ReadOutcome::Eof)))
            }
            Err(error) => Poll::Ready(Err(error)),
        }
    }

    /// Discards all input. Resolves at EOF or on an error.
    pub(super) fn poll_discard(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while ready!(self.poll_read_chunks(cx)).is_ok() && !self.chunks.is_empty() {
            self.chunks.clear();
        }
        Poll::Ready(())
    }

    /// Builds a new batch with `fill`, and returns whether it is nonempty. The previous batch must
    /// be fully written.
    pub(super) fn fill_batch(&mut self, fill: impl FnOnce(&mut Vec<Bytes>) -> usize) -> bool {
        debug_assert!(!self.has_batch());
        self.batch.clear();
        self.next_unwritten = 0;

        let mut header = BytesMut::new();
        if let Some(pong) = self.pong.take() {
            self.encode_control_frame(Opcode::Pong, &pong, &mut header);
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
        self.next_unwritten < self.batch.len()
    }

    /// Writes part of the batch, and returns the number of bytes written.
    pub(super) fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut slices = [IoSlice::new(&[]); MAX_WRITE_SLICES];
        let mut used = 0;
        for (slice, chunk) in slices.iter_mut().zip(&self.batch[self.next_unwritten..]) {
            *slice = IoSlice::new(chunk);
            used += 1;
        }

        let count = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, &slices[..used]))?;
        if count == 0 {
            return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
        }
        self.unflushed = true;

        let mut rest = count;
        while let Some(chunk) = self.batch.get_mut(self.next_unwritten) {
            if chunk.len() > rest {
                chunk.advance(rest);
                break;
            }
            rest -= chunk.len();
            // Drop the chunk now. The session keeps its own reference until the data is
            // acknowledged.
            *chunk = Bytes::new();
            self.next_unwritten += 1;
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
        if !std::mem::replace(&mut self.sent_close, true) {
            let mut header = BytesMut::new();
            self.encode_control_frame(Opcode::Close, &CLOSE_NORMAL, &mut header);
            self.batch.push(header.freeze());
        }
        while self.has_batch() {
            ready!(self.poll_write(cx))?;
        }
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    /// Appends the available data to `chunks`. Appends nothing at EOF.
    fn poll_read_chunks(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(error) = self.read_error.take() {
            return Poll::Ready(Err(error));
        }
        while self.chunks.len() < MAX_READ_CHUNKS {
            match poll_read_chunk(&mut self.stream, cx, READ_SIZE) {
                Poll::Ready(Ok(chunk)) if !chunk.is_empty() => self.chunks.push(chunk),
                read if self.chunks.is_empty() => return read.map_ok(drop),
                Poll::Ready(Err(error)) => {
                    self.read_error = Some(error);
                    break;
                }
                Poll::Ready(Ok(_)) | Poll::Pending => break,
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Decodes the data that has been read, including any from before the tunnel started.
    pub(super) fn decode(&mut self, frames: &mut Vec<Frame>) -> Result<ReadOutcome, ProtocolError> {
        let count = self.chunks.iter().map(BytesMut::len).sum();
        for chunk in self.chunks.drain(..) {
            self.websocket.push(chunk);
            while let Some(item) = self.websocket.next_item()? {
                match item {
                    WebSocketItem::Payload(bytes) => {
                        self.frames.push(bytes);
                        while let Some(frame) = self.frames.next_frame()? {
                            frames.push(frame);
                        }
                    }
                    // Reply only to the latest ping, so that pongs cannot accumulate.
                    WebSocketItem::Ping(bytes) => self.pong = Some(bytes),
                    WebSocketItem::Pong => {}
                    WebSocketItem::Close(_) => return Ok(ReadOutcome::Eof),
                }
            }
        }

        // Release the decoders' empty chunks, which would keep a buffer allocated on an idle
        // tunnel.
        self.websocket.push(BytesMut::new());
        self.frames.push(Bytes::new());
        Ok(ReadOutcome::Bytes(count))
    }

    fn encode_control_frame(&self, opcode: Opcode, payload: &[u8], out: &mut BytesMut) {
        websocket::encode_header(self.side, opcode, payload.len(), out);
        // The masking key is zero, so the payload is unchanged.
        out.extend_from_slice(payload);
    }
}
