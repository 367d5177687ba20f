//! A caller's stream, shared between the HTTP server and a monitor.
//!
//! hyper alone would not notice a disconnect while the caller's bytes are still unread. It would
//! also close the stream before the caller has read the last response.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::{Duration, Instant},
};

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf, copy, sink},
    net::TcpStream,
    runtime::Handle,
    time::{sleep, timeout},
};
use warren_net::tls::{TlsStream, is_peer_closed};
use warren_tunnel::SessionStream;

const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// A caller that reads nothing for this long is disconnected, which frees its connection's buffers.
const WRITE_STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a caller has to read the last response before the connection closes.
const LINGER_TIMEOUT: Duration = Duration::from_secs(5);

/// A stream that can be closed without losing the last bytes written.
pub(super) trait GracefulClose:
    AsyncRead + AsyncWrite + Unpin + Send + Sized + 'static
{
    /// Returns whether the caller has closed its side.
    fn is_peer_closed(&self) -> bool;

    /// Shuts the stream down and waits briefly for the caller to do the same.
    fn close_gracefully(mut self) -> impl Future<Output = ()> + Send {
        async move {
            drop(self.shutdown().await);
            // A socket that is closed with unread bytes is reset.
            drop(timeout(LINGER_TIMEOUT, copy(&mut self, &mut sink())).await);
        }
    }
}

impl GracefulClose for TcpStream {
    fn is_peer_closed(&self) -> bool {
        is_peer_closed(self)
    }
}

impl GracefulClose for TlsStream {
    fn is_peer_closed(&self) -> bool {
        self.is_peer_closed()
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
        self.close_gracefully().await;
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
    /// Whether all responses were written completely.
    is_done: AtomicBool,
    /// When the current write became blocked, if it is.
    blocked_since: Mutex<Option<Instant>>,
}

impl<S: GracefulClose> DownstreamStream<S> {
    pub(super) fn new(stream: S, prefix: Bytes) -> Self {
        let monitor = Arc::new(DownstreamMonitor {
            stream: Mutex::new(Some(stream)),
            is_done: AtomicBool::new(false),
            blocked_since: Mutex::default(),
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

    /// Like [`Self::with_stream`], and records whether the write is blocked.
    fn write_tracking_stalls<T>(
        &self,
        operation: impl FnOnce(Pin<&mut S>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let written = self.with_stream(operation);
        let mut blocked_since = self.monitor.blocked_since.lock();
        *blocked_since = if written.is_pending() {
            blocked_since.or_else(|| Some(Instant::now()))
        } else {
            None
        };
        written
    }
}

impl<S: GracefulClose> DownstreamMonitor<S> {
    /// Resolves when the caller has disconnected or stopped reading.
    pub(super) async fn wait_for_disconnect_or_stall(&self) {
        loop {
            sleep(CHECK_INTERVAL).await;
            let blocked_since = *self.blocked_since.lock();
            let is_stalled =
                blocked_since.is_some_and(|since| since.elapsed() > WRITE_STALL_TIMEOUT);
            if is_stalled
                || self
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
    pub(super) fn close_on_drop(&self) {
        self.is_done.store(true, Relaxed);
    }
}

impl<S: GracefulClose> Drop for DownstreamStream<S> {
    /// Closes the stream gracefully only if all responses were complete. Otherwise closes it
    /// abruptly, so that the caller cannot mistake a truncated response for a complete one.
    fn drop(&mut self) {
        let stream = self.monitor.stream.lock().take();
        if let (Some(stream), true, Ok(runtime)) = (
            stream,
            self.monitor.is_done.load(Relaxed),
            Handle::try_current(),
        ) {
            runtime.spawn(stream.close_gracefully());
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
        self.write_tracking_stalls(|stream| stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.write_tracking_stalls(|stream| stream.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.monitor
            .stream
            .lock()
            .as_ref()
            .is_some_and(AsyncWrite::is_write_vectored)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.write_tracking_stalls(|stream| stream.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with_stream(|stream| stream.poll_shutdown(cx))
    }
}
