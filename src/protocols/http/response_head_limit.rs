//! Limits what a server may send before the head of its final response.
//!
//! hyper limits the size of one head, but discards any number of interim responses (RFC 9110,
//! section 15.2) and HTTP/2 control frames. No caller reads those, so nothing else slows them down.

use std::{
    io,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// How many more bytes a server may send than it has received. This includes the head, and the
/// first buffers of the body, which hyper may read before the head is noticed.
const MAX_EXCESS_LEN: i64 = 512 << 10;
/// Leaves room to count in both directions.
const UNLIMITED: i64 = i64::MAX / 2;

/// The limit of one client connection, which carries one request at a time. Clones share it.
///
/// Bytes that the client writes raise the limit, because a long upload or a long wait needs any
/// number of window updates and pings.
#[derive(Debug, Clone)]
pub struct ResponseHeadLimit {
    max_len: i64,
    remaining: Arc<AtomicI64>,
}

/// A stream whose reads fail once its [`ResponseHeadLimit`] is exceeded.
#[derive(Debug)]
pub struct HeadLimitedStream<S> {
    stream: S,
    remaining: Arc<AtomicI64>,
}

impl ResponseHeadLimit {
    /// Creates the limit of a connection that awaits its first response. `window` is the HTTP/2
    /// receive window in bytes, which the body may fill at once, or 0 for HTTP/1.1.
    pub fn new(window: u32) -> Self {
        let max_len = MAX_EXCESS_LEN + i64::from(window);
        Self {
            max_len,
            remaining: Arc::new(AtomicI64::new(max_len)),
        }
    }

    /// Returns the stream to give to the HTTP client.
    pub fn wrap_stream<S>(&self, stream: S) -> HeadLimitedStream<S> {
        HeadLimitedStream {
            stream,
            remaining: self.remaining.clone(),
        }
    }

    /// Resets the limit, enforces it until `head` resolves, and lifts it for the body. Every response
    /// of the connection must be awaited through this.
    pub async fn enforce<T>(&self, head: impl Future<Output = T>) -> T {
        self.remaining.store(self.max_len, Relaxed);
        let head = head.await;
        self.remaining.store(UNLIMITED, Relaxed);
        head
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for HeadLimitedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.remaining.load(Relaxed) < 0 {
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "too much data before the final response",
            )));
        }
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        let count = buf.filled().len() - before;
        self.remaining.fetch_sub(count as i64, Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for HeadLimitedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let count = ready!(Pin::new(&mut self.stream).poll_write(cx, buf))?;
        self.remaining.fetch_add(count as i64, Relaxed);
        Poll::Ready(Ok(count))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let count = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, slices))?;
        self.remaining.fetch_add(count as i64, Relaxed);
        Poll::Ready(Ok(count))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, join, repeat, sink};

    use super::*;

    #[tokio::test]
    async fn only_the_wait_for_a_head_is_limited_and_an_upload_extends_it() {
        const LEN: u64 = 2 * MAX_EXCESS_LEN as u64;
        let limit = ResponseHeadLimit::new(0);
        let mut stream = limit.wrap_stream(join(repeat(0), sink()));
        let mut exchange = async |written: u64| {
            stream.write_all(&vec![0; written as usize]).await?;
            copy(&mut (&mut stream).take(LEN), &mut sink()).await
        };
        assert!(limit.enforce(exchange(LEN)).await.is_ok());
        assert!(exchange(0).await.is_ok(), "a body has no limit");
        assert!(limit.enforce(exchange(0)).await.is_err());
    }
}
