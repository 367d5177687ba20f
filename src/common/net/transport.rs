//! The byte stream under a TLS connection: a TCP socket, or a layer on one, such as the TLS
//! connection to an `https://` proxy or a WebSocket.

use std::{
    fmt::Debug,
    io,
    pin::Pin,
    task::{Context, Poll},
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};

/// A byte stream that is layered on a TCP socket.
pub trait SocketStream: AsyncRead + AsyncWrite + Unpin {
    /// The underlying TCP socket.
    fn socket(&self) -> &TcpStream;
}

/// A stream that can carry a TLS connection. It may buffer writes until it is flushed.
pub trait TransportLayer: SocketStream + Debug + Send + Sync {}

impl<S: SocketStream + Debug + Send + Sync> TransportLayer for S {}

/// A connection to a server.
#[derive(Debug)]
pub enum Transport {
    Tcp(TcpStream),
    Layered(Box<dyn TransportLayer>),
}

impl Transport {
    /// The TCP socket under all layers.
    pub fn socket(&self) -> &TcpStream {
        match self {
            Self::Tcp(socket) => socket,
            Self::Layered(layer) => layer.socket(),
        }
    }
}

impl From<TcpStream> for Transport {
    fn from(socket: TcpStream) -> Self {
        Self::Tcp(socket)
    }
}

impl AsyncRead for Transport {
    #[inline]
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(socket) => Pin::new(socket).poll_read(cx, out),
            Self::Layered(layer) => Pin::new(layer).poll_read(cx, out),
        }
    }
}

impl AsyncWrite for Transport {
    #[inline]
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(socket) => Pin::new(socket).poll_write(cx, bytes),
            Self::Layered(layer) => Pin::new(layer).poll_write(cx, bytes),
        }
    }

    #[inline]
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(_) => Poll::Ready(Ok(())),
            Self::Layered(layer) => Pin::new(layer).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(socket) => Pin::new(socket).poll_shutdown(cx),
            Self::Layered(layer) => Pin::new(layer).poll_shutdown(cx),
        }
    }
}
