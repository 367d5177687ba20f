//! A `tokio-rustls` stream for either side of a connection, with access to the socket below it.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use rustls::{
    ClientConfig, ServerConfig,
    server::{Acceptor, ClientHello},
    sign::CertifiedKey,
};
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use tokio_rustls::{LazyConfigAcceptor, TlsAcceptor, TlsConnector};

mod embedded_handshake;
mod read_ahead;
#[cfg(test)]
mod tests;

pub use embedded_handshake::EmbeddedHandshake;
use read_ahead::ReadAhead;

use crate::transport::{SocketStream, Transport};

/// Maximum size of one write, in bytes.
const MAX_WRITE_SIZE: usize = 256 * 1024;

/// A client or server TLS connection.
///
/// Handshakes have no timeout. A TLS error is reported as `InvalidData`, and wraps a
/// [`rustls::Error`].
#[derive(Debug)]
pub struct TlsStream {
    inner: Box<tokio_rustls::TlsStream<ReadAhead>>,
    local_certificate: Option<Arc<CertifiedKey>>,
}

impl TlsStream {
    /// Performs a client handshake.
    pub async fn connect(
        config: Arc<ClientConfig>,
        name: ServerName<'static>,
        socket: impl Into<Transport>,
    ) -> io::Result<Self> {
        let handshake = Box::pin(TlsConnector::from(config).connect(name, ReadAhead::new(socket)));
        Ok(Self::new(handshake.await?))
    }

    /// Performs a server handshake.
    pub async fn accept(
        config: Arc<ServerConfig>,
        socket: impl Into<Transport>,
    ) -> io::Result<Self> {
        let handshake = Box::pin(TlsAcceptor::from(config).accept(ReadAhead::new(socket)));
        Ok(Self::new(handshake.await?))
    }

    /// Like [`Self::accept`], but selects the configuration from the ClientHello.
    pub async fn accept_with_selector(
        select_config: impl FnOnce(&ClientHello<'_>) -> Arc<ServerConfig>,
        socket: TcpStream,
    ) -> io::Result<Self> {
        // Boxed, so that the state of the handshake does not enlarge the caller's future.
        Box::pin(async move {
            let start =
                LazyConfigAcceptor::new(Acceptor::default(), ReadAhead::new(socket)).await?;
            let config = select_config(&start.client_hello());
            let local_certificate = config.cert_resolver.resolve(start.client_hello());
            let stream = Self::new(start.into_stream(config).await?);
            Ok(Self {
                local_certificate,
                ..stream
            })
        })
        .await
    }

    fn new(stream: impl Into<tokio_rustls::TlsStream<ReadAhead>>) -> Self {
        let mut inner = Box::new(stream.into());
        let limit = Some(MAX_WRITE_SIZE);
        match &mut *inner {
            tokio_rustls::TlsStream::Client(stream) => stream.get_mut().1.set_buffer_limit(limit),
            tokio_rustls::TlsStream::Server(stream) => stream.get_mut().1.set_buffer_limit(limit),
        }
        Self {
            inner,
            local_certificate: None,
        }
    }

    /// The peer's certificate chain, leaf first.
    pub fn peer_certificates(&self) -> Option<&[CertificateDer<'static>]> {
        self.inner.get_ref().1.peer_certificates()
    }

    /// The negotiated ALPN protocol.
    pub fn alpn_protocol(&self) -> Option<&[u8]> {
        self.inner.get_ref().1.alpn_protocol()
    }

    /// The DER certificate that this server presented. Only available after
    /// [`Self::accept_with_selector`].
    pub fn local_certificate(&self) -> Option<&CertificateDer<'static>> {
        self.local_certificate.as_ref()?.cert.first()
    }

    /// The underlying TCP socket, below any proxy or WebSocket.
    pub fn socket(&self) -> &TcpStream {
        self.inner.get_ref().0.socket()
    }

    /// Whether the peer has closed its side or the connection has failed. See [`is_peer_closed`].
    pub fn is_peer_closed(&self) -> bool {
        is_peer_closed(self.socket())
    }
}

impl AsyncRead for TlsStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner)
            .poll_read(cx, out)
            .map_err(|error| match error.kind() {
                // rustls's own message links to its documentation.
                kind @ io::ErrorKind::UnexpectedEof => io::Error::new(
                    kind,
                    "the peer closed the connection without sending TLS close_notify",
                ),
                _ => error,
            })
    }
}

impl AsyncWrite for TlsStream {
    /// Starts a new record, and accepts up to 256 KiB in full.
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        // With at most one write buffered, urgent data does not queue behind a slow peer's backlog.
        ready!(self.as_mut().poll_flush(cx))?;
        Pin::new(&mut self.inner).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

impl SocketStream for TlsStream {
    fn socket(&self) -> &TcpStream {
        Self::socket(self)
    }
}

/// Whether the peer has closed its side or the connection has failed. Makes one system call and
/// reads nothing.
#[cfg(target_os = "linux")]
pub fn is_peer_closed(socket: &TcpStream) -> bool {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    let closed_flags = PollFlags::RDHUP | PollFlags::HUP | PollFlags::ERR;
    let mut poll_fds = [PollFd::new(socket, PollFlags::RDHUP)];
    matches!(poll(&mut poll_fds, Some(&Timespec::default())), Ok(1..))
        && poll_fds[0].revents().intersects(closed_flags)
}

/// Whether the peer has closed its side or the connection has failed. Peeks at the next byte, so
/// unlike on Linux, a close is not detected while unread data precedes it.
#[cfg(not(target_os = "linux"))]
pub fn is_peer_closed(socket: &TcpStream) -> bool {
    let mut byte = [std::mem::MaybeUninit::uninit()];
    match socket2::SockRef::from(socket).peek(&mut byte) {
        Ok(count) => count == 0,
        Err(error) => !matches!(
            error.kind(),
            io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
        ),
    }
}
