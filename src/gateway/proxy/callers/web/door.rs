//! A caller's stream, shared between the HTTP server and a monitor.
//!
//! hyper alone would not notice a disconnect while the caller's bytes are still unread. It would also close
//! the stream before the caller has read the last response.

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
use warren_net::tls::{TlsStream, has_ended};
use warren_tunnel::SessionStream;

const LOOK_EVERY: Duration = Duration::from_secs(3);
/// A caller that reads nothing for this long is disconnected, which frees its connection's buffers.
const TAKES_WITHIN: Duration = Duration::from_secs(120);
/// How long a caller has to read the last response before the connection closes.
const READS_WITHIN: Duration = Duration::from_secs(5);

/// A stream that can be closed without losing the last bytes written.
pub(super) trait Leaves: AsyncRead + AsyncWrite + Unpin + Send + Sized + 'static {
    /// Returns whether the caller has closed its side.
    fn has_left(&self) -> bool;

    /// Shuts the stream down and waits briefly for the caller to do the same.
    fn leave(mut self) -> impl Future<Output = ()> + Send {
        async move {
            drop(self.shutdown().await);
            // A socket that is closed with unread bytes is reset.
            drop(timeout(READS_WITHIN, copy(&mut self, &mut sink())).await);
        }
    }
}

impl Leaves for TcpStream {
    fn has_left(&self) -> bool {
        has_ended(self)
    }
}

impl Leaves for TlsStream {
    fn has_left(&self) -> bool {
        self.has_ended()
    }
}

impl Leaves for SessionStream {
    fn has_left(&self) -> bool {
        false
    }

    fn leave(self) -> impl Future<Output = ()> + Send {
        self.part()
    }
}

pub(super) struct Door<S: Leaves> {
    /// Bytes that were already read from the stream, and are returned first.
    first: Bytes,
    shared: Arc<Shared<S>>,
}

/// Observes the stream while the HTTP server uses it.
pub(super) struct Watch<S>(Arc<Shared<S>>);

struct Shared<S> {
    stream: Mutex<Option<S>>,
    /// Whether all responses were written completely.
    is_done: AtomicBool,
    /// When the current write became blocked, if it is.
    stuck: Mutex<Option<Instant>>,
}

impl<S: Leaves> Door<S> {
    pub(super) fn new(stream: S, first: Bytes) -> Self {
        let (stream, is_done) = (Mutex::new(Some(stream)), AtomicBool::new(false));
        let shared = Shared { stream, is_done, stuck: Mutex::default() };
        Self { first, shared: Arc::new(shared) }
    }

    pub(super) fn watch(&self) -> Watch<S> {
        Watch(self.shared.clone())
    }

    fn with<T>(&self, work: impl FnOnce(Pin<&mut S>) -> Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        match self.shared.stream.lock().as_mut() {
            Some(stream) => work(Pin::new(stream)),
            None => Poll::Ready(Err(io::ErrorKind::NotConnected.into())),
        }
    }

    /// Like [`Self::with`], and records whether the write is blocked.
    fn give<T>(&self, work: impl FnOnce(Pin<&mut S>) -> Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        let written = self.with(work);
        let mut stuck = self.shared.stuck.lock();
        *stuck = if written.is_pending() { stuck.or_else(|| Some(Instant::now())) } else { None };
        written
    }
}

impl<S: Leaves> Watch<S> {
    /// Resolves when the caller has disconnected or stopped reading.
    pub(super) async fn hung_up(&self) {
        loop {
            sleep(LOOK_EVERY).await;
            let stuck = *self.0.stuck.lock();
            let is_stuck = stuck.is_some_and(|since| since.elapsed() > TAKES_WITHIN);
            if is_stuck || self.0.stream.lock().as_ref().is_some_and(Leaves::has_left) {
                return;
            }
        }
    }

    /// Closes the stream in the current task, after the caller has read what was written.
    pub(super) async fn leave(&self) {
        let stream = self.0.stream.lock().take();
        if let Some(stream) = stream {
            stream.leave().await;
        }
    }

    /// Makes the stream close gracefully when the HTTP server drops it.
    pub(super) fn part(&self) {
        self.0.is_done.store(true, Relaxed);
    }
}

impl<S: Leaves> Drop for Door<S> {
    /// After an incomplete response the stream is dropped abruptly, so that the caller cannot mistake it for
    /// a complete one.
    fn drop(&mut self) {
        let stream = self.shared.stream.lock().take();
        if let (Some(stream), true, Ok(runtime)) =
            (stream, self.shared.is_done.load(Relaxed), Handle::try_current())
        {
            runtime.spawn(stream.leave());
        }
    }
}

impl<S: Leaves> AsyncRead for Door<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.first.is_empty() {
            return self.with(|stream| stream.poll_read(cx, out));
        }
        let count = self.first.len().min(out.remaining());
        out.put_slice(&self.first[..count]);
        self.first.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl<S: Leaves> AsyncWrite for Door<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.give(|stream| stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.give(|stream| stream.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.shared.stream.lock().as_ref().is_some_and(AsyncWrite::is_write_vectored)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.give(|stream| stream.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with(|stream| stream.poll_shutdown(cx))
    }
}
