//! A caller's stream, shared between the HTTP server and a monitor.
//!
//! hyper alone would not notice a disconnect while the caller's bytes are still unread. It would
//! also close the stream before the caller has read the last response.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf, copy, sink},
    net::TcpStream,
    runtime::Handle,
    time::{sleep, timeout},
};
use warren_net::{
    tcp_info::TcpEndpoints,
    tls::{TlsStream, is_peer_closed},
};
use warren_tunnel::SessionStream;

use super::STALL_TIMEOUT;

const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// How long a caller that has received everything has to close its side.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);

/// A stream that can be closed without losing the last bytes written.
pub(super) trait GracefulClose:
    AsyncRead + AsyncWrite + Unpin + Send + Sized + 'static
{
    /// Returns whether the caller has closed its side.
    fn is_peer_closed(&self) -> bool;

    /// Shuts the stream down, and waits until the caller has received everything.
    fn close_gracefully(self) -> impl Future<Output = ()> + Send;
}

impl GracefulClose for TcpStream {
    fn is_peer_closed(&self) -> bool {
        is_peer_closed(self)
    }

    async fn close_gracefully(self) {
        let endpoints = TcpEndpoints::of(&self);
        close_socket(self, endpoints).await;
    }
}

impl GracefulClose for TlsStream {
    fn is_peer_closed(&self) -> bool {
        self.is_peer_closed()
    }

    async fn close_gracefully(self) {
        let endpoints = TcpEndpoints::of(self.socket());
        close_socket(self, endpoints).await;
    }
}

impl GracefulClose for SessionStream {
    fn is_peer_closed(&self) -> bool {
        false
    }

    async fn close_gracefully(self) {
        if self.retirement_handle().is_draining() {
            return self.close_retired().await;
        }
        self.close_after_delivery().await;
    }
}

/// Closing a socket can reset it, which discards the bytes that the caller has not acknowledged.
async fn close_socket(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    endpoints: Option<TcpEndpoints>,
) {
    drop(stream.shutdown().await);

    while timeout(LINGER_TIMEOUT, copy(&mut stream, &mut sink()))
        .await
        .is_err()
    {
        let is_sending =
            endpoints.is_some_and(|ends| ends.info().is_ok_and(|tcp| tcp.bytes_queued > 0));
        if !is_sending {
            break;
        }
    }
}

pub(super) struct DownstreamStream<S: GracefulClose> {
    /// Bytes that were already read from the stream, and are returned first.
    prefix: Bytes,
    pub(super) monitor: Arc<DownstreamMonitor<S>>,
}

/// Observes the stream while the HTTP server uses it.
pub(super) struct DownstreamMonitor<S> {
    stream: Mutex<Option<S>>,
    /// Set once all responses were written completely. Keeps the connection counted until it has closed.
    closing_permit: Mutex<Option<Box<dyn Send>>>,
}

impl<S: GracefulClose> DownstreamStream<S> {
    pub(super) fn new(stream: S, prefix: Bytes) -> Self {
        let monitor = Arc::new(DownstreamMonitor {
            stream: Mutex::new(Some(stream)),
            closing_permit: Mutex::default(),
        });
        Self { prefix, monitor }
    }

    fn with_stream<T>(
        &self,
        operation: impl FnOnce(Pin<&mut S>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        match self.monitor.stream.lock().as_mut() {
            Some(stream) => operation(Pin::new(stream)),
            None => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
        }
    }
}

impl<S: GracefulClose> DownstreamMonitor<S> {
    /// Resolves when the caller has disconnected.
    pub(super) async fn wait_for_disconnect(&self) {
        loop {
            sleep(CHECK_INTERVAL).await;
            if self
                .stream
                .lock()
                .as_ref()
                .is_some_and(GracefulClose::is_peer_closed)
            {
                return;
            }
        }
    }

    /// Closes the stream in the current task, after the caller has read what was written.
    pub(super) async fn close_gracefully(&self) {
        let stream = self.stream.lock().take();
        if let Some(stream) = stream {
            stream.close_gracefully().await;
        }
    }

    /// Makes the stream close gracefully when the HTTP server drops it.
    pub(super) fn close_on_drop(&self, permit: impl Send + 'static) {
        *self.closing_permit.lock() = Some(Box::new(permit));
    }
}

impl<S: GracefulClose> Drop for DownstreamStream<S> {
    /// Closes the stream gracefully only if all responses were complete. Otherwise closes it
    /// abruptly, so that the caller cannot mistake a truncated response for a complete one.
    fn drop(&mut self) {
        let stream = self.monitor.stream.lock().take();
        if let (Some(stream), Some(permit), Ok(runtime)) = (
            stream,
            self.monitor.closing_permit.lock().take(),
            Handle::try_current(),
        ) {
            runtime.spawn(async move {
                drop(timeout(STALL_TIMEOUT, stream.close_gracefully()).await);
                drop(permit);
            });
        }
    }
}

impl<S: GracefulClose> AsyncRead for DownstreamStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.prefix.is_empty() {
            return self.with_stream(|stream| stream.poll_read(cx, out));
        }
        let count = self.prefix.len().min(out.remaining());
        out.put_slice(&self.prefix[..count]);
        self.prefix.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl<S: GracefulClose> AsyncWrite for DownstreamStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.with_stream(|stream| stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.with_stream(|stream| stream.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.monitor
            .stream
            .lock()
            .as_ref()
            .is_some_and(AsyncWrite::is_write_vectored)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with_stream(|stream| stream.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with_stream(|stream| stream.poll_shutdown(cx))
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn socket_stays_open_until_its_last_bytes_are_delivered() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut caller = TcpStream::connect(address).await.unwrap();
        let (socket, _) = listener.accept().await.unwrap();
        socket.set_zero_linger().unwrap();
        socket.writable().await.unwrap();
        let mut sent = 0;
        while let Ok(count) = socket.try_write(&[0; 4_096]) {
            sent += count as u64;
        }
        tokio::spawn(socket.close_gracefully());
        sleep(LINGER_TIMEOUT * 10).await;
        assert_eq!(copy(&mut caller, &mut sink()).await.unwrap(), sent);
    }
}
