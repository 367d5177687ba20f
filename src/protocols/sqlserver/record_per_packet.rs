//! A TLS stream that writes each TDS packet as a separate TLS record.
//!
//! SQL Server and Windows clients close the connection if a record ends inside a packet or holds
//! more than one. The tunnel does not preserve write boundaries, so they are restored here.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::BytesMut;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use warren_net::tls::{SocketStream, TlsPeer, TlsStream};

/// Number of bytes needed to determine a packet's length.
const HEADER_LEN: usize = 8;
/// Maximum packet size, in bytes, including a MARS header. With TLS, servers negotiate at most 16
/// KiB, which is one record.
const MAX_PACKET_LEN: usize = 66_000;
/// The first byte of an SMP header (MC-SMP), which wraps TDS packets when MARS is enabled.
const SMP_ID: u8 = 0x53;

#[derive(Debug)]
pub struct RecordPerPacket {
    stream: TlsStream,
    /// An incomplete packet, or a complete one that has not been written yet.
    buffer: BytesMut,
    /// Set once the data is not TDS. From then on, it is written unchanged.
    is_passthrough: bool,
}

/// Whether a buffer starts with a complete TDS packet, an incomplete one, or other data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FrameStart {
    Packet(usize),
    /// An incomplete packet that needs at least this many more bytes.
    Incomplete(usize),
    NotTds,
}

pub(super) fn peek_frame(bytes: &[u8]) -> FrameStart {
    let Some((header, _)) = bytes.split_first_chunk::<HEADER_LEN>() else {
        return FrameStart::Incomplete(HEADER_LEN - bytes.len());
    };
    let [kind, _, high, low, rest @ ..] = *header;
    let length = match kind {
        SMP_ID => usize::try_from(u32::from_le_bytes(rest)).unwrap_or(usize::MAX),
        _ => usize::from(u16::from_be_bytes([high, low])),
    };
    match length {
        HEADER_LEN..=MAX_PACKET_LEN if length <= bytes.len() => FrameStart::Packet(length),
        HEADER_LEN..=MAX_PACKET_LEN => FrameStart::Incomplete(length - bytes.len()),
        _ => FrameStart::NotTds,
    }
}

impl RecordPerPacket {
    pub(crate) fn tls_peer(&self) -> TlsPeer {
        TlsPeer::from_stream(&self.stream)
    }

    pub fn new(stream: TlsStream) -> Self {
        Self {
            stream,
            buffer: BytesMut::new(),
            is_passthrough: false,
        }
    }

    /// Writes the buffered packet if it is complete, or in any case if `force` is set.
    fn poll_write_buffered(&mut self, cx: &mut Context<'_>, force: bool) -> Poll<io::Result<()>> {
        let is_complete = matches!(peek_frame(&self.buffer), FrameStart::Packet(_));
        if !self.buffer.is_empty() && (is_complete || force) {
            // A single packet is never written partially.
            ready!(Pin::new(&mut self.stream).poll_write(cx, &self.buffer))?;
            self.buffer = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl SocketStream for RecordPerPacket {
    fn socket(&self) -> &TcpStream {
        self.stream.socket()
    }
}

impl AsyncRead for RecordPerPacket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_read(cx, out)
    }
}

impl AsyncWrite for RecordPerPacket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_write_buffered(cx, this.is_passthrough))?;

        if this.is_passthrough {
            return Pin::new(&mut this.stream).poll_write(cx, bytes);
        }
        if this.buffer.is_empty()
            && let FrameStart::Packet(length) = peek_frame(bytes)
        {
            return Pin::new(&mut this.stream).poll_write(cx, &bytes[..length]);
        }

        // Buffer up to the end of the header, and then up to the end of the packet.
        let mut taken = 0;
        while taken < bytes.len()
            && let FrameStart::Incomplete(missing) = peek_frame(&this.buffer)
        {
            let more = missing.min(bytes.len() - taken);
            this.buffer.extend_from_slice(&bytes[taken..taken + more]);
            taken += more;
        }

        this.is_passthrough = peek_frame(&this.buffer) == FrameStart::NotTds;
        Poll::Ready(Ok(taken))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_write_buffered(cx, this.is_passthrough))?;
        Pin::new(&mut this.stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_write_buffered(cx, true))?;
        Pin::new(&mut this.stream).poll_shutdown(cx)
    }
}
