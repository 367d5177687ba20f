//! An HTTP client connection to an application, which carries one request at a time.

use std::{
    io::{self, ErrorKind},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::{Duration, Instant},
};

use bytes::Bytes;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::{
    Request, Response, StatusCode,
    body::Incoming,
    client::conn::{http1, http2},
};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use warren_net::tls::TlsPeer;
use warren_protocols::http::HEADERS_MAX;

use super::credentials::TlsSecrets;

pub(super) type Body = UnsyncBoxBody<Bytes, hyper::Error>;

/// Size limit of the read buffer, and therefore of a response head, in bytes.
const BUFFER_MAX: usize = 64 << 10;
/// Connections are replaced after this time, so that DNS and certificate changes take effect.
const LIFE: Duration = Duration::from_secs(300);
/// The HTTP/2 receive window, in bytes.
const WINDOW: u32 = 4 << 20;

/// Discards writes after the application has closed the connection, so that an early response, such as a 413
/// during an upload, can still be read.
#[derive(Debug)]
struct Answering<S> {
    stream: S,
    is_deaf: bool,
    /// Set after a protocol switch, from which point no write may be discarded.
    is_upgraded: Arc<AtomicBool>,
}

#[derive(Debug)]
pub(super) struct Line {
    sender: Sender,
    is_upgraded: Arc<AtomicBool>,
    since: Instant,
    handshake: Arc<Handshake>,
}

/// What a connection's TLS handshake established. Empty without TLS.
#[derive(Debug, Default)]
pub(super) struct Handshake {
    /// The `tls-server-end-point` channel binding (RFC 5929, section 4).
    pub(super) end_point: Option<Vec<u8>>,
    pub(super) peer: Option<TlsPeer>,
    pub(super) secrets: TlsSecrets,
}

#[derive(Debug)]
enum Sender {
    One(http1::SendRequest<Body>),
    Two(http2::SendRequest<Body>),
}

impl Line {
    /// Returns whether the connection is too old for another request.
    pub(super) fn is_old(&self) -> bool {
        self.since.elapsed() > LIFE
    }

    /// Performs the HTTP handshake. The connection stays open until it is dropped or the application closes
    /// it.
    pub(super) async fn begin(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        is_http2: bool,
    ) -> hyper::Result<Self> {
        let is_upgraded = Arc::new(AtomicBool::new(false));
        let sender = if is_http2 {
            let io = TokioIo::new(stream);
            let mut builder = http2::Builder::new(TokioExecutor::new());
            builder
                .timer(TokioTimer::new())
                .initial_stream_window_size(WINDOW)
                .initial_connection_window_size(WINDOW);
            let (sender, connection) = builder.handshake(io).await?;
            tokio::spawn(async move { drop(connection.await) });
            Sender::Two(sender)
        } else {
            let io = TokioIo::new(Answering { stream, is_deaf: false, is_upgraded: is_upgraded.clone() });
            let mut builder = http1::Builder::new();
            // Some embedded devices match header names case-sensitively.
            builder.preserve_header_case(true).title_case_headers(true);
            builder.max_headers(HEADERS_MAX).max_buf_size(BUFFER_MAX);
            let (sender, connection) = builder.handshake(io).await?;
            tokio::spawn(async move { drop(connection.with_upgrades().await) });
            Sender::One(sender)
        };
        Ok(Self { sender, is_upgraded, since: Instant::now(), handshake: Arc::default() })
    }

    pub(super) fn after(self, handshake: Handshake) -> Self {
        Self { handshake: Arc::new(handshake), ..self }
    }

    pub(super) const fn handshake(&self) -> &Arc<Handshake> {
        &self.handshake
    }

    pub(super) async fn send(&mut self, request: Request<Body>) -> hyper::Result<Response<Incoming>> {
        self.ready().await?;
        let response = match &mut self.sender {
            Sender::One(sender) => sender.send_request(request).await,
            Sender::Two(sender) => sender.send_request(request).await,
        }?;
        self.is_upgraded.store(response.status() == StatusCode::SWITCHING_PROTOCOLS, Relaxed);
        Ok(response)
    }

    /// Waits until the previous response has been read completely.
    pub(super) async fn ready(&mut self) -> hyper::Result<()> {
        match &mut self.sender {
            Sender::One(sender) => sender.ready().await,
            Sender::Two(sender) => sender.ready().await,
        }
    }

    pub(super) fn is_ready(&self) -> bool {
        match &self.sender {
            Sender::One(sender) => sender.is_ready(),
            Sender::Two(sender) => sender.is_ready(),
        }
    }
}

impl<S> Answering<S> {
    fn may_drop(&self) -> bool {
        !self.is_upgraded.load(Relaxed)
    }

    /// Treats a write to a closed connection as successful. A later read reports the error, after the
    /// response.
    fn drops(&mut self, written: Poll<io::Result<usize>>, length: usize) -> Poll<io::Result<usize>> {
        match written {
            Poll::Ready(Err(error))
                if self.may_drop()
                    && matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset) =>
            {
                self.is_deaf = true;
                Poll::Ready(Ok(length))
            }
            written => written,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Answering<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, out)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Answering<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.is_deaf && self.may_drop() {
            return Poll::Ready(Ok(bytes.len()));
        }
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.drops(written, bytes.len())
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length = slices.iter().map(|slice| slice.len()).sum();
        if self.is_deaf && self.may_drop() {
            return Poll::Ready(Ok(length));
        }
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.drops(written, length)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_deaf && self.may_drop() {
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::{BodyExt, Full};
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::{TcpListener, TcpStream},
    };

    use super::*;

    /// Web servers do this when an upload is too large.
    #[tokio::test]
    async fn an_answer_is_read_though_the_application_hangs_up_before_it_has_read_all() {
        const REFUSES: &[u8] =
            b"HTTP/1.1 413 Payload Too Large\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let at = listener.local_addr().unwrap();
        tokio::spawn(async move {
            loop {
                let (mut socket, _) = listener.accept().await.unwrap();
                socket.read_exact(&mut [0; 100]).await.unwrap();
                socket.write_all(REFUSES).await.unwrap();
                // Closing with unread bytes resets the connection.
            }
        });
        for _ in 0..100 {
            let mut line = Line::begin(TcpStream::connect(at).await.unwrap(), false).await.unwrap();
            let body =
                Full::new(Bytes::from(vec![7; 8 << 20])).map_err(|never| match never {}).boxed_unsync();
            let request = Request::post("/upload").header("host", "x").body(body).unwrap();
            let answer = line.send(request).await.unwrap();
            assert_eq!(answer.status(), 413);
        }
    }
}
