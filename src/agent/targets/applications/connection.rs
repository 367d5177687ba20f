//! An HTTP client connection to an application, which carries one request at a time.

use std::{
    io::{self, ErrorKind},
    net::IpAddr,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::{Duration, Instant},
};

use bytes::Bytes;
use http_body_util::{BodyExt, Full, combinators::UnsyncBoxBody};
use hyper::{
    Request, Response, StatusCode,
    body::Incoming,
    client::conn::{http1, http2},
};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
#[cfg(target_os = "linux")]
use socket2::{SockRef, Socket};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    time::timeout,
};
use tokio_util::sync::CancellationToken;
use warren_net::tls::TlsPeer;
use warren_protocols::http::{
    MAX_HEADERS, ResponseHeadLimit, defer_body_until_continue, expects_continue,
};

use super::{credentials::TlsSecrets, passive_close::PassiveClose};

pub(super) type Body = UnsyncBoxBody<Bytes, hyper::Error>;

/// Size limit of the read buffer, and therefore of a response head, in bytes.
const MAX_BUFFER_LEN: usize = 64 << 10;
/// Connections are replaced after this time, so that the server's certificate is verified again.
const MAX_AGE: Duration = Duration::from_secs(300);
/// How long a connection is reused before the target's name is resolved again.
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long after a response a connection is not expected to time out. Servers' idle timeouts are
/// rarely below a second.
const RECENT_USE_WINDOW: Duration = Duration::from_millis(500);
/// The kernel starts to count `TCP_USER_TIMEOUT` at the first retransmission, which may take this
/// long.
const RETRANSMISSION_MARGIN: Duration = Duration::from_secs(1);
/// Linux retransmits after 200 ms at the earliest, so a faster response needs no `TCP_USER_TIMEOUT`.
const USER_TIMEOUT_DELAY: Duration = Duration::from_millis(100);
/// The HTTP/2 receive window, in bytes.
const HTTP2_WINDOW: u32 = 4 << 20;

/// The stream that hyper uses. It discards writes after the application has closed the connection,
/// so that an early response, such as a 413 during an upload, can still be read.
#[derive(Debug)]
struct UpstreamStream<S> {
    stream: S,
    is_write_closed: bool,
    /// Set once the connection has switched protocols (HTTP upgrade). After that, writes are never
    /// discarded, and `passive_close` does not apply.
    is_upgraded: Arc<AtomicBool>,
    passive_close: Option<PassiveClose>,
}

#[derive(Debug)]
pub(super) struct UpstreamConnection {
    sender: RequestSender,
    head_limit: ResponseHeadLimit,
    is_upgraded: Arc<AtomicBool>,
    opened_at: Instant,
    /// When the latest response began. The server's idle timer can start long before the agent has
    /// read all of it.
    responded_at: Option<Instant>,
    tls_info: Arc<TlsInfo>,
    /// `None` for a folder or command set.
    peer: Option<TcpPeer>,
    /// Set from when the connection is reused until its next request is sent. See [`Self::reuse`].
    ack_timeout: Option<Duration>,
}

/// The TCP connection beneath an [`UpstreamConnection`].
#[derive(Debug)]
pub(super) struct TcpPeer {
    /// A second handle for setting options, because hyper owns the stream.
    #[cfg(target_os = "linux")]
    socket: Socket,
    address: IpAddr,
    /// When the target was last known to resolve to `address`.
    resolved_at: Instant,
}

/// Returns a body that consists of `bytes`.
pub(super) fn full_body(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into())
        .map_err(|never| match never {})
        .boxed_unsync()
}

impl TcpPeer {
    pub(super) fn new(stream: &TcpStream) -> io::Result<Self> {
        Ok(Self {
            #[cfg(target_os = "linux")]
            socket: SockRef::from(stream).try_clone()?,
            address: stream.peer_addr()?.ip(),
            resolved_at: Instant::now(),
        })
    }

    /// Returns whether anything has arrived that hyper has not seen yet, such as a FIN. Always
    /// false except on Linux.
    fn has_pending_input(&self) -> bool {
        #[cfg(target_os = "linux")]
        return !(self.socket.peek(&mut [std::mem::MaybeUninit::uninit()]))
            .is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
        #[cfg(not(target_os = "linux"))]
        false
    }

    /// Awaits `response`. The connection fails if the host leaves the request unacknowledged for
    /// `limit`.
    async fn await_with_ack_timeout<F: Future>(
        &self,
        mut response: Pin<&mut F>,
        limit: Duration,
    ) -> F::Output {
        if let Ok(output) = timeout(USER_TIMEOUT_DELAY, &mut response).await {
            return output;
        }

        // The option must not stay set. It would also end a connection whose server reads slowly,
        // or that loses one keepalive probe.
        self.set_user_timeout(Some(limit));
        let result = timeout(limit * 2 + RETRANSMISSION_MARGIN, &mut response).await;
        self.set_user_timeout(None);
        if let Ok(output) = result {
            return output;
        }

        response.await
    }

    /// Sets how long sent data may stay unacknowledged (RFC 9293, section 3.8.3). Only Linux
    /// supports this.
    fn set_user_timeout(&self, limit: Option<Duration>) {
        #[cfg(target_os = "linux")]
        if let Err(error) = self.socket.set_tcp_user_timeout(limit) {
            tracing::debug!(%error, "failed to set TCP_USER_TIMEOUT on application socket");
        }
        #[cfg(not(target_os = "linux"))]
        let _ = (self, limit);
    }
}

/// What a connection's TLS handshake established. Empty without TLS.
#[derive(Debug, Default)]
pub(super) struct TlsInfo {
    /// The `tls-server-end-point` channel binding (RFC 5929, section 4).
    pub(super) channel_binding: Option<Vec<u8>>,
    pub(super) peer: Option<TlsPeer>,
    pub(super) secrets: TlsSecrets,
}

#[derive(Debug)]
enum RequestSender {
    Http1(http1::SendRequest<Body>),
    Http2(http2::SendRequest<Body>),
}

impl UpstreamConnection {
    /// Returns whether the connection is too old for another request.
    pub(super) fn is_expired(&self) -> bool {
        self.opened_at.elapsed() > MAX_AGE
    }

    /// Returns whether the connection has carried a request.
    pub(super) const fn is_used(&self) -> bool {
        self.responded_at.is_some()
    }

    pub(super) fn is_recently_used(&self) -> bool {
        self.responded_at
            .is_some_and(|at| at.elapsed() < RECENT_USE_WINDOW)
    }

    pub(super) fn is_closed(&self) -> bool {
        match &self.sender {
            RequestSender::Http1(sender) => sender.is_closed(),
            RequestSender::Http2(sender) => sender.is_closed(),
        }
    }

    /// Like [`Self::is_closed`] for an idle HTTP/1.1 connection, but also checks the socket.
    pub(super) fn is_closing(&self) -> bool {
        self.peer.as_ref().is_some_and(TcpPeer::has_pending_input) || self.is_closed()
    }

    /// Performs the HTTP handshake. The connection stays open until it is dropped or the
    /// application closes it.
    pub(super) async fn handshake(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        is_http2: bool,
        passive_close: Option<PassiveClose>,
    ) -> hyper::Result<Self> {
        let is_upgraded = Arc::new(AtomicBool::new(false));
        let head_limit = ResponseHeadLimit::new(if is_http2 { HTTP2_WINDOW } else { 0 });
        let io = TokioIo::new(UpstreamStream {
            stream: head_limit.wrap_stream(stream),
            is_write_closed: false,
            is_upgraded: is_upgraded.clone(),
            passive_close,
        });

        let sender = if is_http2 {
            let mut builder = http2::Builder::new(TokioExecutor::new());
            builder
                .timer(TokioTimer::new())
                .initial_stream_window_size(HTTP2_WINDOW)
                .initial_connection_window_size(HTTP2_WINDOW);

            let (sender, connection) = builder.handshake(io).await?;
            tokio::spawn(async move { drop(connection.await) });
            RequestSender::Http2(sender)
        } else {
            let mut builder = http1::Builder::new();
            // Some embedded devices match header names case-sensitively.
            builder.preserve_header_case(true).title_case_headers(true);
            // A proxy repairs both of these, and clients accept them (RFC 9112, sections 5.1 and
            // 5.2).
            builder.allow_spaces_after_header_name_in_responses(true);
            builder.allow_obsolete_multiline_headers_in_responses(true);
            builder
                .max_headers(MAX_HEADERS)
                .max_buf_size(MAX_BUFFER_LEN);

            let (sender, connection) = builder.handshake(io).await?;
            tokio::spawn(async move { drop(connection.with_upgrades().await) });
            RequestSender::Http1(sender)
        };

        Ok(Self {
            sender,
            head_limit,
            is_upgraded,
            opened_at: Instant::now(),
            responded_at: None,
            tls_info: Arc::default(),
            peer: None,
            ack_timeout: None,
        })
    }

    pub(super) fn with_peer(self, peer: TcpPeer, info: TlsInfo) -> Self {
        Self {
            tls_info: Arc::new(info),
            peer: Some(peer),
            ..self
        }
    }

    /// Returns the peer's address, unless the connection is to a service inside the agent.
    pub(super) fn peer_address(&self) -> Option<IpAddr> {
        self.peer.as_ref().map(|peer| peer.address)
    }

    /// Prepares an idle connection for another request. The host must acknowledge that request
    /// within `dial_timeout`, as it would have to accept a new connection.
    ///
    /// Returns the peer's address if it is time to check that the target still resolves to it. If
    /// it does not, the connection must be dropped.
    pub(super) fn reuse(&mut self, dial_timeout: Duration) -> Option<IpAddr> {
        self.ack_timeout = Some(dial_timeout);
        let peer = self
            .peer
            .as_mut()
            .filter(|peer| peer.resolved_at.elapsed() > ADDRESS_CHECK_INTERVAL)?;
        peer.resolved_at = Instant::now();
        Some(peer.address)
    }

    pub(super) const fn tls_info(&self) -> &Arc<TlsInfo> {
        &self.tls_info
    }

    pub(super) async fn send(
        &mut self,
        request: Request<Body>,
    ) -> hyper::Result<Response<Incoming>> {
        self.ready().await?;

        let (head, body) = request.into_parts();
        let is_waiting = expects_continue(&head);
        let mut request = Request::from_parts(head, body);
        if is_waiting {
            request = defer_body_until_continue(request, CancellationToken::new())
                .map(BodyExt::boxed_unsync);
        }

        let sending = pin!(async {
            let limit = &self.head_limit;
            match &mut self.sender {
                RequestSender::Http1(sender) => limit.enforce(sender.send_request(request)).await,
                RequestSender::Http2(sender) => limit.enforce(sender.send_request(request)).await,
            }
        });

        let response = match (self.ack_timeout.take(), &self.peer) {
            (Some(limit), Some(peer)) => peer.await_with_ack_timeout(sending, limit).await?,
            _ => sending.await?,
        };

        self.responded_at = Some(Instant::now());
        self.is_upgraded.store(
            response.status() == StatusCode::SWITCHING_PROTOCOLS,
            Relaxed,
        );
        Ok(response)
    }

    /// Waits until the previous response has been read completely.
    pub(super) async fn ready(&mut self) -> hyper::Result<()> {
        match &mut self.sender {
            RequestSender::Http1(sender) => sender.ready().await,
            RequestSender::Http2(sender) => sender.ready().await,
        }
    }

    pub(super) fn is_ready(&self) -> bool {
        match &self.sender {
            RequestSender::Http1(sender) => sender.is_ready(),
            RequestSender::Http2(sender) => sender.is_ready(),
        }
    }
}

impl<S> UpstreamStream<S> {
    fn may_discard_writes(&self) -> bool {
        !self.is_upgraded.load(Relaxed)
    }

    /// Reports a write as successful if it failed because the application closed the connection.
    /// This lets the response be read before a later read reports the error.
    fn ignore_write_error_if_closed(
        &mut self,
        written: Poll<io::Result<usize>>,
        length: usize,
    ) -> Poll<io::Result<usize>> {
        match written {
            Poll::Ready(Err(error))
                if self.may_discard_writes()
                    && matches!(
                        error.kind(),
                        ErrorKind::BrokenPipe | ErrorKind::ConnectionReset
                    ) =>
            {
                self.is_write_closed = true;
                Poll::Ready(Ok(length))
            }
            written => written,
        }
    }
}

impl<S> Drop for UpstreamStream<S> {
    fn drop(&mut self) {
        if let Some(close) = &self.passive_close
            && !self.is_upgraded.load(Relaxed)
        {
            close.reset_on_close();
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for UpstreamStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, out)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for UpstreamStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.is_write_closed && self.may_discard_writes() {
            return Poll::Ready(Ok(bytes.len()));
        }
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.ignore_write_error_if_closed(written, bytes.len())
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length = slices.iter().map(|slice| slice.len()).sum();
        if self.is_write_closed && self.may_discard_writes() {
            return Poll::Ready(Ok(length));
        }
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.ignore_write_error_if_closed(written, length)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_write_closed && self.may_discard_writes() {
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let stream = Pin::new(&mut this.stream);
        match &mut this.passive_close {
            Some(close) if !this.is_upgraded.load(Relaxed) => {
                close.poll_server_close(stream, cx).map(Ok)
            }
            _ => stream.poll_shutdown(cx),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    use super::*;
    use crate::applications::passive_close::TimeWaitBudget;

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn connection_above_the_time_wait_budget_ends_without_a_fin() {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let budget = TimeWaitBudget::default();
        for (is_over_budget, expected) in [(false, Ok(0)), (true, Err(ErrorKind::ConnectionReset))]
        {
            let stream = TcpStream::connect(address).await.unwrap();
            let mut passive_close = budget.admit(&stream).unwrap();
            while is_over_budget && passive_close.is_none() {
                passive_close = budget.admit(&stream).unwrap();
            }
            drop(UpstreamConnection::handshake(stream, false, passive_close).await);
            let (mut server, _) = listener.accept().await.unwrap();
            let end = server.read(&mut [0]).await;
            assert_eq!(end.map_err(|error| error.kind()), expected);
        }
    }

    #[tokio::test]
    async fn connection_above_the_time_wait_budget_delivers_its_upload() {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap());
        let stream = stream.await.unwrap();
        let budget = TimeWaitBudget::default();
        let passive_close = std::iter::repeat_with(|| budget.admit(&stream).unwrap());
        let passive_close = passive_close.flatten().next().unwrap();
        stream.writable().await.unwrap();
        let written = std::iter::from_fn(|| stream.try_write(&[0; 1 << 16]).ok()).sum::<usize>();
        passive_close.reset_on_close();
        drop((stream, passive_close));
        let (mut server, _) = listener.accept().await.unwrap();
        assert_eq!(server.read_to_end(&mut Vec::new()).await.unwrap(), written);
    }

    /// Web servers do this when an upload is too large.
    #[tokio::test]
    async fn early_response_is_read_after_the_server_resets_an_upload() {
        const RESPONSE: &[u8] =
            b"HTTP/1.1 413 Payload Too Large\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            loop {
                let (mut socket, _) = listener.accept().await.unwrap();
                socket.read_exact(&mut [0; 100]).await.unwrap();
                socket.write_all(RESPONSE).await.unwrap();
                // Closing with unread bytes resets the connection.
            }
        });
        for _ in 0..100 {
            let mut connection = UpstreamConnection::handshake(
                TcpStream::connect(address).await.unwrap(),
                false,
                None,
            )
            .await
            .unwrap();
            let body = full_body(vec![7; 8 << 20]);
            let request = Request::post("/upload")
                .header("host", "x")
                .body(body)
                .unwrap();
            let response = connection.send(request).await.unwrap();
            assert_eq!(response.status(), 413);
        }
    }

    #[tokio::test]
    async fn flood_of_interim_responses_fails_the_request() {
        const BODY_LEN: usize = 1 << 20;
        let interim = format!("HTTP/1.1 103 Early Hints\r\nLink: {:1000}\r\n\r\n", "</a>");
        for (count, expected) in [(10, Some(BODY_LEN)), (1_000, None)] {
            let (client, mut server) = tokio::io::duplex(64 << 10);
            let mut response = interim.repeat(count);
            response += &format!("HTTP/1.1 200 OK\r\nContent-Length: {BODY_LEN}\r\n\r\n");
            response += &"x".repeat(BODY_LEN);
            tokio::spawn(async move {
                server.read_u8().await?;
                server.write_all(response.as_bytes()).await
            });
            let mut connection = UpstreamConnection::handshake(client, false, None)
                .await
                .unwrap();
            let received = match connection.send(Request::new(full_body(""))).await {
                Ok(response) => Some(response.collect().await.unwrap().to_bytes().len()),
                Err(_) => None,
            };
            assert_eq!(received, expected);
        }
    }
}
