//! Stream types that the protocols share with the gateway and the agent.

use std::{
    fmt, io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Buf;
use futures_util::future::BoxFuture;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf},
    net::TcpStream,
};
use warren_net::{
    listen::is_disconnect,
    tls::{SocketStream, TlsPeer, TlsStream, channel_binding},
};
use warren_tunnel::{
    ResetReason, SessionStream,
    splice::{SpliceReport, splice, splice_stream},
};

use crate::idle_gate::{GatedStream, IdleGate};

/// A bidirectional byte stream.
pub trait ByteStream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> ByteStream for S {}

/// Any byte stream, for the duration of a login.
pub type DynStream = dyn ByteStream;

/// Writes all of `bytes`, and flushes the stream.
pub(crate) async fn write_and_flush(
    stream: &mut (impl AsyncWrite + Unpin),
    bytes: &[u8],
) -> io::Result<()> {
    stream.write_all(bytes).await?;
    stream.flush().await
}

/// Writes `buffer` until it is empty.
pub(crate) fn poll_write_all(
    stream: &mut (impl AsyncWrite + Unpin),
    cx: &mut Context<'_>,
    buffer: &mut impl Buf,
) -> Poll<io::Result<()>> {
    while buffer.has_remaining() {
        match ready!(Pin::new(&mut *stream).poll_write(cx, buffer.chunk()))? {
            0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            written => buffer.advance(written),
        }
    }
    Poll::Ready(Ok(()))
}

/// A connection whose login is complete, ready to be spliced to a session.
///
/// It erases the type of the copy loop instead of the stream's, so reads and writes are statically
/// dispatched.
pub struct ProxyStream(Box<SpliceFn>);

type SpliceFn = dyn FnOnce(SessionStream, ResetReason, Option<IdleGate>) -> BoxFuture<'static, SpliceReport>
    + Send;

impl ProxyStream {
    /// Wraps a logged-in connection. `stream` may itself be a wrapper that reframes or filters the
    /// bytes.
    pub fn new(stream: impl SocketStream + Send + 'static) -> Self {
        Self(Box::new(move |session, reason, gate| {
            Box::pin(splice_stream(
                session,
                GatedStream::new(stream, gate),
                reason,
            ))
        }))
    }

    /// Copies both ways until each direction has ended. If the connection breaks, the session is
    /// reset with `on_socket_loss`.
    pub fn splice(
        self,
        session: SessionStream,
        on_socket_loss: ResetReason,
    ) -> BoxFuture<'static, SpliceReport> {
        (self.0)(session, on_socket_loss, None)
    }

    /// Like [`Self::splice`], for a client's connection, which `gate` may close between
    /// transactions.
    pub fn splice_client(
        self,
        session: SessionStream,
        gate: Option<IdleGate>,
    ) -> BoxFuture<'static, SpliceReport> {
        (self.0)(session, ResetReason::CallerDisconnected, gate)
    }
}

impl From<TargetStream> for ProxyStream {
    fn from(stream: TargetStream) -> Self {
        match stream {
            TargetStream::Plain(socket) => Self(Box::new(move |session, reason, _| {
                splice(session, socket, reason)
            })),
            TargetStream::Tls(stream) => Self::new(FramedTls::new(*stream)),
        }
    }
}

impl fmt::Debug for ProxyStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProxyStream").finish_non_exhaustive()
    }
}

/// A TLS connection to a database, on which a close without `close_notify` is a normal close.
/// MariaDB ends every connection that way, and the protocol's own framing reveals a truncated
/// message to the client.
pub(crate) struct FramedTls {
    stream: TlsStream,
    /// The client has finished. A server that has already closed answers `close_notify` with a
    /// reset.
    is_shut_down: bool,
}

impl FramedTls {
    pub(crate) const fn new(stream: TlsStream) -> Self {
        Self {
            stream,
            is_shut_down: false,
        }
    }
}

impl SocketStream for FramedTls {
    fn socket(&self) -> &TcpStream {
        self.stream.socket()
    }
}

impl AsyncRead for FramedTls {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        match Pin::new(&mut this.stream).poll_read(cx, out) {
            Poll::Ready(Err(error))
                if error.kind() == io::ErrorKind::UnexpectedEof
                    || this.is_shut_down && is_disconnect(&error) =>
            {
                Poll::Ready(Ok(()))
            }
            read => read,
        }
    }
}

impl AsyncWrite for FramedTls {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.is_shut_down = true;
        match Pin::new(&mut this.stream).poll_shutdown(cx) {
            Poll::Ready(Err(error)) if is_disconnect(&error) => Poll::Ready(Ok(())),
            closed => closed,
        }
    }
}

/// A connection from an agent to a target, with or without TLS.
#[derive(Debug)]
pub enum TargetStream {
    Plain(TcpStream),
    Tls(Box<TlsStream>),
}

impl TargetStream {
    /// Returns the TLS server's identity, or `None` without TLS.
    pub fn tls_peer(&self) -> Option<TlsPeer> {
        match self {
            Self::Plain(_) => None,
            Self::Tls(stream) => Some(TlsPeer::from_stream(stream)),
        }
    }

    /// Returns the `tls-server-end-point` channel binding (RFC 5929, section 4), or `None` without
    /// TLS or for an unsupported signature algorithm.
    pub fn channel_binding(&self) -> Option<Vec<u8>> {
        let Self::Tls(stream) = self else { return None };
        channel_binding(stream.peer_certificates()?.first()?)
    }
}

impl SocketStream for TargetStream {
    fn socket(&self) -> &TcpStream {
        match self {
            Self::Plain(socket) => socket,
            Self::Tls(stream) => stream.socket(),
        }
    }
}

impl AsyncRead for TargetStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_read(cx, out),
            Self::Tls(stream) => Pin::new(stream).poll_read(cx, out),
        }
    }
}

impl AsyncWrite for TargetStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write(cx, bytes),
            Self::Tls(stream) => Pin::new(stream).poll_write(cx, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write_vectored(cx, slices),
            Self::Tls(stream) => Pin::new(stream).poll_write_vectored(cx, slices),
        }
    }

    /// Returns `true`, or else hyper copies request bodies into a buffer before writing them.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_flush(cx),
            Self::Tls(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}
