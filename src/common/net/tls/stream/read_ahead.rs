//! Batches the system calls below a TLS stream. By itself, rustls reads 4 KiB at a time.

use std::{
    cell::Cell,
    io::{self, IoSlice},
    pin::{Pin, pin},
    task::{Context, Poll, ready},
};

use bytes::{Buf, BytesMut};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf},
    net::TcpStream,
};

use crate::transport::Transport;

/// Maximum size of one read from the transport, in bytes.
const READ_SIZE: usize = 64 * 1024;

thread_local! {
    /// The buffer that was last emptied, which is still in this CPU's cache.
    static SPARE: Cell<BytesMut> = Cell::default();
}

/// A buffered reader that, unlike [`tokio::io::BufReader`], holds no buffer while the connection is
/// idle.
#[derive(Debug)]
pub(super) struct ReadAhead {
    transport: Transport,
    pub(super) unread: BytesMut,
}

impl ReadAhead {
    pub(super) fn new(transport: impl Into<Transport>) -> Self {
        Self {
            transport: transport.into(),
            unread: BytesMut::new(),
        }
    }

    pub(super) fn socket(&self) -> &TcpStream {
        self.transport.socket()
    }
}

impl AsyncRead for ReadAhead {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut read = Poll::Ready(Ok(()));
        if self.unread.is_empty() {
            let Self { transport, unread } = &mut *self;
            *unread = SPARE.take();
            unread.reserve(READ_SIZE);
            read = pin!(transport.read_buf(unread)).poll(cx).map_ok(drop);
        }
        let count = self.unread.len().min(out.remaining());
        out.put_slice(&self.unread[..count]);
        self.unread.advance(count);
        if self.unread.is_empty() {
            SPARE.set(std::mem::take(&mut self.unread));
        }
        read
    }
}

impl AsyncWrite for ReadAhead {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.transport).poll_write(cx, bytes)
    }

    /// rustls passes one slice for each record.
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match &mut self.transport {
            Transport::Tcp(socket) => Pin::new(socket).poll_write_vectored(cx, slices),
            Transport::Layered(layer) => {
                let count = ready!(Pin::new(&mut *layer).poll_write_vectored(cx, slices))?;
                // tokio-rustls does not flush the alert that ends a failed connection, so a layer
                // that buffers would lose it. The next write or flush reports an error.
                let _ = Pin::new(layer).poll_flush(cx);
                Poll::Ready(Ok(count))
            }
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.transport).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.transport).poll_shutdown(cx)
    }
}
