//! Streams that deliver a fuzzer's input to a parser.

use std::{
    fmt::Debug,
    io,
    os::{fd::OwnedFd, unix::net::UnixStream},
    pin::Pin,
    task::{Context, Poll},
};

use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf},
    net::TcpStream,
    runtime::{Builder, Runtime},
    task::{coop::unconstrained, yield_now},
};

/// An in-memory peer that sends fixed bytes and then closes the connection.
pub(crate) struct ScriptedPeer<'a> {
    pub(crate) unread: &'a [u8],
    /// What the parser has written.
    pub(crate) received: Vec<u8>,
    read_size: usize,
}

impl<'a> ScriptedPeer<'a> {
    pub(crate) const fn new(bytes: &'a [u8], read_size: usize) -> Self {
        Self {
            unread: bytes,
            received: Vec::new(),
            read_size,
        }
    }
}

/// Parses `bytes` once in one read and once in reads of `read_size` bytes, and returns the result.
///
/// Panics unless both runs give the same result and leave the same bytes unread.
pub(crate) fn parse_whole_and_split<T: PartialEq + Debug>(
    bytes: &[u8],
    read_size: usize,
    parse: impl AsyncFn(&mut ScriptedPeer<'_>) -> T,
) -> T {
    let [whole, split] = [usize::MAX, read_size].map(|size| {
        let mut peer = ScriptedPeer::new(bytes, size);
        (block_on(parse(&mut peer)), peer.unread.len())
    });
    assert_eq!(whole, split, "the result depends on how the input is split");
    whole.0
}

pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    thread_local! {
        static RUNTIME: Runtime = Builder::new_current_thread().enable_all().build().expect("create a runtime");
    }
    RUNTIME.with(|runtime| runtime.block_on(unconstrained(Box::pin(future))))
}

/// Two connected sockets, for parsers that require a `TcpStream`. They are Unix sockets, which use
/// no ports.
pub(crate) fn socket_pair() -> (TcpStream, TcpStream) {
    let convert = |socket: UnixStream| {
        socket.set_nonblocking(true).expect("set nonblocking mode");
        TcpStream::from_std(OwnedFd::from(socket).into()).expect("register a socket")
    };
    let (one, other) = UnixStream::pair().expect("create a socket pair");
    (convert(one), convert(other))
}

/// Sends `bytes` in writes of `write_size` bytes, and lets the other end run after each. Stops if
/// the other end closes.
pub(crate) async fn send_split(socket: &mut TcpStream, bytes: &[u8], write_size: usize) {
    // Each write costs system calls, so a long input gets larger writes.
    for piece in bytes.chunks(write_size.max(bytes.len() / 32)) {
        if socket.write_all(piece).await.is_err() {
            return;
        }
        yield_now().await;
    }
}

/// Sends `bytes` as [`send_split`] does, closes the sending side, and returns what the other end
/// sends until it closes.
pub(crate) async fn send_and_read_reply(
    mut socket: TcpStream,
    bytes: &[u8],
    write_size: usize,
) -> Vec<u8> {
    send_split(&mut socket, bytes, write_size).await;
    let mut received = Vec::new();
    // Both calls fail if the other end closed with unread input.
    let _ = socket.shutdown().await;
    let _ = socket.read_to_end(&mut received).await;
    received
}

impl AsyncRead for ScriptedPeer<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (piece, rest) = self
            .unread
            .split_at(self.unread.len().min(self.read_size).min(out.remaining()));
        out.put_slice(piece);
        self.unread = rest;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ScriptedPeer<'_> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.received.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
