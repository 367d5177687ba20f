//! A peer connection that can be aborted after the gRPC stack has taken ownership of it.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

pub(super) struct PeerStream<S, C> {
    stream: S,
    /// Lives as long as the connection.
    pub(super) context: C,
    aborts: Vec<Pin<Box<WaitForCancellationFutureOwned>>>,
}

impl<S, C> PeerStream<S, C> {
    /// Reads fail once any token in `abort_on` is canceled.
    pub(super) fn new<const N: usize>(
        stream: S,
        context: C,
        abort_on: [CancellationToken; N],
    ) -> Self {
        let aborts = abort_on.map(|token| Box::pin(token.cancelled_owned()));
        Self {
            stream,
            context,
            aborts: aborts.into(),
        }
    }
}

impl<S: AsyncRead + Unpin, C: Unpin> AsyncRead for PeerStream<S, C> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut aborts = self.aborts.iter_mut();
        if aborts.any(|abort| abort.as_mut().poll(cx).is_ready()) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin, C: Unpin> AsyncWrite for PeerStream<S, C> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
