//! A connection from an agent to a target, with or without TLS.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use warren_net::tls::{OverSocket, TlsPeer, TlsStream, end_point};

use crate::sqlserver::InRecords;

/// A connection to a target.
#[derive(Debug)]
pub enum TargetStream {
    Plain(TcpStream),
    Tls(Box<TlsStream>),
    /// With a record for each packet.
    Packets(Box<InRecords>),
}

impl TargetStream {
    /// The TLS server, or `None` without TLS.
    pub fn peer(&self) -> Option<TlsPeer> {
        match self {
            Self::Plain(_) => None,
            Self::Tls(stream) => Some(TlsPeer::of(stream)),
            Self::Packets(stream) => Some(stream.peer()),
        }
    }

    /// What ties a login to this connection, see [`end_point`].
    pub fn end_point(&self) -> Option<Vec<u8>> {
        let Self::Tls(stream) = self else { return None };
        end_point(stream.peer_certificates()?.first()?)
    }
}

impl OverSocket for TargetStream {
    fn socket(&self) -> &TcpStream {
        match self {
            Self::Plain(socket) => socket,
            Self::Tls(stream) => stream.socket(),
            Self::Packets(stream) => stream.socket(),
        }
    }
}

impl AsyncRead for TargetStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_read(cx, out),
            Self::Tls(stream) => Pin::new(stream).poll_read(cx, out),
            Self::Packets(stream) => Pin::new(stream).poll_read(cx, out),
        }
    }
}

impl AsyncWrite for TargetStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write(cx, bytes),
            Self::Tls(stream) => Pin::new(stream).poll_write(cx, bytes),
            Self::Packets(stream) => Pin::new(stream).poll_write(cx, bytes),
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
            Self::Packets(stream) => Pin::new(stream).poll_write_vectored(cx, slices),
        }
    }

    /// Otherwise hyper copies each upload into a buffer of its own first.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_flush(cx),
            Self::Tls(stream) => Pin::new(stream).poll_flush(cx),
            Self::Packets(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Packets(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}
