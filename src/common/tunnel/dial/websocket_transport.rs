//! A byte stream in the binary messages of a WebSocket (RFC 6455), for gateway URLs that start with
//! `wss://`.
//!
//! ```text
//! client ══ TLS ══ load balancer ══ TLS ══ gateway
//!        └───── WebSocket at /tunnel/mtls ─────┘
//!        └── TLS 1.3, verified by Warren's CA ─┘   tunnels, enrollment and the admin API
//! ```
//! The load balancer sees only ciphertext. Unlike [`crate::websocket`], which frames a tunnel
//! between two Warren processes, this layer talks to third-party software, so a general-purpose
//! library implements it.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes};
use futures_sink::Sink;
use futures_util::StreamExt;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use tokio_websockets::{ClientBuilder, Error, Limits, Message, ServerBuilder, WebSocketStream};
use warren_net::{
    tls::TlsStream,
    transport::{SocketStream, Transport},
};

use crate::websocket::WebSocketSide;

/// The URL path of the WebSocket.
pub const PATH: &str = "/tunnel/mtls";
/// Maximum size of a message in either direction, in bytes.
const MAX_MESSAGE_SIZE: usize = 64 * 1024;
/// Maximum number of pongs that are queued for a peer that does not read.
const MAX_UNSENT_PONGS: u8 = 32;

/// Turns an upgraded connection into a transport. `read_buf` holds the bytes that followed the
/// handshake.
///
/// # Errors
///
/// Fails if `read_buf` is not empty. A client must wait for the response (RFC 6455, section 4.1),
/// and the server has nothing to send before the ClientHello.
pub fn open(stream: TlsStream, read_buf: &[u8], side: WebSocketSide) -> io::Result<Transport> {
    if !read_buf.is_empty() {
        return Err(invalid_data(
            "unexpected data after the WebSocket handshake",
        ));
    }
    let limits = Limits::default().max_payload_len(Some(MAX_MESSAGE_SIZE));
    let messages = match side {
        WebSocketSide::Client => ClientBuilder::new().limits(limits).take_over(stream),
        WebSocketSide::Server => ServerBuilder::new().limits(limits).serve(stream),
    };
    Ok(Transport::Layered(Box::new(WebSocketBytes {
        messages,
        unread: Bytes::new(),
        unsent_pongs: 0,
    })))
}

#[derive(Debug)]
struct WebSocketBytes {
    messages: WebSocketStream<TlsStream>,
    /// The rest of the last message.
    unread: Bytes,
    unsent_pongs: u8,
}

impl SocketStream for WebSocketBytes {
    fn socket(&self) -> &TcpStream {
        self.messages.get_ref().socket()
    }
}

impl WebSocketBytes {
    /// Waits until `unread` has data or the stream has ended.
    fn poll_read_ready(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.unread.is_empty() {
            let Some(message) = ready!(self.messages.poll_next_unpin(cx)) else {
                break;
            };

            let message = message.map_err(to_io_error)?;
            if message.is_binary() {
                self.unread = message.into_payload().into();
            } else if message.is_text() {
                return Poll::Ready(Err(invalid_data("unexpected WebSocket text message")));
            } else if message.is_ping() && Pin::new(&mut *self).poll_flush(cx)?.is_pending() {
                // The library queues a pong for every ping, without a limit.
                if self.unsent_pongs == MAX_UNSENT_PONGS {
                    return Poll::Ready(Err(invalid_data("too many WebSocket pings")));
                }
                self.unsent_pongs += 1;
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for WebSocketBytes {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_read_ready(cx))?;
        let count = this.unread.len().min(out.remaining());
        out.put_slice(&this.unread[..count]);
        this.unread.advance(count);
        if this.unread.is_empty() {
            // Release the library's buffer, so that it can be reused.
            this.unread = Bytes::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for WebSocketBytes {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut messages = Pin::new(&mut self.get_mut().messages);
        ready!(messages.as_mut().poll_ready(cx)).map_err(to_io_error)?;
        let count = bytes.len().min(MAX_MESSAGE_SIZE);
        messages
            .start_send(Message::binary(bytes[..count].to_vec()))
            .map_err(to_io_error)?;
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(Pin::new(&mut this.messages).poll_flush(cx)).map_err(to_io_error)?;
        this.unsent_pongs = 0;
        Poll::Ready(Ok(()))
    }

    /// Sends a Close frame, but does not wait for the peer's, which would discard the data before
    /// it.
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // This fails if either side has already sent one.
        let _ = Pin::new(&mut self.messages).start_send(Message::close(None, ""));
        ready!(self.as_mut().poll_flush(cx))?;
        Pin::new(self.messages.get_mut()).poll_shutdown(cx)
    }
}

fn to_io_error(error: Error) -> io::Error {
    match error {
        Error::Io(error) => error,
        Error::AlreadyClosed => {
            io::Error::new(io::ErrorKind::BrokenPipe, "the WebSocket was closed")
        }
        error => io::Error::new(io::ErrorKind::InvalidData, error),
    }
}

fn invalid_data(message: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}
